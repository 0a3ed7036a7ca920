"""A node's view of which members are in sync and can vote: when idle, under load, and after a member is lost."""

import asyncio
import dataclasses

import pytest

from agentworld_client.nodes.status import MemberSeen, NodeStatus
from agentworld_node.sync.block_sync import ANNOUNCE_SECONDS
from agentworld_node.sync.presence import LIVENESS_TIMEOUT_MS, Presence
from tests.unit.core.membership.worlds import signer, statement
from tests.unit.node.material import PARAMETERS, Material, peer_id, registrations
from tests.unit.node.running import memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.quick


def in_step(presence: Presence) -> list[str]:
    return [member.node_id for member in presence.members(exclude="d") if member.in_step]


async def test_only_members_that_keep_up_are_in_sync_however_fast_the_chain_grows(it):
    presence = Presence(it.ledger, it.network)
    for height in range(100, 1000, 100):
        presence.tick(height)
        presence.record_head("peer-a", height - 50)
        presence.record_head("peer-b", min(height, 300))
        await asyncio.sleep(ANNOUNCE_SECONDS)
    assert in_step(presence) == ["a"]


async def test_a_connected_member_is_not_in_sync_if_it_is_silent_or_has_no_valid_key(it):
    presence = Presence(it.ledger, it.network)
    for name in "abc":
        await it.peer(f"peer-{name}")
    presence.tick(5)
    presence.record_head("peer-a", 5)
    presence.record_head("peer-b", 5)
    assert in_step(presence) == ["a", "b"]
    it.ledger.revocations.add(statement(signer("b").key_id, "gov"))
    assert in_step(presence) == ["a"]
    await asyncio.sleep(LIVENESS_TIMEOUT_MS / 1000 + 0.1)
    assert presence.members(exclude="d")[0] == MemberSeen(node_id="a", height=5, connected=True, in_step=False)


@pytest.mark.parametrize(
    ("link", "expected"),
    [
        pytest.param({"round_trip_ms": 5000}, ["a"], id="queued behind other data"),
        pytest.param({"is_receiving": True}, ["a"], id="sending a large message"),
        pytest.param({"round_trip_ms": 250}, [], id="only answering pings"),
        pytest.param({"round_trip_ms": 9000, "is_receiving": True, "silent_ms": LIVENESS_TIMEOUT_MS}, [], id="silent"),
    ],
)
async def test_a_late_head_is_excused_only_by_a_slow_link(it, link, expected):
    presence = Presence(it.ledger, it.network)
    await it.peer("peer-a")
    presence.record_head("peer-a", 5)
    it.network.link_overrides["peer-a"] = link
    await asyncio.sleep(LIVENESS_TIMEOUT_MS / 1000 + 2)
    assert in_step(presence) == expected


@pytest.mark.slow
async def test_the_status_tracks_members_starting_before_the_first_block(tmp_path):
    material = Material(tmp_path, parameters=dataclasses.replace(PARAMETERS, leaseless=True))
    async with memory_world(material, start=False) as world:
        await world.start("v0", "v1", "v2")

        async def seen() -> dict[str, tuple[int, bool]]:
            async with world.nodes["v0"].client() as client:
                members = NodeStatus.from_json(await client.status()).members
            return {member.node_id: (member.height, member.in_step) for member in members}

        await eventually(lambda: world.nodes["v0"].node.health.not_ready() is None)
        assert await seen() == {"v1": (0, True), "v2": (0, True), "v3": (0, False)}
        await world.commit("v0", registrations(1)[1])
        assert [is_there for _, is_there in (await seen()).values()] == [True, True, False]
        await world.start("v3")
        await asyncio.sleep(30)
        assert await seen() == dict.fromkeys(("v1", "v2", "v3"), (1, True))
        await world.nodes["v1"].kill()
        world.hub.partition([peer_id("v0"), peer_id("v3")], [peer_id("v2")])
        assert await seen() == {"v1": (1, False), "v2": (1, False), "v3": (1, True)}
