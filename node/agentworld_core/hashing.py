"""Content ids: the BLAKE3-256 hash of some data, in lowercase hex."""

from __future__ import annotations

from blake3 import blake3

EMPTY_HASH = "0" * 64


def content_id(data: bytes) -> str:
    """Return the content id of the data: its BLAKE3-256 hash as 64 lowercase hex digits."""
    return blake3(data).hexdigest()


def digest(data: bytes) -> bytes:
    """Return the BLAKE3-256 hash of the data as 32 raw bytes."""
    return blake3(data).digest()


class ContentHasher:
    """Computes a content id incrementally, for data that arrives in chunks."""

    def __init__(self) -> None:
        self._hasher = blake3()

    def update(self, data: bytes) -> None:
        """Add the next chunk of data to the hash."""
        self._hasher.update(data)

    def content_id(self) -> str:
        """Return the content id of all data added so far."""
        return str(self._hasher.hexdigest())
