"""Planned handover of the leader lease: any running node accepts the request, or explains why it is refused."""

import asyncio
import dataclasses
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, app
from agentworld_client.errors import GatewayError
from agentworld_client.keys import save
from agentworld_core.ids import topic
from agentworld_core.ordering.lease import WriterTransfer
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.signing import add_signature
from agentworld_node.lease import handover
from agentworld_node.lease.handover import PREPARE_LEADER
from tests.unit.node.material import VALIDATORS, Material, now_ms, registrations, signer
from tests.unit.node.running import PATIENCE, MemoryWorld, memory_world
from tests.waiting import eventually

LONG_LEASE = LeaseConfig(duration_ms=120_000, renew_deadline_ms=90_000, retry_period_ms=20_000)
"""Timings so long that the lease neither expires nor is polled during a test, so the next holder must be notified."""


def transfer_request(target: str, term: int, *, by: str = "gov") -> WriterTransfer:
    plain = WriterTransfer(
        world_id="aurora", target_id=target, term=term, expires_at_ms=now_ms() + 30_000, signatures=()
    )
    return add_signature(plain, signer(by))


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    """Yield four validators that share a lease, and a gateway that cannot read it, as on Kubernetes."""
    async with memory_world(Material(tmp_path, others=("g0",), lease=LONG_LEASE), start=False) as made:
        await made.start("g0", lease=LeaseConfig())
        await made.start(*VALIDATORS)
        await eventually(lambda: all(made.nodes[name].node.health.not_ready() is None for name in VALIDATORS))
        for name in VALIDATORS:
            await look_now(made, name)
        yield made


async def look_now(world: MemoryWorld, name: str) -> None:
    lease = world.nodes[name].node.lease
    lease.poke()
    await eventually(world.leader, what="a leader")
    await eventually(lambda: lease.view == (1, world.leader()), what="a look at the lease")


async def ask(world: MemoryWorld, name: str, given: WriterTransfer) -> dict[str, Any]:
    async with world.nodes[name].client(patience=0) as client:
        return await client.transfer_writer(given)


async def refusal(world: MemoryWorld, name: str, given: WriterTransfer) -> str:
    before = world.leader()
    with pytest.raises(GatewayError) as refused:
        await ask(world, name, given)
    assert world.leader() == before, "a refused wish changes nothing"
    return re.sub(r"\bv\d\b", "<validator>", str(refused.value))  # any validator may be the leader


async def all_see(world: MemoryWorld, leader: str, term: int) -> None:
    """Wait until every validator has reread the lease and sees the given holder and term."""
    nodes = [world.nodes[name].node for name in VALIDATORS]
    await eventually(lambda: all(node.leader() == (leader, term) for node in nodes), what=f"all see {leader}")


def others(world: MemoryWorld) -> list[str]:
    return [name for name in VALIDATORS if name != world.leader()]


async def test_any_node_accepts_a_transfer_request_and_commits_continue_immediately(world, text_snapshot):
    agents, actions = registrations(6)
    await world.commit("v0", actions)
    term = 1
    for asked in ("g0", "writer", "target", "other"):
        target, other, *_ = others(world)
        names = {"g0": "g0", "writer": world.leader() or "", "target": target, "other": other}
        async with world.nodes[names[asked]].client() as client:
            assert await client.writer() == {"holder_id": world.leader(), "term": term}
        done = await ask(world, names[asked], transfer_request(target, term))
        term += 1
        assert done == {"holder_id": target, "term": term}
        assert world.leader() == target
        receipts = await world.commit("g0", [agents[term].act("agent.move", {"to": [term, 0]})])
        assert receipts[0]["ok"], receipts
        bundle = world.nodes["g0"].node.ledger.bundle(world.nodes["g0"].height)
        assert (bundle.block.proposer_id, bundle.block.term) == (target, term)
        await all_see(world, target, term)
        assert (await ask(world, "g0", transfer_request(target, term - 1)))["term"] == term, (
            "asking again changes nothing"
        )
        assert await refusal(world, "g0", transfer_request(others(world)[0], term - 1)) == text_snapshot, (
            "the request is outdated"
        )


async def test_invalid_transfers_are_refused_with_a_reason(world, monkeypatch, text_snapshot):
    monkeypatch.setattr(handover, "READY_TIMEOUT_SECONDS", 0.0)
    leader = world.leader() or ""
    target, away, slow = others(world)
    assert await refusal(world, "g0", transfer_request("g0", 1)) == text_snapshot(name="not a validator")
    assert await refusal(world, "g0", transfer_request(target, 1, by=target)) == text_snapshot(name="wrong key")
    forged = dataclasses.replace(transfer_request(target, 1), target_id=slow)
    assert await refusal(world, leader, forged) == text_snapshot(name="forged")
    stopped = world.nodes[away]
    await stopped.stop()
    await eventually(lambda: stopped.network.peer_id not in world.nodes[leader].network.connected())
    assert await refusal(world, leader, transfer_request(away, 1)) == text_snapshot(name="unreachable")
    world.nodes[slow].node.ledger.persistence.full = True
    assert await refusal(world, leader, transfer_request(slow, 1)) == text_snapshot(name="disk full")
    world.nodes[slow].node.ledger.persistence.full = False
    ledger = world.nodes[leader].node.ledger
    ledger.chain = dataclasses.replace(ledger.chain, height=7)
    assert await refusal(world, leader, transfer_request(slow, 1)) == text_snapshot(name="behind")


async def test_the_handover_waits_for_a_target_that_is_a_few_blocks_behind(world):
    leader, slow = world.leader() or "", others(world)[0]
    ledger = world.nodes[leader].node.ledger
    at_first, heights = ledger.chain, []
    role = world.nodes[slow].node.handover

    async def catches_up(peer_id: str, payload: bytes) -> bytes:
        heights.append(ledger.chain.height)
        if len(heights) == 3:
            ledger.chain = at_first
        return await role._serve_prepare(peer_id, payload)

    world.nodes[slow].network.serve(PREPARE_LEADER, catches_up)
    ledger.chain = dataclasses.replace(at_first, height=at_first.height + 7)
    assert await ask(world, leader, transfer_request(slow, 1)) == {"holder_id": slow, "term": 2}
    assert len(heights) == 3


async def test_a_clean_shutdown_notifies_the_other_validators_that_the_lease_is_free(world):
    agents, actions = registrations(1)
    await world.commit("v0", actions)
    leader = world.leader() or ""
    await world.nodes[leader].stop()
    await eventually(lambda: world.leader() not in (None, leader), what="another leader, long before they look again")
    await world.commit("g0", [agents[0].act("agent.move", {"to": [1, 1]})])


async def test_a_stopping_leader_releases_the_lease_only_after_its_block_is_decided(world, monkeypatch):
    monkeypatch.setattr(handover, "DRAIN_TIMEOUT_SECONDS", 30.0)
    agents, actions = registrations(1)
    await world.commit("v0", actions)
    leader = world.leader() or ""
    rest, stopped = others(world), world.nodes[leader].node
    height = stopped.ledger.height + 1

    def has_proposed() -> bool:
        view = stopped.engine.view()
        return view is not None and view.proposal is not None

    votes, gate = topic("aurora", "consensus.vote"), asyncio.Event()

    def late(publish: Callable[[str, bytes], Awaitable[None]]) -> Callable[[str, bytes], Awaitable[None]]:
        async def once_the_gate_is_open(name: str, data: bytes) -> None:
            if name == votes:
                await gate.wait()
            await publish(name, data)

        return once_the_gate_is_open

    for name in rest:
        monkeypatch.setattr(world.nodes[name].network, "publish", late(world.nodes[name].network.publish))
    committing = asyncio.create_task(world.commit(rest[0], [agents[0].act("agent.move", {"to": [1, 1]})]))
    await eventually(has_proposed, what="a proposal")
    stopping = asyncio.create_task(world.nodes[leader].stop())
    done, _ = await asyncio.wait([stopping], timeout=1.0)
    assert not done, "its block is not decided"
    gate.set()
    await stopping
    await committing
    bundle = world.nodes[rest[0]].node.ledger.bundle(height)
    assert (bundle.block.proposer_id, bundle.block.term) == (leader, 1)
    await eventually(lambda: world.leader() not in (None, leader), what="another leader")


async def test_the_leader_transfer_command_hands_over_the_lease(world, tmp_path, monkeypatch, text_snapshot):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("AGENTWORLD_DATA", raising=False)
    key, wrong = tmp_path / "gov.pem", tmp_path / "wrong.pem"
    save(signer("gov"), key)
    save(signer("v1"), wrong)
    url = world.nodes["g0"].url

    async def invoke(*words: str) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, app, ["leader", "transfer", "--gateway", url, *words])

    before, target = world.leader(), others(world)[0]
    assert (await invoke("--to", target)).exit_code == FAILED, "no key"
    assert (await invoke("--to", target, "--key", str(wrong))).exit_code == FAILED
    assert (await invoke("--to", "g0", "--key", str(key))).exit_code == FAILED
    done = await invoke("--to", target, "--key", str(key), "--output", "json")
    assert done.exit_code == 0, done.output
    found = json.loads(done.output)
    assert (found["from"], found["holder_id"], found["term"]) == (before, target, 2)
    again = await invoke("--to", target, "--key", str(key))
    assert again.output.strip().replace(target, "<target>") == text_snapshot


async def test_a_member_that_trickles_its_answer_does_not_hold_up_the_leader(world, monkeypatch):
    async def trickle(*_: object, **__: object) -> bytes:
        await asyncio.Event().wait()  # the network's own timeout does not end a response that keeps arriving
        raise AssertionError

    leader = world.nodes[world.leader() or ""]
    with monkeypatch.context() as patch:
        patch.setattr(handover, "REQUEST_TIMEOUT_SECONDS", 0.01)
        patch.setattr(handover, "MAX_DELIVERY_SECONDS", 0.01)
        patch.setattr(leader.network, "request", trickle)
        await asyncio.wait_for(leader.node.handover.notify_members(), PATIENCE)
