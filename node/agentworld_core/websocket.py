"""The layout and the masking of WebSocket frames (RFC 6455, section 5.2), for clients and servers."""

from __future__ import annotations

CONTINUATION, TEXT, BINARY, CLOSE, PING, PONG = 0, 1, 2, 8, 9, 10
"""The opcodes of frames."""
FINAL = 0x80
"""The flag in the first byte of a message's last frame."""
MASKED = 0x80
"""The flag in the second byte of a client's frame."""
MASK_BYTES = 4
MAX_SHORT_LENGTH = 125

_LENGTH, _TWO_BYTE_LENGTH, _EIGHT_BYTE_LENGTH = 0x7F, 126, 127


def build_frame(opcode: int, payload: bytes, *, mask: bytes = b"") -> bytes:
    """Return an unfragmented frame. A client must pass a ``mask`` of four random bytes."""
    size, flag = len(payload), 0
    if mask:
        payload, flag = mask + apply_mask(payload, mask), MASKED
    if size <= MAX_SHORT_LENGTH:
        return bytes((FINAL | opcode, flag | size)) + payload
    if size < 2**16:
        return bytes((FINAL | opcode, flag | _TWO_BYTE_LENGTH)) + size.to_bytes(2) + payload
    return bytes((FINAL | opcode, flag | _EIGHT_BYTE_LENGTH)) + size.to_bytes(8) + payload


def parse_header(data: bytes | bytearray) -> tuple[int, int] | None:
    """Return the sizes of the first frame's header, without its mask, and of its payload, or None if data is short."""
    if len(data) < 2:
        return None
    size = data[1] & _LENGTH
    if size <= MAX_SHORT_LENGTH:
        return 2, size
    end = 4 if size == _TWO_BYTE_LENGTH else 10
    return None if len(data) < end else (end, int.from_bytes(data[2:end]))


def apply_mask(payload: bytes | bytearray, mask: bytes | bytearray) -> bytes:
    """Mask or unmask a payload."""
    size = len(payload)
    repeated_mask = (mask * (size // MASK_BYTES + 1))[:size]
    return (int.from_bytes(payload, "little") ^ int.from_bytes(repeated_mask, "little")).to_bytes(size, "little")
