"""Shared helpers of the network tests: polling, groups of networks, and networks in subprocesses."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import json
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from agentworld_node.network.interface import Limits, Network, Peer, PeerUnavailable
from agentworld_node.network.libp2p.adapter import Session
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_supervisor.ports import free_port
from tests import waiting
from tests.integration.network.libp2p_only import Libp2pOnlyNetwork
from tests.memory_network import MemoryHub, MemoryNetwork

ROOT = Path(__file__).parents[3]
TOPIC = "aw.w.action"
PATIENCE = 120.0
ECHO = "/aw/rr/1.0.0/echo"

AnyNetwork = TlsNetwork | MemoryNetwork

_seeds = itertools.count(1)
eventually = functools.partial(waiting.eventually, seconds=PATIENCE)


def fresh_seed() -> bytes:
    return next(_seeds).to_bytes(4, "big") * 8


def on(*kinds: str) -> pytest.MarkDecorator:
    """Run a test once for each of these kinds of the fixture ``nets``."""
    return pytest.mark.parametrize("nets", kinds, indirect=True)


def listen(network: Network, topic: str = TOPIC) -> list[tuple[str, bytes]]:
    """Subscribe to a topic, and return the list that collects the author and the payload of each message."""
    got: list[tuple[str, bytes]] = []
    network.subscribe(topic, lambda author, payload: got.append((author, payload)))
    return got


def listen_to_payloads(network: Network) -> list[bytes]:
    got: list[bytes] = []
    network.subscribe(TOPIC, lambda _author, payload: got.append(payload))
    return got


async def publish_until(network: Network, payload: bytes, condition: Callable[[], bool], *, topic: str = TOPIC) -> None:
    """Publish repeatedly until the condition holds, because gossip may be lost."""
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "the message did not arrive in time"
        await network.publish(topic, payload)
        for _ in range(20):
            if condition():
                return
            await asyncio.sleep(0.01)


async def ask_until(network: Network, peer_id: str, payload: bytes) -> bytes:
    """Send an echo request and return the response, retrying while the peer is unreachable."""
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return await network.request(peer_id, ECHO, payload, timeout=PATIENCE)
        except PeerUnavailable:
            assert time.monotonic() < deadline, "the peer did not become reachable in time"
            await asyncio.sleep(0.05)


def network_of(kind: str, config: NetworkConfig, *, limits: Limits | None = None) -> TlsNetwork:
    """Create a network of the kind "tls", "libp2p" or "both"."""
    made = Libp2pOnlyNetwork if kind == "libp2p" else TlsNetwork
    return made(config, limits=limits, libp2p=lambda: kind == "both")


class Group:
    """Networks of one kind that a test can start, connect, stop, and recreate with the same identity."""

    def __init__(self, kind: str):
        self.kind = kind
        self.hub = MemoryHub()
        self.networks: list[AnyNetwork] = []
        self._seeds: dict[str, bytes] = {}

    def make(self, *, limits: Limits | None = None, like: AnyNetwork | None = None, kind: str = "") -> AnyNetwork:
        """Create a network without starting it. With ``like``, reuse that network's identity and port."""
        network: AnyNetwork
        if self.kind == "memory":
            name = like.peer_id if like is not None else f"peer-{len(self.networks)}"
            network = self.hub.network(name, limits=limits)
        else:
            seed = self._seeds[like.peer_id] if like is not None else fresh_seed()
            # Avoid an ephemeral port: an outgoing connection could take it while the network is stopped.
            port = like.port if isinstance(like, TlsNetwork) else free_port()
            config = NetworkConfig(seed=seed, listen_port=port)
            network = network_of(kind or self.kind, config, limits=limits)
            self._seeds[network.peer_id] = seed
        self.networks.append(network)
        network.serve(ECHO, echo)
        return network

    def peer(self, network: AnyNetwork) -> Peer:
        """Return the Peer record by which others reach a started network."""
        return Peer(network.peer_id, (f"127.0.0.1:{network.port}",) if isinstance(network, TlsNetwork) else ())

    def introduce(self, *networks: AnyNetwork) -> None:
        """Make each of the networks a peer of all the others."""
        for network in networks:
            network.set_peers([self.peer(other) for other in networks])

    async def start(self, count: int, *, limits: Limits | None = None) -> list[AnyNetwork]:
        """Start `count` networks that have no peers yet."""
        networks = [self.make(limits=limits) for _ in range(count)]
        for network in networks:
            await network.start()
        return networks

    async def mesh(self, count: int, *, limits: Limits | None = None) -> list[AnyNetwork]:
        """Start `count` networks, and wait until they are fully connected."""
        networks = await self.start(count, limits=limits)
        self.introduce(*networks)

        def is_settled(network: AnyNetwork) -> bool:
            # On a busy machine both ends dial, and the stream that is still in its setup may replace the other.
            return len(network.connected()) == count - 1 and not (self.kind == "tls" and network._handshakes)

        await eventually(lambda: all(map(is_settled, networks)))
        if self.kind == "both":
            await eventually(lambda: all(len(one.streams) == len(one.libp2p.streams) == count - 1 for one in networks))
        return networks

    async def close(self) -> None:
        await asyncio.gather(*(network.stop() for network in self.networks))


async def echo(_peer_id: str, payload: bytes) -> bytes:
    return payload


@asynccontextmanager
async def group(kind: str) -> AsyncIterator[Group]:
    """Yield a group. Afterwards, stop its networks and assert that no thread or socket has leaked."""
    threads, sockets = running_threads(), open_sockets()
    networks = Group(kind)
    try:
        yield networks
    finally:
        await networks.close()
    for thread in running_threads() - threads:
        if thread.name == "resolve":  # a DNS lookup that has finished or is about to
            thread.join(PATIENCE)
    left_behind = (running_threads() - threads, open_sockets() - sockets)
    assert left_behind == (set(), set()), left_behind


def running_threads() -> set[threading.Thread]:
    # asyncio itself waits for child processes in threads with this name.
    return {thread for thread in threading.enumerate() if "waitpid" not in thread.name}


def open_sockets() -> set[str]:
    found = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the descriptor of the listing itself
            found.add(str(descriptor.readlink()))
    return {name for name in found if name.startswith("socket:")}


async def in_network(network: AnyNetwork, work: Callable[[Session], Awaitable[Any]]) -> Any:
    """Run `work` in the trio loop of a network's libp2p session. Tests use this to make a peer misbehave."""
    assert isinstance(network, TlsNetwork)
    run = functools.partial(trio.from_thread.run, work, network.libp2p._session, trio_token=network.libp2p.bridge.token)
    done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    loop = asyncio.get_running_loop()

    def body() -> None:
        try:
            outcome = run()
        except Exception as error:  # noqa: BLE001 - passed on to the caller
            loop.call_soon_threadsafe(done.set_exception, error)
        else:
            loop.call_soon_threadsafe(done.set_result, outcome)

    thread = threading.Thread(target=body)
    thread.start()
    try:
        return await done
    finally:
        thread.join()


class NodeProcess:
    """A network in a subprocess (``node_process.py``), controlled through JSON lines."""

    def __init__(self, kind: str, seed: bytes, port: int, peer_id: str):
        self.kind = kind
        self.seed = seed
        self.port = port
        self.peer_id = peer_id
        self.received: list[tuple[str, bytes]] = []
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._numbers = itertools.count()
        self._process: asyncio.subprocess.Process | None = None
        self._reader: asyncio.Task[None] | None = None

    @property
    def peer(self) -> Peer:
        return Peer(self.peer_id, (f"127.0.0.1:{self.port}",))

    async def start(self, peers: Sequence[Peer]) -> None:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-m", "tests.integration.network.node_process", self.kind),
            self.seed.hex(),
            str(self.port),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=os.environ | {"PYTHONPATH": f"{ROOT / 'node'}:{ROOT}"},
        )
        self._reader = asyncio.create_task(self._read())
        await self.ask("peers", peers=[[peer.peer_id, list(peer.addresses)] for peer in peers])

    async def ask(self, command: str, **arguments: Any) -> dict[str, Any]:
        """Send a command and return the response. Raise ConnectionError if the process exits first."""
        assert self._process is not None
        assert self._process.stdin is not None
        number = next(self._numbers)
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        line = json.dumps({"number": number, "command": command} | arguments)
        self._process.stdin.write(line.encode() + b"\n")
        return await asyncio.wait_for(answer, PATIENCE)

    async def _read(self) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        while line := await self._process.stdout.readline():
            event = json.loads(line)
            if event["event"] == "message":
                self.received.append((event["author"], bytes.fromhex(event["payload"])))
            else:
                self._answers.pop(event["number"]).set_result(event)
        for answer in self._answers.values():
            if not answer.done():
                answer.set_exception(ConnectionError("the process ended"))

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    async def kill(self) -> None:
        """Kill the process with SIGKILL, which also works while it is frozen."""
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()
        if self._reader is not None:
            await self._reader


def make_process(kind: str) -> NodeProcess:
    seed = fresh_seed()
    return NodeProcess(kind, seed, free_port(), TlsNetwork(NetworkConfig(seed=seed)).peer_id)
