"""Peer discovery by two-hop flooding: a node queries its peers, and each of them queries its own peers.

A node stores only the keys that it provides itself, and verified values of keys that it has registered. Other nodes
therefore cannot fill its memory, and a provider that goes offline disappears from the results. Two hops are enough
because the validators of a world form a full mesh: a node that reaches one of them finds all of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol, TypeVar

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ids import check_peer_id, protocol
from agentworld_node.network.envelopes import span_at, with_length
from agentworld_node.network.frames import FrameError, parse_request, request_body
from agentworld_node.network.host import Host
from agentworld_node.network.interface import NumberOf, Peer

logger = logging.getLogger(__name__)

GET_PROVIDERS = protocol("get_providers")
GET_VALUES = protocol("get_values")
PUT_VALUE = protocol("put_value")
PROVIDERS = 64
"""The maximum number of providers that a lookup returns, from all sources together."""
ADDRESSES = 2
"""The maximum number of addresses of one provider that are accepted from one peer."""
_ASKED = 20  # the maximum number of peers that receive a query or a value
_ASK_SECONDS = 5.0
_ANSWER_BYTES = 2 * 1024 * 1024
# Limit on each response to a query that we forward for a peer. It fits the largest head (latest block) message.
_PASSED_BYTES = 132 * 1024
# Limits on concurrently forwarded queries, which would otherwise use up the request slots that this node needs itself.
# The first applies to each peer. Beyond the second, which is a total, we forward queries only for known peers.
_ON_BEHALF = 2
_FOR_STRANGERS = 16
_PROVIDED_SECONDS = 48 * 3600.0
# Follows the key in a query to ask the receiver to forward the query to its own peers.
_FURTHER = b"\1"
T = TypeVar("T")


class Dht(Protocol):
    """A distributed hash table with the operations of Discovery.

    ``provide`` and ``put`` return the number of nodes that accepted the record.
    """

    async def provide(self, key: str) -> int: ...
    async def providers(self, key: str) -> Sequence[Peer]: ...
    async def put(self, key: str, value: bytes) -> int: ...
    async def get(self, key: str) -> Sequence[bytes]: ...


class Lookup:
    """Implements Discovery by querying peers over TLS streams, and also libp2p's DHT whenever ``dht`` returns one."""

    def __init__(self, network: Host, dht: Callable[[], Dht | None]):
        self.heard_by: int | None = None
        self.kept: dict[str, NumberOf] = {}
        self._network = network
        self._dht = dht
        self._provided: dict[str, float] = {}  # the time at which each key was last announced, oldest first
        self._values: dict[str, tuple[int, bytes]] = {}
        self._on_behalf: list[str] = []
        network.serve(PUT_VALUE, self._serve_put)
        for name in (GET_PROVIDERS, GET_VALUES):
            network.serve(name, functools.partial(self._serve_get, name))

    def keep(self, key: str, number_of: NumberOf) -> None:
        self.kept[key] = number_of

    async def provide(self, key: str) -> None:
        now = time.monotonic()
        self._provided.pop(key, None)
        self._provided[key] = now
        while now - self._provided[oldest := next(iter(self._provided))] > _PROVIDED_SECONDS:
            del self._provided[oldest]
        dht = self._dht()
        told = 0 if dht is None else await dht.provide(key)
        self.heard_by = max(told, len(self._network.streams) if self._network.addresses() else 0)

    async def providers(self, key: str) -> Sequence[Peer]:
        dht = self._dht()
        # Check both before and after the lookup, because a remote peer may respond and then disconnect.
        from_afar = self._network.has_far_peers()
        named, in_dht = await asyncio.gather(
            self._ask_around(GET_PROVIDERS, key), dht.providers(key) if dht else _none()
        )
        from_afar = from_afar or self._network.has_far_peers()
        found: dict[str, tuple[str, ...]] = {}
        for peer in itertools.islice(in_turn([filter(None, map(provider_of, named)), in_dht]), PROVIDERS):
            if peer.peer_id != self._network.peer_id:
                # Merge the addresses: one source may report a wrong address and another the right one.
                found[peer.peer_id] = tuple(dict.fromkeys(found.get(peer.peer_id, ()) + peer.addresses))
        return [Peer(peer_id, addresses, from_afar=from_afar) for peer_id, addresses in found.items()]

    async def put(self, key: str, value: bytes) -> None:
        # also store it locally, if the key is registered and the value is valid
        with contextlib.suppress(AgentWorldError):
            self._keep(key, value)
        dht = self._dht()
        taken = len(await self._ask_all(PUT_VALUE, request_body(key, value)))
        # If no peer accepts the value, it may just be outdated. That says nothing about our connectivity.
        self.heard_by = max(taken, 0 if dht is None else await dht.put(key, value)) or self.heard_by

    async def get(self, key: str) -> Sequence[bytes]:
        dht = self._dht()
        asked, in_dht = await asyncio.gather(self._ask_around(GET_VALUES, key), dht.get(key) if dht else _none())
        return list(dict.fromkeys([*self._own(GET_VALUES, key), *asked, *in_dht]))

    def _keep(self, key: str, value: bytes) -> None:
        """Validate a value and store it, unless the stored one has a higher version.

        Raise an AgentWorldError if the key is not registered or the value is invalid.
        """
        if key not in self.kept:
            raise InvalidField("is not kept here", field="key", value=key)
        number = self.kept[key](value)
        if key not in self._values or number >= self._values[key][0]:
            self._values[key] = number, value

    def _own(self, name: str, key: str) -> list[bytes]:
        """Return this node's own result for a query: its stored value, or its id and addresses if it is a provider."""
        if name == GET_VALUES:
            return [self._values[key][1]] if key in self._values else []
        addresses = self._network.addresses()[:ADDRESSES]
        return [" ".join((self._network.peer_id, *addresses)).encode()] if addresses and key in self._provided else []

    async def _serve_put(self, _peer_id: str, payload: bytes) -> bytes:
        self._keep(*_parse(payload))
        return b""

    async def _serve_get(self, name: str, peer_id: str, payload: bytes) -> bytes:
        """Answer a peer's query with the local result and, if it asks and the limits allow, the results of our
        peers.
        """
        key, further = _parse(payload)
        found = self._own(name, key)
        has_place = self._on_behalf.count(peer_id) < _ON_BEHALF
        has_place &= peer_id in self._network.known or len(self._on_behalf) < _FOR_STRANGERS
        # If we store a value for the key, it is as recent as the values of our peers, so forwarding gains nothing.
        if further == _FURTHER and has_place and not (found and name == GET_VALUES):
            self._on_behalf.append(peer_id)
            try:
                found += await self._ask_around(name, key, asker=peer_id)
            finally:
                self._on_behalf.remove(peer_id)
        return b"".join(map(with_length, found[:PROVIDERS]))[:_ANSWER_BYTES]

    async def _ask_around(self, name: str, key: str, *, asker: str = "") -> list[bytes]:
        """Send a query to the peers and return the distinct items of their responses, interleaved.

        ``requester`` is the peer for which we forward the query. If it is empty, the peers are asked to forward it.
        """
        answers = await self._ask_all(name, request_body(key, b"" if asker else _FURTHER), asker=asker)
        return list(dict.fromkeys(in_turn(map(items_of, answers))))

    async def _ask_all(self, name: str, payload: bytes, *, asker: str = "") -> list[bytes]:
        """Send a request concurrently to up to ``_FANOUT`` peers, known ones first, and return the successful
        responses.

        A request that is forwarded for ``requester`` skips that peer, and has half the timeout and a lower size limit.
        """
        seconds, room = (_ASK_SECONDS / 2, _PASSED_BYTES) if asker else (_ASK_SECONDS, _ANSWER_BYTES)

        async def ask(peer_id: str) -> bytes | None:
            try:
                return (await self._network.request(peer_id, name, payload, timeout=seconds))[:room]
            except AgentWorldError as error:
                logger.debug("asking %s for %s: %s", peer_id, name, error)
                return None

        peers = [peer_id for peer_id in self._network.streams if peer_id != asker]
        peers.sort(key=lambda peer_id: (peer_id not in self._network.known, random.random()))  # noqa: S311
        return [answer for answer in await asyncio.gather(*map(ask, peers[:_ASKED])) if answer is not None]


async def _none() -> list[Any]:
    return []


def in_turn(sources: Iterable[Iterable[T]]) -> Iterator[T]:
    """Yield the items of the sources in round-robin order, so that one source cannot fill a limited result list.

    Empty items are skipped.
    """
    return filter(None, itertools.chain.from_iterable(itertools.zip_longest(*sources)))


def _parse(payload: bytes) -> tuple[str, bytes]:
    """Split a lookup request into its key and the remaining bytes. Raise InvalidField if it is malformed."""
    try:
        return parse_request(payload)
    except FrameError:
        raise InvalidField("is missing, or not text", field="key") from None


def items_of(answer: bytes) -> list[bytes]:
    """Return the length-prefixed items of a lookup response, up to the first one that does not parse.

    This never raises, because a response is an untrusted hint and may have been truncated.
    """
    items: list[bytes] = []
    end = 0
    with contextlib.suppress(FrameError):
        while len(items) < PROVIDERS and (span := span_at(answer, end, most=_ANSWER_BYTES)) is not None:
            start, end = span
            items.append(answer[start:end])
    return items


def provider_of(item: bytes) -> Peer | None:
    """Parse a provider record: a peer id and its addresses, separated by spaces. Return None if it is invalid."""
    peer_id, *addresses = item[:1024].decode("ascii", "replace").split(" ")
    try:
        return Peer(check_peer_id(peer_id), tuple(addresses[:ADDRESSES])) if addresses else None
    except InvalidField as error:
        logger.debug("a provider: %s", error)
        return None
