"""Discovery through libp2p's Kademlia DHT, using the existing connections and a few additional ones.

We use only the library's messages, routing and stores, and drive the queries ourselves. Unmodified libp2p 0.8.1 answers
a query from its local store without asking any peer, so it never sees a newer value or a second provider. It also
republishes and refreshes on its own timers, and stores every record that it receives.
"""

# ruff: noqa: SLF001 - the library has no public way to send a single message

from __future__ import annotations

import hashlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, cast

import trio
from libp2p.abc import IHost, INetStream
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.kad_dht.common import PROTOCOL_ID
from libp2p.kad_dht.kad_dht import DHTMode, KadDHT
from libp2p.kad_dht.pb.kademlia_pb2 import Message
from libp2p.network.exceptions import SwarmException
from libp2p.peer.id import ID
from libp2p.peer.peerinfo import PeerInfo
from libp2p.peer.peerstore import env_to_send_in_RPC
from libp2p.records.validator import NamespacedValidator, Validator
from libp2p.utils.varint import encode_varint_prefixed

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ids import check_peer_id
from agentworld_node.network.dialer import resolve
from agentworld_node.network.interface import Peer, ValueValidator, parse_peer, split_address
from agentworld_node.network.libp2p.swarm import SingleConnectionSwarm, tcp_multiaddr
from agentworld_node.network.lookup import MAX_PROVIDER_ADDRESSES, MAX_PROVIDERS, interleave

logger = logging.getLogger(__name__)

_REPLICAS = 20  # the number of closest nodes that get a record or a query, including unresponsive ones
_QUERY_TIMEOUT_SECONDS = 5.0
_DIAL_TIMEOUT_SECONDS = 2.0
# How long to wait for a peer to confirm or reject a provider record.
_ACK_TIMEOUT_SECONDS = 2.0
_MAX_EXTRA_CONNECTIONS = 8  # the connections that Kademlia may open in addition to the listed peers
_MAX_PROVIDER_KEYS = 10_000


class Kademlia:
    """The DHT operations of one libp2p host. This runs in the trio thread."""

    def __init__(
        self,
        host: BasicHost,
        swarm: SingleConnectionSwarm,
        validators: Mapping[str, ValueValidator],
        *,
        may_dial: Callable[[], bool] = lambda: True,
    ):
        self._validator = _VersionValidator(validators)
        validator = NamespacedValidator({"aw": self._validator}, strict_validation=True)
        self._dht = KadDHT(
            cast("IHost", _DialingHost(host, swarm, may_dial=may_dial)),
            DHTMode.SERVER,
            validator=validator,
            validator_changed=True,
            strict_validation=True,
        )
        self._own_id = host.get_id()

    def limit_memory(self) -> None:
        """Clear the provider store and its rate limit table if they have too many keys.

        Other nodes can fill both, so this must be called periodically even if this node provides nothing.
        """
        for table in (self._dht.provider_store.providers, self._dht._provider_rate_limits):
            if len(table) > _MAX_PROVIDER_KEYS:
                table.clear()  # active providers will announce themselves again

    async def provide(self, key: str) -> int:
        """Announce this node as a provider to the nodes closest to the key, and return how many accepted it."""
        store, dht_key = self._dht.provider_store, provider_key(key)
        store.cleanup_expired()
        store.add_provider(dht_key, PeerInfo(self._own_id, self._dht.host.get_addrs()))
        return sum(await self._query_closest(dht_key, lambda peer: self._announce_to(peer, dht_key)))

    async def _announce_to(self, peer: ID, dht_key: bytes) -> bool:
        """Send our provider record to a peer. Return True if it accepts, and raise if it rejects the record.

        libp2p's own implementation closes the stream immediately, so it never notices a rejection.
        """
        record, _ = env_to_send_in_RPC(self._dht.host)
        message = Message(type=Message.ADD_PROVIDER, key=dht_key, senderRecord=record)
        addresses = [address.to_bytes() for address in self._dht.host.get_addrs()]
        message.providerPeers.add(id=self._own_id.to_bytes(), addrs=addresses, signedRecord=record)
        stream = await self._dht.host.new_stream(peer, [PROTOCOL_ID])
        try:
            await stream.write(encode_varint_prefixed(message.SerializeToString()))
            # A peer rejects the record by ending the stream. Other implementations accept it without a response, so a
            # timeout also counts as success.
            with trio.move_on_after(_ACK_TIMEOUT_SECONDS):
                await stream.read(1)
            return True
        finally:
            await stream.close()

    async def providers(self, key: str) -> list[Peer]:
        """Return the providers of a key from the local store and from the nodes closest to the key."""
        store, dht_key = self._dht.provider_store, provider_key(key)
        responses = await self._query_closest(
            dht_key, lambda peer: store._get_providers_from_peer_with_closers(peer, dht_key)
        )
        providers = []
        for info in itertools.islice(
            interleave([store.get_providers(dht_key), *(infos for infos, _ in responses)]), MAX_PROVIDERS
        ):
            try:
                if addresses := _tcp_addresses(info.addrs)[:MAX_PROVIDER_ADDRESSES]:
                    providers.append(Peer(check_peer_id(str(info.peer_id)), addresses))
            except InvalidField as error:
                logger.debug("ignoring an invalid provider record from the DHT: %s", error)
        return providers

    async def put(self, key: str, value: bytes) -> int:
        """Send a value to the nodes closest to the key, and return how many accepted it.

        This node also stores the value if it has a validator for the key (see ``Discovery.register_key``), and the
        value is valid and not outdated.
        """
        store, dht_key = self._dht.value_store, key.encode()
        stored = store.get(dht_key)
        if self._validator.should_store(key, value, stored=None if stored is None else stored.value):
            store.put(dht_key, value)
        return sum(
            await self._query_closest(provider_key(key), lambda peer: store._store_at_peer(peer, dht_key, value))
        )

    async def get(self, key: str) -> list[bytes]:
        """Return the distinct values of a key from the local store and from the nodes closest to the key."""
        store, dht_key = self._dht.value_store, key.encode()
        stored = store.get(dht_key)
        responses = await self._query_closest(provider_key(key), lambda peer: store._get_from_peer(peer, dht_key))
        local_values = [] if stored is None else [stored.value]
        return list(
            dict.fromkeys([*local_values, *(response for response in responses if isinstance(response, bytes))])
        )

    async def _query_closest[T](self, key: bytes, query: Callable[[ID], Awaitable[T]]) -> list[T]:
        """Query the nodes closest to a multihash concurrently, and return the results that arrive in time."""
        results: list[T] = []

        async def query_peer(peer: ID) -> None:
            try:
                with trio.move_on_after(_QUERY_TIMEOUT_SECONDS):
                    results.append(await query(peer))
            except Exception as error:  # noqa: BLE001 - libp2p's errors have no common base class
                logger.debug("failed to query %s for a DHT key: %r", peer, error)

        closest = await self._dht.peer_routing.find_closest_peers_network(key, _REPLICAS)
        async with trio.open_nursery() as nursery:
            for peer in closest:
                if peer != self._own_id:
                    nursery.start_soon(query_peer, peer)
        return results


class _VersionValidator(Validator):
    """A libp2p record validator that accepts only valid values of registered keys, and prefers the highest version."""

    def __init__(self, validators: Mapping[str, ValueValidator]):
        self._validators = validators

    def should_store(self, key: str, value: bytes, *, stored: bytes | None) -> bool:
        """Return whether a value is valid and at least as new as the ``stored`` one, if there is any."""
        try:
            self.validate(key, value)
        except AgentWorldError:
            return False
        return stored is None or self.select(key, [stored, value]) == 1

    def validate(self, key: str, value: bytes) -> None:
        self._version_of(key, value)

    def select(self, key: str, values: list[bytes]) -> int:
        # On equal versions, prefer the later value, because its record expires later.
        return max(range(len(values)), key=lambda index: (self._version_of(key, values[index]), index))

    def _version_of(self, key: str, value: bytes) -> int:
        if key not in self._validators:
            raise InvalidField("is not a key that this node stores", field="key", value=key)
        return self._validators[key](value)


class _DialingHost:
    """Wraps the libp2p host so that Kademlia, unlike other protocols, can open streams to unconnected peers."""

    def __init__(self, host: BasicHost, swarm: SingleConnectionSwarm, *, may_dial: Callable[[], bool] = lambda: True):
        self._may_dial = may_dial
        self._host = host
        self._swarm = swarm
        self._dialed_peers: set[ID] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._host, name)

    async def new_stream(self, peer_id: ID, protocols: Sequence[TProtocol]) -> INetStream:
        """Open a stream to a peer, dialing it first if there is no connection."""
        if not self._swarm.get_connections(peer_id):
            await self._dial(peer_id)
        return await self._host.new_stream(peer_id, protocols)

    async def _dial(self, peer_id: ID) -> None:
        if not self._may_dial() or not self._swarm.admits(str(peer_id)):
            raise SwarmException(f"peer {peer_id} is not admitted")
        self._dialed_peers = {peer for peer in self._dialed_peers if self._swarm.get_connections(peer)}
        if len(self._dialed_peers) >= _MAX_EXTRA_CONNECTIONS:
            raise SwarmException("the Kademlia connection limit has been reached")
        self._dialed_peers.add(peer_id)
        # libp2p considers a peer gone only after an error, not when its own, longer timeout expires. So raise one.
        with trio.fail_after(_DIAL_TIMEOUT_SECONDS):
            for address in _tcp_addresses(self._host.get_peerstore().addrs(peer_id))[:1]:
                self._swarm.unblock_peer(peer_id)
                host, port = split_address(address)
                resolution = resolve(host, remote_only=self._swarm.has_remote_peers())
                while not resolution.done():  # noqa: ASYNC110 - a thread that waited for the result could outlive the host
                    await trio.sleep(0.01)
                for ip in resolution.result()[:1]:
                    await self._swarm.dial_addr(tcp_multiaddr(ip, port), peer_id)


def provider_key(key: str) -> bytes:
    """Return the DHT key for a text key: its SHA-256 multihash, a format that all libp2p implementations accept.

    Provider records are stored under this key. It also locates the closest peers, because peers do not answer that
    query for a plain text key of more than 50 bytes.
    """
    return b"\x12\x20" + hashlib.sha256(key.encode()).digest()


def _tcp_addresses(multiaddrs: Iterable[Any]) -> tuple[str, ...]:
    """Convert the TCP multiaddresses to distinct ``host:port`` strings, and skip all others."""
    addresses: list[str] = []
    for address in multiaddrs:
        with suppress(InvalidField):
            addresses += parse_peer(str(address)).addresses
    return tuple(dict.fromkeys(addresses))
