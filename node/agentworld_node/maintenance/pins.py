"""Pins: what they name stays, whatever else is removed. They are made and removed while the node runs, too."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agentworld_client.util.clock import unix_ms
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound
from agentworld_core.ids import is_hash
from agentworld_core.ledger.snapshot import MANIFEST_LIMIT
from agentworld_core.messages import SnapshotManifest
from agentworld_node.ledger.blocks import FIRST, block_refs, find_block_row, read_block
from agentworld_node.ledger.data_dir import DataDir, check_data_dir, read_world
from agentworld_node.storage.errors import BlobNotFound
from agentworld_node.storage.format_v1 import needs_migration
from agentworld_node.storage.world_file import WORLD_DB, BlobRef, Pin, WorldFile

MAX_NOTE = 200


@dataclass(frozen=True, kw_only=True)
class Pinned:
    """A pin, how many blobs it keeps, and whether the block's snapshot, were there one, is no longer stored."""

    pin: Pin
    blobs: int
    without_snapshot: bool = False

    def as_dict(self) -> dict[str, object]:
        """Returns plain data for JSON."""
        return {**self.pin._asdict(), "blobs": self.blobs, "without_snapshot": self.without_snapshot}


def add_pin(path: Path, target: str, *, note: str = "") -> Pinned:
    """Pins a block by height or hash, a snapshot by the hash of its manifest, or any blob.

    Raises InvalidField for something else, NotFound for a height or a hash that is not stored, BlobCorrupt when a part
    is damaged, TooManyPins and Busy.
    """
    if len(note) > MAX_NOTE:
        raise InvalidField(f"may have {MAX_NOTE} characters", field="--note", value=len(note))
    with _opened(path) as world:
        links, without_snapshot = _needed_by(world, target)
        names = [link.blob_hash for link in links]
        for damaged in world.missing_or_corrupt(names)[:1]:
            world.get(damaged)
        root = links[0]
        pin = Pin(root.blob_hash, root.kind, root.height, note, unix_ms())
        with world.transaction():
            # The node may have removed some meanwhile; from here on it does not.
            if gone := world.lacking(names):
                raise BlobNotFound(gone[0])
            return Pinned(pin=pin, blobs=world.pin(pin, links), without_snapshot=without_snapshot)


def remove_pin(path: Path, target: str) -> Pin:
    """Removes a pin, by its hash or the height of its block, and returns it; NotFound when there is none."""
    with _opened(path) as world:
        for pin in world.pins():
            if pin.hash == target or (pin.kind == "block" and target == str(pin.height)):
                world.unpin(pin.hash)
                return pin
    remedy = f"see what is: agentworld store pins list --node-data {shlex.quote(str(path))}"
    raise NotFound("is not pinned", field="pin", value=target, remedy=remedy)


def list_pins(path: Path) -> list[Pinned]:
    """Returns all pins of a data folder by id, and changes nothing in it."""
    check_data_dir(path)
    with read_world(path) as world:
        return [Pinned(pin=pin, blobs=world.count_pinned(pin.hash)) for pin in world.pins()]


@contextmanager
def _opened(path: Path) -> Iterator[WorldFile]:
    """Opens the world file to write into it, also while a node does."""
    check_data_dir(path)
    if needs_migration(path):
        DataDir.open(path).close()
    with WorldFile(path / WORLD_DB) as world:
        yield world


def _needed_by(world: WorldFile, target: str) -> tuple[list[BlobRef], bool]:
    """Returns a block, a snapshot or another blob with all that it needs; True when the block's snapshot is gone."""
    if is_hash(target):
        row = find_block_row(world, target)
    elif target.isdecimal() and len(target) < 19:
        row = world.block_at(int(target)) if int(target) >= (world.fact(FIRST) or 1) else None
        if row is None:
            raise NotFound("this node has no such block", field="height", value=target)
    else:
        raise InvalidField("is neither a height nor a content id", field="pin", value=target)
    if row is not None:
        block = read_block(world, row)
        links = block_refs(row, block)
        if block.snapshot_ref is None:
            return links, False
        try:
            snapshot = _with_parts(world, block.snapshot_ref)
        except BlobNotFound:
            return links, True
        # Its removal may have begun.
        is_whole = world.has(*(link.blob_hash for link in snapshot))
        return [*links, *(snapshot if is_whole else ())], not is_whole
    return _with_parts(world, target), False


def _with_parts(world: WorldFile, blob_hash: str) -> list[BlobRef]:
    """Returns a blob, and if it is the manifest of a snapshot the chunks that this names."""
    data = world.get(blob_hash)
    try:
        manifest = decode(SnapshotManifest, data, limit=MANIFEST_LIMIT)
    except AgentWorldError:  # it is something else
        return [BlobRef(blob_hash, "blob", 0)]
    chunks = (BlobRef(chunk.content_hash, "chunk", manifest.epoch) for chunk in manifest.chunks)
    return [BlobRef(blob_hash, "manifest", manifest.epoch), *chunks]
