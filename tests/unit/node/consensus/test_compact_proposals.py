"""Compact proposals (offers): fetching their batches from peers, and rejecting invalid offers."""

import asyncio
import dataclasses
import random
from collections.abc import AsyncIterator

import pytest

from agentworld_core.blob_protocol import Contents, GetContents, Pieces, build_contents
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.compact_proposals import (
    MAX_FULL_PROPOSAL_BYTES,
    MAX_OFFER_BYTES,
    ProposalOffer,
)
from agentworld_core.errors import HashMismatch, NotAvailable
from agentworld_core.hashing import content_id
from agentworld_core.ids import protocol, topic
from agentworld_core.messages import Round
from agentworld_core.signing import sign
from agentworld_node.consensus import compact_proposals as offers_module
from agentworld_node.consensus.compact_proposals import OfferExchange
from agentworld_node.consensus.outlines import GET_BATCH
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Peer, RequestHandler
from agentworld_node.sync.blobs import GET_CONTENT, MAX_CONCURRENT_READS, BlobExchange
from agentworld_node.sync.peer_requests import PeerRequester
from tests.memory_network import MemoryHub, MemoryNetwork
from tests.unit.core.consensus.bench import R, proposal
from tests.unit.core.membership.worlds import WORLD
from tests.unit.node.consensus.test_validator import ScriptedValidator, refused, world
from tests.unit.node.material import PARAMETERS, Material, agent, signer
from tests.unit.node.running import PATIENCE, memory_world
from tests.waiting import eventually

__all__ = ["world"]

OFFERS = topic("aurora", "consensus.offer")
NAMES = ("me", "pa", "pb", "stranger")
DATA = random.Random(3).randbytes(200_000)
BATCHES = "agentworld_proposal_batches_total"


def large() -> ProposalOffer:
    body = proposal("a", R(1, 0))
    block = dataclasses.replace(body.block, action_root=content_id(DATA))
    return ProposalOffer(body.proposal, block, len(DATA))


class Exchange:
    """The exchange under test, with scripted peers. All peers except ``stranger`` are members."""

    def __init__(self, tasks: asyncio.TaskGroup):
        hub = MemoryHub()
        self.networks: dict[str, MemoryNetwork] = {name: hub.network(name) for name in NAMES}
        self.metrics = Metrics()
        self.whole: list[tuple[str, bytes]] = []
        self.asked: list[str] = []
        network = self.networks["me"]
        self.content = BlobExchange(world_id=WORLD, requester=PeerRequester(network))
        self.content.start()
        self.exchange = OfferExchange(
            content=self.content,
            metrics=self.metrics,
            is_member=lambda peer_id: peer_id != "stranger",
            deliver=lambda peer_id, data: self.whole.append((peer_id, data[-len(DATA) :])),
            pending_actions=tuple,
        )
        self.exchange.start(tasks)

    def answer(self, name: str, handler: RequestHandler, *, protocol: str = GET_CONTENT) -> None:
        async def noted(peer_id: str, payload: bytes) -> bytes:
            self.asked.append(name)
            return await handler(peer_id, payload)

        self.networks[name].serve(protocol, noted)

    async def ask(self, protocol: str, question: GetContents) -> bytes:
        return await self.networks["pb"].request("me", protocol, encode(question), timeout=PATIENCE)

    def outcomes(self) -> dict[str, int]:
        series = self.metrics._counters.get(BATCHES, {})
        return {dict(labels)["outcome"]: count for labels, count in series.items()}


@pytest.fixture
async def it() -> AsyncIterator[Exchange]:
    async with asyncio.TaskGroup() as tasks:
        made = Exchange(tasks)
        for network in made.networks.values():
            network.set_peers([Peer("me")])
            await network.start()
        yield made
        for network in made.networks.values():
            await network.stop()


async def right(_peer_id: str, payload: bytes) -> bytes:
    return encode(build_contents(map({content_id(DATA): DATA}.get, decode(GetContents, payload).ids)))


async def nothing(_peer_id: str, _payload: bytes) -> bytes:
    return encode(Contents((b"",), ()))


async def refusing(_peer_id: str, _payload: bytes) -> bytes:
    raise NotAvailable("is busy")


async def silent(_peer_id: str, _payload: bytes) -> bytes:
    await asyncio.Event().wait()
    raise AssertionError


async def too_much(_peer_id: str, _payload: bytes) -> bytes:
    return bytes(5_000_000)


async def another(_peer_id: str, _payload: bytes) -> bytes:
    return encode(Contents((DATA[:-1],), ()))


async def in_pieces(_peer_id: str, _payload: bytes) -> bytes:
    return encode(Contents((), Pieces(DATA).ids))


class TestExchange:
    async def test_an_offered_batch_is_fetched_once_delivered_and_served(self, it):
        offer = large()
        it.answer("pa", right)
        it.exchange.receive_offer("pa", offer)
        await eventually(lambda: it.whole)
        it.exchange.receive_offer("pb", offer)
        assert it.whole == [("pa", DATA), ("pb", DATA)], "what is known is not fetched again"
        assert it.outcomes() == {"fetched": 1}
        for _ in range(MAX_CONCURRENT_READS):
            await it.content._read_slots.acquire()  # simulate history reads that occupy all slots
        question = GetContents(WORLD, (offer.block.action_root, "a" * 64), None)
        assert await it.ask(GET_CONTENT, question) == encode(Contents((DATA,), ()))
        assert it.outcomes() == {"fetched": 1, "served": 1}

    @pytest.mark.parametrize(
        ("handler", "is_wrong"),
        [(nothing, False), (refusing, False), (silent, False), (too_much, True), (another, True), (in_pieces, True)],
    )
    async def test_another_member_is_asked_if_the_offering_peer_does_not_deliver(self, it, handler, is_wrong):
        it.answer("pa", handler)
        it.answer("pb", right)
        it.answer("stranger", right)
        it.exchange.receive_offer("pa", large())
        await eventually(lambda: it.whole)
        assert (it.whole, it.asked) == ([("pb", DATA)], ["pa", "pb"])
        assert it.outcomes() == ({"wrong": 1} if is_wrong else {}) | {"fetched": 1}
        if is_wrong:
            with pytest.raises(HashMismatch):
                it.exchange.receive_offer("pa", large())

    async def test_a_peer_that_offers_later_is_asked_while_the_first_is_unresponsive(self, it):
        it.answer("pa", silent)
        it.answer("pb", nothing)
        it.exchange.receive_offer("pa", large())
        await eventually(lambda: it.asked == ["pa", "pb"])
        it.answer("pb", right)
        began = asyncio.get_running_loop().time()
        it.exchange.receive_offer("pb", large())
        await eventually(lambda: it.whole)
        assert asyncio.get_running_loop().time() - began < 3

    async def test_a_failed_fetch_is_retried_only_after_a_new_offer(self, it):
        it.answer("pa", refusing)
        it.answer("pb", nothing)
        it.exchange.receive_offer("pa", large())
        await eventually(lambda: it.outcomes() == {"refused": 1})
        await asyncio.sleep(60)
        assert it.asked == ["pa", "pb"]
        it.answer("pb", right)
        it.exchange.receive_offer("pa", large())
        await eventually(lambda: it.whole)

    def test_no_offer_is_created_for_a_small_proposal_or_beyond_the_offer_limits(self, monkeypatch):
        network = MemoryHub().network("me")
        exchange = OfferExchange(
            content=BlobExchange(world_id=WORLD, requester=PeerRequester(network)),
            metrics=Metrics(),
            is_member=lambda _peer_id: True,
            deliver=lambda _peer_id, _data: None,
            pending_actions=tuple,
        )
        body = proposal("a", R(1, 0))
        assert exchange.create_offer(body, size=MAX_FULL_PROPOSAL_BYTES) is None
        assert exchange.create_offer(body, size=MAX_FULL_PROPOSAL_BYTES + 1) is not None
        for name, value in (("MAX_OFFERED_BATCH_BYTES", 0), ("MAX_OFFER_BYTES", 100)):
            with monkeypatch.context() as patch:
                patch.setattr(offers_module, name, value)
                assert exchange.create_offer(body, size=MAX_FULL_PROPOSAL_BYTES + 1) is None

    @pytest.mark.parametrize("serves_content", [False, True])
    async def test_the_parts_that_an_offer_lists_are_ignored(self, it, serves_content):
        it.answer("pa", right, protocol=protocol("get_part"))
        if serves_content:
            it.answer("pa", nothing)
        it.answer("pb", right)
        offer = dataclasses.replace(large(), parts=(content_id(DATA),))
        it.exchange.receive_offer("pa", decode(ProposalOffer, encode(offer)))
        await eventually(lambda: it.whole)
        assert (it.whole, it.asked) == ([("pb", DATA)], ["pa", "pb"] if serves_content else ["pb"])


class TestOffersToNodes:
    async def test_invalid_offers_are_counted_and_not_fetched(self, world):
        network = world.network("v3")
        await network.start()
        fourth = ScriptedValidator(world, network)
        vote = fourth.vote(block="a" * 64)
        good = large()
        directory = world.material.genesis.directory
        block = dataclasses.replace(
            good.block, world_id="aurora", proposer_id="v3", term=1, attempt=0, directory_epoch=directory.epoch
        )
        block = sign(block, signer("v3"))
        draft = proposal("a", Round(1, 0)).proposal
        signed = sign(
            dataclasses.replace(
                draft, world_id="aurora", proposer_id="v3", block_hash=content_id(encode(block)), height=1
            ),
            signer("v3"),
        )
        offer = dataclasses.replace(good, proposal=signed, block=block)
        for wrong in (
            dataclasses.replace(offer, proposal=dataclasses.replace(signed, signature=bytes(64))),
            dataclasses.replace(offer, block=dataclasses.replace(block, timestamp_ms=8)),
        ):
            await network.publish(OFFERS, encode(wrong))
        await network.publish(OFFERS, encode(vote))
        await network.publish(OFFERS, bytes(MAX_OFFER_BYTES + 1))
        expected = {"invalid_signature": 1, "hash_mismatch": 1, "malformed_encoding": 1, "too_large": 1}
        node = world.nodes["v0"]
        await eventually(lambda: refused(node, "offer") == expected, what="all refusals")
        assert node.node.metrics.total(BATCHES) == 0
        stranger = world.hub.network("stranger")
        await stranger.start()
        for one in world.nodes.values():
            one.network._peers |= {"stranger"}
        await stranger.publish(OFFERS, encode(offer))
        await eventually(lambda: refused(node, "offer") == {**expected, "unauthorized": 1})
        assert node.node.metrics.total(BATCHES) == 0
        await network.publish(OFFERS, encode(offer))
        await eventually(lambda: node.node.metrics.total(BATCHES), what="the right one is fetched")
        await network.stop()
        await stranger.stop()


async def test_a_proposer_that_serves_no_batches_fails_at_most_its_own_rounds(tmp_path, monkeypatch):
    """The validators propose in turn."""
    monkeypatch.setattr(offers_module, "MAX_FULL_PROPOSAL_BYTES", 1024)
    leaseless = dataclasses.replace(PARAMETERS, leaseless=True)
    async with memory_world(Material(tmp_path, parameters=leaseless)) as world:
        odd = world.nodes["v3"]
        odd.node.content.read_proposal_batch = lambda _content_id: None
        odd.network.serve(GET_BATCH, refusing)
        odd.node.validator._offers.outlines.create_message = lambda _body: (topic("aurora", "consensus.outline"), b"")
        builder = agent("builder")
        await world.commit("v0", [builder.act("agent.register", {"position": [0, 0]})])
        for number in range(8):
            await world.commit("v0", [builder.act("object.create", {"object_id": f"o{number}", "data": bytes(5000)})])
        blocks = [odd.node.ledger.block(height) for height in range(1, 9)]
        assert [block.height for block in blocks if block and block.attempt] == [3, 7]
