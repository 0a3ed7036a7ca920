"""Stream framing: frame encoding, fragmentation, send scheduling and bounded reassembly.

A frame is a 13-byte header (fragment length, kind, message number) followed by one fragment of a message body. A body
that does not fit in one frame is split, and all frames but the last have the ``_MORE`` bit set in their kind. Small
messages can thus be sent between the fragments of a large one.

The body of a request consists of the length of the protocol id (two bytes), the protocol id and the payload.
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
# A fragment plus our header and yamux's fits in one Noise message (65,519 bytes). A larger fragment would need two
# yamux frames and two Noise messages.
MAX_FRAGMENT_BYTES = 65_000
MIN_FRAGMENT_BYTES = 1400
"""The size of the fragments on the slowest links, which is about one TCP segment."""
# Messages up to this size are exempt from the byte limit of the send queue.
_SMALL_MESSAGE_BYTES = 4 * 1024
_MAX_QUEUED_MESSAGES = 4096


class FrameError(Exception):
    """The peer sent malformed data, or data that exceeds a size or memory limit."""


class Kind(enum.IntEnum):
    """The type of a frame, as encoded in its header. docs/develop/peer-protocol.md describes each body."""

    REQUEST = 1
    VALUE = 2
    ERROR = 3
    CANCEL = 4
    PING = 5
    PONG = 6
    GOSSIP = 7
    TOPICS = 8
    SIGNED = 9
    NEIGHBORS = 10
    PROOFS = 11
    REFUSED = 12
    CLAIM = 13
    OBJECTION = 14
    ALL_CLEAR = 15


_KINDS_BY_NUMBER = {kind.value: kind for kind in Kind}  # much faster than calling Kind
_KINDS_WITH_BODY = frozenset(Kind) - {Kind.CANCEL, Kind.PING, Kind.PONG, Kind.REFUSED, Kind.ALL_CLEAR}


@dataclass(frozen=True, slots=True)
class Message:
    """A complete message. ``number`` matches a response to its request. Some kinds, such as PING, have no body."""

    kind: Kind
    number: int
    body: bytes = b""


class FrameReader:
    """Reassembles messages from a stream of frames, using bounded memory.

    One message may have up to ``message_bytes``. At most ``open_messages`` may be incomplete at a time, with a total of
    four times ``message_bytes``.
    """

    def __init__(self, *, message_bytes: int, open_messages: int):
        self.response_bytes = 0
        """The total size of the complete VALUE frames so far."""
        self._message_bytes = message_bytes
        self._open_messages = open_messages
        self._partial_frame = b""  # the start of a frame that has not fully arrived
        self._fragments: dict[tuple[Kind, int], bytearray] = {}
        self._buffered_bytes = 0

    @property
    def is_receiving(self) -> bool:
        """Whether a message has arrived in part."""
        return bool(self._partial_frame or self._fragments)

    @property
    def is_receiving_response(self) -> bool:
        """Whether some fragments of a response have arrived, and more will follow."""
        return any(kind is Kind.VALUE for kind, _ in self._fragments)

    def partial_response_bytes(self, number: int) -> int:
        """Return how much of an incomplete response has arrived, including the start of a frame."""
        size = len(self._fragments.get((Kind.VALUE, number), b""))
        if len(self._partial_frame) > _HEADER.size:
            _, kind_byte, frame_number = _HEADER.unpack_from(self._partial_frame)
            if (kind_byte & ~_MORE, frame_number) == (Kind.VALUE, number):
                size += len(self._partial_frame) - _HEADER.size
        return size

    def feed(self, data: bytes) -> Iterator[Message]:
        """Consume received bytes and yield the messages that they complete.

        Raise FrameError on invalid input, after which the reader must not be used again.
        """
        data = self._partial_frame + data
        position = 0
        try:
            while len(data) - position >= _HEADER.size:
                length, kind, number = _HEADER.unpack_from(data, position)
                if length > MAX_FRAGMENT_BYTES:
                    raise FrameError(f"the frame is too large ({length} bytes)")
                end = position + _HEADER.size + length
                if len(data) < end:
                    break
                body = data[position + _HEADER.size : end]
                position = end
                message = self._add_frame(kind, number, body)
                if message is not None:
                    yield message
        finally:
            self._partial_frame = data[position:]

    def _add_frame(self, kind_byte: int, number: int, body: bytes) -> Message | None:
        """Process one frame. Return the message that it completes, or None if more fragments follow."""
        kind = _KINDS_BY_NUMBER.get(kind_byte & ~_MORE)
        if kind is None:
            raise FrameError(f"unknown frame kind {kind_byte}")
        more = bool(kind_byte & _MORE)
        key = (kind, number)
        if kind not in _KINDS_WITH_BODY:
            if more or body:
                raise FrameError(f"a {kind.name} frame must not have a body")
            return Message(kind, number)
        if kind is Kind.VALUE:
            self.response_bytes += len(body)
        if more and not body:
            raise FrameError("the fragment is empty")
        if not more and key not in self._fragments:
            self._check_size(len(body))
            return Message(kind, number, body)
        if key not in self._fragments and len(self._fragments) >= self._open_messages:
            raise FrameError(f"more than {self._open_messages} fragmented messages are incomplete")
        buffer = self._fragments.setdefault(key, bytearray())
        buffer += body
        self._buffered_bytes += len(body)
        self._check_size(len(buffer))
        if self._buffered_bytes > 4 * self._message_bytes:
            raise FrameError(f"too much data is buffered in fragments ({self._buffered_bytes} bytes)")
        if more:
            return None
        del self._fragments[key]
        self._buffered_bytes -= len(buffer)
        return Message(kind, number, bytes(buffer))

    def _check_size(self, size: int) -> None:
        if size > self._message_bytes:
            raise FrameError(f"the message exceeds {self._message_bytes} bytes")


class FrameWriter:
    """A bounded send queue that splits messages into frames, and sends the shortest remaining message first.

    This lets the batch of a proposal, which validators need before they can vote, overtake long responses with old
    blocks. To prevent starvation, every fourth ``take`` starts with the oldest message instead. Messages that share a
    named *lane* are always sent in order.
    """

    def __init__(self, *, queue_bytes: int):
        self._queue_bytes = queue_bytes
        # A heap of (bytes left to send, arrival order, message, lane). It holds at most one message per named lane.
        self._queue: list[tuple[int, int, Message, str]] = []
        # The messages that wait for their lane's message in the heap to be sent.
        self._lane_backlogs: dict[str, deque[tuple[int, Message]]] = {}
        self._arrivals = itertools.count()
        self._message_count = 0
        self._buffered_bytes = 0
        self._oldest_first_turns = itertools.cycle((False, False, False, True))

    @property
    def queued_bytes(self) -> int:
        """The size of the queued data, with one header for each message."""
        return self._buffered_bytes + _HEADER.size * self._message_count

    def put(self, message: Message, lane: str = "") -> bool:
        """Queue a message, and return False if the queue is full.

        The byte limit applies neither to small messages nor to the first message in an empty queue.
        """
        exceeds_byte_limit = (
            self._buffered_bytes + len(message.body) > self._queue_bytes and len(message.body) > _SMALL_MESSAGE_BYTES
        )
        if (exceeds_byte_limit and self._message_count) or self._message_count >= _MAX_QUEUED_MESSAGES:
            return False
        self._message_count += 1
        self._buffered_bytes += len(message.body)
        arrival = next(self._arrivals)
        if lane in self._lane_backlogs:
            self._lane_backlogs[lane].append((arrival, message))
            return True
        if lane:
            self._lane_backlogs[lane] = deque()
        heapq.heappush(self._queue, (len(message.body), arrival, message, lane))
        return True

    def withdraw(self, kind: Kind, number: int, *, truncate: bool) -> bool:
        """Remove a message that has no lane, and return whether it was removed.

        If some of its fragments have been taken, it is removed only with ``truncate``. An empty last fragment then
        takes its place, so that the receiver frees its buffer. The receiver cannot tell that the message is incomplete.
        """
        entry = next((entry for entry in self._queue if (entry[2].kind, entry[2].number) == (kind, number)), None)
        if entry is None:
            return False
        remaining, _, message, _ = entry
        has_started = remaining < len(message.body)
        if has_started and not truncate:
            return False
        self._queue.remove(entry)
        heapq.heapify(self._queue)
        self._buffered_bytes -= remaining
        self._message_count -= 1
        if has_started:
            self.put(Message(kind, number))
        return True

    def take(self, size: int = MAX_FRAGMENT_BYTES, *, finished: list[Message] | None = None) -> bytes:
        """Dequeue and return the next frames to send, or empty bytes if nothing is queued.

        Long messages are split into fragments of ``size``, and small ones are batched up to about that size. Each
        message whose last frame is returned is appended to ``finished``.
        """
        if not self._queue:
            return b""
        frames = bytearray()
        finished = [] if finished is None else finished
        if next(self._oldest_first_turns):
            oldest = min(self._queue, key=lambda entry: entry[1])
            self._queue.remove(oldest)
            heapq.heapify(self._queue)
            frames += self._next_frame(oldest, size, finished)
        while self._queue and len(frames) < size:
            if frames and len(frames) + min(self._queue[0][0], size) > size:
                break
            frames += self._next_frame(heapq.heappop(self._queue), size, finished)
        return bytes(frames)

    def _next_frame(self, entry: tuple[int, int, Message, str], size: int, finished: list[Message]) -> bytes:
        """Return the next frame of a message that was popped from the heap, and requeue the rest of the message."""
        remaining, arrival, message, lane = entry
        start = len(message.body) - remaining
        fragment = message.body[start : start + size]
        remaining -= len(fragment)
        self._buffered_bytes -= len(fragment)
        if remaining:
            heapq.heappush(self._queue, (remaining, arrival, message, lane))
        else:
            self._message_count -= 1
            self._advance_lane(lane)
            finished.append(message)
        return _HEADER.pack(len(fragment), message.kind | (_MORE if remaining else 0), message.number) + fragment

    def _advance_lane(self, lane: str) -> None:
        """Make the next message of a lane eligible for sending, after the previous one has been sent completely.

        A lane is a named group of messages that must be sent in order.
        """
        if self._lane_backlogs.get(lane):
            arrival, message = self._lane_backlogs[lane].popleft()
            heapq.heappush(self._queue, (len(message.body), arrival, message, lane))
        else:
            self._lane_backlogs.pop(lane, None)


def encode_frame(message: Message) -> bytes:
    """Return the only frame of a message that needs no fragmentation."""
    return _HEADER.pack(len(message.body), message.kind, message.number) + message.body


def encode_request(protocol: str, payload: bytes) -> bytes:
    """Return the body of a request: the length-prefixed protocol id, followed by the payload."""
    name = protocol.encode()
    return len(name).to_bytes(2, "big") + name + payload


def parse_request(body: bytes) -> tuple[str, bytes]:
    """Split a request body into protocol id and payload. Raise FrameError if it is malformed."""
    length = int.from_bytes(body[:2], "big")
    if len(body) < 2 + length:
        raise FrameError("the request has no protocol ID")
    try:
        return body[2 : 2 + length].decode(), body[2 + length :]
    except UnicodeDecodeError:
        raise FrameError("the protocol ID is not valid UTF-8") from None
