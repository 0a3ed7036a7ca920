"""Peak memory of a real gateway while its clients use all of its limits at once.

The test starts a world on loopback, and adds one kind of client after the other. The clients read nothing, and come
from many addresses. After each kind, a client that does read fetches a state page.
The world has the limits of the example in docs/operations/sizing.md, and its state and mempool are nearly full.
The peak must stay below the result of that page's formula for a gateway.
Run pytest with ``-s`` to see the memory after each step.
"""

import asyncio
import dataclasses
import gzip
import json
import os
import re
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.messages import Actions
from agentworld_core.ordering.mempool import LIGHT_ACTIONS
from agentworld_node.api.connections import MAX_CONNECTIONS
from agentworld_node.api.limits import (
    MAX_AGENT_STREAMS,
    MAX_BODY_BYTES,
    MAX_CONCURRENT_BODIES,
    MAX_SOCKETS,
    MAX_STREAMS,
)
from agentworld_util.os_errors import raise_open_file_limit
from tests.integration.worlds import LocalWorld, agents, registrations, world
from tests.unit.node.api.routes import HANDSHAKE, SocketRoute, masked_frame
from tests.waiting import until

GATEWAY, VALIDATOR = "aurora-gateway-0", "aurora-0"
CLIENTS_MIB = 450
"""The amount that the guide reserves for the process and its clients."""
LIMIT_MIB = CLIENTS_MIB + 8 * 8 + 33  # with the state and the mempool
MAX_STATE_BYTES = 8 * 1024 * 1024
# The example allows 256 actions of 64 KiB. Without modules an action has at most 16 KiB, so we take four times as many.
MEMPOOL_ACTIONS = 1024
LARGE_BLOCKS = 7  # with the one at the end, they fill nine tenths of the state
ADDRESSES = 16
SETTLE_SECONDS = 3
OBJECT_DATA = {
    "text": "\x01" * 16_000,  # six times as large in JSON
    "lists": [[]] * 16_000,  # sixty times as large in memory
}


def list_clients(height: int, token: str) -> Iterator[tuple[str, list[bytes]]]:
    """Yield each kind of client, with the request of each connection."""
    usual = f"Host: localhost\r\nAuthorization: Bearer {token}\r\n"

    def get(path: str, headers: str = "") -> bytes:
        return f"GET {path} HTTP/1.1\r\n{usual}{headers}\r\n".encode()

    def post(body: bytes, headers: str = "") -> bytes:
        head = f"POST /v1/actions HTTP/1.1\r\n{usual}Content-Type: application/json\r\n{headers}"
        return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body

    past_streams = MAX_STREAMS // 2
    yield "streams of agents", [get(f"/v1/events?agent=a{n}") for n in range(MAX_AGENT_STREAMS - past_streams)]
    yield "idle connections", [get("/v1/head")] * (MAX_CONNECTIONS - MAX_AGENT_STREAMS)
    yield "live streams with gzip", [get("/v1/events", "Accept-Encoding: gzip\r\n")] * (MAX_STREAMS - past_streams)
    yield "streams of the past", [get("/v1/events?from=1"), get("/v1/events?from=1&agent=agent-0")] * past_streams
    paths = ["/v1/blocks", f"/v1/blocks/{height}", "/v1/state?prefix=object/", f"/v1/state?height={height - 1}"]
    yield "large responses", [get(path) for path in paths] * 64
    large_headers = "".join(f"X-{n}: {'x' * 8000}\r\n" for n in range(120))
    yield "unfinished headers", [get("/v1/head", large_headers)[:-2]] * 256
    yield "unfinished bodies", [post(bytes(MAX_BODY_BYTES))[:-1]] * MAX_CONCURRENT_BODIES
    numbers = json.dumps([1.5] * (MAX_BODY_BYTES // 5 - 1)).encode()
    yield "compressed bodies", [post(gzip.compress(numbers), "Content-Encoding: gzip\r\n")] * MAX_CONCURRENT_BODIES


async def send(client: socket.socket, port: int, request: bytes) -> None:
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError, TimeoutError):  # the gateway may evict the client, or not read from it
        async with asyncio.timeout(SETTLE_SECONDS):
            await loop.sock_connect(client, ("127.0.0.1", port))
            await loop.sock_sendall(client, request)


async def connect_all(sockets: ExitStack, port: int, requests: list[bytes]) -> list[socket.socket]:
    clients = []
    for start in range(0, len(requests), 64):
        async with asyncio.TaskGroup() as tasks:
            for number, request in enumerate(requests[start : start + 64]):
                client = sockets.enter_context(socket.socket())
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                client.setblocking(False)
                client.bind((f"127.0.0.{2 + number % ADDRESSES}", 0))
                tasks.create_task(send(client, port, request))
                clients.append(client)
    return clients


def open_session(running: LocalWorld, node_id: str = GATEWAY, **options: Any) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(running.url(node_id), headers=running.headers, **options)


def memory_mib(pid: int, field: str) -> int:
    return int(re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) // 1024


async def report(name: str, pid: int, running: LocalWorld) -> None:
    await asyncio.sleep(SETTLE_SECONDS)
    started = time.monotonic()
    async with open_session(running) as session, session.get("/v1/state") as response:
        await response.read()
    memory = f"{memory_mib(pid, 'VmRSS')} MiB, peak {memory_mib(pid, 'VmHWM')} MiB"
    print(f"{name}: {memory}; a reader got {response.status} after {time.monotonic() - started:.1f} s", flush=True)


async def commit_large_block(running: LocalWorld, actor: Agent, numbers: Iterator[int], data: Any) -> int:
    actions = [actor.act("object.create", {"object_id": f"o{next(numbers)}", "data": data}) for _ in range(58)]
    # In one request to the validator, because the client and gossip would both split it into several blocks.
    url = "/v1/actions?wait=committed&timeout_s=120"
    body, headers = encode(Actions(tuple(actions))), {"Content-Type": "application/cbor"}
    async with open_session(running, VALIDATOR) as session, session.post(url, data=body, headers=headers) as response:
        receipts = (await response.json())["results"]
    assert all(receipt["ok"] for receipt in receipts), receipts[0]
    # A leader that is short of CPU time splits the actions too, which lowers the peak.
    print(f"{len(actions)} objects in {len({receipt['height'] for receipt in receipts})} blocks", flush=True)
    return int(receipts[-1]["height"])


@contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


async def fill_mempool(running: LocalWorld, fillers: list[Agent]) -> list[str]:
    """Submit large actions, and return their ids.

    Each agent has its own address and few actions. The gateway refuses heavier clients when its links are full.
    """
    url, headers = "/v1/actions", {"Content-Type": "application/cbor"}
    accepted: list[str] = []
    for number, filler in enumerate(fillers, 1):
        async with open_session(
            running, connector=aiohttp.TCPConnector(local_addr=(f"127.0.1.{number}", 0))
        ) as session:
            for _ in range(LIGHT_ACTIONS):
                # The object exists, so the action does not grow the state.
                action = filler.act("object.create", {"object_id": "o0", "data": OBJECT_DATA["text"]})
                async with session.post(url, data=encode(action), headers=headers) as response:
                    assert response.ok, await response.text()
                accepted.append(action.action_id)
    return accepted


async def is_committed(running: LocalWorld, action_id: str) -> bool:
    async with open_session(running, VALIDATOR) as session, session.get(f"/v1/actions/{action_id}") as response:
        return bool((await response.json()).get("status") == "committed")


async def measure(folder: Path, data: Any) -> int:
    """Return the peak resident memory of the gateway in MiB."""
    # Without a limit for each source, the validator takes all of the gateway's actions.
    mempool = {"maxActions": MEMPOOL_ACTIONS, "maxPerSource": 0}
    async with LocalWorld(folder, world(1, genesis={"maxStateBytes": MAX_STATE_BYTES}, mempool=mempool)) as running:
        await running.up()
        pid = running.note_processes()[GATEWAY]
        port = running.port(GATEWAY)
        (actor, *fillers), numbers = agents(1 + MEMPOOL_ACTIONS // LIGHT_ACTIONS), count()
        async with running.client(GATEWAY) as client:
            await client.submit(registrations([actor, *fillers]), wait=True)
        for _ in range(LARGE_BLOCKS):
            height = await commit_large_block(running, actor, numbers, data)
        await report(f"full blocks up to height {height}", pid, running)
        with ExitStack() as sockets:
            with paused(running.note_processes()[VALIDATOR]):  # otherwise it would empty the mempool
                waiting = await fill_mempool(running, fillers)
                await report(f"{len(waiting)} actions in the mempool", pid, running)
                for name, requests in list_clients(height, running.token):
                    await connect_all(sockets, port, requests)
                    await report(f"{len(requests)} {name}", pid, running)
            await until(lambda: is_committed(running, waiting[-1]), "the mempool is empty", seconds=120)
            await report("the mempool is committed", pid, running)
            await commit_large_block(running, actor, numbers, data)
            await report("another full block", pid, running)
        return memory_mib(pid, "VmHWM")


@pytest.mark.long
@pytest.mark.parametrize("content", OBJECT_DATA)
async def test_gateway_stays_below_the_memory_limit_of_the_example(tmp_path, content):
    raise_open_file_limit()
    assert await measure(tmp_path, OBJECT_DATA[content]) < LIMIT_MIB


async def count_sockets(running: LocalWorld) -> int:
    url = f"{running.owner(GATEWAY).url}/metrics"
    async with aiohttp.ClientSession() as session, session.get(url, ssl=False) as response:
        return int(re.findall(r"^agentworld_http_sockets (\d+)", await response.text(), re.MULTILINE)[0])


@pytest.mark.long
async def test_sockets_that_flood_and_do_not_read_stay_within_the_amount_for_clients(tmp_path):
    raise_open_file_limit()
    async with LocalWorld(tmp_path, world(1)) as running:
        await running.up()
        pid, port = running.note_processes()[GATEWAY], running.port(GATEWAY)
        (actor,) = agents(1)
        (registration,) = registrations([actor])
        async with running.client(GATEWAY) as client:
            await client.submit([registration], wait=True)
        repeated = masked_frame(encode(registration))
        forged = masked_frame(encode(dataclasses.replace(registration, action_id="0" * 64, payload_cbor=bytes(60_000))))
        handshake = HANDSHAKE[:-2] + f"Authorization: Bearer {running.token}\r\n\r\n".encode()
        await report("no sockets", pid, running)
        with ExitStack() as stack:
            clients = await connect_all(stack, port, [handshake + repeated] * (MAX_SOCKETS - 1))

            async def are_all_open() -> bool:
                return await count_sockets(running) == len(clients)

            await until(are_all_open, "all sockets are open")
            await report(f"{len(clients)} idle sockets", pid, running)
            for name, senders, data in (
                ("read no results", clients[:100], repeated * 1000),
                ("send unfinished messages", clients[100:2000], forged[:-1]),
                ("send large messages", clients[2000:4000], forged * 2),
                ("send small messages", clients[4000:], repeated * 20),
            ):
                for sender in senders:
                    with suppress(ConnectionError, BlockingIOError):  # the gateway may evict it, or not read from it
                        sender.send(data)
                await report(f"{len(senders)} sockets that {name}, {await count_sockets(running)} open", pid, running)
            async with open_session(running) as session, session.ws_connect("/v1/socket") as new:
                (result,) = await SocketRoute(new).ask(actor.act("agent.move", {"to": [1, 1]}))
            assert result["ok"]
        assert memory_mib(pid, "VmHWM") < CLIENTS_MIB
