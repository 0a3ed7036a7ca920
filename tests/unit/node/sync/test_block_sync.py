"""Block sync: a lagging node catches up from any peer that has the blocks, and lying peers cannot stall it."""

import asyncio
import dataclasses
from collections.abc import Sequence
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.equivocation import check_equivocation, offender_of
from agentworld_core.errors import AgentWorldError, NotAvailable, Unauthorized
from agentworld_core.ids import topic
from agentworld_core.ledger.validate import check_block
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import BlockBundle, Blocks, Equivocation, GetBlocks, WorldBlock, WorldHeadAnnounce
from agentworld_node.ledger import ledger as ledger_module
from agentworld_node.network.interface import RequestFailed
from agentworld_node.storage.errors import StorageFailed
from agentworld_node.storage.world_file import WorldFile
from agentworld_node.sync import block_sync as sync_module
from agentworld_node.sync.block_sync import GET_BLOCKS, Synchronizer
from agentworld_node.sync.peer_requests import PeerRequester
from agentworld_util.clock import monotonic_ms
from tests.effort import few_of
from tests.memory_network import MemoryNetwork
from tests.unit.core.ledger.chains import Chain, make_certificate, make_head, with_fields
from tests.unit.core.membership.worlds import successor
from tests.unit.core.world.agents import register
from tests.unit.node.ledger.test_ledger import fail
from tests.unit.node.material import settings_of
from tests.unit.node.rig import ME, Rig, rig
from tests.unit.node.running import PATIENCE
from tests.unit.node.sync.slow_links import SlowDownloads
from tests.waiting import eventually

HEADS = topic("aurora", "head")


def grown(height: int, *, name: str = "ada") -> Chain:
    chain = Chain()
    chain.commit(register(name))
    while chain.state.height < height:
        chain.commit()
    return chain


def create_synchronizer(it: Rig, *, own: WorldHeadAnnounce | None = None, execution_of: Any = None) -> Synchronizer:
    return Synchronizer(
        ledger=it.ledger,
        requester=PeerRequester(it.network),
        head=lambda: own,
        metrics=it.metrics,
        settings=settings_of(),
        execution_of=execution_of or (lambda _block: asyncio.sleep(0)),
    )


def start(it: Rig, **options: Any) -> Synchronizer:
    role = create_synchronizer(it, **options)
    role.start(it.tasks)
    return role


class Server:
    """A peer that serves the given blocks. A test can replace ``answer`` to serve other ones."""

    def __init__(self, network: MemoryNetwork, bundles: Sequence[BlockBundle]):
        self.network = network
        self.bundles = list(bundles)
        self.asked: list[int] = []
        network.serve(GET_BLOCKS, self.serve)

    async def serve(self, _peer: str, payload: bytes) -> bytes:
        question = decode(GetBlocks, payload)
        self.asked.append(question.from_height)
        return encode(Blocks(tuple(self.answer(question.from_height, question.limit))))

    def answer(self, start: int, limit: int) -> Sequence[BlockBundle]:
        return self.bundles[start - 1 : start - 1 + limit]

    async def announce(self, head: WorldHeadAnnounce | None = None) -> None:
        await self.network.publish(HEADS, encode(head or make_head(self.bundles[-1])))


class TestCatchingUp:
    async def test_a_lagging_node_fetches_all_blocks_and_reports_that_it_is_behind_until_then(self, it):
        chain = grown(130)
        server = Server(await it.peer("peer-a"), chain.bundles)
        role = start(it)
        assert not role.has_peer_contact
        await server.announce()
        await eventually(lambda: role.behind() is not None)
        await eventually(lambda: it.ledger.height == 130)
        await eventually(lambda: role.behind() is None)
        assert role.has_peer_contact
        assert it.ledger.chain.state_root == chain.state.state_root
        assert server.asked[:3] == [1, 65, 129]

    async def test_a_validated_block_is_not_executed_again_but_its_certificate_is_checked(self, it, monkeypatch):
        chain = Chain()
        parent = chain.state
        chain.commit(register("ada"))
        (bundle,) = chain.bundles
        execution = check_block(parent, bundle.block, bundle.batch)
        role = start(it, execution_of=AsyncMock(return_value=execution))
        monkeypatch.setattr(ledger_module, "replay_bundle", Mock(side_effect=AssertionError("executed again")))
        few = dataclasses.replace(bundle.certificate, votes=bundle.certificate.votes[:1])
        with pytest.raises(Unauthorized):
            await role._apply((dataclasses.replace(bundle, certificate=few),))
        other = dataclasses.replace(bundle.batch, timestamp_ms=bundle.batch.timestamp_ms + 1)
        with pytest.raises(AgentWorldError):
            await role._apply((dataclasses.replace(bundle, batch=other),))
        assert it.ledger.height == 0
        await role._apply((bundle,))
        assert it.ledger.chain.block_hash == chain.state.block_hash

    async def test_peers_are_asked_for_blocks_even_if_no_head_is_announced(self, it):
        server = Server(await it.peer("peer-a"), [])
        role = start(it)
        await eventually(lambda: role.has_peer_contact)
        assert (server.asked, role.behind(), role.network_height) == ([1], None, 0)

    async def test_a_full_first_response_is_not_mistaken_for_the_whole_chain(self, it):
        chain = grown(66)
        Server(await it.peer("peer-a"), chain.bundles)
        role = start(it)
        await eventually(lambda: role.has_peer_contact)
        assert it.ledger.height == 66

    async def test_heads_from_a_later_epoch_are_followed(self, it):
        chain = Chain()
        chain.commit(directory=successor(chain.genesis.directory, DirectoryChanges()))
        for _ in range(9):
            chain.commit()
        server = Server(await it.peer("peer-a"), chain.bundles)
        role = start(it)
        await server.announce()
        await eventually(lambda: it.ledger.height == 10)
        await server.announce()
        await eventually(lambda: role.network_height == 10 and role.behind() is None)

    async def test_a_node_announces_its_head_and_serves_its_blocks(self, it):
        chain = grown(5)
        await it.apply(*chain.bundles)
        peer = await it.peer("peer-a")
        heard: list[WorldHeadAnnounce] = []
        peer.subscribe(HEADS, lambda _peer, data: heard.append(decode(WorldHeadAnnounce, data)))
        start(it, own=make_head(chain.bundles[-1]))
        await eventually(lambda: heard)
        assert heard[0].height == 5

        async def ask(world: str, first: int, limit: int) -> tuple[BlockBundle, ...]:
            question = encode(GetBlocks(world, first, limit))
            return decode(Blocks, await peer.request(ME, GET_BLOCKS, question, timeout=PATIENCE)).bundles

        assert await ask("aurora", 2, 2) == tuple(chain.bundles[1:3])
        assert await ask("aurora", 2, 10**9) == tuple(chain.bundles[1:])
        assert await ask("aurora", 2**63, 1) == ()
        with pytest.raises(RequestFailed):
            await ask("mars", 1, 1)
        with pytest.raises(RequestFailed):
            await peer.request(ME, GET_BLOCKS, b"garbage", timeout=PATIENCE)


class TestFaultyPeers:
    @pytest.mark.parametrize(
        "how", ["other block", "broken certificate", "other height", "garbage", "error", "silence"]
    )
    async def test_a_peer_with_an_invalid_response_is_replaced_by_another(self, it, how):
        chain, asked = grown(4), []
        first, foreign = chain.bundles[0], grown(1, name="eve").bundles[0]
        wrong = {
            "other block": dataclasses.replace(foreign, certificate=first.certificate),
            "broken certificate": with_fields(first, "certificate", votes=first.certificate.votes[:1]),
            "other height": chain.bundles[2],
        }

        async def serve(peer_id: str, _payload: bytes) -> bytes:
            asked.append(peer_id)
            if how == "error":
                raise NotAvailable("broken")
            if how == "silence":
                await asyncio.Event().wait()
            return encode(Blocks((wrong[how],))) if how in wrong else b"garbage"

        bad, good = [Server(await it.peer(name), chain.bundles) for name in ("peer-a", "peer-b")]
        bad.network.serve(GET_BLOCKS, serve)
        start(it)
        await bad.announce()
        await good.announce()
        await eventually(lambda: it.ledger.height == 4)
        assert (it.ledger.chain.state_root, it.ledger.failure) == (chain.state.state_root, None)
        assert len(asked) in (1, 2)

    async def test_sync_completes_if_a_peer_serves_partly_invalid_blocks(self, it):
        chain = grown(4)
        bad = Server(await it.peer("peer-a"), chain.bundles)
        third = dataclasses.replace(chain.bundles[2], certificate=chain.bundles[1].certificate)
        bad.bundles[2] = third
        good = Server(await it.peer("peer-b"), chain.bundles)
        start(it)
        await good.announce()
        await eventually(lambda: it.ledger.height == 4)

    async def test_peers_that_did_not_help_are_retried_while_blocks_are_missing(self, it):
        chain = grown(4)
        server = Server(await it.peer("peer-a"), [])
        start(it)
        await server.announce(make_head(chain.bundles[3]))
        await eventually(lambda: len(server.asked) >= 1)
        server.bundles = list(chain.bundles)
        await eventually(lambda: it.ledger.height == 4)

    async def test_a_local_storage_failure_is_raised_and_not_blamed_on_the_peer(self, tmp_path, monkeypatch):
        chain = grown(2)

        async def run() -> None:
            async with rig(tmp_path) as it:
                server = Server(await it.peer("peer-a"), chain.bundles)
                start(it)
                await server.announce()
                await asyncio.Event().wait()

        fail(monkeypatch, WorldFile, "put_block", StorageFailed("broken"))
        with pytest.raises(ExceptionGroup) as caught:
            await run()
        assert caught.group_contains(StorageFailed)


class TestHeads:
    async def test_the_highest_head_is_followed_and_old_or_foreign_heads_are_ignored(self, it):
        chain = grown(6)
        heads = [make_head(bundle) for bundle in chain.bundles]
        await it.apply(*chain.bundles[:5])
        role = start(it)
        server = Server(await it.peer("peer-a"), chain.bundles)
        await eventually(lambda: server.asked)
        await eventually(lambda: it.ledger.height == 6)
        server.asked.clear()
        chain.commit()
        server.bundles.append(chain.bundles[-1])
        for head in (*heads[3:], dataclasses.replace(heads[5], world_id="mars"), make_head(chain.bundles[-1])):
            await server.announce(head)
        await eventually(lambda: it.ledger.height == 7)
        for head in (*heads[3:], make_head(chain.bundles[-1])):
            await server.announce(head)
        await eventually(lambda: it.network.counters()["delivered"] >= 9)
        assert set(server.asked) <= {7, 8}
        assert it.refused("head") == {"wrong_world": 1}
        assert (it.ledger.height, role.conflict) == (7, None)

    async def test_a_conflicting_certified_block_is_reported_with_equivocation_evidence(self, it):
        chain = grown(5)
        first, second = chain.propose(), chain.propose(proposer="b")
        await it.apply(*chain.bundles)
        role = start(it)
        convicted: list[Equivocation] = []
        role.report_evidence = convicted.append
        server = Server(await it.peer("peer-a"), [*chain.bundles, first])
        for bundle in (first, second):
            await server.announce(make_head(bundle))
        await eventually(lambda: it.ledger.height == 6)
        assert role.conflict is None
        await server.announce(make_head(second, timestamp_ms=1))
        await eventually(lambda: role.conflict is not None)
        assert it.ledger.chain.block_hash == make_head(first).block_hash
        assert it.metrics.total("agentworld_evidence_total") == 1
        assert {offender_of(one) for one in convicted} == {vote.validator_id for vote in second.certificate.votes}
        for evidence in convicted:
            check_equivocation(evidence, it.ledger.directory_at(6))

    async def test_only_verified_heads_are_relayed(self, it):
        """The node has block 2 and knows that block 8 is decided. It cannot verify heads from unknown epochs."""
        chain = grown(7)
        chain.commit(directory=successor(chain.genesis.directory, DirectoryChanges()))
        while chain.state.height < 19:
            chain.commit()
        heads = dict(enumerate(map(make_head, chain.bundles), 1))
        assert (heads[9].directory_epoch, heads[19].directory_epoch) == (1, 2)
        await it.apply(*chain.bundles[:2])
        role = start(it)
        role.record_decided(8)

        def verdict(head: WorldHeadAnnounce, **changes: Any) -> tuple[bool, bool]:
            """Return whether the head is relayed, and whether its author is banned."""
            author = f"peer-{role.heads['drained']}"
            relayed = role._on_head(author, encode(dataclasses.replace(head, **changes)))
            return relayed, role.requester.scores.is_banned(author, "head", monotonic_ms())

        wrong = {"block_hash": "0" * 64}
        assert [verdict(heads[height]) for height in (1, 2, 5, 5, 8, 9)] == [(True, False)] * 6
        assert [verdict(heads[height], **wrong) for height in (1, 2, 5, 8, 9)] == [(False, True)] * 5
        assert verdict(heads[5], height=6) == (False, True)
        assert verdict(heads[5], world_id="mars") == (False, False)
        assert [verdict(heads[19]), verdict(heads[19], **wrong)] == [(False, False)] * 2
        assert [verdict(heads[5], directory_epoch=7), verdict(heads[19], height=7)] == [(False, False)] * 2
        assert role.heads == {"drained": 17, "applied": 5, "ignored": 5, "rejected": 7}
        assert role.network_height == 9


class TestLiars:
    def forged(self, chain: Chain, **changes: object) -> WorldHeadAnnounce:
        return dataclasses.replace(make_head(chain.bundles[-1]), **changes)  # type: ignore[arg-type]

    async def test_an_uncertified_height_does_not_mark_the_node_as_behind(self, it):
        chain = grown(3)
        await it.apply(*chain.bundles)
        role = start(it)
        liar, honest = Server(await it.peer("peer-l"), []), Server(await it.peer("peer-h"), chain.bundles)
        await honest.announce()
        await eventually(lambda: role.has_peer_contact)
        for epoch in (1, 7):
            await liar.announce(self.forged(chain, height=2**63, directory_epoch=epoch))
        await eventually(lambda: it.refused("head").get("state_mismatch") == 1)
        assert (role.network_height, role.behind()) == (3, None)
        await honest.announce()
        assert role.behind() is None

    async def test_a_head_without_a_quorum_and_garbage_are_refused(self, it):
        chain = grown(9)
        role = start(it)
        liar = Server(await it.peer("peer-l"), chain.bundles)
        thin = make_certificate(chain.bundles[-1].block, voters="ab")
        await liar.announce(self.forged(chain, certificate=thin))
        await eventually(lambda: it.refused("head") == {"unauthorized": 1})
        assert role.network_height == 0
        await (await it.peer("peer-g")).publish(HEADS, b"garbage")
        await eventually(lambda: it.refused("head").get("malformed_encoding") == 1)

    @pytest.mark.parametrize("epoch", few_of([1, 7]))
    async def test_a_flood_of_forged_heads_causes_bounded_work_and_state(self, it, epoch):
        chain = grown(3)
        await it.apply(*chain.bundles)
        role = start(it)
        liar = Server(await it.peer("peer-l"), [])
        for number in range(500):
            await liar.announce(self.forged(chain, height=1000 + number, directory_epoch=epoch))
        await eventually(lambda: it.network.counters()["delivered"] >= 500)
        assert role.behind() is None
        assert len(role._claims) <= 1
        assert len(liar.asked) <= 3
        assert sum(it.refused("head").values()) <= 2

    async def test_height_claims_of_disconnected_peers_are_dropped(self, it, monkeypatch):
        monkeypatch.setattr(sync_module, "ANNOUNCE_SECONDS", 0.01)
        role = start(it)
        peer = await it.peer("peer-a")
        peer.serve(GET_BLOCKS, lambda _peer, _payload: asyncio.Event().wait())  # type: ignore[arg-type,return-value]
        role.record_claim("peer-a", 10)
        role.record_claim("peer-nobody", 10)
        assert role._claims == {"peer-a": 10}
        await peer.stop()
        await eventually(lambda: not role._claims)

    async def test_a_head_that_conflicts_with_a_committed_block_is_reported_if_certified(self, it):
        ours, theirs = grown(2), grown(2, name="eve")
        await it.apply(*ours.bundles)
        role = start(it)
        peer = Server(await it.peer("peer-a"), theirs.bundles)
        await peer.announce(self.forged(theirs, certificate=make_certificate(theirs.bundles[1].block, voters="a")))
        await eventually(lambda: sum(it.refused("head").values()) == 1)
        assert role.conflict is None
        other = Server(await it.peer("peer-b"), theirs.bundles)
        await other.announce()
        await eventually(lambda: role.conflict is not None)
        assert it.metrics.total("agentworld_evidence_total") == 1
        assert it.ledger.chain.block_hash == ours.state.block_hash


async def test_the_fetch_loop_stops_if_it_is_cancelled_just_as_it_wakes_up(it):
    role = create_synchronizer(it)
    fetching = asyncio.create_task(role._fetch_forever())
    for turns in range(5):  # one of these delays cancels the task after its wait has ended but before it resumes
        await asyncio.sleep(0)
        role._wake.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        fetching.cancel()
        done, _ = await asyncio.wait([fetching], timeout=1)
        assert done, f"it goes on after {turns} turns"
        fetching = asyncio.create_task(role._fetch_forever())
    fetching.cancel()
    await asyncio.gather(fetching, return_exceptions=True)


class TestSlowLinks:
    @pytest.fixture
    def chain(self, monkeypatch: pytest.MonkeyPatch) -> Chain:
        """Return 20 blocks, of which two make one request."""
        monkeypatch.setattr(sync_module, "BLOCKS_PER_REQUEST", 2)
        return grown(20)

    async def test_each_block_is_downloaded_once_and_several_peers_share_the_work(self, tmp_path, chain, monkeypatch):
        # Virtual time must not advance while a busy machine stalls a worker thread, or a range would look overdue.
        monkeypatch.setattr("tests.unit.virtual.SLOWNESS", 1000)
        async with rig(tmp_path) as it:
            servers = [Server(await it.peer(f"peer-{name}"), chain.bundles) for name in "abc"]
            SlowDownloads(it.network, link_rate=10_000)
            start(it)
            for server in servers:
                await server.announce()
            await eventually(lambda: it.ledger.height == 20)
            assert sorted(height for server in servers for height in server.asked) == list(range(1, 20, 2))
            assert all(server.asked for server in servers)

    async def test_later_blocks_are_downloaded_while_one_executes(self, it, chain):
        may_execute = asyncio.Event()

        async def hold(_block: WorldBlock) -> None:
            await may_execute.wait()

        server = Server(await it.peer("peer-a"), chain.bundles)
        start(it, execution_of=hold)
        await server.announce()
        await asyncio.sleep(5)
        assert (server.asked, it.ledger.height) == ([1, 3, 5, 7, 9, 11], 0)
        may_execute.set()
        await eventually(lambda: it.ledger.height == 20)

    @pytest.mark.parametrize("fault", ["trickles", "truncates", "lies", "is behind"])
    async def test_a_range_that_a_peer_does_not_deliver_is_fetched_again(self, it, chain, fault):
        good, bad = [Server(await it.peer(f"peer-{name}"), chain.bundles) for name in "ab"]
        downloads = SlowDownloads(it.network)
        if fault == "trickles":
            downloads.peer_rates["peer-b"] = 1
        elif fault == "truncates":
            bad.answer = lambda first, _limit: chain.bundles[first - 1 : first]  # type: ignore[method-assign,assignment]
        elif fault == "lies":
            bad.bundles = [dataclasses.replace(one, batch=chain.bundles[0].batch) for one in chain.bundles]
        else:
            bad.bundles = []
        start(it)
        for server in (good, bad):
            await server.announce(make_head(chain.bundles[-1]))
        await eventually(lambda: it.ledger.height == 20)
        assert bad.asked
        assert it.ledger.chain.state_root == chain.state.state_root

    async def test_a_response_has_a_limited_size_so_that_progress_comes_in_steps(self, it, monkeypatch):
        chain = grown(5)
        monkeypatch.setattr(sync_module, "STEP_BYTES", len(encode(Blocks(tuple(chain.bundles[:2])))))
        await it.apply(*chain.bundles)
        start(it)
        peer = await it.peer("peer-a")
        response = await peer.request(ME, GET_BLOCKS, encode(GetBlocks("aurora", 1, 64)), timeout=PATIENCE)
        assert decode(Blocks, response).bundles == tuple(chain.bundles[:2])

    @pytest.mark.parametrize("outcome", ["arrives", "stalls", "trickles", "is overtaken"])
    async def test_a_block_is_fetched_only_if_its_batch_does_not_arrive(self, it, outcome):
        chain = grown(4)
        await it.apply(chain.bundles[0])
        server = Server(await it.peer("peer-a"), chain.bundles)
        it.network.link_overrides["peer-a"] = {"is_receiving": True}
        role = start(it)
        role.is_fetching_batch = lambda height: height == 2
        await server.announce(make_head(chain.bundles[1]))
        await asyncio.sleep(10)
        assert server.asked == []
        if outcome == "arrives":
            await it.apply(chain.bundles[1])
        elif outcome == "stalls":
            it.network.link_overrides.clear()
        elif outcome == "is overtaken":
            await server.announce()
        await asyncio.sleep(30 if outcome == "trickles" else 2)
        assert (2 in server.asked) == (outcome != "arrives")
