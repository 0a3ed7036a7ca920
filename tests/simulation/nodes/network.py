"""The network between simulated processes, with delays, losses, rate limits, one-way cuts and hooks for the oracles."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from agentworld_core.slow_links import Link
from agentworld_node.network.interface import Limits, Peer
from tests.memory_network import MemoryDiscovery, MemoryHub, MemoryNetwork, Pipe
from tests.simulation.nodes.loop import Process, SimulatedLoop
from tests.simulation.nodes.wire import FRAME_BYTES, Transfer, Wire

PING_SECONDS = 4.0


@dataclass(frozen=True)
class NetworkConditions:
    """The behavior of working links. ``loss`` and ``late`` are probabilities, and the times are seconds."""

    loss: float = 0.0
    late: float = 0.0
    latency: tuple[float, float] = (0.0005, 0.005)
    latest: float = 2.0
    bytes_per_second: int = 0
    """The rate of each direction of each connection, or 0 for no limit."""


CALM = NetworkConditions()


class SimulatedHub(MemoryHub):
    """Connects the networks of all processes. A delivery runs in the context of the receiving process."""

    def __init__(self, loop: SimulatedLoop, rng: random.Random, *, dht: random.Random):
        super().__init__()
        self.dht = dht
        self.conditions = CALM
        self.silent: set[tuple[str, str]] = set()  # (source, target) pairs whose messages are dropped
        self.on_publish: Callable[[str, str, bytes], None] = lambda _peer, _topic, _payload: None
        self.on_request: Callable[[str, bytes], None] = lambda _protocol, _payload: None
        self.sent_bytes: Counter[str] = Counter()
        """By topic. Requests and responses have the empty topic."""
        self.longest_queue = 0
        """The most bytes that were ever under way in one direction of a connection."""
        self._wires: dict[Pipe, Wire] = {}
        self._heard_at: dict[Pipe, float] = {}
        self._context = contextvars.copy_context()  # frames travel even while their processes are paused
        self._loop = loop
        self._rng = rng
        self._processes: dict[MemoryNetwork, Process] = {}

    def network_of(self, peer_id: str, process: Process) -> SimulatedNetwork:
        """Create the network of a process."""
        network = SimulatedNetwork(self, peer_id, limits=Limits())
        self._processes[network] = process
        return network

    def unplug(self, network: MemoryNetwork) -> None:
        """Remove the network of a machine that has lost power. Peers are not notified, so their requests time out."""
        self._networks.pop(network.peer_id, None)

    def carry(
        self,
        source: MemoryNetwork,
        target: MemoryNetwork,
        deliver: Callable[[], None],
        *,
        payload: bytes,
        topic: str = "",
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        pipe, is_lost = self.pipe(source, target), self.loses(source, target, self._rng)
        if self.conditions.bytes_per_second and not is_lost:
            self._enqueue(source, target, Transfer(topic, payload, deliver, on_progress))
            return
        self._count_sent(pipe, topic, len(payload))
        if is_lost:
            pipe.delivered_bytes += len(payload)
            return

        def arrive() -> None:
            pipe.delivered_bytes += len(payload)
            self._heard_at[pipe] = self._loop.now
            if self.linked(source, target):
                deliver()

        self._loop.call_later(self.delay(self._rng), arrive, context=self._processes[target].context)

    def link(self, network: MemoryNetwork, peer: MemoryNetwork) -> Link:
        now, incoming = self._loop.now, self.pipe(peer, network)
        ends = network.peer_id, peer.peer_id
        heard_at = self._heard_at.setdefault(incoming, now)
        if not self._processes[peer].is_paused and ends[::-1] not in self.silent:
            heard_at = self._heard_at[incoming] = max(heard_at, now - now % PING_SECONDS)
        wires = [self._wires.get(pipe) for pipe in (self.pipe(network, peer), incoming)]
        round_trip = sum(self.conditions.latency)
        round_trip += sum(self._seconds_for(FRAME_BYTES) for wire in wires if wire is not None and wire.is_sending)
        return replace(
            super().link(network, peer),
            round_trip_ms=round(1000 * round_trip),
            silent_ms=round(1000 * (now - heard_at)),
            is_receiving=wires[1] is not None and bool(wires[1].partly_received),
        )

    def _count_sent(self, pipe: Pipe, topic: str, size: int) -> None:
        pipe.sent_bytes += size
        self.sent_bytes[topic] += size
        self.longest_queue = max(self.longest_queue, pipe.sent_bytes - pipe.delivered_bytes)

    def _seconds_for(self, size: int) -> float:
        return size / (self.conditions.bytes_per_second or math.inf)

    def _enqueue(self, source: MemoryNetwork, target: MemoryNetwork, transfer: Transfer) -> None:
        pipe = self.pipe(source, target)
        wire = self._wires.setdefault(pipe, Wire())
        if wire.carries(transfer.topic, transfer.payload):
            return
        self._count_sent(pipe, transfer.topic, transfer.remaining)
        wire.undelivered.append(transfer)

        def is_open() -> bool:
            return self._pipes.get((source, target)) is pipe and self.linked(source, target)

        def send_frame() -> None:
            frame = wire.next_frame() if is_open() else None
            wire.is_sending = frame is not None
            if frame is not None:
                sent, size = frame
                seconds = self._seconds_for(size)
                # TCP delivers in order, so a late frame holds up the following ones.
                wire.last_arrival = max(wire.last_arrival + 1e-6, self._loop.now + seconds + self.delay(self._rng))
                self._loop.call_at(wire.last_arrival, receive_frame, sent, size, not sent.remaining)
                self._loop.call_later(seconds, send_frame)

        def receive_frame(received: Transfer, size: int, is_last: bool) -> None:
            if not is_open():
                return
            pipe.delivered_bytes += size
            self._heard_at[pipe] = self._loop.now
            wire.partly_received.add(received)
            # A request that is queued behind other requests or responses is not silent.
            for waiting in wire.undelivered if not received.topic else ():
                waiting.on_progress()
            if is_last:
                wire.partly_received.remove(received)
                wire.undelivered.remove(received)
                self._loop.call_soon(received.deliver, context=self._processes[target].context)

        if not wire.is_sending:
            wire.is_sending = True
            self._loop.call_soon(send_frame, context=self._context)

    def loses(self, source: MemoryNetwork, target: MemoryNetwork, rng: random.Random) -> bool:
        """Decide whether a message from ``source`` to ``target`` is lost."""
        return rng.random() < self.conditions.loss or (source.peer_id, target.peer_id) in self.silent

    def delay(self, rng: random.Random) -> float:
        """Draw a message's latency in seconds."""
        delay = rng.uniform(*self.conditions.latency)
        return rng.uniform(delay, self.conditions.latest) if rng.random() < self.conditions.late else delay


class SimulatedDiscovery(MemoryDiscovery):
    """A DHT whose operations have the latency of a message, and on which only some peers respond."""

    def __init__(self, network: SimulatedNetwork, hub: SimulatedHub):
        super().__init__(network)
        self._hub = hub

    async def providers(self, key: str) -> Sequence[Peer]:
        await asyncio.sleep(self._hub.delay(self._hub.dht))
        return await super().providers(key)

    async def put(self, key: str, value: bytes) -> None:
        await asyncio.sleep(self._hub.delay(self._hub.dht))
        await super().put(key, value)

    async def get(self, key: str) -> Sequence[bytes]:
        await asyncio.sleep(self._hub.delay(self._hub.dht))
        return await super().get(key)


class SimulatedNetwork(MemoryNetwork):
    """A node's network that reports its traffic to the hub's hooks, and lets a liar send to selected peers."""

    def __init__(self, hub: SimulatedHub, peer_id: str, *, limits: Limits):
        super().__init__(hub, peer_id, limits=limits)
        self.discovery = SimulatedDiscovery(self, hub)

    def reachable(self) -> list[MemoryNetwork]:
        """Return this network and the peers for which neither a DHT query nor its response is lost."""
        hub: SimulatedHub = self._hub  # type: ignore[assignment]
        own, *others = super().reachable()
        asked = [peer for peer in others if not hub.loses(self, peer, hub.dht)]
        return [own, *(peer for peer in asked if not hub.loses(peer, self, hub.dht))]

    async def publish(self, topic: str, payload: bytes) -> None:
        self._hub.on_publish(self.peer_id, topic, payload)  # type: ignore[attr-defined]
        await super().publish(topic, payload)

    def send(self, peer_id: str, topic: str, payload: bytes) -> bool:
        self._hub.on_publish(self.peer_id, topic, payload)  # type: ignore[attr-defined]
        # Like the real network, send to a single peer only while all known peers are connected.
        return self.known <= set(self.connected()) and super().send(peer_id, topic, payload)

    async def request(self, peer_id: str, protocol: str, payload: bytes, *, timeout: float) -> bytes:  # noqa: ASYNC109
        self._hub.on_request(protocol, payload)  # type: ignore[attr-defined]
        return await super().request(peer_id, protocol, payload, timeout=timeout)

    def whisper(self, topic: str, payload: bytes, *, to: Callable[[str], bool]) -> None:
        """Publish a message only to the peers that ``to`` accepts."""
        for peer in self._hub.peers_of(self):
            if to(peer.peer_id):
                deliver = functools.partial(peer.receive, topic, self.peer_id, payload)
                self._hub.carry(self, peer, deliver, payload=payload, topic=topic)
