"""Snapshots: the whole world state at a height, split into content-addressed chunks.

A chunk holds the entries of a maximal subtree of at most ``CHUNK_BYTES`` bytes. The chunks, like the tree, therefore
depend on the content alone, and unchanged chunks are shared with earlier snapshots. Chunks are larger and fewer than
tree nodes, so disks and networks handle them faster. A manifest lists the chunks, and the block refers to the manifest.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Annotated

from agentworld_core.codec import bytes_up_to, decode, encode, message
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import HashMismatch, MalformedEncoding, StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.messages import SnapshotManifest, StateChunkRef
from agentworld_core.world.tree import MAX_KEY_BYTES, MAX_VALUE_BYTES, Node, Tree, leaves_of

CHUNK_BYTES = 256 * 1024
CHUNK_LIMIT = 2 * CHUNK_BYTES
MANIFEST_LIMIT = 64 * 1024 * 1024
BLOCK_BYTES_PER_SNAPSHOT_BYTE = 6

# Returns the blob with the given content id.
Fetch = Callable[[str], bytes]


@message(43, "state_chunk")
class StateChunk:
    """A range of consecutive entries of the world state: the keys in ascending order, and their values."""

    keys: tuple[Annotated[bytes, bytes_up_to(MAX_KEY_BYTES)], ...]  #: ascending
    values: tuple[Annotated[bytes, bytes_up_to(MAX_VALUE_BYTES)], ...]  #: encoded data, one for each key


@dataclass(frozen=True, kw_only=True)
class EncodedSnapshot:
    """A snapshot that is ready to be stored.

    ``snapshot_ref`` is the content id of the manifest. ``blobs`` has the encoded manifest and the chunks that the
    previous snapshot does not have, by content id.
    """

    snapshot_ref: str
    manifest: SnapshotManifest
    blobs: dict[str, bytes]


def build_snapshot(tree: Tree, *, world_id: str, height: int, since: Tree) -> EncodedSnapshot:
    """Split a state into chunks, and build the manifest of its snapshot.

    ``since`` is the state of the previous snapshot. Its chunks are already stored, so they are not encoded again.
    """
    refs: list[StateChunkRef] = []
    blobs: dict[str, bytes] = {}
    for node in tree.subtrees(CHUNK_BYTES):
        if node.chunk is None or not since.has_subtree(node, CHUNK_BYTES):
            data = _chunk_bytes(node)
            node.chunk = (content_id(data), len(data))
            blobs[node.chunk[0]] = data
        refs.append(StateChunkRef(first_key=node.first, content_hash=node.chunk[0], size_bytes=node.chunk[1]))
    manifest = SnapshotManifest(world_id=world_id, epoch=height, chunks=tuple(refs), state_root=tree.root)
    data = encode(manifest)
    snapshot_ref = content_id(data)
    blobs[snapshot_ref] = data
    return EncodedSnapshot(snapshot_ref=snapshot_ref, manifest=manifest, blobs=blobs)


def is_worth_keeping(*, snapshot_bytes: int, block_bytes: int) -> bool:
    """Return whether a snapshot is kept permanently, on a disk, in a bucket or beside an archive.

    The arguments are the bytes that the snapshot would add to the store, and those of the blocks since the last kept
    snapshot. Kept snapshots thus take a fixed share of the space, and the distance between them depends on the size of
    the state, but not on the age of the world.
    """
    return snapshot_bytes * BLOCK_BYTES_PER_SNAPSHOT_BYTE <= block_bytes


def load_manifest(snapshot_ref: str, fetch: Fetch) -> SnapshotManifest:
    """Fetch and decode the snapshot manifest with this content id.

    Raises HashMismatch if the data has another id, and MalformedEncoding if it is not a manifest.
    """
    data = fetch(snapshot_ref)
    if content_id(data) != snapshot_ref:
        raise HashMismatch("the snapshot manifest does not hash to its id", field="snapshot_ref", value=snapshot_ref)
    return decode(SnapshotManifest, data, limit=MANIFEST_LIMIT)


def restore_snapshot(manifest: SnapshotManifest, fetch: Fetch) -> Tree:
    """Rebuild the state tree of a snapshot by fetching and verifying each of its chunks.

    Raises HashMismatch if a chunk has the wrong id or size, and MalformedEncoding if it is not a valid chunk. Raises
    StateMismatch if the chunks do not yield the manifest's state root, or are not split at the boundaries that the
    state requires.
    """
    tree, last_key = Tree.empty(), b""
    for ref in manifest.chunks:
        data = fetch(ref.content_hash)
        if content_id(data) != ref.content_hash or len(data) != ref.size_bytes:
            raise HashMismatch(
                "a state chunk does not match the hash or size in the snapshot manifest",
                field="chunk",
                value=ref.content_hash,
            )
        chunk = decode(StateChunk, data, limit=CHUNK_LIMIT)
        if len(chunk.keys) != len(chunk.values) or chunk.keys[:1] != (ref.first_key,):
            raise MalformedEncoding(
                "does not match its entry in the snapshot manifest", field="chunk", value=ref.content_hash
            )
        if any(key >= next_key for key, next_key in pairwise((last_key, *chunk.keys))):
            raise MalformedEncoding("must be in ascending order", field="keys")
        tree, last_key = tree.update(dict(zip(chunk.keys, chunk.values, strict=True))), chunk.keys[-1]
    if tree.root != manifest.state_root:
        raise StateMismatch(f"the chunks hash to {tree.root}", field="state_root", value=manifest.state_root)
    nodes = list(tree.subtrees(CHUNK_BYTES))
    if [node.first for node in nodes] != [ref.first_key for ref in manifest.chunks]:
        raise StateMismatch(
            "the chunk boundaries do not match the state tree", field="chunks", value=len(manifest.chunks)
        )
    # Cache the chunk ids in the tree, so that the next snapshot need not encode these chunks again.
    for node, ref in zip(nodes, manifest.chunks, strict=True):
        node.chunk = (ref.content_hash, ref.size_bytes)
    return tree


def _chunk_bytes(node: Node) -> bytes:
    leaves = [*leaves_of(node)]
    keys = tuple([key for leaf in leaves for key in leaf.keys])
    return encode(StateChunk(keys=keys, values=tuple([value for leaf in leaves for value in leaf.values])))
