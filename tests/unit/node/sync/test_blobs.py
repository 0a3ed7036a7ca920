"""Blobs of any size are fetched intact, even if peers lie, are missing them, stall or disconnect."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from pathlib import Path

import pytest

from agentworld_core import peer_scores
from agentworld_core.blob_protocol import MAX_IDS, MAX_RESPONSE_DATA_BYTES, PIECE_BYTES, Contents, GetContents, Pieces
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, Busy, HashMismatch, NotFound
from agentworld_core.hashing import content_id
from agentworld_core.messages import Genesis
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Peer, ProtocolUnavailable, RequestFailed, RequestHandler
from agentworld_node.storage.world_file import WorldFile
from agentworld_node.sync import blobs as content_module
from agentworld_node.sync.blobs import GET_CONTENT, PIECES_PER_REQUEST, BlobExchange
from agentworld_node.sync.peer_requests import PeerRequester
from agentworld_util.clock import monotonic_ms
from tests.memory_network import MemoryHub, MemoryNetwork
from tests.unit.node.material import make_genesis, registrations
from tests.unit.node.running import PATIENCE
from tests.unit.node.storage.damage import flip_blob
from tests.waiting import eventually

WORLD = "aurora"
RNG = random.Random(5)
CHUNKS = [RNG.randbytes(size) for size in (0, 1, 300, 5000, 256 * 1024)] + [
    RNG.randbytes(RNG.randrange(100_000)) for _ in range(90)
]
LARGE = RNG.randbytes(5 * PIECE_BYTES + 77)


class Peers:
    """Nodes on one in-memory hub, each with its own blobs. The node ``me`` is the one that fetches."""

    def __init__(self) -> None:
        self.hub = MemoryHub()
        self.networks: dict[str, MemoryNetwork] = {}
        self.answered: dict[str, int] = {}

    async def add(self, name: str, *blobs: bytes) -> BlobExchange:
        network = self.networks[name] = self.hub.network(name)
        network.set_peers([Peer("me")] if name != "me" else [])
        store = {content_id(blob): blob for blob in blobs}
        made = BlobExchange(world_id=WORLD, requester=PeerRequester(network), read=lambda ids: map(store.get, ids))
        made.start()
        self.change(name, lambda answer: answer)
        await network.start()
        return made

    def change(self, name: str, how: Callable[[Contents], Contents]) -> None:
        """Apply ``how`` to every response of the given peer."""
        honest: RequestHandler = self.networks[name]._server._handlers[GET_CONTENT]

        async def serve(peer_id: str, question: bytes) -> bytes:
            answer = encode(how(decode(Contents, await honest(peer_id, question), limit=2**23)))
            self.answered[name] = self.answered.get(name, 0) + len(answer)
            return answer

        self.networks[name].serve(GET_CONTENT, serve)


@pytest.fixture
async def it() -> AsyncIterator[Peers]:
    made = Peers()
    yield made
    for network in made.networks.values():
        await network.stop()


def by_id(blobs: list[bytes]) -> dict[str, bytes]:
    return {content_id(blob): blob for blob in blobs}


class TestFetching:
    async def test_downloads_are_spread_over_all_peers_without_duplicates(self, it):
        me = await it.add("me")
        blobs = [*CHUNKS[:50], LARGE, *CHUNKS[50:]]
        for name in "abc":
            await it.add(name, *blobs)
        assert await me.fetch(by_id(blobs)) == by_id(blobs)
        assert len(it.answered) == 3
        assert sum(it.answered.values()) < 1.1 * sum(map(len, blobs)), "nothing is sent twice"

    async def test_blobs_missing_on_one_peer_are_fetched_from_another(self, it):
        me = await it.add("me")
        await it.add("a", *CHUNKS[::2])
        await it.add("b")
        await it.add("c", *CHUNKS[1::2], LARGE)
        assert await me.fetch(by_id([*CHUNKS, LARGE])) == by_id([*CHUNKS, LARGE])
        with pytest.raises(NotFound):
            await me.fetch(by_id([CHUNKS[0], b"nobody has this"]))
        assert await me.fetch([]) == {}

    async def test_peers_without_the_protocol_raise_protocol_unavailable_or_are_skipped(self, it):
        me = await it.add("me")
        await it.add("old")
        del it.networks["old"]._server._handlers[GET_CONTENT]
        with pytest.raises(ProtocolUnavailable):
            await me.fetch(by_id(CHUNKS))
        await it.add("new", *CHUNKS)
        assert await me.fetch(by_id(CHUNKS)) == by_id(CHUNKS)

    async def test_a_node_serves_the_blobs_that_its_blocks_refer_to(self, alone):
        (node,) = await alone.start("v0")
        await alone.commit("v0", registrations(3)[1])
        block = node.node.ledger.block(1)
        assert block is not None
        network = alone.network("g0")
        await network.start()
        me = BlobExchange(world_id=WORLD, requester=PeerRequester(network))
        ids = [block.prev_block_hash, block.action_root, block.journal_ref, block.receipts_root]
        found = await me.fetch(ids)
        assert decode(Genesis, found[ids[0]]) == alone.material.genesis
        assert [content_id(found[one]) for one in ids] == ids
        await network.stop()


class TestFaultyPeers:
    async def test_only_the_peer_that_sent_wrong_bytes_is_banned(self, it):
        me = await it.add("me")
        blobs = [*CHUNKS, LARGE]
        for name in "abc":
            await it.add(name, *blobs)
        it.change("a", lambda answer: Contents(tuple(data[:-1] + b"!" for data in answer.data), answer.pieces))
        assert await me.fetch(by_id(blobs)) == by_id(blobs)
        now = int(asyncio.get_running_loop().time() * 1000)
        assert [me.requester.scores.is_banned(name, GET_CONTENT, now) for name in "abc"] == [True, False, False]

    async def test_only_the_peer_that_sent_a_wrong_piece_list_is_banned(self, it):
        """The lying peer serves every piece on its list, while honest peers have none of them."""
        me = await it.add("me")
        other = LARGE[:-1] + b"!"
        await it.add("a", LARGE)

        async def serve(_peer_id: str, payload: bytes) -> bytes:
            question = decode(GetContents, payload)
            pieces = Pieces(other)
            if question.whole is None:
                return encode(Contents((), pieces.ids))
            return encode(Contents(tuple(pieces.by_id[one] for one in question.ids)[:4], ()))

        it.networks["a"].serve(GET_CONTENT, serve)
        with pytest.raises(HashMismatch):
            await me.fetch([content_id(LARGE)])
        await it.add("b", LARGE)
        me.requester.scores._peers.clear()
        assert await me.fetch([content_id(LARGE)]) == by_id([LARGE])
        now = int(asyncio.get_running_loop().time() * 1000)
        assert [me.requester.scores.is_banned(name, GET_CONTENT, now) for name in "ab"] == [True, False]

    async def test_a_fetch_completes_although_peers_stall_or_disconnect(self, it):
        me = await it.add("me")
        blobs = [*CHUNKS, LARGE]
        for name in "abc":
            await it.add(name, *blobs)
        asked = asyncio.Event()

        async def stall(_peer_id: str, _question: bytes) -> bytes:
            asked.set()
            return await asyncio.Event().wait()  # type: ignore[return-value]

        it.networks["a"].serve(GET_CONTENT, stall)
        fetching = asyncio.create_task(me.fetch(by_id(blobs)))
        await asked.wait()
        await it.networks["b"].stop()
        assert await fetching == by_id(blobs)

    async def test_a_stalled_peer_delays_only_the_pieces_requested_from_it(self, it, monkeypatch):
        # the delay before the request is hedged to another peer
        monkeypatch.setattr(peer_scores, "MIN_TIMEOUT_MS", 5_000)
        me = await it.add("me")
        blob = RNG.randbytes(17 * PIECE_BYTES)
        honest: dict[str, RequestHandler] = {}
        for name in "ab":
            await it.add(name, blob)
            honest[name] = it.networks[name]._server._handlers[GET_CONTENT]
        stalled = asyncio.Event()
        meanwhile = 0

        async def stall(peer_id: str, question: bytes) -> bytes:
            if decode(GetContents, question).whole:
                stalled.set()
                await asyncio.Event().wait()
            await asyncio.sleep(0.3)  # otherwise this peer would be the fastest and get all requests
            return await honest["a"](peer_id, question)

        async def serve(peer_id: str, question: bytes) -> bytes:
            nonlocal meanwhile
            answer = await honest["b"](peer_id, question)
            meanwhile += len(decode(Contents, answer, limit=2**23).data)
            return answer

        it.networks["a"].serve(GET_CONTENT, stall)
        it.networks["b"].serve(GET_CONTENT, serve)
        fetching = asyncio.create_task(me.fetch([content_id(blob)]))
        await stalled.wait()
        await eventually(lambda: meanwhile == 17 - PIECES_PER_REQUEST)
        assert await fetching == by_id([blob])


class TestStoring:
    @pytest.fixture
    def ledger(self, tmp_path: Path) -> Iterator[Ledger]:
        made = Ledger.open(tmp_path, make_genesis(("v0",)))
        yield made
        made.close()

    async def test_available_blobs_are_stored_even_if_others_are_not_found(self, it, ledger):
        me = await it.add("me")
        await it.add("a", *CHUNKS[:40], LARGE)
        await it.add("b", *CHUNKS[50:])
        with pytest.raises(NotFound):
            await me.store(by_id([*CHUNKS, LARGE]), ledger)
        assert ledger.missing_or_corrupt(by_id([*CHUNKS, LARGE])) == list(by_id(CHUNKS[40:50]))

    async def test_a_failing_peer_stops_the_download_and_blobs_already_received_are_kept(self, it, ledger):
        me = await it.add("me")
        blobs = [number.to_bytes(2, "big") for number in range(5000)]
        await it.add("a", *blobs)
        asked = 0

        def fail_soon(answer: Contents) -> Contents:
            nonlocal asked
            asked += 1
            if asked > 8:
                raise Busy("too many requests")
            return answer

        it.change("a", fail_soon)
        with pytest.raises(AgentWorldError) as caught:
            await me.store(by_id(blobs), ledger)
        assert caught.value.retryable
        assert len(ledger.missing_or_corrupt(by_id(blobs))) == 5000 - 8 * MAX_IDS
        assert asked == 8 + content_module.MAX_CONCURRENT_REQUESTS

    async def test_blobs_are_stored_in_batches_of_bounded_size(self, it, ledger, monkeypatch):
        me = await it.add("me")
        blobs = [bytes([number]) * PIECE_BYTES for number in range(12)]
        await it.add("a", *blobs)
        sizes = []
        store = ledger.store_blobs

        async def noted(items: Iterable[bytes]) -> None:
            items = list(items)
            sizes.append(sum(map(len, items)))
            await store(items)

        monkeypatch.setattr(ledger, "store_blobs", noted)
        await me.store(by_id(blobs), ledger)
        assert ledger.missing_or_corrupt(by_id(blobs)) == []
        assert max(sizes) <= MAX_RESPONSE_DATA_BYTES


class TestServing:
    async def test_a_corrupt_blob_is_not_served_and_is_fetched_from_another_peer(self, it, tmp_path):
        me = await it.add("me")
        honest, _ = [await it.add(name, *CHUNKS) for name in "ab"]
        store = WorldFile(tmp_path / "world.sqlite")
        ids = store.put(CHUNKS)
        flip_blob(tmp_path, ids[3])
        honest.read = store.get_each
        assert await me.holders(ids[3]) == {"a": False, "b": True}
        assert await me.fetch(ids) == by_id(CHUNKS)
        assert me.requester.scores.banned(monotonic_ms()) == []
        store.close()

    async def test_an_invalid_request_is_refused_with_an_error_code(self, it):
        await it.add("me", *CHUNKS)
        peer = await it.add("a")
        for question, code in (
            (b"garbage", "malformed_encoding"),
            (bytes(50_000), "too_large"),
            (encode(GetContents("mars", (), None)), "wrong_world"),
        ):
            with pytest.raises(RequestFailed) as caught:
                await peer.requester.network.request("me", GET_CONTENT, question, timeout=PATIENCE)
            assert caught.value.remote_code == code
        question = encode(GetContents(WORLD, (), None))
        nothing = await peer.requester.network.request("me", GET_CONTENT, question, timeout=PATIENCE)
        assert decode(Contents, nothing) == Contents((), ())

    async def test_the_piece_cache_of_a_large_blob_expires(self, it):
        me = await it.add("me")
        other = await it.add("a", LARGE)
        await me.fetch([content_id(LARGE)])
        await eventually(lambda: other._piece_cache is None)
