"""A WorldModule and an AgentKey in a local world, with real processes and real builds."""

import json
from typing import Any

import yaml

from tests.integration.worlds import LocalWorld, agents, registrations, resource, run_cli, verify, world

RULES = """\
from agentworld import on, start

STEP = 1
start({"total": 0})


@on("tally.add")
def add(state, action):
    state["total"] += STEP
    return state["total"]
"""
WORLD = world(1, gateway={"replicas": 0})


def manifests(rules: str) -> list[dict[str, Any]]:
    source = {"configMapRef": {"name": "tally-src"}, "entry": "tally.py"}
    return [
        WORLD,
        resource("WorldModule", "tally", world="aurora", source=source, parameters={"STEP": 2}),
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "tally-src"}, "data": {"tally.py": rules}},
    ]


async def test_a_module_is_deployed_edited_reverted_and_pruned_and_keeps_its_state(tmp_path):
    [agent] = agents(1)

    async def add() -> Any:
        async with local.client() as client:
            [receipt] = await client.submit([agent.act("tally.add", {})], wait=True)
        return receipt["results"]["tally"] if receipt.get("ok") else None

    async with LocalWorld(tmp_path, *manifests(RULES)) as local:
        apply = ("apply", "-f", "-", "--data", str(local.data), "--wait")
        [first] = (await local.up()).modules
        async with local.client() as client:
            await client.submit(registrations([agent]), wait=True)
        assert await add() == 2

        output = await local.apply(*manifests(RULES.replace("+= STEP", "+= 10 * STEP")))
        assert output == ["world/aurora unchanged", "worldmodule/tally configured"]
        assert await add() == 22

        broken = await run_cli(*apply, typed=yaml.safe_dump_all(manifests(RULES.replace("+= STEP", "+="))))
        assert broken.returncode == 1
        assert '"tally.py", line 9' in broken.stderr
        assert await add() == 42

        # The supervisor is killed during the revert, and its successor is given only the World.
        await local.apply(*manifests(RULES), wait=False)
        await local.kill()
        local.write(WORLD)
        state = await local.up()
        assert await add() == 44
        status = await run_cli("status", "--gateway", state.gateway, "-o", "json")
        [reverted] = json.loads(status.stdout)["local_world"]["modules"]
        assert (reverted["phase"], reverted["source_hash"]) == ("Active", first.source_hash)
        assert reverted["since_height"] > first.since_height

        pruned = await run_cli(*apply, "--prune", typed=yaml.safe_dump(WORLD))
        assert "worldmodule/tally pruned" in pruned.stdout, pruned.stderr
        assert (await local.settled()).modules == ()
        assert await add() is None

        await local.apply(*manifests(RULES))
        assert await add() == 46

        # An AgentKey bans the agent, and gives it its key back while a module is being deployed.
        spec = {"world": "aurora", "agentId": agent.actor_id}
        await local.apply(resource("AgentKey", "player", **spec, banned=True))
        assert await add() is None
        key = resource("AgentKey", "player", **spec, publicKey=agent.signer.public_key.hex())
        await local.apply(key, *manifests(RULES.replace("+= STEP", "+= 10 * STEP")))
        [assigned] = (await local.settled()).agent_keys
        assert (assigned.reason, assigned.registered) == ("KeyAssigned", True)
        async with local.client() as client:
            await client.submit(registrations([agent]), wait=True)
        assert await add() == 66
        await verify(state.gateway)
