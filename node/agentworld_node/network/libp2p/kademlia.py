"""Discovery on libp2p's Kademlia, over the connections that there are and a few more.

Stock 0.8.1 answers from its own store before it asks anybody, so it never sees a newer value nor a second provider. It
repeats and refreshes by clocks of its own, and keeps whatever it is given. Here only its messages and stores are used.
"""

# ruff: noqa: SLF001 - the library has no public way to send a single message

from __future__ import annotations

import hashlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar, cast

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
from agentworld_node.network.libp2p.swarm import SingleConnectionSwarm, tcp
from agentworld_node.network.lookup import MAX_PROVIDER_ADDRESSES, MAX_PROVIDERS, interleave

logger = logging.getLogger(__name__)

_REPLICAS = 20  # nodes that are told and asked, silent ones included
_ASK_SECONDS = 5.0
_DIAL_SECONDS = 2.0
_ECHO_SECONDS = 2.0
_GUESTS = 8  # connections that Kademlia may add to those with listed peers
_KEYS = 10_000
T = TypeVar("T")


class Kademlia:
    """The place of one libp2p host in the DHT; lives in the trio thread."""

    def __init__(self, host: BasicHost, swarm: SingleConnectionSwarm, kept: Mapping[str, ValueValidator]):
        self._number_of = _Numbers(kept)
        validator = NamespacedValidator({"aw": self._number_of}, strict_validation=True)
        self._dht = KadDHT(
            cast("IHost", _DialingHost(host, swarm)),
            DHTMode.SERVER,
            validator=validator,
            validator_changed=True,
            strict_validation=True,
        )
        self._own = host.get_id()

    def make_room(self) -> None:
        """Bounds what others can make this node remember; called often, also where it provides nothing itself."""
        for memory in (self._dht.provider_store.providers, self._dht._provider_rate_limits):
            if len(memory) > _KEYS:
                memory.clear()  # whoever still provides something says it again

    async def provide(self, key: str) -> int:
        """Tells the nodes closest to the key that this one provides it; returns how many have taken it."""
        store, name = self._dht.provider_store, provider_key(key)
        store.cleanup_expired()
        store.add_provider(name, PeerInfo(self._own, self._dht.host.get_addrs()))
        return sum(await self._with_closest(name, lambda peer: self._tell(peer, name)))

    async def _tell(self, peer: ID, name: bytes) -> bool:
        """Tells a peer that this node provides a key; raises when it refuses.

        Stock closes the stream at once, and does not hear of a refusal.
        """
        record, _ = env_to_send_in_RPC(self._dht.host)
        message = Message(type=Message.ADD_PROVIDER, key=name, senderRecord=record)
        addresses = [address.to_bytes() for address in self._dht.host.get_addrs()]
        message.providerPeers.add(id=self._own.to_bytes(), addrs=addresses, signedRecord=record)
        stream = await self._dht.host.new_stream(peer, [PROTOCOL_ID])
        try:
            await stream.write(encode_varint_prefixed(message.SerializeToString()))
            # Who refuses ends the stream. Other implementations say nothing when they take it.
            with trio.move_on_after(_ECHO_SECONDS):
                await stream.read(1)
            return True
        finally:
            await stream.close()

    async def providers(self, key: str) -> list[Peer]:
        """Returns the providers that this node and those closest to the key know."""
        store, name = self._dht.provider_store, provider_key(key)
        answers = await self._with_closest(name, lambda peer: store._get_providers_from_peer_with_closers(peer, name))
        found = []
        for info in itertools.islice(
            interleave([store.get_providers(name), *(infos for infos, _ in answers)]), MAX_PROVIDERS
        ):
            try:
                if addresses := _addresses(info.addrs)[:MAX_PROVIDER_ADDRESSES]:
                    found.append(Peer(check_peer_id(str(info.peer_id)), addresses))
            except InvalidField as error:
                logger.debug("a provider from the DHT: %s", error)
        return found

    async def put(self, key: str, value: bytes) -> int:
        """Gives a value to the nodes closest to the key, and returns how many have taken it.

        It is kept here too, if this is a key that the node keeps.
        """
        store, name = self._dht.value_store, key.encode()
        known = store.get(name)
        if self._number_of.takes(key, value, known=None if known is None else known.value):
            store.put(name, value)
        return sum(await self._with_closest(provider_key(key), lambda peer: store._store_at_peer(peer, name, value)))

    async def get(self, key: str) -> list[bytes]:
        """Returns the different values that this node and those closest to the key have."""
        store, name = self._dht.value_store, key.encode()
        known = store.get(name)
        answers = await self._with_closest(provider_key(key), lambda peer: store._get_from_peer(peer, name))
        found = [] if known is None else [known.value]
        return list(dict.fromkeys([*found, *(answer for answer in answers if isinstance(answer, bytes))]))

    async def _with_closest(self, key: bytes, ask: Callable[[ID], Awaitable[T]]) -> list[T]:
        """Asks the nodes closest to a multihash, all at once, and returns what came in time."""
        answers: list[T] = []

        async def one(peer: ID) -> None:
            try:
                with trio.move_on_after(_ASK_SECONDS):
                    answers.append(await ask(peer))
            except Exception as error:  # noqa: BLE001 - libp2p has no common base for what may go wrong with a peer
                logger.debug("asking %s about a key of the DHT: %r", peer, error)

        closest = await self._dht.peer_routing.find_closest_peers_network(key, _REPLICAS)
        async with trio.open_nursery() as nursery:
            for peer in closest:
                if peer != self._own:
                    nursery.start_soon(one, peer)
        return answers


class _Numbers(Validator):
    """Judge of values for libp2p: takes those that prove themselves, and prefers the greatest number."""

    def __init__(self, kept: Mapping[str, ValueValidator]):
        self._kept = kept

    def takes(self, key: str, value: bytes, *, known: bytes | None) -> bool:
        """True when a value is to be kept in place of the known one."""
        try:
            self.validate(key, value)
        except AgentWorldError:
            return False
        return known is None or self.select(key, [known, value]) == 1

    def validate(self, key: str, value: bytes) -> None:
        self._number(key, value)

    def select(self, key: str, values: list[bytes]) -> int:
        # Of equal ones the later: it will be kept for longer.
        return max(range(len(values)), key=lambda index: (self._number(key, values[index]), index))

    def _number(self, key: str, value: bytes) -> int:
        if key not in self._kept:
            raise InvalidField("is not kept here", field="key", value=key)
        return self._kept[key](value)


class _DialingHost:
    """A libp2p host that also opens streams to peers that are not connected, for Kademlia alone."""

    def __init__(self, host: BasicHost, swarm: SingleConnectionSwarm):
        self._host = host
        self._swarm = swarm
        self._guests: set[ID] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._host, name)

    async def new_stream(self, peer_id: ID, protocols: Sequence[TProtocol]) -> INetStream:
        """Opens a stream, and before it a connection if there is none."""
        if not self._swarm.get_connections(peer_id):
            await self._dial(peer_id)
        return await self._host.new_stream(peer_id, protocols)

    async def _dial(self, peer_id: ID) -> None:
        self._guests = {guest for guest in self._guests if self._swarm.get_connections(guest)}
        if len(self._guests) >= _GUESTS:
            raise SwarmException("Kademlia has as many connections as it may")
        self._guests.add(peer_id)
        # Only of an error libp2p concludes that a peer is gone, not of its own time limit, which is longer.
        with trio.fail_after(_DIAL_SECONDS):
            for address in _addresses(self._host.get_peerstore().addrs(peer_id))[:1]:
                self._swarm.unblock_peer(peer_id)
                host, port = split_address(address)
                found = resolve(host, remote_only=self._swarm.has_remote_peers())
                while not found.done():  # noqa: ASYNC110 - a thread that waited for it would outlive the host
                    await trio.sleep(0.01)
                for ip in found.result()[:1]:
                    await self._swarm.dial_addr(tcp(ip, port), peer_id)


def provider_key(key: str) -> bytes:
    """The place of a key in the DHT, by which providers are kept: a multihash, as all implementations take it.

    Nobody tells the peers that are closest to a text of more than 50 bytes.
    """
    return b"\x12\x20" + hashlib.sha256(key.encode()).digest()


def _addresses(found: Iterable[Any]) -> tuple[str, ...]:
    """The ``host:port`` of those multiaddresses that name a TCP port."""
    addresses: list[str] = []
    for address in found:
        with suppress(InvalidField):
            addresses += parse_peer(str(address)).addresses
    return tuple(dict.fromkeys(addresses))
