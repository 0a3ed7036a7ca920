"""Read the blobs that have an object of their own in a bucket.

Such an object is compressed from protocol version 6 on, and has another name. A hash does not tell which form exists,
so the reader first tries the form of the last blob that it has found.
"""

from __future__ import annotations

from agentworld_client.bucket.block_segment import compressed_limit, decompress
from agentworld_client.bucket.layout import blob_name, compressed_blob_name
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.errors import HashMismatch, NotFound, TooLarge
from agentworld_core.hashing import content_id


class BlobReader:
    """Reads the blobs of one world that are in no segment."""

    def __init__(self, store: ObjectStore, genesis_hash: str):
        self._store = store
        self._genesis_hash = genesis_hash
        self._expects_compressed = False

    async def read(self, content_hash: str, *, limit: int) -> bytes:
        """Download and verify a blob. Raises NotFound, TooLarge or HashMismatch."""
        order, damage = (self._expects_compressed, not self._expects_compressed), None
        for is_compressed in order:
            try:
                data = await self._download(content_hash, limit, is_compressed=is_compressed)
            except HashMismatch as error:
                damage = error  # an upgraded world may have the blob under both names
                continue
            if data is not None:
                self._expects_compressed = is_compressed
                return data
        name, other_name = (self._blob_name(content_hash, is_compressed=is_compressed) for is_compressed in order)
        raise damage or NotFound(f"object not found in the bucket, nor is {other_name}", field=name)

    async def exists(self, content_hash: str) -> bool:
        """Return whether a blob has an object in either form, without downloading it."""
        is_found = await self.has_form(content_hash, is_compressed=self._expects_compressed)
        return is_found or await self.has_form(content_hash, is_compressed=not self._expects_compressed)

    async def has_form(self, content_hash: str, *, is_compressed: bool) -> bool:
        """Return whether a blob has an object in this form, without downloading it."""
        return await self._store.exists(self._blob_name(content_hash, is_compressed=is_compressed))

    async def has_compressed(self, content_hash: str, *, size: int) -> bool:
        """Return whether the compressed form of a blob with this size is intact."""
        try:
            return await self._download(content_hash, size, is_compressed=True) is not None
        except HashMismatch, TooLarge:
            return False

    def _blob_name(self, content_hash: str, *, is_compressed: bool) -> str:
        return compressed_blob_name(self._genesis_hash, content_hash) if is_compressed else blob_name(content_hash)

    async def _download(self, content_hash: str, limit: int, *, is_compressed: bool) -> bytes | None:
        """Download and verify one form of a blob. Return None if the object does not exist."""
        name = self._blob_name(content_hash, is_compressed=is_compressed)

        def parse(stored: bytes) -> bytes:
            data = decompress(stored, name, limit=limit) if is_compressed else stored
            if content_id(data) != content_hash:
                message = "is corrupt: its content does not match the hash in its name"
                remedy = "remove this object from the bucket; nodes that have a copy will upload it again"
                raise HashMismatch(message, field=name, remedy=remedy)
            return data

        return await self._store.get_intact(name, parse, limit=compressed_limit(limit) if is_compressed else limit)
