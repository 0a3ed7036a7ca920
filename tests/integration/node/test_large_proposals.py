"""Real validators on loopback commit blocks near the size limit through compact proposals, despite a crash."""

import asyncio
import dataclasses
import itertools

from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.messages import ActionEnvelope
from tests.integration.node.cluster_of_nodes import Cluster, cluster
from tests.integration.node.test_processes import PATIENT_LEASE
from tests.unit.node.material import PARAMETERS, VALIDATORS, Material, agent
from tests.waiting import until

LARGE = dataclasses.replace(PARAMETERS, max_batch_bytes=1024 * 1024, block_interval_ms=300)
ACTIONS, PAYLOAD = 59, 15_000
NEAR_LIMIT = 850 * 1024
FETCHED = 'agentworld_proposal_batches_total{outcome="fetched"}'


class Load:
    """Generates the actions of one agent in batches of about 900 KiB."""

    def __init__(self) -> None:
        self._agent: Agent = agent("builder")
        self._numbers = itertools.count()

    def first(self) -> list[ActionEnvelope]:
        return [self._agent.act("agent.register", {"position": [0, 0]})]

    def next(self) -> list[ActionEnvelope]:
        numbers = [next(self._numbers) for _ in range(ACTIONS)]
        return [
            self._agent.act("object.create", {"object_id": f"o{number}", "data": bytes([number % 256]) * PAYLOAD})
            for number in numbers
        ]


async def sizes(client: GatewayClient, height: int) -> list[int]:
    """Return the approximate proposal size of every block up to a height, in bytes."""
    found: list[int] = []
    while len(found) < height:
        found += [len(encode(one.block)) + len(encode(one.batch)) for one in await client.blocks(len(found) + 1)]
    return found


async def test_blocks_near_the_size_limit_commit_while_a_validator_is_killed_and_restarted(tmp_path):
    load = Load()
    async with cluster(Material(tmp_path, parameters=LARGE, lease=PATIENT_LEASE)) as world:
        await world.start()
        leader, _ = await world.leader()
        await world.commit(leader, load.first())
        await world.commit(leader, load.next())
        others = [world[name] for name in VALIDATORS if name != leader]
        await world.same_head()
        # Three of four validators are a quorum. The fourth may lag and fetch the whole block instead of its batch.
        assert sum([await node.metric(FETCHED) >= 1 for node in world.nodes.values()]) >= 2

        under_way = asyncio.create_task(world.commit(leader, load.next()))
        await others[0].kill()
        await under_way
        await world.commit(leader, load.next())
        others[0].start()
        await world.ready(others[0].name)
        await world.same_head()

        async def fetches_again() -> bool:
            await world.commit(leader, load.next())
            return await others[0].metric(FETCHED) > 0

        await world.commit(leader, load.next())
        await until(fetches_again, "who was started again fetches batches again, unless it is late")
        head = await world.same_head()

        async with world[others[0].name].client() as client:
            large = [size for size in await sizes(client, head["height"]) if size >= NEAR_LIMIT]
        assert len(large) >= 3, "most of what was submitted at once is one block"
        await _nothing_was_wrong(world)


async def _nothing_was_wrong(world: Cluster) -> None:
    for node in world.nodes.values():
        assert await node.metric('agentworld_proposal_batches_total{outcome="wrong"}') == 0
        assert "Traceback" not in node.log.read_text()
