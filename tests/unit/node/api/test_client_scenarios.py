"""One list of scenarios for the Python and the JavaScript client: nonces that another program has used, and stalls."""

import asyncio
import itertools
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any

import pytest

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken
from agentworld_client.submit import Agent
from agentworld_core.world.state import NonceWindow
from agentworld_node.api import stalls
from agentworld_node.sync import availability, outage
from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import CLIENT, ROOT
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, peer_id, signer
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

Call = Callable[..., Awaitable[Any]]

# The counterpart of PythonDriver. It reads one call from each line, and prints the result.
JAVASCRIPT_DRIVER = """
import { createInterface } from "node:readline";
const { connect, follow, isStalled } = await import(process.argv[1]);
let ada, stream;
const signed = [];
const place = (outcome) => outcome.then(({ height, position }) => [height, position], (error) => error.code);
const driver = {
  connect: async (gateway, keyFile) => void (ada = await connect({ gateway, id: "ada", keyFile })),
  move: (steps) => Promise.all(steps.map((x) => place(ada.act("agent.move", { to: [x, 0] })))),
  sign: async (x) => signed.push(await ada.sign("agent.move", { to: [x, 0] })) - 1,
  submit: (index) => place(ada.submit(signed[index])),
  rekey: () => ada.rekey(),
  position: async () => (await ada.view()).position,
  receipt: async (id) => (await ada.receipt(id)).status,
  is_stalled: () => isStalled(ada.gateway),
  follow(route) {
    const selection = { gateway: ada.gateway, from: 1, kind: "message.sent" };
    stream = { stream: follow(selection), poll: ada.events(selection), inbox: ada.inbox() }[route];
  },
  async next_message() {
    const { value } = await stream.next();
    return value.body ?? (value.events?.[0] ?? value).payload.body;
  },
};
for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...values] = JSON.parse(line);
  console.log(JSON.stringify((await driver[name](...values)) ?? null));
}
"""


async def place(outcome: Awaitable[Any]) -> list[int] | str:
    try:
        receipt = await outcome
    except ActionNotTaken as error:
        return error.code
    return [receipt.height, receipt.position]


class PythonDriver:
    def __init__(self, stack: AsyncExitStack):
        self.stack, self.signed = stack, []

    async def connect(self, gateway, key_file):
        self.ada = await self.stack.enter_async_context(connect(gateway, agent="ada", key=key_file))

    async def move(self, steps):
        return await asyncio.gather(*(place(self.ada.act("agent.move", to=[x, 0])) for x in steps))

    async def sign(self, x):
        self.signed.append(self.ada.agent.act("agent.move", {"to": [x, 0]}))
        return len(self.signed) - 1

    async def submit(self, index):
        return await place(self.ada.submit(self.signed[index]))

    async def rekey(self):
        await self.ada.rekey()

    async def position(self):
        return (await self.ada.view())["position"]

    async def receipt(self, action_id):
        return (await self.ada.player.receipt(action_id))["status"]

    async def is_stalled(self):
        return self.ada.client.is_stalled

    async def follow(self, route):
        self.ada.client.is_player = route == "poll"
        stream = self.ada.inbox() if route == "inbox" else self.ada.events(1, kind="message.sent")
        self.stream = await self.stack.enter_async_context(aclosing(stream))

    async def next_message(self):
        item = await anext(self.stream)
        return item.payload["body"] if hasattr(item, "payload") else item.body


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MemoryWorld]:
    """A validator and a gateway that reports a stall quickly. The agent ada is registered."""
    monkeypatch.setattr(outage, "GRACE_MS", 100)
    monkeypatch.setattr(availability, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(stalls, "NOTICE_SECONDS", 0.1)
    keys.save(signer("ada"), tmp_path / "ada.pem")
    material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=ALONE)
    async with memory_world(material) as world:
        await act_elsewhere(world, "agent.register", position=[0, 0])
        await world.height(1)
        await eventually(lambda: world.nodes["g0"].node.health.not_ready() is None)
        yield world


@pytest.fixture(params=["python", pytest.param("javascript", marks=needs_nodejs)])
async def call(request: pytest.FixtureRequest, world: MemoryWorld, tmp_path: Path) -> AsyncIterator[Call]:
    """Call a method of a client's driver. The arguments of ``connect`` are the names of nodes."""
    async with AsyncExitStack() as stack:
        driver, process = PythonDriver(stack), None
        if request.param == "javascript":
            command = ("node", "--input-type=module", "-e", JAVASCRIPT_DRIVER, ROOT / CLIENT / "agentworld.js")
            pipe = asyncio.subprocess.PIPE
            process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
            stack.push_async_callback(process.communicate)
            stack.callback(process.kill)

        async def call(name: str, *values: Any) -> Any:
            if name == "connect":
                values = (",".join(world.nodes[node].url for node in values), str(tmp_path / "ada.pem"))
            async with asyncio.timeout(60):
                if process is None:
                    return await getattr(driver, name)(*values)
                process.stdin.write(json.dumps([name, *values]).encode() + b"\n")
                return json.loads(await process.stdout.readline())

        yield call


async def act_elsewhere(world: MemoryWorld, kind: str, *, nonce: int = 0, **payload: Any) -> str:
    """Commit an action as another program that has ada's key, and return its id."""
    agent = Agent(signer("ada"), world_id="aurora", actor_id="ada", used=NonceWindow(nonce))
    (receipt,) = await world.commit("v0", [agent.act(kind, payload)])
    return receipt["action_id"]


async def use_nonces(world: MemoryWorld, *, ahead: int = 240_000_000) -> None:
    await act_elsewhere(world, "agent.move", nonce=time.time_ns() // 1000 + ahead, to=[0, 1])


async def cut_off_gateway(world: MemoryWorld) -> None:
    world.hub.partition([peer_id("v0")], [peer_id("g0")])
    await eventually(world.nodes["g0"].node.health.availability.outage)


async def test_actions_with_used_nonces_are_executed_once_and_in_order(world, call):
    await call("connect", "v0")
    await use_nonces(world, ahead=2**60)  # beyond a float
    places = await call("move", list(range(20))) + await call("move", [20])
    assert all(isinstance(later, list) and earlier < later for earlier, later in itertools.pairwise(places)), places
    async with world.nodes["v0"].client() as client:
        assert len(await client.table("agent.moved")) == 1 + len(places)


async def test_an_action_that_was_signed_again_replaces_the_original(world, call):
    await call("connect", "v0")
    action = await call("sign", 1)
    await use_nonces(world)
    assert [await call("submit", action), await call("submit", action)] == [[3, 0], [3, 0]]


async def test_an_action_that_a_later_one_has_overtaken_stays_refused(call):
    await call("connect", "v0")
    first, second = await call("sign", 1), await call("sign", 2)
    assert [await call("submit", second), await call("submit", first)] == [[2, 0], "nonce_used"]


async def test_a_key_with_used_nonces_can_be_replaced(world, call):
    await call("connect", "v0")
    await use_nonces(world)
    await call("rekey")
    assert await call("move", [1]) == [[4, 0]]


@pytest.mark.parametrize("route", ["stream", "poll", "inbox"])
async def test_a_waiting_reader_leaves_a_gateway_that_stalls(world, call, route):
    await call("connect", "g0", "v0")
    await call("follow", route)
    await act_elsewhere(world, "message.send", to="ada", body="before")
    assert await call("next_message") == "before"
    await cut_off_gateway(world)
    await act_elsewhere(world, "message.send", to="ada", body="after")
    assert await call("next_message") == "after"
    assert not await call("is_stalled")


@pytest.mark.parametrize("request_name", ["position", "receipt", "move"])
async def test_the_first_request_leaves_a_stalled_gateway(world, call, request_name):
    await call("connect", "g0", "v0")
    await cut_off_gateway(world)
    action_id = await act_elsewhere(world, "agent.move", to=[7, 0])
    cases = {"position": ([], [7, 0]), "receipt": ([action_id], "committed"), "move": ([[1]], [[3, 0]])}
    values, expected = cases[request_name]
    assert await call(request_name, *values) == expected


async def test_a_client_with_one_gateway_can_tell_that_its_data_is_old(world, call):
    await call("connect", "g0")
    await cut_off_gateway(world)
    await act_elsewhere(world, "agent.move", to=[7, 0])
    assert (await call("position"), await call("is_stalled")) == ([0, 0], True)
    world.hub.heal()
    await world.height(2)
    await eventually(lambda: world.nodes["g0"].node.health.not_ready() is None)
    assert (await call("position"), await call("is_stalled")) == ([7, 0], False)


async def test_a_stalled_gateway_serves_reads_if_the_other_is_down(world, call):
    await call("connect", "v0", "g0")
    await world.nodes["v0"].stop()
    await cut_off_gateway(world)
    assert (await call("position"), await call("is_stalled")) == ([0, 0], True)
