"""If the leader keeps its lease but proposes nothing, the other validators propose in turn until a new term."""

import asyncio
import signal
from pathlib import Path

import pytest

from agentworld_core.consensus.schedule import LEADER_ATTEMPTS
from agentworld_core.ordering.lease import LeaseWrite
from agentworld_node.lease.file import FileLeaseStore
from tests.integration.node.cluster_of_nodes import cluster
from tests.integration.node.test_processes import PATIENT_LEASE, all_blocks, check_history
from tests.unit.node.material import Material, registrations


async def keep_renewing(store: FileLeaseStore) -> None:
    """Renew the lease on behalf of its holder until canceled."""
    while True:
        record = await store.read()
        assert record is not None
        await store.write(
            LeaseWrite(
                holder=record.holder, term=record.term, duration_ms=record.duration_ms, expected_version=record.version
            )
        )
        await asyncio.sleep(0.5)


@pytest.mark.long
async def test_world_keeps_committing_when_the_leader_holds_its_lease_but_is_unresponsive(tmp_path):
    material = Material(tmp_path, lease=PATIENT_LEASE)
    async with cluster(material) as world:
        await world.start()
        agents, actions = registrations(4)
        await world.commit("v0", actions)
        await world.same_head()
        leader, term = await world.leader()
        other = next(name for name in world.nodes if name != leader)
        world[leader].signal(signal.SIGSTOP)
        keeping = asyncio.create_task(keep_renewing(FileLeaseStore(Path(material.config("v0").lease.path))))
        try:
            for number in range(3):
                await world.commit(other, [agents[number].act("agent.move", {"to": [number, 1]})])
            async with world[other].client() as client:
                last = [bundle.block for bundle in await all_blocks(client)][-3:]
            assert [block.term for block in last] == [term] * 3
            assert [block.attempt >= LEADER_ATTEMPTS for block in last] == [True] * 3
            assert leader not in {block.proposer_id for block in last}
        finally:
            keeping.cancel()
            await asyncio.gather(keeping, return_exceptions=True)
            world[leader].signal(signal.SIGCONT)

        _, later = await world.leader(over=term)
        await world.commit(leader, [agents[3].act("agent.move", {"to": [7, 7]})])
        head = await world.same_head()
        assert head["term"] >= later
        await check_history(world, *world.nodes)
