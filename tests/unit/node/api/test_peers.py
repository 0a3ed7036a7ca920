"""The ``/v1/peers`` and ``/v1/providers`` endpoints."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_core.hashing import content_id
from agentworld_node.api import limits
from agentworld_node.network.interface import Peer
from agentworld_node.sync.blobs import GET_CONTENT
from agentworld_util.clock import monotonic_ms
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, peer_id, registrations
from tests.unit.node.running import MemoryWorld, get, memory_world
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    """Run the validator ``v0`` and the gateway ``g0``. The peer ``g1`` is listed but not started."""
    material = Material(tmp_path, validators=("v0",), others=("g0", "g1"), parameters=ALONE)
    material.write_peers({"v0": 4001, "g0": 4002, "g1": 4003})
    listed = json.loads(material.peers_file.read_text())
    listed[2]["roles"] = ["storage"]
    material.peers_file.write_text(json.dumps(listed))
    async with memory_world(material, start=False) as made:
        await made.start("v0", "g0")
        await made.commit("v0", registrations(3)[1])
        await made.height(1)
        yield made


async def ask(world: MemoryWorld, path: str) -> tuple[int, Any]:
    status, text = await get(world.nodes["v0"].url, path)
    return status, json.loads(text)


async def test_peers_are_listed_with_scores_and_bans_but_without_addresses(world):
    node = world.nodes["v0"].node
    node.scores.record_response(peer_id("g0"), "get_blocks", took_ms=7)
    world.nodes["v0"].network.link_overrides[peer_id("g0")] = {"round_trip_ms": 250, "undelivered_bytes": 900}
    node.scores.ban("stranger", "head", monotonic_ms(), why="is forged")
    status, found = await ask(world, "/v1/peers")
    assert (status, found["node_id"], found["peer_id"]) == (200, "v0", peer_id("v0"))
    peers = {peer["node_id"] or peer["peer_id"]: peer for peer in found["peers"]}
    assert {name: (peer["listed"], peer["connected"]) for name, peer in peers.items()} == {
        "g0": (True, True),
        "g1": (True, False),
        "stranger": (False, False),
    }
    assert (peers["g0"]["roles"], peers["g1"]["roles"]) == ([], ["storage"]), "no member, so the list tells"
    figures = ("round_trip_ms", "undelivered_bytes")
    assert [peers["g0"][name] for name in figures] == [250, 900], "an old response time is not shown"
    assert [peers["g1"][name] for name in figures] == [None, None]
    (ban,) = peers["stranger"]["bans"]
    assert (ban["subject"], ban["reason"], 0 < ban["ends_in_ms"] <= 10_000) == ("head", "is forged", True)
    assert peers["stranger"]["strikes"] == 1
    assert found["dropped"] == {"outbound": 0, "gossip": 0, "inbound": 0}
    assert "4002" not in json.dumps(found)


async def test_member_id_and_roles_come_from_the_membership_directory(world):
    status, text = await get(world.nodes["g0"].url, "/v1/peers")
    (member,) = [peer for peer in json.loads(text)["peers"] if peer["node_id"] == "v0"]
    assert (status, member["peer_id"], "validator" in member["roles"]) == (200, peer_id("v0"), True)


async def test_providers_include_verified_holders_and_dht_results(world):
    block_hash = world.nodes["v0"].node.ledger.block_hash(1)
    stranger = world.network("g1")
    await stranger.start()
    await eventually(lambda: len(world.nodes["v0"].network.connected()) == 2)
    status, found = await ask(world, f"/v1/providers/{block_hash}")
    assert (status, found["has_it"], found["asked"]) == (200, True, 2)
    assert [(peer["node_id"], peer["proved"]) for peer in found["providers"]] == [("g0", True)]
    assert [peer["node_id"] for peer in found["silent"]] == ["g1"], "it does not know the request"

    nobody = content_id(b"nobody has this")
    _, found = await ask(world, f"/v1/providers/{nobody}")
    assert (found["has_it"], found["providers"]) == (False, [])

    async def providers(_key: str) -> list[Peer]:
        return [Peer("far"), Peer(peer_id("g0"))]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.nodes["v0"].network.discovery, "providers", providers)
        _, found = await ask(world, f"/v1/providers/{nobody}")
    assert [(peer["peer_id"], peer["proved"]) for peer in found["providers"]] == [("far", False)]


async def test_snapshot_provider_is_found_through_discovery_alone(world, monkeypatch):
    v0, g0 = (world.nodes[name].node for name in ("v0", "g0"))
    await grow(world, "v0", 3)
    block = v0.ledger.block(3)
    assert block is not None
    await v0.peer_finder.provide()

    async def nobody(_content_hash: str) -> dict[str, bool | None]:
        return {}

    monkeypatch.setattr(g0.content, "holders", nobody)
    _, text = await get(world.nodes["g0"].url, f"/v1/providers/{block.snapshot_ref}")
    assert [(peer["node_id"], peer["proved"]) for peer in json.loads(text)["providers"]] == [("v0", False)]


async def test_holder_check_handles_large_blobs_and_bans_a_peer_for_a_malformed_response(world, monkeypatch):
    large = bytes(3 * 1024 * 1024)
    v0, g0 = (world.nodes[name].node for name in ("v0", "g0"))
    await g0.ledger.store_blobs([large])
    request = AsyncMock(wraps=v0.network.request)
    monkeypatch.setattr(v0.network, "request", request)
    assert await v0.content.holders(content_id(large)) == {peer_id("g0"): True}
    assert [call.args[1] for call in request.call_args_list].count(GET_CONTENT) == 1

    async def garbage(_peer_id: str, _question: bytes) -> bytes:
        return b"garbage"

    g0.network.serve(GET_CONTENT, garbage)
    assert await v0.content.holders(content_id(large)) == {peer_id("g0"): None}
    assert v0.scores.is_banned(peer_id("g0"), GET_CONTENT, monotonic_ms())


async def test_invalid_hash_and_too_many_lookups_are_refused(world, monkeypatch):
    status, found = await ask(world, "/v1/providers/abc")
    assert (status, found["error"]["code"], found["error"]["field"]) == (400, "invalid_field", "hash")
    monkeypatch.setattr(limits, "MAX_PEER_LOOKUPS", 0)
    status, found = await ask(world, f"/v1/providers/{'a' * 64}")
    assert (status, found["error"]["code"]) == (503, "busy")
