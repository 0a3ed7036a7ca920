"""An in-process network that replaces sockets in tests and in the simulator.

Each node has a ``MemoryNetwork``, and a ``MemoryHub`` connects them. A message arrives in the next iteration of the
event loop, and request timeouts use the loop's clock. Like those of the real network, they limit silence.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from agentworld_core.errors import AgentWorldError, Busy, TimedOut, TooLarge
from agentworld_core.peer_admission import PeerAdmission
from agentworld_core.slow_links import Link
from agentworld_node.network.gate import Gate
from agentworld_node.network.handlers import Counters, Inbox, Reply, Server
from agentworld_node.network.interface import (
    GossipHandler,
    Limits,
    Peer,
    PeerRefused,
    PeerUnavailable,
    RequestHandler,
    ValueValidator,
    refused_by_peers_error,
)


@dataclass(eq=False)
class Pipe:
    """One direction of a connection."""

    connection: int
    sent_bytes: int = 0
    delivered_bytes: int = 0


class MemoryHub:
    """Connects the networks that it has created, and can partition them."""

    def __init__(self) -> None:
        self._networks: dict[str, MemoryNetwork] = {}
        self._groups: tuple[frozenset[str], ...] = ()
        self._pipes: dict[tuple[MemoryNetwork, MemoryNetwork], Pipe] = {}
        self._connection_numbers = itertools.count(1)

    def network(self, peer_id: str, *, limits: Limits | None = None) -> MemoryNetwork:
        """Create a network on this hub. A peer id can be reused once its previous network has stopped."""
        return MemoryNetwork(self, peer_id, limits=limits or Limits())

    def partition(self, *groups: Collection[str]) -> None:
        """Cut all links between the groups and fail the requests in flight on them. Unlisted peers are isolated."""
        self._groups = tuple(frozenset(group) for group in groups)
        for network in list(self._networks.values()):
            network.drop_unreachable()

    def heal(self) -> None:
        """Remove the partition."""
        self._groups = ()

    def join(self, network: MemoryNetwork) -> None:
        """Add a started network. Raise PeerUnavailable if another network with its peer id is running."""
        previous = self._networks.get(network.peer_id)
        if previous is not None and previous is not network:
            raise PeerUnavailable(f"{network.peer_id} is running already")
        self._networks[network.peer_id] = network

    def leave(self, network: MemoryNetwork) -> None:
        """Remove a stopped network and fail the requests that other networks have sent to it."""
        if self._networks.get(network.peer_id) is network:
            del self._networks[network.peer_id]
            for other in list(self._networks.values()):
                other.drop_unreachable()

    def peers_of(self, network: MemoryNetwork) -> list[MemoryNetwork]:
        """Return the networks that are directly connected to the given one."""
        return [other for other in self._networks.values() if self.linked(network, other)]

    def find(self, network: MemoryNetwork, peer_id: str) -> MemoryNetwork | None:
        """Return a peer's network, or None if it is not connected to the given one."""
        other = self._networks.get(peer_id)
        return other if other is not None and self.linked(network, other) else None

    def refusing(self, network: MemoryNetwork) -> list[MemoryNetwork]:
        """Return the running networks that the given one dials, and that do not admit it."""
        return [
            other for other in self._networks.values() if network.lists(other.peer_id) and not other.admits(network)
        ]

    def runs(self, network: MemoryNetwork) -> bool:
        """Return whether the network has started and not yet stopped."""
        return self._networks.get(network.peer_id) is network

    def linked(self, one: MemoryNetwork, other: MemoryNetwork) -> bool:
        """Return whether both networks run, one dials the other, and no partition, ban or refusal separates them."""
        if one is other or not (self.runs(one) and self.runs(other)):
            return False
        if self._groups and not any({one.peer_id, other.peer_id} <= group for group in self._groups):
            return False
        if other.peer_id in one.banned or one.peer_id in other.banned:
            return False
        if not (one.admits(other) and other.admits(one)):
            return False
        return one.lists(other.peer_id) or other.lists(one.peer_id)

    def pipe(self, source: MemoryNetwork, target: MemoryNetwork) -> Pipe:
        """Return the direction from ``source`` to ``target`` of their current connection."""
        if (source, target) not in self._pipes:
            self._pipes[source, target] = Pipe(next(self._connection_numbers))
        return self._pipes[source, target]

    def close_broken_pipes(self) -> None:
        """Forget the connections that no longer exist, so that their successors get new numbers."""
        self._pipes = {ends: pipe for ends, pipe in self._pipes.items() if self.linked(*ends)}

    def link(self, network: MemoryNetwork, peer: MemoryNetwork) -> Link:
        """Return the state of a connection as ``network`` sees it."""
        outgoing, incoming = self.pipe(network, peer), self.pipe(peer, network)
        return Link(
            connection=outgoing.connection,
            round_trip_ms=0,
            sent_bytes=outgoing.sent_bytes,
            undelivered_bytes=outgoing.sent_bytes - outgoing.delivered_bytes,
            received_bytes=incoming.delivered_bytes,
        )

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
        """Call ``deliver`` in the next iteration of the event loop, unless the link is gone by then.

        ``topic`` is empty for a request or a response. A hub with slow links calls ``on_progress`` for each part.
        """
        pipe = self.pipe(source, target)
        pipe.sent_bytes += len(payload)

        def arrive() -> None:
            pipe.delivered_bytes += len(payload)
            if self.linked(source, target):
                deliver()

        asyncio.get_running_loop().call_soon(arrive)


class MemoryDiscovery:
    """One network's view of the DHT. Lookups and writes reach every directly or indirectly connected network."""

    def __init__(self, network: MemoryNetwork):
        self._network = network
        self._validators: dict[str, ValueValidator] = {}
        self.values: dict[str, bytes] = {}
        self.provided: set[str] = set()
        self.heard_by: int | None = None

    def register_key(self, key: str, validator: ValueValidator) -> None:
        self._validators[key] = validator

    async def provide(self, key: str) -> None:
        self.provided.add(key)
        self.heard_by = len(self._network.reachable()) - 1

    async def providers(self, key: str) -> Sequence[Peer]:
        return [Peer(one.peer_id) for one in self._network.reachable()[1:] if key in one.discovery.provided]

    async def put(self, key: str, value: bytes) -> None:
        for one in self._network.reachable():
            one.discovery.take(key, value)
        self.heard_by = len(self._network.reachable()) - 1

    async def get(self, key: str) -> Sequence[bytes]:
        held = [one.discovery.values[key] for one in self._network.reachable() if key in one.discovery.values]
        return list(dict.fromkeys(held))

    def take(self, key: str, value: bytes) -> None:
        """Store a value if it passes the key's validator and is at least as new as the stored one."""
        validator = self._validators.get(key)
        if validator is None:
            return
        with suppress(AgentWorldError):
            if key not in self.values or validator(value) >= validator(self.values[key]):
                validator(value)
                self.values[key] = value


class MemoryNetwork:
    """One node's endpoint on a hub. It implements the ``Network`` interface."""

    def __init__(self, hub: MemoryHub, peer_id: str, *, limits: Limits):
        self.peer_id = peer_id
        self.discovery = MemoryDiscovery(self)
        self._hub = hub
        self._limits = limits
        self._counters = Counters()
        self.gate = Gate(peer_id, self._counters)
        self._inbox = Inbox(limits=limits, counters=self._counters)
        self._server = Server(limits=limits, counters=self._counters)
        self._peers: frozenset[str] = frozenset()
        self.known: frozenset[str] = frozenset()
        self.banned: frozenset[str] = frozenset()
        self._calls: dict[int, tuple[str, asyncio.Future[bytes]]] = {}
        self._sequence = itertools.count()
        self.link_overrides: dict[str, dict[str, Any]] = {}
        """The fields of ``Link`` that a test wants ``links`` to report instead of the true ones, by peer id."""

    async def start(self) -> None:
        self._hub.join(self)
        self._server.open()
        self._inbox.attach(asyncio.get_running_loop().call_soon)

    async def stop(self) -> None:
        self._hub.leave(self)
        self._inbox.detach()
        self.drop_unreachable()
        await self._server.close()

    async def publish(self, topic: str, payload: bytes) -> None:
        if len(payload) > self._limits.publish_bytes:
            raise TooLarge(f"a message has {len(payload)} bytes, more than {self._limits.publish_bytes}")
        self._counters.add("published" if self._hub.runs(self) else "dropped_outbound")
        self.spread(topic, self.peer_id, payload, {self.peer_id})

    def send(self, peer_id: str, topic: str, payload: bytes) -> bool:
        peer = self._hub.find(self, peer_id)
        if peer is None or topic not in peer.topics() or len(payload) > self._limits.publish_bytes:
            return False
        self._counters.add("published")
        deliver = functools.partial(peer.receive, topic, self.peer_id, payload)
        self._hub.carry(self, peer, deliver, payload=payload, topic=topic)
        return True

    def subscribe(self, topic: str, handler: GossipHandler) -> None:
        self._inbox.subscribe(topic, handler)

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        self._server.serve(protocol, handler)

    async def request(self, peer_id: str, protocol: str, payload: bytes, *, timeout: float) -> bytes:  # noqa: ASYNC109
        if len(payload) > self._limits.request_bytes:
            raise TooLarge(f"a request has {len(payload)} bytes, more than {self._limits.request_bytes}")
        if sum(peer == peer_id for peer, _ in self._calls.values()) >= self._limits.requests_per_peer:
            raise Busy(f"{self._limits.requests_per_peer} requests to {peer_id} are under way")
        self._counters.add("requests_sent")
        target = self._hub.find(self, peer_id)
        if target is None:
            self._counters.add("requests_failed")
            raise PeerUnavailable(f"{peer_id} is not connected")
        number = next(self._sequence)
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._calls[number] = (peer_id, future)
        loop = asyncio.get_running_loop()
        silence_seconds = timeout + (self._hub.link(self, target).round_trip_ms or 0) / 1000
        has_progressed = False

        def note_progress() -> None:
            nonlocal has_progressed
            has_progressed = True

        def check() -> None:
            nonlocal deadline, has_progressed
            if has_progressed:
                deadline, has_progressed = loop.call_later(silence_seconds, check), False
            else:
                _fail(future, TimedOut(f"{peer_id} gave no answer in {timeout:g} s"))

        deadline = loop.call_later(silence_seconds, check)

        def answer(reply: Reply) -> None:
            settle = functools.partial(_settle, future, reply)
            self._hub.carry(target, self, settle, payload=reply.body, on_progress=note_progress)

        deliver = functools.partial(target.take, self.peer_id, protocol, payload, reply=answer)
        self._hub.carry(self, target, deliver, payload=payload, on_progress=note_progress)
        try:
            return await future
        except AgentWorldError as error:
            self._counters.add("requests_timed_out" if isinstance(error, TimedOut) else "requests_failed")
            raise
        finally:
            deadline.cancel()
            del self._calls[number]

    def unresolved(self) -> tuple[str, ...]:
        return ()

    def set_peers(self, peers: Sequence[Peer]) -> None:
        self._peers = frozenset(peer.peer_id for peer in peers)
        self.drop_unreachable()

    def admit(self, known: Collection[str], *, banned: Collection[str]) -> None:
        self.known, self.banned = frozenset(known) - {self.peer_id}, frozenset(banned)
        self.drop_unreachable()

    def restrict(self, admission: PeerAdmission) -> None:
        if admission != self.gate.admission:
            self.gate.update(admission)
            self.drop_unreachable()

    def refusals(self) -> tuple[PeerRefused, ...]:
        return tuple(refused_by_peers_error(self.peer_id, peer_id=other.peer_id) for other in self._hub.refusing(self))

    def connected(self) -> tuple[str, ...]:
        return tuple(sorted(peer.peer_id for peer in self._hub.peers_of(self)))

    def link(self, peer_id: str) -> Link | None:
        return self.links().get(peer_id)

    def links(self) -> Mapping[str, Link]:
        links = {peer.peer_id: self._hub.link(self, peer) for peer in self._hub.peers_of(self)}
        return {peer_id: replace(link, **self.link_overrides.get(peer_id, {})) for peer_id, link in links.items()}

    def counters(self) -> Mapping[str, int]:
        return self._counters.snapshot()

    # The following methods are called by the hub and by its other networks.

    def reachable(self) -> list[MemoryNetwork]:
        """Return this network, followed by all networks that are directly or indirectly connected to it."""
        visited: dict[str, MemoryNetwork] = {self.peer_id: self}
        frontier = [self]
        while frontier:
            new = [peer for peer in self._hub.peers_of(frontier.pop()) if peer.peer_id not in visited]
            visited |= {peer.peer_id: peer for peer in new}
            frontier += new
        return list(visited.values())

    def admits(self, other: MemoryNetwork) -> bool:
        """Return whether this network's admission rule accepts another network."""
        return self.gate.admission.admits(other.peer_id, other.gate.proofs)

    def lists(self, peer_id: str) -> bool:
        """Return whether this network dials the peer."""
        return peer_id in self._peers

    def topics(self) -> frozenset[str]:
        """Return the subscribed topics."""
        return self._inbox.topics()

    def spread(self, topic: str, author: str, payload: bytes, reached: set[str]) -> None:
        """Gossip a message to the subscribed peers that it has not reached yet. Peers that accept it relay it."""
        for peer in self._hub.peers_of(self):
            if peer.peer_id not in reached and topic in peer.topics():
                reached.add(peer.peer_id)
                relay = functools.partial(peer.spread, topic, author, payload, reached)
                deliver = functools.partial(peer.receive, topic, author, payload, relay)
                self._hub.carry(self, peer, deliver, payload=payload, topic=topic)

    def receive(self, topic: str, author: str, payload: bytes, relay: Callable[[], None] = lambda: None) -> None:
        """Handle an incoming gossip message."""
        self._inbox.offer(topic, author, payload, relay)

    def take(self, peer_id: str, protocol: str, payload: bytes, *, reply: Callable[[Reply], None]) -> None:
        """Handle an incoming request."""
        self._server.dispatch(peer_id, protocol, payload, reply=reply)

    def drop_unreachable(self) -> None:
        """Fail the pending requests to peers that have disconnected."""
        self._hub.close_broken_pipes()
        for peer_id, future in list(self._calls.values()):
            if self._hub.find(self, peer_id) is None:
                _fail(future, PeerUnavailable(f"the connection to {peer_id} broke"))


def _fail(future: asyncio.Future[bytes], error: AgentWorldError) -> None:
    if not future.done():
        future.set_exception(error)


def _settle(future: asyncio.Future[bytes], reply: Reply) -> None:
    if future.done():
        return
    try:
        future.set_result(reply.value())
    except AgentWorldError as error:
        future.set_exception(error)
