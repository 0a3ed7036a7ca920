"""The server's side of a WebSocket's frames, for binary messages without extensions.

``FrameReader`` holds only the received bytes, and lets ``websockets`` parse one frame on request. The protocol classes
of that library and of aiohttp parse ahead into a queue that the memory budget cannot see. They also answer pings and
invalid frames at once, which a socket that limits its client must not do.
"""

from __future__ import annotations

from collections.abc import Generator

from websockets.exceptions import PayloadTooBig, ProtocolError
from websockets.frames import Close, CloseCode, Frame, Opcode
from websockets.streams import StreamReader

_MAX_REASON_BYTES = 123


class FrameError(Exception):
    """The client has sent a frame after which the connection must be closed with ``code``."""

    def __init__(self, code: CloseCode, reason: str):
        super().__init__(reason)
        self.code = code


class FrameReader:
    """Splits the bytes from a client into control frames and binary messages of at most ``max_message_bytes``."""

    def __init__(self, max_message_bytes: int):
        self._max_message_bytes = max_message_bytes
        self._stream = StreamReader()
        self._parser: Generator[None, None, Frame] | None = None  # of a frame that has arrived in part
        self._fragments: bytearray | None = None

    @property
    def buffered_bytes(self) -> int:
        """The received bytes that ``next_frame`` has not returned yet."""
        return len(self._stream.buffer) + len(self._fragments or b"")

    def feed(self, data: bytes) -> None:
        """Append received bytes."""
        self._stream.feed_data(data)

    def clear(self) -> None:
        """Discard all received bytes."""
        self._stream.discard()
        self._parser = self._fragments = None

    def next_frame(self) -> tuple[Opcode, bytes] | None:
        """Return the opcode and the payload of the next frame, or None if it is incomplete. Raises FrameError.

        The last fragment of a message is returned as BINARY with the whole message, and the others as CONT.
        """
        if self._parser is None:
            room = self._max_message_bytes - len(self._fragments or b"")
            self._parser = Frame.parse(self._stream.read_exact, mask=True, max_size=room)
        try:
            return next(self._parser)
        except StopIteration as end:
            self._parser, frame = None, end.value
        except PayloadTooBig:
            reason = f"a message is too large; send at most {self._max_message_bytes} bytes"
            raise FrameError(CloseCode.MESSAGE_TOO_BIG, reason) from None
        except ProtocolError as error:
            raise FrameError(CloseCode.PROTOCOL_ERROR, f"a frame violates RFC 6455: {error}") from None
        if frame.fin and frame.opcode is Opcode.BINARY and self._fragments is None:
            return frame.opcode, frame.data
        return (frame.opcode, frame.data) if frame.opcode >= Opcode.CLOSE else self._add_fragment(frame)

    def _add_fragment(self, frame: Frame) -> tuple[Opcode, bytes]:
        if frame.opcode is Opcode.TEXT:
            raise FrameError(CloseCode.UNSUPPORTED_DATA, "text is not supported; send actions as binary messages")
        if frame.opcode is not (Opcode.BINARY if self._fragments is None else Opcode.CONT):
            raise FrameError(CloseCode.PROTOCOL_ERROR, f"a frame has the unexpected opcode {frame.opcode}")
        fragments = self._fragments or bytearray()
        fragments += frame.data
        self._fragments = None if frame.fin else fragments
        return (Opcode.BINARY, bytes(fragments)) if frame.fin else (Opcode.CONT, b"")


def build_frame(opcode: Opcode, payload: bytes) -> bytes:
    """Return an unfragmented frame of the server."""
    return Frame(opcode, payload).serialize(mask=False)


def answer_close(payload: bytes) -> tuple[int, str]:
    """Return the code and the reason with which to answer the payload of a close frame."""
    try:
        Close.parse(payload)
    except ProtocolError:
        return CloseCode.PROTOCOL_ERROR, "a close frame has an invalid code"
    except UnicodeDecodeError:
        return CloseCode.INVALID_DATA, "the reason of a close frame is not UTF-8"
    return CloseCode.NORMAL_CLOSURE, ""


def build_close_frame(code: int, reason: str) -> bytes:
    """Return a close frame. A reason that does not fit into it is shortened."""
    text = reason.encode(errors="replace")
    if len(text) > _MAX_REASON_BYTES:
        text = text[: _MAX_REASON_BYTES - 3].decode(errors="ignore").rsplit(" ", 1)[0].encode() + b"..."
    return build_frame(Opcode.CLOSE, Close(code, text.decode()).serialize())
