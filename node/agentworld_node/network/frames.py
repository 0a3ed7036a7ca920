"""Frames of a stream: encoding, fragments and bounded reassembly.

A frame is a 13-byte header (length of the rest, kind, request id) and a piece of a body. A body longer than one frame
is sent in pieces, all but the last with ``MORE`` set in the kind, so that small frames may pass between the pieces of
large ones. The body of a request is the length of the protocol id in two bytes, the protocol id, and the payload.
"""

from __future__ import annotations

import enum
import heapq
import itertools
import struct
from collections import deque
from collections.abc import Iterator

from agentworld_core.dataclass import dataclass

_HEADER = struct.Struct("!IBQ")
_MORE = 0x80
# A piece, its header and yamux's fit one noise message of 65,519 bytes; a larger piece would cost two of each.
PIECE = 65_000
_SHORT = 4 * 1024
_MOST_QUEUED = 4096


class FrameError(Exception):
    """The peer's bytes are not frames, or would need more memory than one peer may have."""


class Kind(enum.IntEnum):
    """What a frame is about."""

    REQUEST = 1
    VALUE = 2
    ERROR = 3
    CANCEL = 4
    PING = 5
    PONG = 6
    GOSSIP = 7
    TOPICS = 8
    SIGNED = 9
    NEIGHBOURS = 10


_WITH_BODY = (Kind.REQUEST, Kind.VALUE, Kind.ERROR, Kind.GOSSIP, Kind.TOPICS, Kind.SIGNED, Kind.NEIGHBOURS)


@dataclass(frozen=True)
class Message:
    """One whole message; CANCEL, PING and PONG have no body."""

    kind: Kind
    number: int
    body: bytes = b""


class FrameReader:
    """Turns a byte stream into messages; holds at most ``message_bytes`` for one and four times that in all."""

    def __init__(self, *, message_bytes: int, open_messages: int):
        self._message_bytes = message_bytes
        self._open_messages = open_messages
        self._rest = b""  # the beginning of a frame
        self._pieces: dict[tuple[Kind, int], bytearray] = {}
        self._held = 0

    def feed(self, data: bytes) -> Iterator[Message]:
        """Yields the messages that are complete with these bytes; raises FrameError and is of no use after that."""
        data = self._rest + data
        position = 0
        try:
            while len(data) - position >= _HEADER.size:
                length, kind, number = _HEADER.unpack_from(data, position)
                if length > PIECE:
                    raise FrameError(f"a frame of {length} bytes")
                end = position + _HEADER.size + length
                if len(data) < end:
                    break
                body = data[position + _HEADER.size : end]
                position = end
                message = self._take(kind, number, body)
                if message is not None:
                    yield message
        finally:
            self._rest = data[position:]

    def _take(self, kind_byte: int, number: int, body: bytes) -> Message | None:
        try:
            kind = Kind(kind_byte & ~_MORE)
        except ValueError:
            raise FrameError(f"a frame of kind {kind_byte}") from None
        more = bool(kind_byte & _MORE)
        key = (kind, number)
        if kind not in _WITH_BODY:
            if more or body:
                raise FrameError(f"a {kind.name} with a body")
            return Message(kind, number)
        if more and not body:
            raise FrameError("an empty piece")
        if not more and key not in self._pieces:
            self._check(len(body))
            return Message(kind, number, body)
        if key not in self._pieces and len(self._pieces) >= self._open_messages:
            raise FrameError(f"more than {self._open_messages} messages in pieces")
        pieces = self._pieces.setdefault(key, bytearray())
        pieces += body
        self._held += len(body)
        self._check(len(pieces))
        if self._held > 4 * self._message_bytes:
            raise FrameError(f"{self._held} bytes in pieces")
        if more:
            return None
        del self._pieces[key]
        self._held -= len(pieces)
        return Message(kind, number, bytes(pieces))

    def _check(self, size: int) -> None:
        if size > self._message_bytes:
            raise FrameError(f"a message of more than {self._message_bytes} bytes")


class FrameWriter:
    """Queues messages and hands out bytes to send: those that are soon done first, small messages together.

    So the batch of a proposal, for which votes wait, passes answers with history. Each fourth time the oldest message
    comes first, so that a long one does not wait for ever behind short ones. Messages of one ``lane`` never pass each
    other.
    """

    def __init__(self, *, queue_bytes: int):
        self._queue_bytes = queue_bytes
        self._queue: list[tuple[int, int, Message, str]] = []  # a heap: bytes left to send, order of arrival
        self._behind: dict[str, deque[tuple[int, Message]]] = {}  # what waits behind the one that its lane has there
        self._arrivals = itertools.count()
        self._waiting = 0
        self._held = 0
        self._turns = itertools.cycle((False, False, False, True))

    def put(self, message: Message, lane: str = "") -> bool:
        """Queues a message; False when the queue is full. Short messages find room where long ones do not."""
        crowded = self._held + len(message.body) > self._queue_bytes and len(message.body) > _SHORT
        if (crowded and self._waiting) or self._waiting >= _MOST_QUEUED:
            return False
        self._waiting += 1
        self._held += len(message.body)
        arrival = next(self._arrivals)
        if lane in self._behind:
            self._behind[lane].append((arrival, message))
            return True
        if lane:
            self._behind[lane] = deque()
        heapq.heappush(self._queue, (len(message.body), arrival, message, lane))
        return True

    def take(self) -> bytes:
        """The next bytes to send, at most about one piece; empty when nothing is queued."""
        out = bytearray()
        if next(self._turns) and self._queue:
            oldest = min(self._queue, key=lambda entry: entry[1])
            self._queue.remove(oldest)
            heapq.heapify(self._queue)
            out += self._piece_of(*oldest)
        while self._queue and len(out) < PIECE:
            if out and len(out) + min(self._queue[0][0], PIECE) > PIECE:
                break
            out += self._piece_of(*heapq.heappop(self._queue))
        return bytes(out)

    def _piece_of(self, left: int, arrival: int, message: Message, lane: str) -> bytes:
        """Returns the next frame of a message that has been taken from the queue, and puts back what is left."""
        start = len(message.body) - left
        piece = message.body[start : start + PIECE]
        left -= len(piece)
        self._held -= len(piece)
        if left:
            heapq.heappush(self._queue, (left, arrival, message, lane))
        else:
            self._waiting -= 1
            self._next_of(lane)
        return _HEADER.pack(len(piece), message.kind | (_MORE if left else 0), message.number) + piece

    def _next_of(self, lane: str) -> None:
        """Queues what waits behind the message of the lane that is sent now."""
        if self._behind.get(lane):
            arrival, message = self._behind[lane].popleft()
            heapq.heappush(self._queue, (len(message.body), arrival, message, lane))
        else:
            self._behind.pop(lane, None)


def request_body(protocol: str, payload: bytes) -> bytes:
    """Encodes a request."""
    name = protocol.encode()
    return len(name).to_bytes(2, "big") + name + payload


def parse_request(body: bytes) -> tuple[str, bytes]:
    """Returns the protocol id and the payload; raises FrameError."""
    length = int.from_bytes(body[:2], "big")
    if len(body) < 2 + length:
        raise FrameError("a request without a protocol id")
    try:
        return body[2 : 2 + length].decode(), body[2 + length :]
    except UnicodeDecodeError:
        raise FrameError("a protocol id that is not text") from None
