"""Signed envelopes for gossip messages that peers may relay.

An envelope carries its author's signature, so that a relay cannot forge it, and a sequence number, by which receivers
drop duplicates. The encoding is gossipsub's protobuf ``Message``, so the same bytes can travel over both TLS streams
and libp2p.
"""

from __future__ import annotations

import functools
import itertools
import time
from collections.abc import Callable

from agentworld_core.dataclass import dataclass
from agentworld_core.ids import PEER_PREFIX, peer_id_of
from agentworld_core.signing import Ed25519Signer, verify_bytes
from agentworld_node.network.frames import FrameError

ENVELOPE_OVERHEAD_BYTES = 4096
"""The maximum size of an envelope without its payload: author, sequence number, topic, key and signature."""
_SEEN_TTL_SECONDS = 120.0
_SEEN_IDS_PER_GENERATION = 200_000
_SIGNATURE_PREFIX = b"libp2p-pubsub:"
# Protobuf field numbers of gossipsub's Message.
_AUTHOR, _PAYLOAD, _NUMBER, _TOPIC, _SIGNATURE, _KEY = _FIELDS = range(1, 7)
_peer_id_of = functools.lru_cache(maxsize=1024)(peer_id_of)  # deriving a peer id is slow


@dataclass(frozen=True)
class Envelope:
    """The content of a verified gossip message."""

    author: str
    topic: str
    payload: bytes


class RecentIds:
    """A bounded set of recently seen message ids, for deduplication.

    Ids are kept in two generations, which rotate after ``seconds`` or when the newer one holds ``limit`` ids. The set
    therefore never exceeds twice ``limit``, and remembers an id for at least ``seconds`` unless it fills up sooner.
    """

    def __init__(self, *, seconds: float, limit: int, clock: Callable[[], float]):
        self._seconds = seconds
        self._limit = limit
        self._clock = clock
        self._rotated_at = clock()
        self._current: set[bytes] = set()
        self._previous: set[bytes] = set()

    def has(self, key: bytes) -> bool:
        """Return whether the id was added recently. This may be called from any thread."""
        return key in self._current or key in self._previous

    def add(self, key: bytes) -> None:
        """Add an id, first discarding the older generation if a rotation is due."""
        now = self._clock()
        if now - self._rotated_at > self._seconds or len(self._current) >= self._limit:
            self._previous, self._current, self._rotated_at = self._current, set(), now
        self._current.add(key)


class EnvelopeCodec:
    """Signs this node's gossip messages, and verifies and deduplicates the messages of other nodes."""

    def __init__(self, identity: Ed25519Signer, *, payload_bytes: int):
        self.seen = RecentIds(seconds=_SEEN_TTL_SECONDS, limit=_SEEN_IDS_PER_GENERATION, clock=time.monotonic)
        self._identity = identity
        self._own_author = PEER_PREFIX + identity.public_key
        self._payload_bytes = payload_bytes
        # Start at the current time. Peers remember sequence numbers, so a restarted node must not reuse them.
        self._sequence_numbers = itertools.count(time.time_ns())

    def seal(self, topic: str, payload: bytes) -> bytes:
        """Return the encoded and signed envelope for a new message from this node."""
        number = next(self._sequence_numbers).to_bytes(8, "big")
        unsigned = _encode({_AUTHOR: self._own_author, _PAYLOAD: payload, _NUMBER: number, _TOPIC: topic.encode()})
        signature = self._identity.sign(_SIGNATURE_PREFIX + unsigned)
        # A peer id is a two-byte multihash header followed by the public key in protobuf.
        return unsigned + _encode({_SIGNATURE: signature, _KEY: self._own_author[2:]})

    def open(self, data: bytes, *, sender: str = "") -> Envelope | None:
        """Decode and verify an envelope. Return None if it is a duplicate or this node's own message.

        Raise FrameError if it is too large, malformed or not signed by its author. ``sender`` is the authenticated id
        of the peer that delivered it. If that peer is the author, the signature is not checked.
        """
        # If we relayed an oversized envelope, every peer that received it would disconnect us.
        if len(data) > self._payload_bytes + ENVELOPE_OVERHEAD_BYTES:
            raise FrameError(f"the message is too large ({len(data)} bytes)")
        fields = _decode(data)
        author, number = fields.get(_AUTHOR, b""), fields.get(_NUMBER, b"")
        # The signature covers neither itself nor the optional key field, so remove both from the fields.
        signature = fields.pop(_SIGNATURE, b"")
        key_field = fields.pop(_KEY, author[2:])
        key = author[len(PEER_PREFIX) :]
        has_valid_author = author.startswith(PEER_PREFIX) and len(key) == 32 and key_field == author[2:]
        if not has_valid_author or _TOPIC not in fields or len(number) > 16:
            raise FrameError("the message has no valid author, sequence number or topic")
        # Drop our own messages too. One that was published before a restart can still come back to us.
        if self.seen.has(author + number) or author == self._own_author:
            return None
        if _peer_id_of(key) != sender and not verify_bytes(key, signature, _SIGNATURE_PREFIX + _encode(fields)):
            raise FrameError("the message is not signed by its author")
        try:
            topic = fields[_TOPIC].decode()
        except UnicodeDecodeError:
            raise FrameError("the topic is not valid UTF-8") from None
        self.seen.add(author + number)
        return Envelope(_peer_id_of(key), topic, fields.get(_PAYLOAD, b""))


def _encode(fields: dict[int, bytes]) -> bytes:
    """Encode length-delimited protobuf fields, in the order of their field numbers."""
    return b"".join(bytes([number << 3 | 2]) + add_length_prefix(fields[number]) for number in sorted(fields))


def _decode(data: bytes) -> dict[int, bytes]:
    """Decode the protobuf fields of an envelope by number.

    Raise FrameError for a malformed, repeated or unknown one.
    """
    fields: dict[int, bytes] = {}
    end = 0
    while end < len(data):
        number, wire_type = divmod(data[end], 8)
        span = find_prefixed_span(data, end + 1, max_length=len(data))
        if span is None or wire_type != 2 or number not in _FIELDS or number in fields:
            raise FrameError("the message is malformed")
        start, end = span
        fields[number] = data[start:end]
    return fields


def add_length_prefix(data: bytes) -> bytes:
    """Return the data prefixed with its length as a varint."""
    length, prefix = len(data), bytearray()
    while length >= 0x80:
        prefix.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*prefix, length]) + data


def find_prefixed_span(data: bytes | bytearray, position: int, *, max_length: int) -> tuple[int, int] | None:
    """Return the start and end offsets of the item whose varint length prefix is at ``position``.

    Return None if the item is incomplete. Raise FrameError if the length exceeds ``max_length`` or its prefix is longer
    than four bytes.
    """
    length = 0
    for index, byte in enumerate(data[position : position + 4]):
        length |= (byte & 0x7F) << 7 * index
        if length > max_length or (index == 3 and byte >= 0x80):
            raise FrameError(f"the length prefix exceeds {max_length} bytes")
        if byte < 0x80:
            start = position + index + 1
            return (start, start + length) if start + length <= len(data) else None
    return None
