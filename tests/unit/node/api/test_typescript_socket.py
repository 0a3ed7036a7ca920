"""The TypeScript client submits over a WebSocket, and keeps its guarantees when a proxy breaks that socket."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import run
from tests.unit.node.running import RunningNode

pytestmark = [pytest.mark.real_time, needs_nodejs]

# `write` submits actions without awaiting them, and checks that each was executed once and in the order of the calls.
PRELUDE = """
import assert from "node:assert/strict";
import { Agent, makeKey } from "agent-world";
const ivy = new Agent({ gateway, world: "aurora", id: "ivy", ...(await makeKey()) });
await ivy.act("agent.register", { position: [0, 0] });
async function write(count, size = () => 0) {
  const send = (_, n) => ivy.act("message.send", { to: "ivy", body: `${n} ${"x".repeat(size(n))}` });
  const receipts = await Promise.all(Array.from({ length: count }, send));
  const places = receipts.map(({ height, position }) => height * 1000 + position);
  assert(places.every((place, n) => !n || place > places[n - 1]), `out of order: ${places}`);
}
"""
# The socket's own deadlines and delays. Other timers keep their duration.
PATIENT = """
const realTimeout = setTimeout;
globalThis.setTimeout = (call, ms, ...values) =>
  realTimeout(call, [2000, 10_000, 15_000, 45_000].includes(ms) ? DELAY : ms, ...values);
"""
NO_BACKOFF = "let clock = 0; performance.now = () => (clock += 1e6);"
ENDLESS_BACKOFF = "performance.now = () => 0;"


class Proxy:
    """A TCP proxy below the path /town that counts submissions and sockets. ``faults`` apply to the next sockets."""

    def __init__(self, node: RunningNode, faults: list[str]):
        self.node, self.faults = node, faults
        self.url, self.sockets, self.posts = "", 0, 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_node, to_node = await asyncio.open_connection("127.0.0.1", self.node.node.http_port)
        fault, replies = "", None

        async def reply() -> None:
            with contextlib.suppress(ConnectionError):
                writer.write(await from_node.read(2**16))
                while data := await from_node.read(2**16):
                    if fault == "drop":  # the node has executed the action, and its result is lost
                        break
                    if fault != "silent":
                        writer.write(data)
            writer.close()

        with contextlib.closing(writer), contextlib.closing(to_node), contextlib.suppress(ConnectionError):
            while data := await reader.read(2**16):
                self.posts += data.count(b"POST /town/v1/actions")
                if data.startswith(b"GET /town/v1/socket "):
                    self.sockets += 1
                    fault = self.faults.pop(0) if self.faults else ""
                if fault == "no route":
                    data = data.replace(b"/v1/socket", b"/v1/unknown")
                if fault != "hang":
                    to_node.write(data.replace(b" /town/v1/", b" /v1/"))
                replies = replies or asyncio.create_task(reply())
        if replies is not None:
            await replies


@contextlib.asynccontextmanager
async def proxy_for(node: RunningNode, faults: list[str]) -> AsyncIterator[Proxy]:
    proxy = Proxy(node, faults)
    async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0) as server:
        proxy.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/town"
        yield proxy


async def run_agent(
    node: RunningNode, folder: Path, program: str, *faults: str, setup: str = "", delay_ms: int = 600_000
) -> Proxy:
    """Run a program that must succeed and exit without closing anything, and return the proxy that it has used."""
    async with proxy_for(node, list(faults)) as proxy, asyncio.timeout(120):
        start = f'const [gateway, DELAY] = ["{proxy.url}", {delay_ms}]; {PATIENT} {setup}'
        assert await run(folder, start + PRELUDE + program) == (0, "")
    return proxy


async def executed_messages(node: RunningNode) -> list[int]:
    async with node.client() as client:
        return [int(entry["value"]["body"].split()[0]) for entry in await client.state_entries("mail/")]


async def test_all_actions_share_one_socket_and_the_program_exits(node, tmp_path):
    program = """
await write(40, (n) => n * 20);
await Promise.all(Array.from({ length: 300 }, (_, n) => ivy.act("agent.move", { to: [n, 0] })));
const action = await ivy.sign("agent.move", { to: [1, 1] });
const [first, second] = await Promise.all([ivy.submit(action), ivy.submit(action)]);
assert.deepEqual([first.action_id, first.height], [action.id, second.height]);
await assert.rejects(ivy.act("object.update", { object_id: "none", data: 1 }), { code: "not_found" });
const stranger = new Agent({ ...ivy, ...(await makeKey()) });
await assert.rejects(stranger.act("agent.leave", {}), { code: "unauthorized", message: /Download key/ });
"""
    proxy = await run_agent(node, tmp_path, program)
    assert (proxy.sockets, proxy.posts) == (2, 0)
    assert await executed_messages(node) == list(range(40))


@pytest.mark.parametrize("fault", ["no route", "drop", "hang", "silent"])
async def test_agent_uses_http_for_a_while_after_a_socket_fails(node, tmp_path, fault):
    delay_ms = 500 if fault in ("hang", "silent") else 600_000
    proxy = await run_agent(node, tmp_path, "await write(10);", fault, setup=ENDLESS_BACKOFF, delay_ms=delay_ms)
    assert proxy.sockets == 1
    assert await executed_messages(node) == list(range(10))


async def test_agent_reconnects_without_losing_or_repeating_an_action(node, tmp_path):
    program = """
await write(20);
globalThis.fetch = () => assert.fail("the agent must have returned to a socket");
await ivy.act("agent.move", { to: [1, 1] });
"""
    proxy = await run_agent(node, tmp_path, program, "drop", "drop", setup=NO_BACKOFF)
    assert proxy.sockets == 3
    assert await executed_messages(node) == list(range(20))


@pytest.mark.parametrize(
    "limit", [{"rate_limit_per_second": 50, "rate_limit_burst": 5}, {"mempool_max_per_actor": 3}], ids=["rate", "pool"]
)
async def test_no_action_overtakes_one_that_is_refused_for_a_limit(alone, tmp_path, limit):
    (node,) = await alone.start("v0", **limit)
    proxy = await run_agent(node, tmp_path, "await write(20);", setup=NO_BACKOFF)
    assert proxy.sockets > 0
    assert await executed_messages(node) == list(range(20))


async def test_no_action_overtakes_one_that_a_gateway_has_accepted_and_lost(node, tmp_path):
    program = """
const realFetch = fetch;
let calls = 0;
globalThis.fetch = async (url, options) => {
  if (++calls > 2) return realFetch(url, options);
  const pooled = { status: "pooled" };
  const isBatch = options.body[0] === 0x82;
  if (isBatch) return Response.json({ results: Array(options.body[3] - 0x80).fill(pooled) });
  return Response.json(pooled, { status: url.endsWith("committed") ? 504 : 202 });
};
await write(5);
"""
    await run_agent(node, tmp_path, program, "no route", setup=ENDLESS_BACKOFF)
    assert await executed_messages(node) == list(range(5))


async def test_nonces_are_consecutive_until_the_agent_is_idle(node, tmp_path):
    program = """
let now = Date.now() + 1;
Date.now = () => ++now;
for (const start of [now, now + 1000]) {
  now = start;
  await write(3);
  assert.deepEqual([ivy.nonce > start * 1000, ivy.nonce % 1000], [true, 2]);
}
"""
    await run_agent(node, tmp_path, program)


async def test_renewed_token_gets_a_new_socket(node, tmp_path):
    program = """
let calls = 0;
ivy.credentials.token = () => `token-${Math.floor(calls++ / 5)}`;
await write(10);
"""
    proxy = await run_agent(node, tmp_path, program, setup=NO_BACKOFF)
    assert (proxy.sockets, proxy.posts) == (3, 0)
    assert await executed_messages(node) == list(range(10))


async def test_objects_of_one_agent_keep_only_one_socket_open(node, tmp_path):
    setup = """
const [http, sockets] = [process.getBuiltinModule("http"), []];
const { request } = http;
http.request = (...values) => request(...values).on("socket", (socket) => sockets.push(socket));
"""
    program = """
for (let n = 0; n < 3; n++) await new Agent({ ...ivy }).act("agent.move", { to: [n, 0] });
assert.deepEqual(sockets.map((socket) => socket.destroyed), [true, true, true, false]);
"""
    await run_agent(node, tmp_path, program, setup=setup)


async def test_unusable_action_gets_the_error_of_http(node, tmp_path):
    program = """
const overHttp = (action) => fetch(`${gateway}/v1/actions`, {
  method: "POST", headers: { "Content-Type": "application/cbor" }, body: action.bytes,
}).then((response) => response.json());
const forged = await ivy.sign("agent.move", { to: [1, 1] });
forged.bytes[forged.bytes.length - 40] ^= 1;
for (const action of [forged, { id: "junk", bytes: Uint8Array.of(1) }, { id: "big", bytes: new Uint8Array(300_000) }])
  await assert.rejects(ivy.submit(action), { code: (await overHttp(action)).error.code });
await write(1);
"""
    await run_agent(node, tmp_path, program, setup=NO_BACKOFF)
