"""Validators reach consensus over mixed transports (TLS and libp2p) and in a partially connected network."""

import itertools
import json
import sys

import pytest

from agentworld_core.messages import ActionEnvelope
from tests.integration.node.cluster_of_nodes import Cluster, cluster
from tests.integration.node.test_processes import all_blocks
from tests.unit.node.material import Material, registrations
from tests.waiting import until

DIRECTLY = 'agentworld_network_total{name="published_directly"}'


async def speak_directly(world: Cluster, *names: str) -> None:
    """Wait until the nodes publish over TLS streams only.

    Even idle nodes publish, because they announce their heads.
    """
    before = {name: await world[name].metric(DIRECTLY) for name in names or world.nodes}

    async def look() -> bool:
        return all([await world[name].metric(DIRECTLY) > count for name, count in before.items()])

    await until(look, "all validators speak directly")


async def all_have(world: Cluster, metric: str, value: float) -> bool:
    return all([await node.metric(metric) == value for node in world.nodes.values()])


@pytest.mark.long
async def test_consensus_works_with_a_libp2p_only_node_and_tls_resumes_after_restarts(tmp_path):
    material = Material(tmp_path)
    async with cluster(material) as world:
        material.write_settings({"network": {"libp2p": True}})
        usual = world["v3"].command
        world["v3"].command = lambda: (sys.executable, "-m", "tests.integration.node.libp2p_only_node", *usual()[3:])
        await world.start()
        agents, actions = registrations(20)
        for number, name in enumerate(world.nodes):
            await world.commit(name, actions[5 * number : 5 * number + 5])
        await world.same_head()
        await until(lambda: all_have(world, "agentworld_peers_connected", 3), "all are connected")
        # nonzero from before the libp2p-only node connected
        before = [await node.metric(DIRECTLY) for node in world.nodes.values()]
        await world.commit("v0", [agents[3].act("agent.move", {"to": [4, 4]})])
        assert [await node.metric(DIRECTLY) for node in world.nodes.values()] == before

        await world["v3"].stop()
        world["v3"].command = usual
        await world.start("v3")
        await speak_directly(world)
        await world.commit("v3", [agents[0].act("agent.move", {"to": [1, 1]})])

        material.write_settings({"network": {"libp2p": False}})
        await world["v1"].kill()
        await speak_directly(world, "v0", "v2", "v3")
        await world.commit("v0", [agents[1].act("agent.move", {"to": [2, 2]})])
        await world.start("v1")
        await speak_directly(world)
        await world.commit("v1", [agents[2].act("agent.move", {"to": [3, 3]})])
        await world.same_head()


async def test_validators_connected_in_a_ring_reach_consensus(tmp_path):
    material = Material(tmp_path)
    async with cluster(material) as world:
        rows = {row["node_id"]: row for row in json.loads(material.peers_file.read_text())}
        for before, after in itertools.pairwise([*world.nodes, "v0"]):  # a ring in which each node dials the next
            peers = material.node_folder(before) / "peers.json"
            peers.write_text(json.dumps([rows[after]]))
            port, http = world[before].p2p_port, world[before].http_port
            material.write_config(material.config(before, p2p_port=port, http_port=http, peers_file=str(peers)))
        await world.start()
        _, actions = registrations(20)
        for number, name in enumerate(world.nodes):
            await world.commit(name, actions[5 * number : 5 * number + 5])
        await world.same_head()
        await speak_directly(world)
        assert [await node.metric("agentworld_peers_connected") for node in world.nodes.values()] == [2] * 4


async def test_actions_of_an_agent_execute_in_signing_order(tmp_path):
    async with cluster(Material(tmp_path)) as world:
        await world.start()
        (agent,), actions = registrations(1)
        await world.commit("v0", [*actions, agent.act("object.create", {"object_id": "board", "data": 0})])
        await world.same_head()
        await speak_directly(world)
        text = "x" * 1_200  # the updates together exceed the size of one message

        def updates(count: int) -> list[ActionEnvelope]:
            return [agent.act("object.update", {"object_id": "board", "data": [n, text]}) for n in range(1, count + 1)]

        leader, _ = await world.leader()
        for name in (leader, next(name for name in world.nodes if name != leader)):
            async with world[name].client() as client:
                assert all(receipt["ok"] for receipt in await client.submit(updates(256), wait=True))
                assert (await client.value("object/board"))["data"][0] == 256

        hurried = updates(64)
        for node, action in zip(itertools.cycle(world.nodes.values()), hurried, strict=False):
            async with node.client() as client:
                await client.submit([action])
        await world.commit("v0", [agent.act("agent.move", {"to": [1, 1]})])
        async with world["v0"].client() as client:
            taken = [action.action_id for bundle in await all_blocks(client) for action in bundle.batch.actions]
        signed = [action.action_id for action in hurried]
        assert [one for one in taken if one in signed] == signed
