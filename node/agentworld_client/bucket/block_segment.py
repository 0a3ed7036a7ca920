"""Encode and decode block segments, the compressed objects that hold consecutive blocks in a bucket.

docs/reference/bucket-format.md describes the format. A segment stores no content hashes, because they do not compress.
The reader computes them, and checks that the blocks form the chain that the segment's name announces. We use gzip
because the operator and the base client have no zstd.
"""

from __future__ import annotations

import io
import zlib
from collections.abc import Iterable, Mapping, Sequence

from agentworld_client.bucket.layout import DAMAGED_OBJECT_REMEDY, SegmentName
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.messages import WorldBlock

MAGIC = b"agent-world blocks 1\n"
MAX_SEGMENT_BYTES = 4 * 1024 * 1024
"""The limit for the ``packed_size`` of all blobs in a segment."""
BLOB_OVERHEAD_BYTES = 64
"""The size that each blob counts in addition to its content, which limits the number of tiny blobs."""
_GZIP = 16 + zlib.MAX_WBITS


class DamagedObject(HashMismatch):
    """An object in the bucket does not have the content that its name announces."""


def damage_error(path: str, cause: str) -> DamagedObject:
    """Return the error for the damaged object with this name."""
    return DamagedObject(f"is damaged: {cause}", field=path, remedy=DAMAGED_OBJECT_REMEDY)


@dataclass(frozen=True)
class PackedBlock:
    """A block in a segment. ``blobs`` has its header, its certificate and then its other blobs, by content id."""

    height: int
    block_id: str
    certificate_id: str
    parent_id: str
    blobs: Mapping[str, bytes]


def packed_size(blobs: Iterable[bytes]) -> int:
    """Return the size that these blobs count towards the limit of a segment."""
    return sum(len(blob) + BLOB_OVERHEAD_BYTES for blob in blobs)


def compress(data: bytes) -> bytes:
    """Return the data as a gzip file."""
    return zlib.compress(data, wbits=_GZIP)


def compressed_limit(limit: int) -> int:
    """Return the download limit for a gzip file with up to ``limit`` bytes of content. Random data grows slightly."""
    return limit + limit // 64 + 1024


def decompress(data: bytes, path: str, *, limit: int) -> bytes:
    """Return the content of a gzip file. Raises DamagedObject, or TooLarge as soon as it exceeds ``limit`` bytes."""
    stream = zlib.decompressobj(_GZIP)
    try:
        content = stream.decompress(data, limit + 1)
    except zlib.error:
        raise damage_error(path, "it is not a valid gzip file") from None
    if len(content) > limit:
        raise _too_large(path, limit)
    if not stream.eof:
        raise damage_error(path, "it is truncated")
    if stream.unused_data:
        raise damage_error(path, "it has data after its end")
    return content


def encode_segment(blocks: Sequence[PackedBlock]) -> bytes:
    """Encode consecutive blocks, which must fit into ``MAX_SEGMENT_BYTES``."""
    parts = [MAGIC]
    for block in blocks:
        parts.append(len(block.blobs).to_bytes(4, "big"))
        for blob in block.blobs.values():
            parts += [len(blob).to_bytes(4, "big"), blob]
    return compress(b"".join(parts))


def decode_segment(data: bytes, name: SegmentName) -> tuple[PackedBlock, ...]:
    """Decode the segment with this name. Raises DamagedObject or TooLarge. This verifies no signatures."""
    path, blocks = name.relative_path, list[PackedBlock]()
    records = _split(decompress(data, path, limit=MAX_SEGMENT_BYTES), path, count=name.last - name.first + 1)
    for height, blobs in enumerate(records, name.first):
        if len(blobs) < 2:
            raise damage_error(path, f"block {height} has no certificate")
        try:
            header = decode(WorldBlock, blobs[0])
        except AgentWorldError as error:
            raise damage_error(path, f"the header of block {height} is invalid") from error
        if header.height != height or (blocks and header.prev_block_hash != blocks[-1].block_id):
            raise damage_error(path, f"it has a wrong block at height {height}")
        ids = [content_id(blob) for blob in blobs]
        blocks.append(PackedBlock(height, ids[0], ids[1], header.prev_block_hash, dict(zip(ids, blobs, strict=True))))
    if blocks[-1].block_id != name.block_id:
        raise damage_error(path, "its last block does not match the hash in its name")
    return tuple(blocks)


def _split(content: bytes, path: str, *, count: int) -> list[list[bytes]]:
    """Split the content of a segment into the blobs of each of its ``count`` blocks."""
    stream, size = io.BytesIO(content), 0

    def take(length: int) -> bytes:
        if length > len(content) - stream.tell():
            raise damage_error(path, "it ends before its last block")
        return stream.read(length)

    if stream.read(len(MAGIC)) != MAGIC:
        raise damage_error(path, "it is not a segment in a format that this release reads")
    records = [list[bytes]() for _ in range(count)]
    for blobs in records:
        for _ in range(int.from_bytes(take(4), "big")):
            blobs.append(take(int.from_bytes(take(4), "big")))
            size += packed_size(blobs[-1:])
            if size > MAX_SEGMENT_BYTES:
                raise _too_large(path, MAX_SEGMENT_BYTES)
    if stream.read(1):
        raise damage_error(path, "it has data after its last block")
    return records


def _too_large(path: str, limit: int) -> TooLarge:
    return TooLarge(f"exceeds the limit of {limit} bytes when unpacked", field=path, remedy=DAMAGED_OBJECT_REMEDY)
