"""Processes of the previous release and of the current code form one world, and are replaced one at a time."""

import asyncio
import dataclasses
import itertools
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.codec import encode
from agentworld_core.consensus.compact_proposals import MAX_FULL_PROPOSAL_BYTES
from agentworld_core.messages import ActionEnvelope
from tests.integration.node.cluster_of_nodes import Cluster, NodeProcess, cluster, run_cli
from tests.integration.node.test_processes import PATIENT_LEASE, all_blocks, check_history
from tests.releases import PREVIOUS_PROTOCOL_VERSION, PREVIOUS_RELEASE, extract_release
from tests.unit.node.lease.test_handover import transfer_request
from tests.unit.node.material import PARAMETERS, Agent, Material, registrations
from tests.waiting import until

MOVERS = 3
LARGE_PAYLOAD_BYTES = 15_000


class Load:
    """Agents that act through the gateway, and the ids of the actions that it has acknowledged."""

    def __init__(self, world: Cluster):
        self.world = world
        self.done = asyncio.Event()
        self.committed: list[str] = []
        self._numbers = itertools.count()

    async def commit(self, actions: list[ActionEnvelope]) -> list[dict[str, Any]]:
        receipts = await self.world.commit("g0", actions)
        assert all(receipt["ok"] for receipt in receipts), receipts
        self.committed += [action.action_id for action in actions]
        return receipts

    async def move(self, agent: Agent, *, pause: float) -> None:
        """Commit one move at a time, ``pause`` seconds apart, until ``done`` is set."""
        while not self.done.is_set():
            await self.commit([agent.act("agent.move", {"to": [next(self._numbers), 0]})])
            await asyncio.sleep(pause)

    async def wait_for_progress(self) -> None:
        """Wait until more actions are committed than can have been on their way."""
        wanted = len(self.committed) + MOVERS + 1
        await until(lambda: len(self.committed) >= wanted, "the world commits further actions")

    async def commit_compact_proposal(self, agent: Agent, leader: str) -> None:
        """Make a validator the leader, and wait until it has committed a block that is too large to gossip whole."""

        async def try_once() -> bool:
            holder, term = await self.world.leader()
            async with self.world["g0"].client() as client:
                if holder != leader:
                    await client.transfer_writer(transfer_request(leader, term))
                numbers = itertools.islice(self._numbers, 2 * MAX_FULL_PROPOSAL_BYTES // LARGE_PAYLOAD_BYTES)
                objects = [{"object_id": f"o{number}", "data": bytes(LARGE_PAYLOAD_BYTES)} for number in numbers]
                receipts = await self.commit([agent.act("object.create", item) for item in objects])
                bundles = await client.blocks(min(receipt["height"] for receipt in receipts))
            return any(
                bundle.block.proposer_id == leader and len(encode(bundle.batch)) > MAX_FULL_PROPOSAL_BYTES
                for bundle in bundles
            )

        await until(try_once, f"{leader} has proposed a large block")


def find_code(node: NodeProcess) -> Path:
    """Return the file from which a node's process imports the node.

    This also leaves the bytecode of a release behind, which all nodes would otherwise compile at the same time.
    """
    program = "import agentworld_cli.foreground, agentworld_node.node; print(agentworld_node.node.__file__)"
    command = [sys.executable, "-c", program]
    return Path(subprocess.run(command, env=node.environment(), capture_output=True, text=True, check=True).stdout)


@pytest.mark.parametrize("pause", [0.5, pytest.param(0.0, marks=pytest.mark.long)], ids=["paced", "saturated"])
async def test_rolling_upgrade_does_not_stop_the_world_and_loses_no_action(tmp_path, pause):
    release = tmp_path / "release"
    extract_release(PREVIOUS_RELEASE, release, "node")
    parameters = dataclasses.replace(
        PARAMETERS, rules=PREVIOUS_PROTOCOL_VERSION, max_batch_bytes=1024 * 1024, block_interval_ms=300
    )
    async with cluster(Material(tmp_path, others=["g0"], parameters=parameters, lease=PATIENT_LEASE)) as world:
        for node in world.nodes.values():
            node.code = str(release / "node")
        assert find_code(world["v0"]).is_relative_to(release)
        await world.start()
        (builder, *movers), actions = registrations(1 + MOVERS)
        load = Load(world)
        await load.commit(actions)
        async with asyncio.TaskGroup() as tasks:
            for agent in movers:
                tasks.create_task(load.move(agent, pause=pause))
            for name in ("v0", "v1", "g0", "v2", "v3"):
                assert await world[name].stop() == 0
                if name != "g0":
                    await load.wait_for_progress()
                world[name].code = ""
                await world.start(name)
                # With two validators of each release, every quorum needs both. Each release leads beside each gateway.
                # The last leader, v2, is then replaced while it leads.
                for leader in {"v1": ("v3", "v0"), "g0": ("v1", "v2")}.get(name, ()):
                    await load.commit_compact_proposal(builder, leader)
            await load.wait_for_progress()
            load.done.set()
        await world.same_head()
        await check_history(world, *world.nodes)
        async with world["v0"].client() as client:
            found = [action.action_id for bundle in await all_blocks(client) for action in bundle.batch.actions]
        assert sorted(found) == sorted(load.committed)
        for node in world.nodes.values():
            assert await node.metric("agentworld_evidence") == 0
            assert "Traceback" not in node.log.read_text()
        code, out, err = await run_cli("verify", "--replay", "--gateway", world["v0"].url)
        assert code == 0, out + err
