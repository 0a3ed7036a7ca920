"""Discovery by asking around: a node asks its peers, and each of these asks its own.

A node keeps what it provides itself, and values that prove themselves. So nobody can fill its memory, and who is away
is named by nobody. The validators of a world are all connected, so whoever reaches one of them finds all.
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
"""The most that are taken from all peers together."""
ADDRESSES = 2
"""The most of a provider that are taken from one peer."""
_ASKED = 20  # peers that are told and asked
_ASK_SECONDS = 5.0
_ANSWER_BYTES = 2 * 1024 * 1024
_PASSED_BYTES = 132 * 1024  # of each answer that this node gets for others: room for the largest head
_ON_BEHALF = 2  # questions that it asks at once for one peer,
_FOR_STRANGERS = 16  # and for all strangers: its own requests need their places
_PROVIDED_SECONDS = 48 * 3600.0
_FURTHER = b"\1"
T = TypeVar("T")


class Dht(Protocol):
    """A distributed hash table, as in the Discovery port; to tell returns how many nodes have taken it."""

    async def provide(self, key: str) -> int: ...
    async def providers(self, key: str) -> Sequence[Peer]: ...
    async def put(self, key: str, value: bytes) -> int: ...
    async def get(self, key: str) -> Sequence[bytes]: ...


class Lookup:
    """Implements the Discovery port. It also tells and asks the DHT while its network has libp2p as a dht."""

    def __init__(self, network: Host, dht: Callable[[], Dht | None]):
        self.heard_by: int | None = None
        self.kept: dict[str, NumberOf] = {}
        self._network = network
        self._dht = dht
        self._provided: dict[str, float] = {}  # when it was said last, the oldest first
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
        from_afar = self._network.has_far_peers()  # who answers may be gone afterwards
        named, in_dht = await asyncio.gather(
            self._ask_around(GET_PROVIDERS, key), dht.providers(key) if dht else _none()
        )
        from_afar = from_afar or self._network.has_far_peers()
        found: dict[str, tuple[str, ...]] = {}
        for peer in itertools.islice(in_turn([filter(None, map(provider_of, named)), in_dht]), PROVIDERS):
            if peer.peer_id != self._network.peer_id:
                # One source may have a wrong address, and another the right one.
                found[peer.peer_id] = tuple(dict.fromkeys(found.get(peer.peer_id, ()) + peer.addresses))
        return [Peer(peer_id, addresses, from_afar=from_afar) for peer_id, addresses in found.items()]

    async def put(self, key: str, value: bytes) -> None:
        with contextlib.suppress(AgentWorldError):  # it is kept here too, if this is a key that the node keeps
            self._keep(key, value)
        dht = self._dht()
        taken = len(await self._ask_all(PUT_VALUE, request_body(key, value)))
        # A value that nobody takes may be an old one, and says nothing about the network.
        self.heard_by = max(taken, 0 if dht is None else await dht.put(key, value)) or self.heard_by

    async def get(self, key: str) -> Sequence[bytes]:
        dht = self._dht()
        asked, in_dht = await asyncio.gather(self._ask_around(GET_VALUES, key), dht.get(key) if dht else _none())
        return list(dict.fromkeys([*self._own(GET_VALUES, key), *asked, *in_dht]))

    def _keep(self, key: str, value: bytes) -> None:
        if key not in self.kept:
            raise InvalidField("is not kept here", field="key", value=key)
        number = self.kept[key](value)
        if key not in self._values or number >= self._values[key][0]:
            self._values[key] = number, value

    def _own(self, name: str, key: str) -> list[bytes]:
        if name == GET_VALUES:
            return [self._values[key][1]] if key in self._values else []
        addresses = self._network.addresses()[:ADDRESSES]
        return [" ".join((self._network.peer_id, *addresses)).encode()] if addresses and key in self._provided else []

    async def _serve_put(self, _peer_id: str, payload: bytes) -> bytes:
        self._keep(*_parse(payload))
        return b""

    async def _serve_get(self, name: str, peer_id: str, payload: bytes) -> bytes:
        key, further = _parse(payload)
        found = self._own(name, key)
        has_place = self._on_behalf.count(peer_id) < _ON_BEHALF
        has_place &= peer_id in self._network.known or len(self._on_behalf) < _FOR_STRANGERS
        # A value that this node keeps is as new as those of its peers.
        if further == _FURTHER and has_place and not (found and name == GET_VALUES):
            self._on_behalf.append(peer_id)
            try:
                found += await self._ask_around(name, key, asker=peer_id)
            finally:
                self._on_behalf.remove(peer_id)
        return b"".join(map(with_length, found[:PROVIDERS]))[:_ANSWER_BYTES]

    async def _ask_around(self, name: str, key: str, *, asker: str = "") -> list[bytes]:
        """Returns what peers name."""
        answers = await self._ask_all(name, request_body(key, b"" if asker else _FURTHER), asker=asker)
        return list(dict.fromkeys(in_turn(map(items_of, answers))))

    async def _ask_all(self, name: str, payload: bytes, *, asker: str = "") -> list[bytes]:
        """Asks peers all at once, the known ones first, and returns the answers that came in time.

        For an ``asker`` they have half the time, and less room.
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
    """Yields one item of each source in turn, so that none fills a list alone."""
    return filter(None, itertools.chain.from_iterable(itertools.zip_longest(*sources)))


def _parse(payload: bytes) -> tuple[str, bytes]:
    try:
        return parse_request(payload)
    except FrameError:
        raise InvalidField("is missing, or not text", field="key") from None


def items_of(answer: bytes) -> list[bytes]:
    """Returns what an answer names, as far as it parses: it is a hint from anybody, and may have been cut."""
    items: list[bytes] = []
    end = 0
    with contextlib.suppress(FrameError):
        while len(items) < PROVIDERS and (span := span_at(answer, end, most=_ANSWER_BYTES)) is not None:
            start, end = span
            items.append(answer[start:end])
    return items


def provider_of(item: bytes) -> Peer | None:
    """Returns the provider that an item names: its peer id and addresses, with spaces between them."""
    peer_id, *addresses = item[:1024].decode("ascii", "replace").split(" ")
    try:
        return Peer(check_peer_id(peer_id), tuple(addresses[:ADDRESSES])) if addresses else None
    except InvalidField as error:
        logger.debug("a provider: %s", error)
        return None
