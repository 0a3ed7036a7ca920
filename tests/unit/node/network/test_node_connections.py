"""Whole nodes connect over TLS on loopback, with the default settings and in virtual time."""

import dataclasses

from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.node import Node
from tests.unit.node.material import Material, peer_id
from tests.unit.node.running import MemoryWorld, RunningNode, get, memory_world
from tests.unit.node.test_defaults import commit_block, within


async def start_with_tls(world: MemoryWorld, name: str) -> RunningNode:
    node = Node(world.material.config(name))
    world.nodes[name] = running = RunningNode(node, node.network)
    await running.listening()
    return running


async def test_a_gateway_connects_to_its_validator_and_notices_when_it_freezes(tmp_path):
    material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=NEW_WORLD, lease=LeaseConfig())
    async with memory_world(material, start=False) as world:
        validator = await start_with_tls(world, "v0")
        await commit_block(world)
        material.write_peers({"v0": validator.network.port})
        gateway = await start_with_tls(world, "g0")
        await world.height(1)

        # Like a frozen process, the validator keeps its socket open, but does not read, write or check the connection.
        stream = validator.network.streams[peer_id("g0")]
        stream._transport.pause_reading()
        stream.check_liveness = lambda: None
        stream._transport.write = lambda _data: None
        await within(lambda: gateway.network.counters()["connections_aborted"], "the end of the connection")


async def test_a_restored_party_becomes_ready_once_it_has_searched_for_its_original(tmp_path):
    material = Material(tmp_path, validators=("a-0",), parameters=dataclasses.replace(NEW_WORLD, leaseless=True))
    material.share_among_parties()
    material.write_settings({"instance": {"id": "b" * 32, "party": "a", "isRestored": True}})
    async with memory_world(material, start=False) as world:
        running = await start_with_tls(world, "a-0")
        assert (await get(running.url, "/readyz"))[0] == 503
        await within(lambda: running.node.health.not_ready() is None, "the end of the search")
