"""The building blocks of the WebAssembly binary format, for the code that rewrites valid modules."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

HEADER_BYTES = 8
CUSTOM, TYPE, IMPORT, FUNCTION, TABLE, MEMORY, GLOBAL, EXPORT, START, ELEMENT, CODE, DATA, DATA_COUNT = range(13)
"""The ids of the sections."""


def encode_section(section: int, body: bytes) -> bytes:
    """Encode a section with its id and its size."""
    return bytes([section]) + with_size(body)


def with_size(data: bytes) -> bytes:
    """Prefix data, such as a name or a function body, with its size."""
    return encode_leb(len(data)) + data


def encode_vector(items: Sequence[bytes]) -> bytes:
    """Prefix encoded items with their number."""
    return encode_leb(len(items)) + b"".join(items)


def read_exports(body: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the name of each export in an export section, and the encoded kind and index of the exported item."""
    count, offset = decode_leb(body, 0)
    for _ in range(count):
        length, offset = decode_leb(body, offset)
        name, target = body[offset : offset + length], offset + length
        _, offset = decode_leb(body, target + 1)
        yield name, body[target:offset]


def decode_leb(data: bytes, offset: int) -> tuple[int, int]:
    """Decode the unsigned LEB128 number at an offset, and return it with the offset that follows it."""
    value = shift = 0
    while True:
        value |= (data[offset] & 127) << shift
        shift += 7
        offset += 1
        if data[offset - 1] < 128:
            return value, offset


def encode_leb(value: int) -> bytes:
    """Encode a number as unsigned LEB128."""
    return _encode(value, max_last_byte=127)


def encode_signed_leb(value: int) -> bytes:
    """Encode a non-negative number as signed LEB128."""
    return _encode(value, max_last_byte=63)


def _encode(value: int, *, max_last_byte: int) -> bytes:
    out = bytearray()
    while value > max_last_byte:
        out.append(value & 127 | 128)
        value >>= 7
    return bytes([*out, value])
