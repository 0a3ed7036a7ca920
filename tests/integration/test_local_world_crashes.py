"""A local world survives killed nodes and supervisors: every acknowledged action is on every node exactly once."""

import asyncio
import random
import shutil
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from agentworld_client.gateway import GatewayClient
from agentworld_core.messages import ActionEnvelope
from agentworld_supervisor.world_dir import WorldDir
from tests.effort import few_of
from tests.integration.worlds import LocalWorld, agents, key, moves, registrations, verify, world
from tests.waiting import until

SEED = 20261122
SUBMITTERS = 4
BATCH = 5

NO_GATEWAY = {"gateway": {"replicas": 0}}


class Submitters:
    """One client per validator. They submit the uncommitted actions, and record each acknowledged position."""

    def __init__(self, local: LocalWorld, actions: Sequence[ActionEnvelope]):
        self._local = local
        self._actions = actions
        self.promised: dict[str, tuple[int, int]] = {}

    async def run_until(self, count: int) -> None:
        """Submit until `count` actions are acknowledged, leaving other submissions in flight."""
        left = [action for action in self._actions if action.action_id not in self.promised]
        batches = iter([left[start : start + BATCH] for start in range(0, len(left), BATCH)])
        tasks = [asyncio.create_task(self._submit(node_id, batches)) for node_id in self._local.validators()]
        try:

            async def enough() -> bool:
                for task in tasks:
                    if task.done():
                        task.result()
                return len(self.promised) >= count

            await until(enough, f"{count} actions are committed")
        finally:
            # Cancel the clients in mid-request, just as the nodes are killed in mid-operation.
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _submit(self, node_id: str, batches: Any) -> None:
        async with self._local.client(node_id) as client:
            for batch in batches:
                while not {action.action_id for action in batch} <= self.promised.keys():
                    for receipt in await client.submit(batch, wait=True):
                        assert "error" not in receipt, receipt
                        if receipt["status"] == "committed":
                            assert receipt["ok"], receipt
                            self.promised[receipt["action_id"]] = (receipt["height"], receipt["position"])


async def ledger(client: GatewayClient) -> tuple[list[str], dict[str, tuple[int, int]], Counter[str]]:
    """Return a node's state roots, the position of each action, and how often each action occurs."""
    roots: list[str] = []
    places: dict[str, tuple[int, int]] = {}
    count: Counter[str] = Counter()
    while bundles := await client.blocks(len(roots) + 1, limit=256):
        for bundle in bundles:
            roots.append(bundle.block.state_root)
            for position, action in enumerate(bundle.batch.actions):
                places[action.action_id] = (bundle.block.height, position)
                count[action.action_id] += 1
    return roots, places, count


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("rounds", "count"), [(2, 200), pytest.param(10, 1000, marks=pytest.mark.long)])
async def test_repeatedly_killing_all_processes_loses_and_duplicates_no_action(tmp_path, rounds, count):
    chance = random.Random(SEED)
    async with LocalWorld(tmp_path, world(4, **NO_GATEWAY)) as local:
        state = await local.up()
        actors = agents(SUBMITTERS)
        async with local.client() as client:
            await client.submit(registrations(actors), wait=True)
        submitters = Submitters(local, moves(actors, count))
        for round_number in range(rounds):
            # Stop short of the end of the round, so that actions are in flight when everything is killed.
            goal = round_number * count // rounds + chance.randint(1, count // rounds - SUBMITTERS * BATCH)
            await submitters.run_until(goal)
            await local.kill()
            assert local.note_processes() == {}
            await local.up(settled=False)
            await check(local, submitters.promised)
        await submitters.run_until(count)
        await check(local, submitters.promised)
        head = await local.same_head(local.validators())
        async with local.client() as client:
            report = await verify(client.url, "--genesis-hash", state.genesis_hash)
        assert report["state_root"] == head["state_root"]
        assert report["actions"] == count + len(actors), "each action is in the ledger exactly once"


async def check(local: LocalWorld, promised: dict[str, tuple[int, int]]) -> None:
    """Assert that all nodes agree, and have each acknowledged action only at its acknowledged position."""
    highest = max((height for height, _ in promised.values()), default=0)
    ledgers = []
    for node_id in local.validators():
        async with local.client(node_id) as client:

            async def caught_up(client: GatewayClient = client) -> bool:
                return (await client.status())["head"]["height"] >= highest

            await until(caught_up, f"{node_id} has height {highest}")
            ledgers.append(await ledger(client))
    shared = min(len(roots) for roots, _, _ in ledgers)
    for roots, places, count in ledgers:
        assert roots[:shared] == ledgers[0][0][:shared], "all nodes agree"
        assert {action_id: places.get(action_id) for action_id in promised} == promised
        assert set(count.values()) <= {1}


@pytest.mark.parametrize("moment", few_of(["an epoch is on its way", "the key is made", "the new key signs"], some=1))
async def test_key_rotation_resumes_after_the_supervisor_is_killed(tmp_path, moment):
    signing: dict[str, Any] = {"rotation": {"overlap": "1s"}}
    async with LocalWorld(tmp_path, world(1, **NO_GATEWAY), key(**signing)) as local:
        before = await local.up()
        second = local.data / "keys" / "aurora-0" / "g2.pem"

        async def reached() -> bool:
            if moment == "the key is made":
                return second.exists()
            state = await local.control().world()
            if moment == "an epoch is on its way":
                return state.pending_epoch > 0 or state.epoch > before.epoch
            return [item.active_key_id for item in state.keys if item.name == "aurora-0"] != [
                before.keys[0].active_key_id
            ]

        await local.apply(world(1, **NO_GATEWAY), key(generation=2, **signing), wait=False)
        await until(reached, moment)
        local.kill_supervisor()

        await local.up(settled=False)
        after = await local.when(
            lambda state: (
                [
                    [(row["generation"], row["state"]) for row in item.generations]
                    for item in state.keys
                    if item.name == "aurora-0"
                ]
                == [[(1, "Retired"), (2, "Active")]]
            ),
            "the rotation is done",
        )
        assert after.epoch == before.epoch + 2, "no step was done twice"
        actors = agents(1)
        async with local.client() as client:
            assert [item["status"] for item in await client.submit(registrations(actors), wait=True)] == ["committed"]
            await verify(client.url, "--genesis-hash", before.genesis_hash)


@pytest.mark.timeout(3600)
async def test_world_that_lost_all_blocks_waits_until_a_copy_is_restored(tmp_path):
    async with LocalWorld(tmp_path, world(2, **NO_GATEWAY)) as local:
        before = await local.up()
        actors = agents(2)
        async with local.client() as client:
            await client.submit(registrations(actors), wait=True)
        await local.when(lambda _state: WorldDir(local.data).reached() > 0, "it is noted that there are blocks")
        await local.down()
        kept = shutil.move(local.data / "nodes" / "aurora-1" / "data", tmp_path / "copy")
        shutil.rmtree(local.data / "nodes")

        local.start()
        lost = await local.when(lambda state: any("BlocksLost" in problem for problem in state.problems), "it says so")
        assert lost.height == 0
        assert lost.genesis_hash == before.genesis_hash
        assert "nodes/NODE/data" in " ".join(lost.problems)
        await local.down()

        shutil.rmtree(local.data / "nodes" / "aurora-1" / "data")
        shutil.move(kept, local.data / "nodes" / "aurora-1" / "data")
        await local.up()
        async with local.client() as client:
            receipts = await client.submit(moves(actors, 2), wait=True)
            assert [receipt["status"] for receipt in receipts] == ["committed"] * 2
            await verify(client.url, "--genesis-hash", before.genesis_hash)
