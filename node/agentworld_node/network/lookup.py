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
from typing import Any, Protocol

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ids import check_peer_id, protocol
from agentworld_node.network.envelopes import add_length_prefix, find_prefixed_span
from agentworld_node.network.frames import FrameError, encode_request, parse_request
from agentworld_node.network.host import Host
from agentworld_node.network.interface import Peer, ValueValidator

logger = logging.getLogger(__name__)

GET_PROVIDERS = protocol("get_providers")
GET_VALUES = protocol("get_values")
PUT_VALUE = protocol("put_value")
MAX_PROVIDERS = 64
"""The maximum number of providers that a lookup returns, from all sources together."""
MAX_PROVIDER_ADDRESSES = 2
"""The maximum number of addresses of one provider that are accepted from one peer."""
_FANOUT = 20  # the maximum number of peers that receive a query or a value
_QUERY_TIMEOUT_SECONDS = 5.0
# A lookup waits for all peers, so one that keeps sending slowly may take only this many times the timeout.
_MAX_TIMEOUTS_PER_QUERY = 6
_MAX_RESPONSE_BYTES = 2 * 1024 * 1024
# Limit on each response to a query that we forward for a peer. It fits the largest head (latest block) message.
_MAX_FORWARDED_RESPONSE_BYTES = 132 * 1024
# Limits on concurrently forwarded queries, which would otherwise use up the request slots that this node needs itself.
# The first applies to each peer. Beyond the second, which is a total, we forward queries only for known peers.
_MAX_FORWARDS_PER_PEER = 2
_MAX_FORWARDS_FOR_UNKNOWN_PEERS = 16
_PROVIDER_TTL_SECONDS = 48 * 3600.0
# Follows the key in a query to ask the receiver to forward the query to its own peers.
_FORWARD_FLAG = b"\1"


class Dht(Protocol):
    """A distributed hash table with the operations of Discovery.

    ``provide`` and ``put`` return the number of nodes that accepted the record.
    """

    async def provide(self, key: str) -> int: ...
    async def providers(self, key: str) -> Sequence[Peer]: ...
    async def put(self, key: str, value: bytes) -> int: ...
    async def get(self, key: str) -> Sequence[bytes]: ...


class Lookup:
    """Implements Discovery by querying the connected peers over TLS streams.

    ``dht`` is a function that returns libp2p's DHT, or None while libp2p is off. If there is a DHT, it is queried too.
    """

    def __init__(self, network: Host, dht: Callable[[], Dht | None]):
        self.heard_by: int | None = None
        self.validators: dict[str, ValueValidator] = {}
        self._network = network
        self._dht = dht
        self._provided: dict[str, float] = {}  # the time at which each key was last announced, oldest first
        self._values: dict[str, tuple[int, bytes]] = {}
        self._forwarding_for: list[str] = []
        network.serve(PUT_VALUE, self._serve_put)
        for name in (GET_PROVIDERS, GET_VALUES):
            network.serve(name, functools.partial(self._serve_get, name))

    def register_key(self, key: str, validator: ValueValidator) -> None:
        self.validators[key] = validator

    async def provide(self, key: str) -> None:
        now = time.monotonic()
        self._provided.pop(key, None)
        self._provided[key] = now
        while now - self._provided[oldest := next(iter(self._provided))] > _PROVIDER_TTL_SECONDS:
            del self._provided[oldest]
        dht = self._dht()
        dht_count = 0 if dht is None else await dht.provide(key)
        # Every TLS peer can find this node with a query, but only if this node has an address to report.
        tls_count = len(self._network.streams) if self._network.addresses() else 0
        self.heard_by = max(dht_count, tls_count)

    async def providers(self, key: str) -> Sequence[Peer]:
        dht = self._dht()
        # Check both before and after the lookup, because a remote peer may respond and then disconnect.
        remote_only = self._network.has_remote_peers()
        records, dht_providers = await asyncio.gather(
            self._query_peers(GET_PROVIDERS, key), dht.providers(key) if dht else _no_results()
        )
        remote_only = remote_only or self._network.has_remote_peers()
        addresses_by_peer: dict[str, tuple[str, ...]] = {}
        candidates = interleave([filter(None, map(parse_provider, records)), dht_providers])
        for peer in itertools.islice(candidates, MAX_PROVIDERS):
            if peer.peer_id != self._network.peer_id:
                # Merge the addresses: one source may report a wrong address and another the right one.
                merged = addresses_by_peer.get(peer.peer_id, ()) + peer.addresses
                addresses_by_peer[peer.peer_id] = tuple(dict.fromkeys(merged))
        return [Peer(peer_id, addresses, from_afar=remote_only) for peer_id, addresses in addresses_by_peer.items()]

    async def put(self, key: str, value: bytes) -> None:
        # Store the value locally too, if the key is registered and the value is valid.
        with contextlib.suppress(AgentWorldError):
            self._store(key, value)
        dht = self._dht()
        accepted_count = len(await self._request_all(PUT_VALUE, encode_request(key, value)))
        if dht is not None:
            accepted_count = max(accepted_count, await dht.put(key, value))
        # If no peer accepts the value, it may just be outdated. That says nothing about our connectivity.
        if accepted_count:
            self.heard_by = accepted_count

    async def get(self, key: str) -> Sequence[bytes]:
        dht = self._dht()
        peer_values, dht_values = await asyncio.gather(
            self._query_peers(GET_VALUES, key), dht.get(key) if dht else _no_results()
        )
        return list(dict.fromkeys([*self._local_results(GET_VALUES, key), *peer_values, *dht_values]))

    def _store(self, key: str, value: bytes) -> None:
        """Validate a value and store it, unless the stored one has a higher version.

        Raise an AgentWorldError if the key is not registered or the value is invalid.
        """
        if key not in self.validators:
            raise InvalidField("is not a key that this node stores", field="key", value=key)
        version = self.validators[key](value)
        if key not in self._values or version >= self._values[key][0]:
            self._values[key] = version, value

    def _local_results(self, protocol_id: str, key: str) -> list[bytes]:
        """Return this node's own result for a query: its stored value, or its id and addresses if it is a provider."""
        if protocol_id == GET_VALUES:
            return [self._values[key][1]] if key in self._values else []
        addresses = self._network.addresses()[:MAX_PROVIDER_ADDRESSES]
        return [" ".join((self._network.peer_id, *addresses)).encode()] if addresses and key in self._provided else []

    async def _serve_put(self, _peer_id: str, payload: bytes) -> bytes:
        self._store(*_parse_query(payload))
        return b""

    async def _serve_get(self, protocol_id: str, peer_id: str, payload: bytes) -> bytes:
        """Answer a query with the local result, plus our peers' results if forwarding is requested and allowed."""
        key, flag = _parse_query(payload)
        results = self._local_results(protocol_id, key)
        # If we store a value for the key, it is as recent as the values of our peers, so forwarding gains nothing.
        has_value = protocol_id == GET_VALUES and bool(results)
        if flag == _FORWARD_FLAG and not has_value and self._can_forward_for(peer_id):
            self._forwarding_for.append(peer_id)
            try:
                results += await self._query_peers(protocol_id, key, requester=peer_id)
            finally:
                self._forwarding_for.remove(peer_id)
        return b"".join(map(add_length_prefix, results[:MAX_PROVIDERS]))[:_MAX_RESPONSE_BYTES]

    def _can_forward_for(self, peer_id: str) -> bool:
        """Return whether the concurrency limits allow forwarding one more query for a peer."""
        if self._forwarding_for.count(peer_id) >= _MAX_FORWARDS_PER_PEER:
            return False
        return peer_id in self._network.known_peers or len(self._forwarding_for) < _MAX_FORWARDS_FOR_UNKNOWN_PEERS

    async def _query_peers(self, protocol_id: str, key: str, *, requester: str = "") -> list[bytes]:
        """Ask the peers for the values or providers of a key, and return their distinct results, interleaved.

        ``requester`` is the peer on whose behalf this node forwards the query. It is empty for this node's own query,
        which the peers are asked to forward one more hop.
        """
        responses = await self._request_all(
            protocol_id, encode_request(key, b"" if requester else _FORWARD_FLAG), requester=requester
        )
        return list(dict.fromkeys(interleave(map(parse_items, responses))))

    async def _request_all(self, protocol_id: str, payload: bytes, *, requester: str = "") -> list[bytes]:
        """Send a request concurrently to up to ``_FANOUT`` peers, and return the successful responses.

        Known peers are preferred. A request that is forwarded for ``requester`` skips that peer, and has half the
        timeout and a lower size limit.
        """
        if requester:
            timeout, max_bytes = _QUERY_TIMEOUT_SECONDS / 2, _MAX_FORWARDED_RESPONSE_BYTES
        else:
            timeout, max_bytes = _QUERY_TIMEOUT_SECONDS, _MAX_RESPONSE_BYTES

        async def request(peer_id: str) -> bytes | None:
            try:
                async with asyncio.timeout(_MAX_TIMEOUTS_PER_QUERY * timeout):
                    return (await self._network.request(peer_id, protocol_id, payload, timeout=timeout))[:max_bytes]
            except (AgentWorldError, TimeoutError) as error:
                logger.debug("the request to %s for %s failed: %r", peer_id, protocol_id, error)
                return None

        peers = [peer_id for peer_id in self._network.streams if peer_id != requester]
        peers.sort(key=lambda peer_id: (peer_id not in self._network.known_peers, random.random()))  # noqa: S311
        return [response for response in await asyncio.gather(*map(request, peers[:_FANOUT])) if response is not None]


async def _no_results() -> list[Any]:
    return []


def interleave[T](sources: Iterable[Iterable[T]]) -> Iterator[T]:
    """Yield the items of the sources in round-robin order, so that one source cannot fill a limited result list.

    Empty items are skipped.
    """
    return filter(None, itertools.chain.from_iterable(itertools.zip_longest(*sources)))


def _parse_query(payload: bytes) -> tuple[str, bytes]:
    """Split a lookup request into its key and the remaining bytes. Raise InvalidField if it is malformed."""
    try:
        return parse_request(payload)
    except FrameError:
        raise InvalidField("is missing or is not valid UTF-8", field="key") from None


def parse_items(response: bytes) -> list[bytes]:
    """Return the length-prefixed items of a lookup response, up to the first one that does not parse.

    This never raises, because a response is an untrusted hint and may have been truncated.
    """
    items: list[bytes] = []
    end = 0
    with contextlib.suppress(FrameError):
        while (
            len(items) < MAX_PROVIDERS
            and (span := find_prefixed_span(response, end, max_length=_MAX_RESPONSE_BYTES)) is not None
        ):
            start, end = span
            items.append(response[start:end])
    return items


def parse_provider(item: bytes) -> Peer | None:
    """Parse a provider record: a peer id and its addresses, separated by spaces. Return None if it is invalid."""
    peer_id, *addresses = item[:1024].decode("ascii", "replace").split(" ")
    try:
        return Peer(check_peer_id(peer_id), tuple(addresses[:MAX_PROVIDER_ADDRESSES])) if addresses else None
    except InvalidField as error:
        logger.debug("ignoring an invalid provider record: %s", error)
        return None
