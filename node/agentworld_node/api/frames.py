"""The server's side of WebSocket framing (RFC 6455), for binary messages without extensions.

aiohttp's implementation needs a coroutine step and a system call for each message, and parses ahead into a queue that
the memory budget cannot see. ``FrameReader`` holds only the received bytes, and parses frames only on request.
"""

from __future__ import annotations

from aiohttp import WSCloseCode

from agentworld_core.websocket import (
    BINARY,
    CLOSE,
    CONTINUATION,
    FINAL,
    MASK_BYTES,
    MASKED,
    MAX_SHORT_LENGTH,
    PING,
    PONG,
    TEXT,
    apply_mask,
    build_frame,
    parse_header,
)

_RESERVED, _OPCODE = 0x70, 0x0F
_CLOSE_CODES = (range(1000, 1004), range(1007, 1015), range(3000, 5000))
"""The codes that a close frame may carry. The others are unassigned, or reserved for local reports."""


class FrameError(Exception):
    """The client has sent a frame after which the connection must be closed with ``code``."""

    def __init__(self, code: WSCloseCode, reason: str):
        super().__init__(reason)
        self.code = code


class FrameReader:
    """Splits the bytes from a client into control frames and binary messages of at most ``max_message_bytes``."""

    def __init__(self, max_message_bytes: int):
        self._max_message_bytes = max_message_bytes
        self._data = bytearray()
        self._fragments: bytearray | None = None

    @property
    def buffered_bytes(self) -> int:
        """The received bytes that ``next_frame`` has not returned yet."""
        return len(self._data) + len(self._fragments or b"")

    def feed(self, data: bytes) -> None:
        """Append received bytes."""
        self._data += data

    def clear(self) -> None:
        """Discard all received bytes."""
        self._data.clear()
        self._fragments = None

    def next_frame(self) -> tuple[int, bytes] | None:
        """Return the opcode and the payload of the next frame, or None if it is incomplete. Raises FrameError.

        The last fragment of a message is returned as BINARY with the whole message, and the others as CONTINUATION.
        """
        data = self._data
        if (header := parse_header(data)) is None:
            return None
        first, (start, size) = data[0], header
        is_whole_message = first == FINAL | BINARY and self._fragments is None
        if not (is_whole_message and data[1] & MASKED and size <= self._max_message_bytes):
            self._check_header(first, size)
        end = start + MASK_BYTES + size
        if len(data) < end:
            return None
        payload = apply_mask(data[start + MASK_BYTES : end], data[start : start + MASK_BYTES])
        del data[:end]
        if is_whole_message or first & _OPCODE >= CLOSE:
            return first & _OPCODE, payload
        return self._add_fragment(payload, is_last=bool(first & FINAL))

    def _check_header(self, first: int, size: int) -> None:
        opcode = first & _OPCODE
        if first & _RESERVED or not self._data[1] & MASKED:
            raise FrameError(WSCloseCode.PROTOCOL_ERROR, "frames must be masked, and must not use an extension")
        if size >= 2**63:
            raise FrameError(WSCloseCode.PROTOCOL_ERROR, "the highest bit of a frame's length must be 0")
        if opcode in (CLOSE, PING, PONG):
            if not first & FINAL or size > MAX_SHORT_LENGTH:
                raise FrameError(WSCloseCode.PROTOCOL_ERROR, "a control frame is fragmented or too long")
        elif opcode == TEXT:
            raise FrameError(WSCloseCode.UNSUPPORTED_DATA, "text is not supported; send actions as binary messages")
        elif opcode != (BINARY if self._fragments is None else CONTINUATION):
            raise FrameError(WSCloseCode.PROTOCOL_ERROR, f"a frame has the unexpected opcode {opcode}")
        elif size + len(self._fragments or b"") > self._max_message_bytes:
            reason = f"a message is too large; send at most {self._max_message_bytes} bytes"
            raise FrameError(WSCloseCode.MESSAGE_TOO_BIG, reason)

    def _add_fragment(self, payload: bytes, *, is_last: bool) -> tuple[int, bytes]:
        fragments = self._fragments or bytearray()
        fragments += payload
        self._fragments = None if is_last else fragments
        return (BINARY, bytes(fragments)) if is_last else (CONTINUATION, b"")


def answer_close(payload: bytes) -> tuple[int, str]:
    """Return the code and the reason with which to answer the payload of a close frame."""
    code = int.from_bytes(payload[:2])
    if payload and not any(code in codes for codes in _CLOSE_CODES):
        return WSCloseCode.PROTOCOL_ERROR, "a close frame has an invalid code"
    try:
        payload[2:].decode()
    except UnicodeDecodeError:
        return WSCloseCode.INVALID_TEXT, "the reason of a close frame is not UTF-8"
    return WSCloseCode.OK, ""


def build_close_frame(code: int, reason: str) -> bytes:
    """Return a close frame. A reason that does not fit into it is shortened."""
    text, room = reason.encode(errors="replace"), MAX_SHORT_LENGTH - 2
    if len(text) > room:
        text = text[: room - 3].decode(errors="ignore").rsplit(" ", 1)[0].encode() + b"..."
    return build_frame(CLOSE, code.to_bytes(2) + text)
