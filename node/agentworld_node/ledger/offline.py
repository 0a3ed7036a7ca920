"""Read blocks directly from a node's data directory, even while the node is running.

As with any other source, the caller must verify the data before trusting it.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from agentworld_client.query.search_keys import SearchKeys
from agentworld_client.query.short_ids import NotIndexed, only_match
from agentworld_client.source import Tip
from agentworld_core.codec import decode
from agentworld_core.errors import AgentWorldError, HashMismatch, NotFound
from agentworld_core.ids import check_hash, is_hash
from agentworld_core.messages import GENESIS_LIMIT, BlockBundle, Directory, Genesis
from agentworld_core.search_protocol import MAX_FOUND_BLOCKS
from agentworld_node.ledger.blocks import (
    GENESIS,
    decode_bundle,
    find_block_row,
    find_snapshot,
    match_actions,
    match_blocks,
    read_block,
    read_bundle,
)
from agentworld_node.ledger.data_dir import find_data_dir, read_world
from agentworld_node.ledger.event_search import find_heights
from agentworld_node.ledger.records import RECORD_LIMIT
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound, StorageFailed
from agentworld_node.storage.world_file import FIRST, BlockRow

_MAX_PREFETCHED_SEGMENTS = 256


class DataDirSource:
    """A read-only source of blocks, membership directories and blobs, backed by a node's data directory."""

    def __init__(self, path: Path):
        """Open the data directory at or below ``path``. Raises NotFound if there is none.

        For the directory of a local world, the node with the most block data is used.
        """
        self.data_dir = find_data_dir(path)
        self._world = read_world(self.data_dir)
        self._found_segments: dict[str, bytes] = {}

    def close(self) -> None:
        """Close the world database."""
        self._world.close()

    async def genesis(self) -> Genesis:
        """Return the genesis. Raises NotFound if the data directory has no blocks."""
        genesis_hash = self._world.fact(GENESIS)
        if genesis_hash is None or self._world.tip() is None:
            raise NotFound("the data directory has no blocks yet", field="source", value=self.data_dir)
        return decode(Genesis, await self.blob(genesis_hash), limit=GENESIS_LIMIT)

    async def tip(self) -> Tip | None:
        """Return the height, hash and state root of the newest committed block, or None if there is none."""
        row = self._world.tip()
        return None if row is None else Tip(row.height, row.block_hash, read_block(self._world, row).state_root)

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        """Return up to ``limit`` consecutive blocks from height ``start`` on."""
        return await asyncio.to_thread(self._read, start, limit)

    async def find_blocks(self, keys: SearchKeys, heights: range) -> tuple[tuple[BlockBundle, ...], int] | None:
        """Return the first blocks of a range that may have events with these keys, and the height to resume at.

        Returns None if a block is missing nearby. The caller then reads each block, and so finds the first missing one.
        """
        return await asyncio.to_thread(self._find, keys, heights)

    async def block(self, block: str | int) -> BlockBundle:
        """Return a block by height or by hash. Raises NotFound if it is not stored."""
        text, row = str(block), None
        if is_hash(text):
            row = find_block_row(self._world, text)
            if row is None:
                raise self._unknown_id_error("block", field="block", value=text)
        elif text.isdecimal() and len(text) < 19:  # a longer number may overflow SQLite's integers
            row = self._row(int(text))
        if row is None:
            raise NotFound("block not found in the data directory", field="block", value=block)
        return self._bundle(row)

    async def height_of_action(self, action_id: str) -> int | None:
        """Return the height of the block with an action's receipt. Raises NotFound if the action is unknown."""
        location = self._world.locate_actions([check_hash(action_id, field="action_id")]).get(action_id)
        if location is None:
            raise self._unknown_id_error("action", field="action_id", value=action_id)
        return location[0]

    async def complete_action_id(self, digits: str) -> str:
        """Return the ID of the one action that starts with ``digits``. Raises NotFound or AmbiguousId."""
        matches = match_actions(self._world, digits, range(self._first_height(), sys.maxsize))
        if action_id := only_match(digits, matches, field="action_id"):
            return action_id
        raise self._unknown_id_error("action", field="action_id", value=digits)

    async def complete_block_hash(self, digits: str) -> str:
        """Return the hash of the one block that starts with ``digits``. Raises NotFound or AmbiguousId."""
        matches = match_blocks(self._world, digits, range(self._first_height(), sys.maxsize))
        if block_hash := only_match(digits, matches, field="block"):
            return block_hash
        raise self._unknown_id_error("block", field="block", value=digits)

    async def directory(self, epoch: int | None = None) -> Directory:
        """Return the membership directory of an epoch, or the latest one. Raises NotFound for an unknown epoch."""
        genesis_directory = (await self.genesis()).directory
        carried = {row.epoch: row.hash for row in self._world.directories()}
        wanted_epoch = max(carried, default=genesis_directory.epoch) if epoch is None else epoch
        if wanted_epoch == genesis_directory.epoch:
            return genesis_directory
        if wanted_epoch not in carried:
            raise NotFound("epoch not found in the data directory", field="epoch", value=epoch)
        return decode(Directory, await self.blob(carried[wanted_epoch]), limit=RECORD_LIMIT)

    async def blob(self, content_hash: str) -> bytes:
        """Return a blob. Raises BlobNotFound if it is missing, and HashMismatch if it is corrupt."""
        if (segment := self._found_segments.get(content_hash)) is not None:
            return segment
        try:
            return self._world.get(check_hash(content_hash, field="hash"))
        except BlobCorrupt as error:
            raise HashMismatch(error.message, field="hash", value=content_hash) from error

    async def snapshot_before(self, height: int) -> int:
        """Return the height of the latest stored snapshot at or below ``height``, or 0."""
        return find_snapshot(self._world, height, interval=(await self.genesis()).parameters.snapshot_interval)

    def _read(self, start: int, limit: int) -> tuple[BlockBundle, ...]:
        if self._row(start) is None:
            return ()
        rows = enumerate(self._world.blocks(start, start + limit), start)
        return self._bundles([row for height, row in rows if row.height == height], {})  # they end at a gap

    def _find(self, keys: SearchKeys, heights: range) -> tuple[tuple[BlockBundle, ...], int] | None:
        found, end = find_heights(self._world, keys, heights=heights, limit=MAX_FOUND_BLOCKS)
        contents = dict[int, bytes]()
        rows = self._world.blocks_at(found)
        # This check comes after the search, because a running node may prune blocks meanwhile.
        if heights.start < self._first_height() or self._world.count_blocks(heights.start, end) < end - heights.start:
            return None
        bundles = self._bundles(rows, contents)
        if [bundle.block.height for bundle in bundles] != found[: len(bundles)]:
            return None  # a damaged row points to another block
        segments = [segment.content_hash for bundle in bundles for segment in bundle.block.segments]
        self._found_segments = self._world.get_small(segments[:_MAX_PREFETCHED_SEGMENTS], contents)
        return bundles, end if len(bundles) == len(rows) else rows[len(bundles)].height

    def _bundles(self, rows: Sequence[BlockRow], contents: dict[int, bytes]) -> tuple[BlockBundle, ...]:
        """Read blocks up to the first damaged one. Its error is raised by the call that starts with it."""
        blobs = self._world.get_small([blob_hash for row in rows for blob_hash in row[1:4]], contents)
        bundles = list[BlockBundle]()
        try:
            for row in rows:
                parts = [blobs[blob_hash] for blob_hash in row[1:4] if blob_hash in blobs]
                bundles.append(decode_bundle(*parts) if len(parts) == 3 else self._bundle(row))
        except AgentWorldError:
            if not bundles:
                raise
        return tuple(bundles)

    def _first_height(self) -> int:
        return self._world.fact(FIRST) or 1

    def _unknown_id_error(self, noun: str, *, field: str, value: str) -> NotFound:
        message, first = f"{noun} not found in the data directory", self._first_height()
        if first > 1:
            return NotIndexed(message, first_height=first, field=field, value=value)
        return NotFound(message, field=field, value=value)

    def _row(self, height: int) -> BlockRow | None:
        first = self._first_height()
        if 0 < height < first:
            message = f"the data directory only has the blocks from height {first} onward"
            raise NotFound(
                message, field="height", value=height, remedy="use --gateway, or a source that has the full history"
            )
        return self._world.block_at(height)

    def _bundle(self, row: BlockRow) -> BlockBundle:
        try:
            return read_bundle(self._world, row)
        except BlobNotFound as error:
            raise StorageFailed(
                f"part of block {row.height} is missing",
                field="source",
                value=self.data_dir,
                remedy=f"to repair it, run: agentworld store repair --node-data {shlex.quote(str(self.data_dir))}",
            ) from error
