"""A node rebuilds the batch of a compact proposal, and downloads only the actions that it lacks."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.compact_proposals import MANY_ACTIONS, ProposalOffer
from agentworld_core.consensus.outlines import BatchOutline, GetBatch, GossipWait, build_outline, rebuild_batch
from agentworld_core.errors import TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope, ProposalBody
from agentworld_node.consensus.compact_proposals import OfferExchange
from agentworld_node.consensus.outlines import GET_BATCH
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Peer, RequestFailed
from agentworld_node.sync.blobs import GET_CONTENT, BlobExchange
from agentworld_node.sync.peer_requests import PeerRequester
from tests.memory_network import MemoryHub
from tests.unit.core.consensus.bench import R, proposal
from tests.unit.core.membership.worlds import WORLD
from tests.unit.node.consensus.test_compact_proposals import silent
from tests.unit.node.material import agent
from tests.waiting import eventually

pytestmark = pytest.mark.quick


ACTIONS = tuple(map(agent("ada").act, ["object.create"] * 50, [{"data": bytes(3000)}] * 50, strict=True))
ACTION_BYTES = len(encode(ACTIONS[0]))
NAMES = ("me", "proposer", "other")


def build_body() -> ProposalBody:
    body = proposal("a", R(1, 0))
    batch = dataclasses.replace(body.batch, actions=ACTIONS)
    return ProposalBody(body.proposal, dataclasses.replace(body.block, action_root=content_id(encode(batch))), batch)


BODY = build_body()
ROOT = BODY.block.action_root


class Member:
    def __init__(self, hub: MemoryHub, name: str, tasks: asyncio.TaskGroup):
        self.network = hub.network(name)
        self.network.set_peers([Peer(other) for other in NAMES])
        self.pending: dict[str, ActionEnvelope] = {}
        self.delivered: list[bytes] = []
        content = BlobExchange(world_id=WORLD, requester=PeerRequester(self.network))
        content.start()
        self.exchange = OfferExchange(
            content=content,
            metrics=Metrics(),
            is_member=lambda _peer_id: True,
            deliver=lambda _peer_id, data: self.delivered.append(data),
            pending_actions=self.pending.values,
        )
        self.exchange.start(tasks)

    def learn(self, actions: tuple[ActionEnvelope, ...]) -> None:
        self.pending.update((action.action_id, action) for action in actions)

    def offer_to(self, receiver: Member) -> None:
        self.exchange.outlines.note_proposal(BODY)
        offer = self.exchange.create_offer(BODY, size=len(encode(BODY)))
        receiver.exchange.receive_offer(self.network.peer_id, decode(ProposalOffer, offer))

    async def downloaded_actions(self) -> int:
        """Wait for the proposal, and return how many actions would fit into the bytes that have arrived."""
        await eventually(lambda: self.delivered)
        assert set(self.delivered) == {encode(BODY)}
        return sum(link.received_bytes for link in self.network.links().values()) // ACTION_BYTES


@pytest.fixture
async def members() -> AsyncIterator[list[Member]]:
    async with asyncio.TaskGroup() as tasks:
        hub = MemoryHub()
        made = [Member(hub, name, tasks) for name in NAMES]
        for member in made:
            await member.network.start()
        yield made
        for member in made:
            await member.network.stop()


@pytest.mark.parametrize(("known", "missing"), [(ACTIONS, 0), (ACTIONS[::2], 25), (ACTIONS[1:], 1), ((), 50)])
async def test_only_missing_actions_are_downloaded(members, known, missing):
    me, proposer, _ = members
    me.learn(known)
    proposer.offer_to(me)
    assert await me.downloaded_actions() == missing
    assert me.exchange.rebuilt == {encode(BODY): BODY}
    me.exchange.note_decided(BODY.block.height)
    assert not me.exchange.rebuilt


@pytest.mark.parametrize(("count", "is_compact"), [(MANY_ACTIONS - 1, False), (MANY_ACTIONS, True)])
async def test_a_small_proposal_is_compact_if_it_has_many_actions(members, count, is_compact):
    actions = tuple(map(agent("ada").act, ["agent.move"] * count, [{"to": [0, 0]}] * count, strict=True))
    body = dataclasses.replace(BODY, batch=dataclasses.replace(BODY.batch, actions=actions))
    assert (members[0].exchange.create_offer(body, size=len(encode(body))) is not None) == is_compact


@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_a_gossiped_outline_saves_the_round_trip(members, is_overtaken):
    me, proposer, other = members
    me.learn(ACTIONS)
    proposer.network.serve(GET_BATCH, silent)
    proposer.network.serve(GET_CONTENT, silent)
    topic, outline = proposer.exchange.outlines.create_message(BODY)
    await other.network.publish(topic, await wrong_order("", b""))  # this peer has not offered the batch
    if is_overtaken:
        proposer.offer_to(me)
        await asyncio.sleep(0.1)
    await proposer.network.publish(topic, outline)
    if not is_overtaken:
        await asyncio.sleep(0.1)
        proposer.offer_to(me)
    assert await me.downloaded_actions() == 0
    assert me.network.counters().get("requests_sent", 0) == (1 if is_overtaken else 0)


async def test_actions_that_gossip_is_still_delivering_are_not_requested(members):
    me, proposer, _ = members
    me.network.link_overrides["other"] = {"is_receiving": True}
    proposer.offer_to(me)
    for start in range(0, 50, 25):
        await asyncio.sleep(0.2)
        me.learn(ACTIONS[start : start + 25])
    assert await me.downloaded_actions() == 0


async def test_a_busy_link_without_the_missing_actions_does_not_block_the_batch(members):
    me, proposer, _ = members
    me.network.link_overrides["other"] = {"is_receiving": True}
    proposer.offer_to(me)
    assert await me.downloaded_actions() == 50


@pytest.mark.parametrize(
    ("missing_bytes", "bytes_per_second", "seconds"),
    [(500_000, 25_000, 22), (500_000, 1000, 2), (1000, 25_000, 0), (2**60, 500_000, 4)],
    ids=["one large action", "a trickle", "a small action", "an inflated size"],
)
def test_other_data_extends_the_wait_by_at_most_the_missing_bytes(missing_bytes, bytes_per_second, seconds):
    wait = GossipWait(missing_bytes)
    waited = next(now for now in range(100) if not wait.lasts(1000 * now, 0, received_bytes=now * bytes_per_second))
    assert waited == seconds


async def test_a_forged_pending_action_costs_a_download_but_no_ban(members):
    me, proposer, _ = members
    me.learn((*ACTIONS, dataclasses.replace(ACTIONS[3], signature=bytes(64))))
    proposer.offer_to(me)
    assert await me.downloaded_actions() == 50
    proposer.offer_to(me)  # raises an error if the peer is banned
    assert len(me.delivered) == 2


async def wrong_order(_peer_id: str, _payload: bytes) -> bytes:
    return encode(build_outline(dataclasses.replace(BODY.batch, actions=ACTIONS[::-1]), action_root=ROOT))


async def ragged(_peer_id: str, _payload: bytes) -> bytes:
    return encode(BatchOutline(ROOT, BODY.batch, b"odd"))


async def garbage(_peer_id: str, _payload: bytes) -> bytes:
    return b"garbage"


@pytest.mark.parametrize("handler", [wrong_order, ragged, garbage, silent])
async def test_a_bad_outline_does_not_keep_the_proposal_from_a_node(members, handler):
    me, proposer, other = members
    me.learn(ACTIONS)
    other.network.serve(GET_BATCH, handler)
    other.offer_to(me)
    proposer.offer_to(me)
    assert await me.downloaded_actions() <= 150


def test_an_outline_that_repeats_a_pending_action_is_refused_before_it_is_encoded():
    with pytest.raises(TooLarge):
        rebuild_batch(build_outline(BODY.batch, action_root=ROOT), [ACTIONS[0]] * 4096, action_root=ROOT)


async def test_missing_actions_are_not_requested_once_the_height_is_decided(members):
    me, proposer, _ = members

    async def decide_and_answer(_peer_id: str, payload: bytes) -> bytes:
        me.exchange.note_decided(BODY.block.height)
        return encode(build_outline(BODY.batch, decode(GetBatch, payload).positions))

    proposer.network.serve(GET_BATCH, decide_and_answer)
    proposer.offer_to(me)
    (fetch,) = [task for task in asyncio.all_tasks() if task.get_name() == "fetch-batch"]
    await fetch
    assert me.network.counters()["requests_sent"] == 1


async def test_the_offer_of_a_proposal_that_arrived_in_full_causes_no_request(members):
    me, proposer, _ = members
    me.exchange.outlines.note_proposal(BODY)
    proposer.offer_to(me)
    assert me.delivered == [encode(BODY)]
    assert me.network.counters().get("requests_sent", 0) == 0


@pytest.mark.parametrize("positions", [(0, 0), (2, 1), (50,)])
async def test_repeated_and_unknown_positions_are_refused(members, positions):
    me, proposer, _ = members
    proposer.exchange.outlines.note_proposal(BODY)
    with pytest.raises(RequestFailed, match="ascending"):
        await me.network.request("proposer", GET_BATCH, encode(GetBatch(WORLD, ROOT, positions)), timeout=30)
