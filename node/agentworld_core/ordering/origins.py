"""Origins of gossiped actions: how a validator tells the clients of a gateway apart for fair scheduling.

To a validator, all actions of a gateway come from one peer. The gateway therefore announces a client number and a
sender number for each signing key, just before the key's actions. Client numbers come from a counter, so they reveal no
address. Announcements have a topic of their own.

An announcement only divides the mempool share of the peer that sent it, so a false one cannot harm the clients of other
nodes. If one is lost, the keys of a gossip message count as one sender of that peer's client 0. An announcement without
keys says that the gateway has a backlog (``BACKLOG_NOTICE``).

A world with player tokens is the exception, because only its members are peers. There, a number with ``AGENT_FLAG``
makes the key's agent a source of its own, so that it gets one turn however many gateways it uses or shares with others.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Annotated

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.codec import U64, PublicKey, items_up_to, message
from agentworld_core.errors import MalformedEncoding
from agentworld_core.ordering.mempool import is_agent_source

MAX_KEYS_PER_MESSAGE = 1024
MAX_MESSAGE_BYTES = 64 * 1024
# The most entries in each table of this module. This is twice the default size of a mempool.
MAX_ENTRIES = 20_000
# A key is announced again after this time, for peers that have restarted or missed the announcement.
ANNOUNCE_INTERVAL_MS = 30_000

# The client number and the sender number of a key.
Origin = tuple[int, int]
UNKNOWN: Origin = (0, 0)
AGENT_FLAG = 1 << 63
"""The bit of a client number that marks an agent with a player token."""


@message(46, "action_origins")
class ActionOrigins:
    """A gateway's announcement of the client and the sender behind each key whose actions it gossips.

    Validators use it to schedule actions fairly. The three lists have the same length.
    """

    keys: Annotated[tuple[PublicKey, ...], items_up_to(MAX_KEYS_PER_MESSAGE)]  #: keys that sign actions
    clients: Annotated[tuple[U64, ...], items_up_to(MAX_KEYS_PER_MESSAGE)]  #: equal for keys from one address
    senders: Annotated[tuple[U64, ...], items_up_to(MAX_KEYS_PER_MESSAGE)]  #: equal for keys that share their turns


BACKLOG_NOTICE = ActionOrigins((), (), ())
"""Tells peers that more actions wait for a full link, so a missing nonce may be among them."""


class OriginAnnouncer:
    """Assigns anonymous numbers to a gateway's clients, and builds the messages that announce each key's client."""

    def __init__(self, first_number: int):
        """Create an announcer that numbers clients from ``first_number`` on.

        It should exceed the numbers of earlier runs, which peers may still hold.
        """
        self._next_number = first_number
        self._numbers: BoundedDict[str, int] = BoundedDict(max_size=MAX_ENTRIES)
        self._announced: dict[bytes, tuple[str, int]] = {}
        self._announced_since_ms = 0

    def announce(
        self, keys: Iterable[tuple[bytes, str, int]], *, now_ms: int, again: bool = False, to_all: bool = True
    ) -> list[ActionOrigins]:
        """Return the messages that tell peers which client each signing key belongs to, for fair scheduling.

        ``keys`` has (public key, source, sender) tuples. The source is the client's address, which is replaced by an
        anonymous number. The sender numbers a group of keys that share their turns.

        Keys that were announced recently are left out, unless ``again`` is set. A steady client thus causes almost no
        extra messages. Without ``to_all``, the messages go to a single peer, so their keys do not count as announced.
        """
        if now_ms - self._announced_since_ms >= ANNOUNCE_INTERVAL_MS or len(self._announced) >= MAX_ENTRIES // 2:
            self._announced, self._announced_since_ms = {}, now_ms
        rows: dict[bytes, tuple[bytes, int, int]] = {}
        for key, source, sender in keys:
            if again or self._announced.get(key) != (source, sender):
                rows[key] = (key, self._number(source), sender)
                if to_all:
                    self._announced[key] = (source, sender)
        pending = list(rows.values())
        return [
            ActionOrigins(*zip(*pending[start : start + MAX_KEYS_PER_MESSAGE], strict=True))
            for start in range(0, len(pending), MAX_KEYS_PER_MESSAGE)
        ]

    def forget(self, keys: Iterable[bytes]) -> None:
        """Announce these keys again with their next actions, because a peer may have missed the announcement."""
        for key in keys:
            self._announced.pop(key, None)

    def forget_all(self) -> None:
        """Announce every key again with its next action. A restarted leader would otherwise not know the players."""
        self._announced = {}

    def _number(self, source: str) -> int:
        if source not in self._numbers:
            self._numbers[source] = self._next_number | (AGENT_FLAG if is_agent_source(source) else 0)
            self._next_number += 1
        self._numbers.move_to_end(source)
        return self._numbers[source]


class PeerOrigins:
    """Remembers the client and sender behind each signing key, as announced by the gateways that gossip its actions.

    The mempool uses this to schedule a gateway's clients fairly. The oldest entries are evicted.
    """

    def __init__(self) -> None:
        self._origins: OrderedDict[tuple[str, bytes], Origin] = OrderedDict()

    def record(self, peer_id: str, origins: ActionOrigins) -> None:
        """Store the origins that a peer has announced. Raises MalformedEncoding if the lists differ in length."""
        if not len(origins.keys) == len(origins.clients) == len(origins.senders):
            raise MalformedEncoding("keys, clients and senders must have the same length", field="action_origins")
        for key, client, sender in zip(origins.keys, origins.clients, origins.senders, strict=True):
            self._origins[peer_id, key] = (client, sender)
            self._origins.move_to_end((peer_id, key))
        while len(self._origins) > MAX_ENTRIES:
            self._origins.popitem(last=False)

    def get(self, peer_id: str, public_key: bytes) -> Origin:
        """Return the (client, sender) numbers that a peer has announced for a key, or UNKNOWN."""
        return self._origins.get((peer_id, public_key), UNKNOWN)
