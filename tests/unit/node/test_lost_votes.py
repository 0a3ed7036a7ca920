"""A validator that returns without its newest votes never contradicts them, and the world continues."""

import asyncio
import dataclasses
import json
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

from agentworld_cli.commands.store import store_app
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.events import Timeouts, WorkPending
from agentworld_core.consensus.height import draft_proposal, draft_vote
from agentworld_core.consensus.recovery import VOTE_RECORD_LOST
from agentworld_core.consensus.vote_reports import GetVotes, VoteReport
from agentworld_core.errors import AgentWorldError
from agentworld_core.ids import protocol, topic
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.messages import PREVOTE, Round, Vote
from agentworld_core.signing import sign
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import encode_vote
from agentworld_node.storage.votes_file import VOTE, SignedMessage, VotesFile
from tests.unit.core.consensus.bench import make_block
from tests.unit.core.consensus.bench import vote as bench_vote
from tests.unit.core.ledger.chains import Chain
from tests.unit.node.material import PARAMETERS, Material, peer_id, registrations, signer
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

QUICK = Timeouts(
    propose_ms=300, propose_step_ms=100, vote_ms=100, vote_step_ms=50, rebroadcast_ms=100, rebroadcast_longest_ms=300
)
LEASELESS = dataclasses.replace(PARAMETERS, leaseless=True)


def data_dir(world: MemoryWorld, name: str) -> Path:
    return world.material.node_folder(name) / "data"


async def start(world: MemoryWorld, *names: str) -> None:
    for running in await world.start(*names):
        running.node.engine.settings = dataclasses.replace(running.node.engine.settings, timeouts=QUICK)


async def commit(world: MemoryWorld, name: str, prefix: str) -> None:
    await world.commit(name, registrations(1, prefix=prefix)[1])


async def wait_until_ready(world: MemoryWorld, *names: str) -> None:
    for name in names:
        await eventually(lambda name=name: world.nodes[name].node.health.not_ready() is None, what=f"{name} is ready")


async def vote_alone(world: MemoryWorld, name: str, *, heard_by: list[str]) -> Vote:
    """Let a validator prevote nil at the open height of an idle world, as it does for an action that only it holds."""
    node, witnesses = world.nodes[name].node, [world.nodes[other].node for other in heard_by]
    votes: list[Vote] = []
    witnesses[0].network.subscribe(topic("aurora", "consensus.vote"), lambda _, data: votes.append(decode(Vote, data)))
    others = [peer_id(other) for other in world.nodes if other not in (name, *heard_by)]
    world.hub.partition([peer_id(name), *map(peer_id, heard_by)], others)
    node.validator._inbox.put_event(WorkPending(pending=True))
    vote = await eventually(lambda: next((vote for vote in votes if vote.height > node.ledger.height), None))
    await eventually(
        lambda: not any(witness.engine.should_process_vote(vote) for witness in witnesses), what="the vote is held"
    )
    await world.nodes[name].kill()
    world.hub.heal()
    return vote


def replace_data(world: MemoryWorld, name: str, backup: Path | None) -> None:
    shutil.rmtree(data_dir(world, name))
    if backup is not None:
        shutil.copytree(backup, data_dir(world, name))


def assert_nobody_is_accused(world: MemoryWorld) -> None:
    assert [name for name, running in world.nodes.items() if len(running.node.ledger.evidence)] == []


async def prepare(world: MemoryWorld, tmp_path: Path) -> None:
    """Commit two blocks, and copy the data directory of v1 to ``backup`` in between."""
    await start(world)
    await commit(world, "v0", "a")
    await world.height(1)
    await world.nodes["v1"].stop()
    shutil.copytree(data_dir(world, "v1"), tmp_path / "backup")
    await start(world, "v1")
    await wait_until_ready(world, "v1")
    spare = [name for name in world.nodes if name == "v2"]
    for name in spare:
        await world.nodes[name].stop()  # so that block 2 needs a vote of v1, which the backup does not have
    await commit(world, "v0", "b")
    for name in spare:
        await start(world, name)
    await world.height(2)
    await wait_until_ready(world, *world.nodes)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    async with memory_world(Material(tmp_path, parameters=LEASELESS), start=False) as created:
        await prepare(created, tmp_path)
        yield created


@pytest.mark.parametrize("loss", ["empty disk", "old backup"])
async def test_validator_abstains_at_the_height_of_its_lost_vote(world, tmp_path, loss):
    vote = await vote_alone(world, "v1", heard_by=["v0", "v2", "v3"])
    replace_data(world, "v1", tmp_path / "backup" if loss == "old backup" else None)
    await start(world, "v1")
    await wait_until_ready(world, "v1")
    returned = world.nodes["v1"].node
    # With the default timeouts, a slow machine does not look like a world that needs this validator.
    returned.engine.settings = dataclasses.replace(returned.engine.settings, timeouts=Timeouts())
    await commit(world, "v0", "c")
    await world.height(vote.height)
    assert returned.metrics.total("agentworld_votes_signed_total") == 0

    await world.nodes["v2"].stop()
    await commit(world, "v0", "d")
    assert_nobody_is_accused(world)
    assert returned.validator.foreign_vote is None


@pytest.mark.parametrize("loss", ["empty disk", "old backup"])
async def test_validator_waits_for_the_only_member_that_holds_its_lost_vote(world, tmp_path, loss):
    await vote_alone(world, "v1", heard_by=["v2"])
    world.hub.partition([peer_id(name) for name in ("v0", "v1", "v3")])
    replace_data(world, "v1", tmp_path / "backup" if loss == "old backup" else None)
    await start(world, "v1")
    returned = world.nodes["v1"].node
    committing = asyncio.create_task(commit(world, "v0", "c"))
    await eventually(
        lambda: re.match(rf"{VOTE_RECORD_LOST}\D* v2 ", returned.health.not_ready() or ""), what="the status names v2"
    )
    await eventually(lambda: returned.progress.verdict().state == "RecoveringVotes", what="the verdict")
    assert returned.metrics.total("agentworld_votes_signed_total") == 0

    world.hub.heal()
    await committing
    await world.height(3)
    assert_nobody_is_accused(world)


async def test_resume_voting_ends_the_wait_for_an_unreachable_member(world, text_snapshot):
    await world.nodes["v2"].stop()
    await world.nodes["v1"].stop()
    words = ["resume-voting", "--node-data", str(data_dir(world, "v1"))]
    refused = CliRunner().invoke(store_app, words)
    assert (refused.exit_code, "--node-data" in refused.output) == (1, True)
    assert json.loads(CliRunner().invoke(store_app, [*words, "-o", "json"]).output)["error"]["message"] == text_snapshot
    replace_data(world, "v1", None)
    await start(world, "v1")
    await eventually(
        lambda: "store resume-voting" in (world.nodes["v1"].node.health.not_ready() or ""), what="the advice"
    )
    assert CliRunner().invoke(store_app, words).exit_code == 0
    await commit(world, "v0", "c")


async def test_restart_after_a_completed_recovery_needs_only_a_quorum(world):
    await world.nodes["v1"].stop()
    replace_data(world, "v1", None)
    await start(world, "v1")
    await eventually(lambda: world.nodes["v1"].node.ledger._votes.record().is_complete, what="the recovery is stored")
    await world.nodes["v2"].stop()
    await world.nodes["v1"].stop()
    await start(world, "v1")
    await commit(world, "v0", "c")


async def test_one_of_two_validators_repeats_its_vote_and_the_world_continues(tmp_path):
    async with memory_world(Material(tmp_path, validators=("v0", "v1"), parameters=LEASELESS), start=False) as world:
        await prepare(world, tmp_path)
        await vote_alone(world, "v1", heard_by=["v0"])
        replace_data(world, "v1", None)
        await start(world, "v1")
        await commit(world, "v0", "c")
        assert_nobody_is_accused(world)


def nil_prevote(world: MemoryWorld, name: str, height: int) -> Vote:
    directory = world.material.genesis.directory
    drafted = draft_vote(
        directory, validator_id=name, height=height, round_=Round(0, 0), phase=PREVOTE, block_hash=None
    )
    return sign(drafted, signer(name))


async def test_vote_report_with_a_vote_far_in_the_future_is_refused(tmp_path):
    """The holder of a leaked key could otherwise make the validator abstain at all heights up to that vote."""
    async with memory_world(Material(tmp_path, validators=("v0",), parameters=LEASELESS)) as world:
        report = VoteReport(1, True, (nil_prevote(world, "v0", height=10**9),), ())
        node, liar = world.nodes["v0"].node, world.network("liar")
        liar.serve(protocol("get_votes"), AsyncMock(return_value=encode(report)))
        await liar.start()
        try:
            await eventually(lambda: peer_id("liar") in node.network.connected(), what="the peer is connected")
            with pytest.raises(AgentWorldError, match="height"):
                await node.validator.vote_reports._fetch_report(peer_id("liar"))
        finally:
            await liar.stop()


async def test_vote_report_includes_the_messages_buffered_for_the_next_height(tmp_path):
    """A member that is one block behind counts such a vote later, and would then have evidence against its signer."""
    async with memory_world(Material(tmp_path, validators=("v0", "v1"), parameters=LEASELESS)) as world:
        await wait_until_ready(world, "v0", "v1")
        witness, network = world.nodes["v0"].node, world.nodes["v1"].network
        directory = world.material.genesis.directory
        block, batch = make_block("v1", Round(0, 0), height=2, directory=directory)
        made = sign(block, signer("v1")), batch
        body = draft_proposal(
            directory, made, block_hash=block_hash_of(made[0]), round_=Round(0, 0), polka_round=None, proposer_id="v1"
        )
        body = dataclasses.replace(body, proposal=sign(body.proposal, signer("v1")))
        await network.publish(topic("aurora", "consensus.proposal"), encode(body))
        vote = nil_prevote(world, "v1", height=2)
        await network.publish(topic("aurora", "consensus.vote"), encode(vote))
        await eventually(lambda: sum(map(len, witness.validator._buffered.values())) == 2, what="both wait")
        question = encode(GetVotes("aurora", "v1"))
        answer = await network.request(peer_id("v0"), protocol("get_votes"), question, timeout=60)
        report = decode(VoteReport, answer)
        assert (report.votes, report.proposals) == ((vote,), (body.proposal,))


def test_new_votes_do_not_complete_a_record_that_is_marked_incomplete(tmp_path):
    with VotesFile(tmp_path / "votes.sqlite") as votes:
        votes.mark(is_complete=False, height=5)
        votes.put(SignedMessage(5, VOTE, b"signed during the replay"))
        assert not votes.record().is_complete
        votes.mark(is_complete=True, height=6)
        assert votes.record().is_complete
        votes.put(SignedMessage(6, VOTE, b"signed after the recovery"))
        assert votes.record().is_complete


async def test_vote_is_not_written_before_a_pending_record_marker(tmp_path, monkeypatch):
    writes, disk_is_ready = [], asyncio.Event()

    async def write(work, **_) -> None:
        writes.append(work)
        await disk_is_ready.wait()

    chain = Chain()
    with closing(Ledger.open(tmp_path, chain.genesis)) as ledger:
        monkeypatch.setattr(ledger.persistence, "write", write)
        marking = asyncio.create_task(ledger.mark_vote_record(is_complete=False, height=1))
        storing = asyncio.create_task(
            ledger.store_signed(encode_vote(bench_vote("a", Round(0, 0), PREVOTE, None), None))
        )
        await asyncio.sleep(0)
        started = len(writes)
        disk_is_ready.set()
        await asyncio.gather(marking, storing)
    assert (started, len(writes)) == (1, 2)
