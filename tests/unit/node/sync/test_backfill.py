"""A node that started from a snapshot backfills the earlier blocks from any peer, and verifies each of them."""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from unittest.mock import AsyncMock

import pytest

from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import GatewayError
from agentworld_core.codec import decode, encode
from agentworld_core.errors import Busy, NotFound
from agentworld_core.messages import BlockBundle, Blocks, GetBlocks
from agentworld_node.maintenance.check import check
from agentworld_node.network.interface import Peer
from agentworld_node.sync.backfill import GET_RECEIPT, HistoryFetcher
from agentworld_node.sync.blobs import GET_CONTENT, BlobExchange
from agentworld_node.sync.block_sync import GET_BLOCKS, UNAVAILABLE_BLOCK_REMEDY
from agentworld_node.sync.peer_requests import PeerRequester
from tests.effort import few_of
from tests.unit.core.ledger.chains import Chain, make_certificate, with_fields
from tests.unit.node.conftest import ALONE
from tests.unit.node.ledger.test_retention import is_stored_elsewhere
from tests.unit.node.maintenance.data_dirs import begin_at, long_chain
from tests.unit.node.material import Material, make_genesis, member, next_epoch, registrations
from tests.unit.node.rig import Rig, rig
from tests.unit.node.running import PATIENCE, MemoryWorld, RunningNode, memory_world
from tests.unit.node.sync.test_state_sync import grow, join_late
from tests.waiting import eventually

FIRST = 9


@pytest.fixture(scope="module")
def chain() -> Chain:
    """Return 13 blocks with snapshots at heights 3, 6, 9 and 12, and a membership directory in the second block."""
    return long_chain()


def history(it: Rig) -> HistoryFetcher:
    asker = PeerRequester(it.network)
    content = BlobExchange(world_id="aurora", requester=asker, read=it.ledger.each_blob)
    return HistoryFetcher(ledger=it.ledger, content=content, retry_seconds=0.01)


class HistoryPeer:
    """A peer that serves all blocks, at most ``most`` per response. A test can set ``change`` to tamper with them."""

    def __init__(self, chain: Chain, *, most: int = 99):
        self.chain = chain
        self.most = most
        self.change: Callable[[BlockBundle], BlockBundle] = lambda bundle: bundle
        self.asked = 0

    async def join(self, it: Rig, name: str) -> HistoryPeer:
        network = await it.peer(name)
        network.serve(GET_BLOCKS, self.answer)
        BlobExchange(
            world_id="aurora", requester=PeerRequester(network), read=lambda ids: map(self.chain.blobs.get, ids)
        ).start()
        return self

    async def answer(self, _peer: str, payload: bytes) -> bytes:
        question = decode(GetBlocks, payload)
        self.asked += 1
        start = question.from_height - 1
        found = self.chain.bundles[start : start + min(question.limit, self.most)]
        return encode(Blocks(tuple(map(self.change, found))))


@pytest.mark.parametrize(("most", "requests"), [(1, 8), (3, 3), (99, 1)])
async def test_blocks_are_backfilled_down_to_block_1(tmp_path, chain, most, requests):
    async with rig(tmp_path, Chain(chain.genesis)) as it:
        await begin_at(it.ledger, chain, FIRST)
        peer = await HistoryPeer(chain, most=most).join(it, "peer-a")
        await asyncio.wait_for(history(it).complete(), PATIENCE)
        assert [it.ledger.bundle(height) for height in range(1, FIRST + 1)] == chain.bundles[:FIRST]
        assert peer.asked == requests, "a short response is continued, and not discarded"
        for height in range(1, FIRST):
            assert it.ledger.block_events(height)["events"]
            action = chain.bundles[height - 1].batch.actions[0]
            assert it.ledger.receipt(action.action_id) == chain.executions[height - 1].receipts[0]
    assert check(tmp_path).is_intact


async def test_a_node_with_the_recent_blocks_is_ready_before_the_backfill_finishes(it, chain):
    await begin_at(it.ledger, chain, FIRST)
    await it.apply(*chain.bundles[FIRST:])
    asked = asyncio.Event()

    async def stall(_peer: str, _payload: bytes) -> bytes:
        asked.set()
        await asyncio.Event().wait()
        return b""

    (await it.peer("peer-a")).serve(GET_BLOCKS, stall)
    role = history(it)
    completing = asyncio.create_task(role.complete())
    await asyncio.wait_for(asked.wait(), PATIENCE)
    assert role.missing() is None
    completing.cancel()


def other_block(bundle: BlockBundle) -> BlockBundle:
    return with_fields(bundle, "block", timestamp_ms=bundle.block.timestamp_ms + 1)


def other_batch(bundle: BlockBundle) -> BlockBundle:
    return with_fields(bundle, "batch", actions=())


def weak_certificate(bundle: BlockBundle) -> BlockBundle:
    return dataclasses.replace(bundle, certificate=make_certificate(bundle.block, voters=("a",)))


@pytest.mark.parametrize("change", few_of([other_block, other_batch, weak_certificate]))
async def test_tampered_blocks_are_refused_and_fetched_from_another_peer(it, chain, change):
    await begin_at(it.ledger, chain, FIRST)
    liar = await HistoryPeer(chain).join(it, "peer-a")
    liar.change = change
    role = history(it)
    completing = asyncio.create_task(role.complete())
    await eventually(lambda: role.content.requester.scores.score("peer-a").bans)
    assert it.ledger.first_height == FIRST
    await HistoryPeer(chain).join(it, "peer-b")
    await asyncio.wait_for(completing, PATIENCE)
    assert [it.ledger.bundle(height) for height in range(1, FIRST + 1)] == chain.bundles[:FIRST]


async def test_a_new_storage_node_backfills_the_whole_history(alone):
    await alone.start("v0")
    await grow(alone, "v0", 13)
    (joined,) = await alone.start("g0")
    await eventually(lambda: joined.height == 13 and joined.node.ledger.first_height == 1, what="the history")
    first = alone.nodes["v0"].node.ledger
    assert [joined.node.ledger.bundle(height) for height in range(1, 14)] == [first.bundle(at) for at in range(1, 14)]


async def test_a_gateway_proxies_requests_for_blocks_that_it_does_not_store(alone, text_snapshot):
    await alone.start("v0")
    await grow(alone, "v0", 13)
    gateway = await join_late(alone)
    assert 9 <= gateway.node.ledger.first_height <= 12
    first = alone.nodes["v0"].node.ledger
    async with gateway.client() as client:
        third = first.bundle(3)
        assert await client.block(3) == await client.block(first.block_hash(3) or "") == third
        assert await client.blob(third.block.receipts_root) == first.blob(third.block.receipts_root)
        action = third.batch.actions[0].action_id
        assert gateway.node.ledger.receipt(action) is None
        assert (await client.receipt(action))["height"] == 3
        (again,) = await client.submit(third.batch.actions)
        assert (again["height"], again["duplicate"]) == (3, True)
        with pytest.raises(GatewayError) as caught:
            await client.receipt("ab" * 32)
        assert (caught.value.code, caught.value.field) == ("not_found", "action_id")
        assert str(caught.value) == text_snapshot
        events = client.events(7)
        assert [(await anext(events))["height"] for _ in range(7)] == list(range(7, 14))
        await events.aclose()  # type: ignore[attr-defined]
        report = await Verifier(await client.genesis(), replay=True).verify(client)
        assert report.height == 13
        for missing in ("ab" * 32, 99):
            with pytest.raises(GatewayError) as caught:
                await client.block(missing)
            assert (caught.value.code, caught.value.field) == ("not_found", "block")
            assert str(caught.value) == text_snapshot


async def test_an_old_action_gets_a_retryable_error_while_no_peer_can_look_up_its_receipt(alone, text_snapshot):
    """After a permanent error, the client would sign the action again, and act twice."""
    (first,) = await alone.start("v0")
    await grow(alone, "v0", 13)
    gateway = await join_late(alone)
    first.network.serve(GET_RECEIPT, AsyncMock(side_effect=Busy("too many questions")))
    third = first.node.ledger.bundle(3)
    async with gateway.client(patience=0) as client:
        (refused,) = await client.submit(third.batch.actions)
    assert refused["error"]["retryable"], refused
    assert refused["error"]["message"].partition(":")[0] == text_snapshot


async def test_a_node_listed_as_a_storage_node_does_not_rely_on_its_peers_to_prune(alone):
    """A node's own role can change before the membership directory does.

    Two such nodes could otherwise each prune a block because the other one still has it.
    """
    (first,) = await alone.start("v0")
    await grow(alone, "v0", 2)
    (other,) = await alone.start("g0")
    await alone.height(2)
    stores = Peer(other.network.peer_id, (), stores=True)
    for asking, sure in ((first, False), (other, True)):
        asking.node.history.listed_peers = lambda: [stores]
        assert await asking.node.history.is_stored_elsewhere(1, 2) is sure


async def test_a_gateway_started_from_a_snapshot_has_the_receipts_of_recent_blocks(alone):
    """A client may ask this gateway for a receipt that it was waiting for at another one."""
    await alone.start("v0")
    await grow(alone, "v0", 12)
    (someone,), entered = registrations(1, prefix="z")
    ((told),) = await alone.commit("v0", entered)
    while alone.nodes["v0"].height < 15:
        await alone.commit("v0", [someone.act("agent.move", {"to": [1, alone.nodes["v0"].height]})])
    gateway = await join_late(alone)
    assert gateway.node.ledger.start_height == 15
    async with gateway.client() as client:
        (again,) = await client.submit(entered)
    assert again == {**told, "duplicate": True}


async def grow_and_forget(alone: MemoryWorld, late: RunningNode, *, prefix: str) -> None:
    """Stop the node ``late``, and commit blocks until the validator has pruned the next block that ``late`` needs."""
    (someone,), entered = registrations(1, prefix=prefix)
    await late.stop()
    ledger = alone.nodes["v0"].node.ledger
    ledger.retention.is_stored_elsewhere = is_stored_elsewhere
    await alone.commit("v0", entered)
    while ledger.first_height <= late.height + 1:
        await alone.commit("v0", [someone.act("agent.move", {"to": [1, ledger.height]})])


async def test_a_gateway_whose_next_block_is_pruned_resyncs_and_keeps_its_pending_actions(alone):
    await alone.start("v0", roles=("validator", "sequencer"), retain_snapshots=1)
    await grow(alone, "v0", 2)
    (late,) = await alone.start("g0", roles=("gateway",))
    await alone.height(2)
    alone.hub.partition({late.network.peer_id})
    entered, waiting = registrations(1, prefix="y")[1], registrations(1, prefix="z")[1]
    async with late.client() as client:
        await client.submit([*entered, *waiting])
    await grow_and_forget(alone, late, prefix="y")
    alone.hub.heal()
    (late,) = await alone.start("g0", roles=("gateway",))
    await eventually(lambda: late.node.ledger.receipt(waiting[0].action_id), what="the action that waited")
    await eventually(lambda: late.node.health.not_ready() is None, what="the gateway")
    assert late.node.ledger.start_height > 3
    await eventually(lambda: late.node.ledger.chain == alone.nodes["v0"].node.ledger.chain, what="the same chain")
    # The receipt of the other action is pruned. If the action was gossiped again, it fails with already_exists.
    with contextlib.suppress(NotFound):
        again = await late.node.gateway.receipt(entered[0].action_id)
        assert (again.ok, again.code) == (False, "already_exists")


async def test_a_validator_whose_next_block_is_pruned_resyncs_and_votes(tmp_path):
    material = Material(tmp_path, validators=("v0", "v1"), parameters=ALONE)
    material.write_genesis(make_genesis(("v0",), ALONE))
    async with memory_world(material, start=False) as world:
        (first,) = await world.start("v0", roles=("validator", "sequencer"), retain_snapshots=1)
        await grow(world, "v0", 2)
        members = (dataclasses.replace(member("v0"), weight=3), member("v1", roles=("validator",)))
        proposed = next_epoch(first.node.ledger.chain.directories[-1].directory, members=members)
        await first.node.membership.submit_directory(proposed)
        (late,) = await world.start("v1", roles=("validator",))
        await world.height(3)
        await grow_and_forget(world, late, prefix="y")
        (late,) = await world.start("v1", roles=("validator",))
        await eventually(lambda: late.height == first.height, what="the validator")
        assert late.node.ledger.start_height > 4
        await eventually(lambda: late.node.engine.height == first.height + 1 and late.node.engine.is_validator)


async def test_a_storage_node_whose_next_block_is_pruned_reports_a_remedy(alone, text_snapshot):
    await alone.start("v0", roles=("validator", "sequencer"), retain_snapshots=1)
    await grow(alone, "v0", 2)
    (late,) = await alone.start("g0")
    await alone.height(2)
    await grow_and_forget(alone, late, prefix="z")
    (late,) = await alone.start("g0")
    await eventually(lambda: UNAVAILABLE_BLOCK_REMEDY in (late.node.health.not_ready() or ""), what="the reason")
    assert "block 3;" in late.node.health.not_ready()
    assert late.node.health.not_ready().partition(", ")[2] == text_snapshot  # the lag that precedes this varies


async def test_a_gateway_prunes_old_blocks_only_once_a_peer_can_serve_them(alone):
    (first,) = await alone.start("v0")
    del first.network._server._handlers[GET_CONTENT]
    (gateway,) = await alone.start("g0", roles=("gateway",), retain_snapshots=1)
    ledger, sizes = gateway.node.ledger, []
    await grow(alone, "v0", 10, settles=True)
    assert ledger.first_height == 1

    first.node.content.start()
    for height in (16, 22, 28):
        await grow(alone, "v0", height, settles=True)
        sizes.append(len(list(ledger._world.blobs())))
    assert ledger.first_height > 14
    assert max(sizes[1:]) < 1.5 * min(sizes)
    assert first.node.ledger.first_height == 1
    async with gateway.client() as client:
        assert await client.block(3) == first.node.ledger.bundle(3)


async def test_an_observer_prunes_old_blocks_even_if_no_peer_can_serve_them(alone):
    (first,) = await alone.start("v0")
    del first.network._server._handlers[GET_CONTENT]
    (observer,) = await alone.start("g0", roles=("observer",), retain_snapshots=1)
    await grow(alone, "v0", 10, settles=True)
    assert observer.node.ledger.first_height > 1


async def test_a_validator_with_the_observer_role_keeps_the_only_copy_and_is_discoverable(alone):
    (first,) = await alone.start("v0", roles=("validator", "sequencer", "observer"), retain_snapshots=1)
    await grow(alone, "v0", 10, settles=True)
    assert first.node.ledger.first_height == 1
    assert first.node.peer_finder.discoverable
