"""Consensus among running nodes, where the test controls one of the four validators."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.events import Timeouts
from agentworld_core.consensus.height import draft_vote
from agentworld_core.consensus.recovery import RecoveryState
from agentworld_core.ids import topic
from agentworld_core.ledger.preview import BlockPreview
from agentworld_core.messages import PREVOTE, ProposalBody, Round, Vote
from agentworld_core.signing import sign
from agentworld_node.consensus import executor as executor_module
from agentworld_node.consensus import validator as validator_module
from agentworld_node.consensus.inbox import ConsensusMessage
from agentworld_node.consensus.recovery import GET_VOTES, GRACE_MS
from agentworld_node.consensus.validator import INPUTS_PER_YIELD
from tests.memory_network import MemoryNetwork
from tests.unit.node.material import Material, agent, member, next_epoch, registrations, revocation, signer
from tests.unit.node.running import MemoryWorld, RunningNode, memory_world
from tests.waiting import eventually

VOTES, PROPOSALS = topic("aurora", "consensus.vote"), topic("aurora", "consensus.proposal")
HONEST = ("v0", "v1", "v2")


def refused(node: RunningNode, kind: str) -> dict[str, int]:
    series = node.node.metrics._counters.get("agentworld_messages_refused_total", {})
    return {dict(labels)["code"]: count for labels, count in series.items() if dict(labels)["topic"] == kind}


def shorten_timeouts(world: MemoryWorld) -> None:
    """Shorten the consensus timeouts, so that rounds without a decision end quickly."""
    quick = Timeouts(propose_ms=300, propose_step_ms=50, vote_ms=100, vote_step_ms=50)
    for one in world.nodes.values():
        engine = one.node.validator.engine
        engine.settings = dataclasses.replace(engine.settings, timeouts=quick)


class ScriptedValidator:
    """The fourth validator, whose messages the test sends."""

    def __init__(self, world: MemoryWorld, network: MemoryNetwork):
        self.world = world
        self.network = network
        self.proposals: list[ProposalBody] = []
        network.subscribe(PROPOSALS, lambda _peer, data: self.proposals.append(decode(ProposalBody, data)))

    def vote(self, *, height: int = 1, block: str | None = None, name: str = "v3", **changes: Any) -> Vote:
        draft = draft_vote(
            self.world.material.genesis.directory,
            validator_id=name,
            height=height,
            round_=changes.pop("round_", Round(1, 0)),
            phase=PREVOTE,
            block_hash=block,
        )
        return sign(dataclasses.replace(draft, **changes), signer("v3"))

    async def send(self, *votes: Vote) -> None:
        for vote in votes:
            await self.network.publish(VOTES, encode(vote))


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    async with memory_world(Material(tmp_path), start=False) as made:
        await made.start(*HONEST)
        await eventually(made.leader, what="a leader")
        yield made


@pytest.fixture
async def fourth(world: MemoryWorld) -> AsyncIterator[ScriptedValidator]:
    network = world.network("v3")
    await network.start()
    yield ScriptedValidator(world, network)
    await network.stop()


class TestMessages:
    async def test_conflicting_votes_are_recorded_as_evidence_once(self, world, fourth):
        await fourth.send(fourth.vote(block="a" * 64), fourth.vote(block="b" * 64))
        await eventually(lambda: all(len(one.node.ledger.evidence) for one in world.nodes.values()))
        node = world.nodes["v0"]
        ((key, evidence),) = node.node.ledger.evidence.items()
        assert {evidence.first.block_hash, evidence.second.block_hash} == {"a" * 64, "b" * 64}
        async with node.client() as client:
            status = await client.status()
        assert status["evidence"] == [
            {
                "hash": key,
                "validator_id": "v3",
                "key_id": evidence.first.key_id,
                "height": 1,
                "term": 1,
                "attempt": 0,
                "phase": PREVOTE,
                "first_block_hash": "a" * 64,
                "second_block_hash": "b" * 64,
            }
        ]
        assert "agentworld_evidence_total 1.0\n" in node.node.metrics.page()
        for _ in range(20):
            await fourth.send(fourth.vote(block="a" * 64), fourth.vote(block="b" * 64))
        await world.commit("v0", registrations(3)[1])
        assert len(node.node.ledger.evidence) == 1

    async def test_a_vote_signed_elsewhere_with_the_nodes_own_key_is_reported_in_the_status(
        self, world, fourth, text_snapshot
    ):
        vote = sign(dataclasses.replace(fourth.vote(block="a" * 64), validator_id="v0"), signer("v0"))
        await fourth.send(vote)
        node = world.nodes["v0"]
        await eventually(lambda: node.node.validator.foreign_vote is not None)
        async with node.client() as client:
            problems = (await client.status())["signing"]["problems"]
        assert problems == text_snapshot
        node.node.validator._foreign_vote = dataclasses.replace(vote, key_id="0" * 32)
        assert node.node.validator.foreign_vote is None, "no directory trusts that key"

    async def test_invalid_messages_and_those_of_non_members_are_rejected_and_the_others_commit(self, world, fourth):
        good = fourth.vote()
        for vote in (
            dataclasses.replace(good, signature=bytes(64)),
            fourth.vote(directory_epoch=9),
            fourth.vote(world_id="mars"),
            fourth.vote(name="v2"),
            fourth.vote(phase=7),
        ):
            await fourth.send(vote)
        await fourth.network.publish(VOTES, b"garbage" * 10)
        await fourth.network.publish(VOTES, bytes(100_000))
        await fourth.network.publish(PROPOSALS, b"garbage")
        expected = {
            "invalid_signature": 1,
            "state_mismatch": 1,
            "wrong_world": 1,
            "unauthorized": 1,
            "invalid_field": 1,
            "malformed_encoding": 1,
            "too_large": 1,
        }
        await eventually(lambda: refused(world.nodes["v0"], "vote") == expected, what="all refusals")
        await eventually(lambda: refused(world.nodes["v0"], "proposal") == {"malformed_encoding": 1})

        stranger = world.hub.network("stranger")
        await stranger.start()
        for node in world.nodes.values():
            node.network._peers |= {"stranger"}
        await stranger.publish(VOTES, encode(good))
        await stranger.publish(PROPOSALS, bytes(900_000))
        await eventually(lambda: refused(world.nodes["v0"], "vote") == expected | {"unauthorized": 2})
        await eventually(lambda: refused(world.nodes["v0"], "proposal") == {"malformed_encoding": 1, "unauthorized": 1})
        await stranger.stop()

        await world.commit("v0", registrations(3)[1])
        async with world.nodes["v0"].client() as client:
            head = await client.head()
        assert (head.announcer_id, len(head.certificate.votes)) == ("v0", 3)

    @pytest.mark.real_time  # the flood could delay the other nodes through CPU time, which virtual time does not count
    async def test_a_message_flood_from_a_member_does_not_stop_commits(self, world, fourth):
        flooding = True

        async def flood() -> None:
            number = 0
            while flooding:
                number += 1
                await fourth.send(*(fourth.vote(round_=Round(1, number * 100 + n)) for n in range(50)))
                await fourth.network.publish(PROPOSALS, bytes(500_000))
                await asyncio.sleep(0)

        task = asyncio.create_task(flood())
        try:
            await world.commit("v0", registrations(20)[1])
        finally:
            flooding = False
            await task
        for node in world.nodes.values():
            assert len(node.node.validator._inbox) <= 300

    async def test_draining_a_full_inbox_yields_to_other_tasks(self, node):
        inbox = node.node.validator._inbox
        await eventually(lambda: node.node.engine.view() and len(inbox) == 0)
        for kind in ("vote", "proposal", "offer"):
            for _ in range(200):
                inbox.put_message(ConsensusMessage(kind, node.network.peer_id, bytes(2_000)))
            turns = 0
            while len(inbox) > 0:
                await asyncio.sleep(0)
                turns += 1
            assert turns >= 200 / INPUTS_PER_YIELD, kind

    async def test_votes_and_previews_for_a_future_height_are_buffered_up_to_a_limit(self, world, fourth):
        node = world.nodes["v0"]
        for attempt in range(50):
            await fourth.send(fourth.vote(height=2, round_=Round(1, attempt)))
        await eventually(lambda: node.node.validator._buffered)
        assert all(len(kept) <= 8 for kept in node.node.validator._buffered.values())
        assert refused(node, "vote") == {}
        for timestamp_ms in (1, 2):
            preview = encode(BlockPreview(2, timestamp_ms, ("a" * 64,)))
            await fourth.network.publish(topic("aurora", "consensus.preview"), preview)
        (kept,) = node.node.validator._buffered.values()
        await eventually(lambda: [item.data for item in kept if item.kind == "preview"] == [preview], "only the newest")
        await world.commit("v0", registrations(1)[1])
        await eventually(lambda: not node.node.validator._buffered)

    async def test_a_proposal_with_a_tampered_batch_does_not_stop_commits(self, world, fourth):
        await world.commit("v0", registrations(1)[1])
        await eventually(lambda: fourth.proposals)
        body = fourth.proposals[0]
        poisoned = ProposalBody(body.proposal, body.block, dataclasses.replace(body.batch, timestamp_ms=1))
        node = world.nodes["v0"]
        chain = node.node.ledger.chain
        assert chain.height == 1
        await fourth.network.publish(PROPOSALS, encode(poisoned))
        await world.commit("v1", [agent("a0").act("agent.move", {"to": [1, 1]})])
        assert refused(node, "proposal").get("hash_mismatch", 0) <= 1


class TestRepeatedProposals:
    @pytest.fixture
    async def two(self, tmp_path: Path) -> AsyncIterator[MemoryWorld]:
        """Yield a world in which only two of four validators vote, so that proposals are repeated and never decided.

        A third validator takes no part in consensus. It only compares revocations, because no node votes until it has
        compared them with a quorum.
        """
        async with memory_world(Material(tmp_path), start=False) as made:
            (silent,) = await made.start("v2", roles=("validator", "storage"))
            silent.node.validator._inbox.put_message = lambda _message: None  # type: ignore[method-assign]
            silent.node.validator._dispatch_effects = lambda _effects: None  # type: ignore[method-assign]
            await made.start("v0", "v1")
            await eventually(made.leader, what="a leader")
            yield made

    async def test_a_repeated_proposal_is_decoded_once_and_rejected_after_its_key_is_revoked(self, two, monkeypatch):
        decoded: list[bytes] = []

        def counting(cls: type[Any], data: bytes, **options: Any) -> Any:
            if cls is ProposalBody:
                decoded.append(data)
            return decode(cls, data, **options)

        monkeypatch.setattr(validator_module, "decode", counting)
        leader = two.leader() or ""
        (other,) = (two.nodes[name] for name in ("v0", "v1") if name != leader)
        heard: list[bytes] = []
        other.network.subscribe(PROPOSALS, lambda _peer, data: heard.append(data))
        async with two.nodes[leader].client() as client:
            await client.submit(registrations(3)[1])
        await eventually(lambda: len(heard) >= 3 and len(set(heard)) < len(heard), what="a proposal that is repeated")
        assert len(decoded) == len(set(decoded))
        async with other.client() as client:
            await client.publish_revocation(revocation(signer(leader).key_id))
        await eventually(lambda: signer(leader).key_id in other.node.keyring.revocations.key_ids)
        third = two.network("v3")
        await third.start()
        await third.publish(PROPOSALS, heard[0])
        await eventually(lambda: refused(other, "proposal").get("key_revoked"), what="a refused repetition")
        assert len(decoded) == len(set(decoded))
        await third.stop()


class TestKeys:
    async def test_votes_signed_with_a_revoked_key_are_rejected_immediately(self, world, fourth):
        node = world.nodes["v0"]
        async with node.client() as client:
            await client.publish_revocation(revocation(signer("v3").key_id))
        await eventually(
            lambda: all(signer("v3").key_id in one.node.keyring.revocations.key_ids for one in world.nodes.values())
        )
        await fourth.send(fourth.vote())
        await eventually(lambda: refused(node, "vote") == {"key_revoked": 1})
        await world.commit("v0", registrations(3)[1])

    async def test_blocks_are_committed_across_a_key_rotation(self, world, fourth):
        material = world.material
        await world.commit("v0", registrations(1)[1])
        leader = world.nodes[world.leader() or "v0"]
        name = leader.node.config.node_id
        material.write_keys(name, generations=(1, 2), active=2)
        first = leader.node.ledger.directory(None)
        members = [member(one.member_id, generations=(2,)) if one.member_id == name else one for one in first.members]
        async with leader.client() as client:
            await client.publish_directory(next_epoch(first, members=members))
        await eventually(
            lambda: all(one.node.ledger.directory_at(one.height + 1).epoch == 2 for one in world.nodes.values())
        )
        await world.commit("v0", [agent("a0").act("agent.move", {"to": [1, 1]})])
        async with leader.client() as client:
            assert (await client.status())["signing"]["active_key_id"] == signer(name, 2).key_id

    async def test_a_validator_without_a_key_waits_for_one(self, tmp_path, text_snapshot):
        material = Material(tmp_path, validators=("v0",))
        (material.node_folder("v0") / "keys" / "g1.pem").unlink()
        async with memory_world(material) as world:
            node = world.nodes["v0"]
            async with node.client() as client:
                assert (await client.status())["signing"]["voting"] is False
                assert node.node.health.leader_blocker() == text_snapshot
                receipts = await client.submit(registrations(1)[1])
                material.write_keys("v0")
                await eventually(lambda: node.height == 1)
                assert (await client.receipt(receipts[0]["action_id"]))["status"] == "committed"


class TestVoteRecovery:
    async def test_a_member_that_does_not_serve_vote_reports_counts_as_silent(self, world):
        await world.commit("v0", registrations(1)[1])
        await world.nodes["v0"].stop()
        handlers = world.nodes["v1"].network._server._handlers
        serve_reports = handlers.pop(GET_VOTES)
        (restarted,) = await world.start("v0")
        recovery = restarted.node.engine.recovery
        await eventually(lambda: recovery.peers_asked)
        await asyncio.sleep(2 * GRACE_MS / 1000)
        assert (recovery.state, recovery.missing) == (RecoveryState.WAITING, ("v1", "v3"))
        handlers[GET_VOTES] = serve_reports
        await eventually(lambda: recovery.state is RecoveryState.DONE)


class TestTime:
    async def test_a_leader_whose_clock_is_ahead_is_replaced(self, world, fourth, monkeypatch, caplog, text_snapshot):
        """Its blocks are an hour in the future and get no verdict, so the round fails and it yields the lease."""
        shorten_timeouts(world)
        name = world.leader() or ""
        ahead = world.nodes[name]
        real = executor_module.unix_ms

        plan = ahead.node.executor.builder.plan

        def late(chain: Any, header: Any, *rest: Any) -> Any:
            return plan(chain, dataclasses.replace(header, timestamp_ms=real() + 3_600_000), *rest)

        monkeypatch.setattr(ahead.node.executor.builder, "plan", late)
        other = next(one for one in HONEST if one != name)
        async with world.nodes[other].client() as client:
            await client.submit(registrations(1)[1])
        await world.height(1, *HONEST, seconds=60)
        bundle = ahead.node.ledger.bundle(1)
        assert bundle.block.proposer_id != name
        assert bundle.block.timestamp_ms < real() + 60_000
        assert {record.msg for record in caplog.records if record.funcName == "_wait_for_timestamp"} == text_snapshot


class TestRestart:
    async def test_validators_resume_from_the_same_head_after_all_are_killed(self, tmp_path):
        async with memory_world(Material(tmp_path)) as world:
            await eventually(world.leader, what="a leader")
            agents, actions = registrations(10)
            receipts = await world.commit("v0", actions)
            await world.height(receipts[-1]["height"])
            head = world.nodes["v0"].node.ledger.chain.block_hash
            await asyncio.gather(*(one.kill() for one in world.nodes.values()))
            await world.start()
            assert {one.node.ledger.chain.block_hash for one in world.nodes.values()} == {head}
            again = await world.commit("v2", [agents[0].act("agent.move", {"to": [9, 9]}), *actions[:2]])
            assert [item.get("duplicate", False) for item in again] == [False, True, True]
