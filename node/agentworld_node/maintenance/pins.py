"""Pins, which protect blocks, snapshots and blobs from pruning and garbage collection.

Pins can be added and removed while the node is running.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agentworld_client.query.short_ids import (
    MAX_CANDIDATES,
    clean_id,
    is_id_prefix,
    key_range,
    match_among,
    only_match,
    parse_height,
)
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.ids import is_hash
from agentworld_core.ledger.snapshot import MANIFEST_LIMIT
from agentworld_core.messages import SnapshotManifest
from agentworld_node.ledger.blocks import block_refs, find_block_row, read_block
from agentworld_node.ledger.data_dir import DataDir, check_data_dir, read_world
from agentworld_node.storage.errors import BlobNotFound
from agentworld_node.storage.format_v1 import needs_migration
from agentworld_node.storage.world_file import FIRST, WORLD_DB, BlobRef, Pin, WorldFile
from agentworld_util.clock import unix_ms

MAX_NOTE_LENGTH = 200


@dataclass(frozen=True, kw_only=True)
class PinInfo:
    """A pin, which protects a block, snapshot or blob from deletion, and the number of blobs that it covers.

    ``without_snapshot`` is set if a pinned block's snapshot had already been deleted, so that the pin does not cover
    it.
    """

    pin: Pin
    blobs: int
    without_snapshot: bool = False

    def as_dict(self) -> dict[str, object]:
        """Return the pin as a JSON-serializable dict."""
        return {**self.pin._asdict(), "blobs": self.blobs, "without_snapshot": self.without_snapshot}


def add_pin(path: Path, target: str, *, note: str = "") -> PinInfo:
    """Pin a block by height or hash, a snapshot by the hash of its manifest, or any other blob by its hash.

    Raises InvalidField if the target is neither a height nor a hash or the note is too long, NotFound if the target is
    not stored, BlobCorrupt if a part of it is damaged, TooManyPins at the limit, and Busy if the database stays locked.
    """
    if len(note) > MAX_NOTE_LENGTH:
        raise InvalidField(f"must be at most {MAX_NOTE_LENGTH} characters", field="--note", value=len(note))
    with _open_for_writing(path) as world:
        refs, without_snapshot = _blobs_to_pin(world, target)
        blob_hashes = [ref.blob_hash for ref in refs]
        if unreadable := world.missing_or_corrupt(blob_hashes):
            world.get(unreadable[0])  # raises BlobNotFound or BlobCorrupt
        root = refs[0]
        pin = Pin(root.blob_hash, root.kind, root.height, note, unix_ms())
        with world.transaction():
            # A running node may have deleted some of the blobs since the check above. It cannot do so during this
            # transaction, and afterwards the pin protects them.
            if missing := world.missing(blob_hashes):
                raise BlobNotFound(missing[0])
            return PinInfo(pin=pin, blobs=world.pin(pin, refs), without_snapshot=without_snapshot)


def remove_pin(path: Path, target: str) -> Pin:
    """Delete a pin, so that the data that it protects can be deleted again, and return the pin.

    ``target`` is the pinned hash, or the height of the pinned block. Raises NotFound if there is no such pin.
    """
    with _open_for_writing(path) as world:
        pins = {pin.hash: pin for pin in world.pins()}
        blocks = {pin.height: pin.hash for pin in pins.values() if pin.kind == "block"}
        blob_hash = blocks.get(parse_height(target) or 0)
        if blob_hash is None and is_id_prefix(clean_id(target)):
            blob_hash = match_among(target, pins, field="pin")
        if blob_hash is not None:
            world.unpin(blob_hash)
            return pins[blob_hash]
    remedy = f"to list the pins, run: agentworld store pins list --node-data {shlex.quote(str(path))}"
    raise NotFound("is not pinned", field="pin", value=target, remedy=remedy)


def list_pins(path: Path) -> list[PinInfo]:
    """Return all pins (protections from deletion) of a data directory, sorted by content id. This writes nothing."""
    check_data_dir(path)
    with read_world(path) as world:
        return [PinInfo(pin=pin, blobs=world.count_pinned(pin.hash)) for pin in world.pins()]


@contextmanager
def _open_for_writing(path: Path) -> Iterator[WorldFile]:
    """Open the world database for writing without locking the data directory, so that the node may be running.

    A format 1 directory is migrated first, which does require the node to be stopped.
    """
    check_data_dir(path)
    if needs_migration(path):
        DataDir.open(path).close()
    with WorldFile(path / WORLD_DB) as world:
        yield world


def _complete_hash(world: WorldFile, target: str) -> str:
    """Return the content id that ``target`` names in full or by its first digits."""
    digits = clean_id(target)
    if is_hash(digits):
        return digits
    matches = world.blobs_between(*key_range(digits), limit=MAX_CANDIDATES) if is_id_prefix(digits) else []
    if blob_hash := only_match(digits, matches, field="pin"):
        return blob_hash
    if parse_height(target) is not None:
        raise NotFound("block not found on this node", field="height", value=target)
    if is_id_prefix(digits):
        raise NotFound("this node has no block or blob whose hash starts like this", field="pin", value=target)
    raise InvalidField("must be a block height or a content ID", field="pin", value=target)


def _blobs_to_pin(world: WorldFile, target: str) -> tuple[list[BlobRef], bool]:
    """Return the blobs that a pin of ``target`` must protect, and whether a block's snapshot had to be left out.

    The first reference is the target itself. A block's snapshot is left out if it is no longer stored completely.
    """
    height, row = parse_height(target), None
    if height is not None and (world.fact(FIRST) or 1) <= height <= sys.maxsize:
        row = world.block_at(height)
    if row is None:
        blob_hash = _complete_hash(world, target)
        row = find_block_row(world, blob_hash)
        if row is None:
            return _blob_with_chunks(world, blob_hash), False
    block = read_block(world, row)
    refs = block_refs(row, block)
    if block.snapshot_ref is None:
        return refs, False
    try:
        snapshot = _blob_with_chunks(world, block.snapshot_ref)
    except BlobNotFound:
        return refs, True
    if not world.has(*(ref.blob_hash for ref in snapshot)):
        return refs, True  # retention has started to delete the snapshot
    return [*refs, *snapshot], False


def _blob_with_chunks(world: WorldFile, blob_hash: str) -> list[BlobRef]:
    """Return a reference to a blob, followed by references to its chunks if it is a snapshot manifest."""
    data = world.get(blob_hash)
    try:
        manifest = decode(SnapshotManifest, data, limit=MANIFEST_LIMIT)
    except AgentWorldError:  # the blob is not a manifest
        return [BlobRef(blob_hash, "blob", 0)]
    chunks = (BlobRef(chunk.content_hash, "chunk", manifest.epoch) for chunk in manifest.chunks)
    return [BlobRef(blob_hash, "manifest", manifest.epoch), *chunks]
