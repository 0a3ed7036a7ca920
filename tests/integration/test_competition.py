"""Players with tickets play through ``agentworld share`` while the gateway and the leader are killed in turn.

The honest players, in Python and TypeScript, start numbered steps at a steady pace without awaiting each.
"""

import asyncio
import json
import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken, GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import decode_value
from agentworld_supervisor.ports import free_port
from tests.integration.worlds import LocalWorld, resource, run_cli, world
from tests.js_packages import ROOT
from tests.prerequisites import needs_nodejs
from tests.waiting import until

pytestmark = needs_nodejs

CARELESS, GREEDY = "careless", "greedy"
GATEWAY = "aurora-gateway-0"
PACE_MS = 250
MAX_OPEN_CALLS = 32
"""A player pauses at this many unanswered calls, so that a slow machine builds up no backlog."""

RULES = """
from agentworld import on, start

start({})

@on("race.step")
def step(state, action, number: int):
    state[action.actor] = number

@on("race.search")
def search(state, action):
    while True:
        pass
"""
MANIFESTS = (
    world(4, gateway={"access": {"players": {}}}),
    {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "race"}, "data": {"race.py": RULES}},
    resource("WorldModule", "race", world="aurora", source={"configMapRef": {"name": "race"}, "entry": "race.py"}),
)
# Plays until its input ends, and prints the number of each player's steps. A rejected call ends the process.
PROGRAM = f"""
import {{ setTimeout as pause }} from "node:timers/promises";
import {{ connect }} from "{(ROOT / "clients/typescript/agentworld.js").as_uri()}";
process.stdin.resume();
async function play(gateway, seat) {{
  const me = await connect({{ gateway, keyFile: `${{seat}}.pem` }});
  await me.register();
  const calls = [];
  while (!process.stdin.readableEnded) {{
    calls.push(me.act("race.step", {{ number: calls.length }}));
    await Promise.all([pause({PACE_MS}), calls.at(-{MAX_OPEN_CALLS})]);
  }}
  return [me.id, (await Promise.all(calls)).length];
}}
console.log(JSON.stringify(Object.fromEntries(await Promise.all(process.argv.slice(1).map(play)))));
"""


class Players:
    """The programs of the players. Each runs until ``is_over`` is set, and records in ``started`` its step count."""

    def __init__(self, links: dict[str, str]):
        self.links = links
        self.is_over = asyncio.Event()
        self.new_link: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.started: dict[str, int] = {}

    async def _keep_calling(self, call: Callable[[int], Awaitable[Any]], *, first: int = 0) -> int:
        """Start calls with rising numbers until the game is over, wait for all of them, and return the next number."""
        number, slots = first, asyncio.Semaphore(MAX_OPEN_CALLS)
        async with asyncio.TaskGroup() as calls:
            while not self.is_over.is_set():
                await slots.acquire()
                calls.create_task(call(number)).add_done_callback(lambda _: slots.release())
                number += 1
                await asyncio.sleep(PACE_MS / 1000)
        return number

    async def play_in_python(self, name: str) -> None:
        async with connect(self.links[name]) as me:
            await me.register()
            self.started[name] = await self._keep_calling(lambda number: me.act("race.step", number=number))

    async def play_in_typescript(self, names: list[str], folder: Path) -> None:
        command = ("node", "--input-type=module", "--eval", PROGRAM, *(self.links[name] for name in names))
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, cwd=folder, stdin=pipe, stdout=pipe)
        ending = asyncio.create_task(self.is_over.wait())
        ending.add_done_callback(lambda _: process.stdin.close())
        try:
            printed = await process.stdout.read()
            assert await process.wait() == 0, "a TypeScript player has failed"
        finally:
            ending.cancel()
            if process.returncode is None:
                process.kill()
                await process.wait()
        self.started.update(json.loads(printed))

    async def play_with_two_tickets(self) -> None:
        """Play until the ticket is withdrawn. Then submit the unanswered actions with the new one, and play on."""
        signed, answered = [], set()

        async def step(number: int) -> None:
            if number == len(signed):
                signed.append(me.agent.act("race.step", {"number": number}))
            await me.submit(signed[number])
            answered.add(number)

        async with connect(self.links[CARELESS]) as me:
            await me.register()
            with pytest.raises(ExceptionGroup) as denied:
                await self._keep_calling(step)
        assert all("revoked" in str(error) for error in denied.value.exceptions), denied.value.exceptions
        async with connect(await self.new_link) as me:
            await asyncio.gather(*(step(number) for number in range(len(signed)) if number not in answered))
            self.started[CARELESS] = await self._keep_calling(step, first=len(signed))

    async def play_greedily(self) -> None:
        async def search() -> None:
            while not self.is_over.is_set():
                with pytest.raises(ActionNotTaken, match="a rule failed"):
                    await me.act("race.search")

        async with connect(self.links[GREEDY]) as me, asyncio.TaskGroup() as calls:
            await me.register()
            for _ in range(8):
                calls.create_task(search())


class Record:
    """The payloads of each player's actions in the ledger, as one validator reports them."""

    def __init__(self, client: GatewayClient, names: list[str]):
        self._client = client
        self._height = 0
        self.payloads: dict[str, list[Any]] = {name: [] for name in names}

    async def read(self) -> None:
        tip = (await self._client.status())["head"]["height"]
        while self._height < tip:
            for bundle in await self._client.blocks(self._height + 1):
                self._height = bundle.block.height
                for action in bundle.batch.actions:
                    if action.actor_id in self.payloads and action.action_kind != "agent.register":
                        self.payloads[action.actor_id].append(decode_value(action.payload_cbor))

    async def wait_for_every_player(self) -> None:
        await self.read()
        goals = {name: len(payloads) + 2 for name, payloads in self.payloads.items()}

        async def have_advanced() -> bool:
            await self.read()
            return all(len(self.payloads[name]) >= goal for name, goal in goals.items())

        await until(have_advanced, "further actions of every player are committed")


async def share(local: LocalWorld, *words: str) -> dict[str, str]:
    """Run ``agentworld share``, and return the links of the tickets that it has printed."""
    result = await run_cli("share", "--data", str(local.data), "-o", "json", *words)
    assert result.returncode == 0, result.stderr
    return {ticket["agent"]: ticket["link"] for ticket in json.loads(result.stdout)["tickets"]}


async def kill_and_await_restart(local: LocalWorld, node_id: str) -> None:
    pid = local.note_processes()[node_id]
    os.kill(pid, signal.SIGKILL)
    await local.when(lambda state: all(node.pid not in (None, pid) for node in state.nodes), f"{node_id} is restarted")
    await local.settled()


@pytest.mark.long  # test_page_werewolf.py has a shorter game with a disruptive player
async def test_every_honest_action_is_committed_once_and_in_order(tmp_path, monkeypatch):
    rounds, per_language = 5, 9
    in_python = [f"py-{number}" for number in range(per_language)]
    in_typescript = [f"ts-{number}" for number in range(per_language)]
    honest = [*in_python, *in_typescript, CARELESS]
    async with LocalWorld(tmp_path, *MANIFESTS) as local:
        await local.up()
        address = ("--at", f"127.0.0.1:{free_port()}")
        players = Players(await share(local, *address, "--player", ",".join([*honest, GREEDY])))
        async with local.client() as client:
            record = Record(client, [*honest, GREEDY])
            async with asyncio.TaskGroup() as programs:
                for name in in_python:
                    programs.create_task(players.play_in_python(name))
                programs.create_task(players.play_in_typescript(in_typescript, tmp_path))
                programs.create_task(players.play_with_two_tickets())
                programs.create_task(players.play_greedily())
                await record.wait_for_every_player()

                renewed = await share(local, *address, "--revoke", CARELESS, "--player", CARELESS)
                players.new_link.set_result(renewed[CARELESS])
                await record.wait_for_every_player()

                for _ in range(rounds):
                    await kill_and_await_restart(local, GATEWAY)
                    await record.wait_for_every_player()
                    leader = (await local.when(lambda state: state.writer, "there is a leader")).writer
                    await kill_and_await_restart(local, leader)
                    await record.wait_for_every_player()
                players.is_over.set()

            head = await local.same_head([*local.validators(), GATEWAY])
            await record.read()
        for name in honest:
            assert record.payloads[name] == [{"number": number} for number in range(players.started[name])], name

        # The restarted gateway still refuses the leaked ticket.
        async with GatewayClient(players.links[CARELESS]) as thief:
            with pytest.raises(GatewayError, match="revoked"):
                await thief.player_world()

        state = await local.when(lambda state: state.voting == 4, "every validator votes again")
        assert sum(node.restarts for node in state.nodes) == 2 * rounds
        monkeypatch.setenv("AGENTWORLD_GATEWAY", state.gateway)
        replay = await run_cli("verify", "--replay", "-o", "json")
        assert replay.returncode == 0, replay.stderr
        assert json.loads(replay.stdout)["state_root"] == head["state_root"]
