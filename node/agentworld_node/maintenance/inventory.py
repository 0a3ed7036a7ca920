"""Compare the blobs that a world database's blocks, snapshots and pins require with the blobs that it stores.

The lists are temporary SQLite tables, because they may not fit in memory, and because most questions then take one
query. ``needed`` has the required blobs, ``wrong`` the damaged and missing ones, and ``going`` the blobs that are
selected for deletion.

Every new kind of blob reference must be counted here. Otherwise ``store gc`` deletes the blobs that it refers to.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Iterator, Mapping
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.journal import iter_events
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.messages import WorldBlock
from agentworld_node.ledger.blocks import (
    BEGUN_AT,
    GENESIS,
    block_refs,
    event_keys,
    find_later_successes,
    read_block,
    read_bundle,
    read_receipts,
)
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.storage.world_file import FIRST, BlobRef, BlockRow, WorldFile

UNREFERENCED = "unreferenced"
_TABLES = """
DROP TABLE IF EXISTS temp.needed; DROP TABLE IF EXISTS temp.wrong; DROP TABLE IF EXISTS temp.going;
CREATE TEMP TABLE needed (hash BLOB PRIMARY KEY, kind TEXT NOT NULL, height INTEGER NOT NULL) WITHOUT ROWID;
CREATE TEMP TABLE wrong (number INTEGER PRIMARY KEY, hash BLOB NOT NULL UNIQUE, problem TEXT NOT NULL);
CREATE TEMP TABLE going (number INTEGER PRIMARY KEY, hash BLOB NOT NULL, size INTEGER NOT NULL, before INTEGER);
"""
_REQUIRE_KEPT = "INSERT OR IGNORE INTO temp.needed SELECT hash, 'chunk', height FROM kept JOIN blobs USING (hash)"
_RECORD_MISSING = """
INSERT OR IGNORE INTO temp.wrong (hash, problem)
SELECT hash, 'missing' FROM temp.needed WHERE hash NOT IN (SELECT hash FROM blobs) ORDER BY height
"""
_SELECT_GARBAGE = """
INSERT INTO temp.going SELECT row_number() OVER lying, hash, size, sum(size) OVER lying - size
FROM blobs WHERE hash NOT IN (SELECT hash FROM temp.needed) WINDOW lying AS (ORDER BY place, start)
"""
_FINDINGS = f"""
SELECT number, hash, problem, COALESCE(kind, '{UNREFERENCED}'), COALESCE(height, 0)
FROM temp.wrong LEFT JOIN temp.needed USING (hash) WHERE number > ? ORDER BY number LIMIT 512
"""  # noqa: S608


class Problem(enum.StrEnum):
    """The reason why a blob is unusable."""

    damaged = "damaged"
    missing = "missing"


@dataclass(frozen=True, slots=True)
class Finding:
    """A damaged or missing blob, with its role (such as ``batch`` or ``unreferenced``) and its block's height."""

    hash: str
    problem: Problem
    kind: str
    height: int


@dataclass(frozen=True, slots=True)
class Amount:
    """A number of blobs, and their total size in bytes."""

    blobs: int = 0
    bytes: int = 0


class Inventory:
    """The blobs that a world database requires for its blocks, from height ``first`` to ``height``.

    - ``snapshots`` lists the heights of the recent snapshots. The older, kept snapshots are required too.
    - ``unreadable_snapshots`` lists the retained snapshots whose manifest is damaged or missing. Their chunks are
      unknown.
    - ``problems`` describes the index rows that do not match the blocks.
    - ``corrected_rows`` has the correct index row for each block whose rows must be rewritten.
    """

    def __init__(self, world: WorldFile):
        """Build the list of required blobs. This reads all blocks, receipts and manifests, but no other blobs."""
        self.world = world
        self.first = int(world.fact(FIRST) or 1)
        self.height = self.first - 1
        self.snapshots = world.snapshots()
        if not self.snapshots and self.first > 1:
            # A node that does not have the blocks from height 1 needs at least the snapshot from which it started.
            self.snapshots = [world.fact(BEGUN_AT) or self.first]
        self.unreadable_snapshots: list[int] = []
        self.problems: list[str] = []
        self.corrected_rows: list[BlockRow] = []
        with world.raw_connection() as connection:
            connection.executescript(_TABLES)
            connection.execute("BEGIN")
            # If a blob is required for several reasons, the first one is kept.
            rows = ((bytes.fromhex(blob_hash), kind, height) for blob_hash, kind, height in self._required_blobs())
            connection.executemany("INSERT OR IGNORE INTO temp.needed VALUES (?, ?, ?)", rows)
            connection.execute("INSERT OR IGNORE INTO temp.needed SELECT hash, kind, height FROM pinned")
            if world.kept_before(self.height):  # the block of a kept snapshot may be unreadable, or await its backfill
                connection.execute(_REQUIRE_KEPT)
            connection.execute("COMMIT")

    def _required_blobs(self) -> Iterator[BlobRef]:
        """Yield all required blobs except for pinned ones, and record problems with the index rows along the way."""
        if (genesis := self.world.fact(GENESIS)) is not None:
            yield BlobRef(genesis, "genesis", 0)
        parent_hash = ""
        for row in self.world.blocks(self.first):
            if row.height != self.height + 1:
                self.problems.append(f"blocks {self.height + 1} to {row.height - 1} are missing")
                parent_hash = ""
            self.height = row.height
            try:
                block = read_block(self.world, row)
            except AgentWorldError:
                # The block is unreadable. It is reported later, with all other damaged or missing blobs.
                parts = ((row.block_hash, "block"), (row.batch_hash, "batch"), (row.certificate_hash, "certificate"))
                yield from (BlobRef(blob_hash, kind, row.height) for blob_hash, kind in parts)
            else:
                if parent_hash not in ("", block.prev_block_hash):
                    self.problems.append(f"block {row.height} does not link to the previous block")
                yield from block_refs(self._check_row(row, block), block)
                yield from self._snapshot_refs(block)
            parent_hash = row.block_hash
        for height in self.snapshots:
            if not self.first <= height <= self.height:
                self.problems.append(f"there is a snapshot at height {height}, but no block at that height")
        # This includes the membership directories that blocks below the first height have carried.
        yield from (BlobRef(row.hash, "directory", row.effective_height) for row in self.world.directories())

    def _check_row(self, row: BlockRow, block: WorldBlock) -> BlockRow:
        """Return the index row that a block should have.

        A problem is recorded if the stored row differs, or if the block's receipts or membership directory are not
        indexed.
        """
        expected = row._replace(batch_hash=block.action_root, term=block.term, time_ms=block.timestamp_ms)
        is_indexed = True
        with contextlib.suppress(BlobNotFound, BlobCorrupt):
            receipts = read_receipts(self.world, block)
            expected = expected._replace(actions=len(receipts), refusals=sum(not item.ok for item in receipts))
            locations = self.world.locate_actions(item.action_id for item in receipts)
            # The row of a repeated action points to its earlier execution, so an earlier location is valid too.
            past_end = (row.height, len(receipts))
            superseded = find_later_successes(self.world, receipts)
            is_indexed = all(
                item.action_id in superseded or locations.get(item.action_id, past_end) <= (row.height, item.position)
                for item in receipts
            )
        if (change := block.directory_change) is not None:
            directories = {(item.epoch, item.effective_height) for item in self.world.directories()}
            is_indexed = is_indexed and (change.epoch, change.effective_height) in directories
        if not is_indexed or expected != row:
            self.problems.append(f"the index rows of block {row.height} do not match the block")
            self.corrected_rows.append(expected)
        return expected

    def _snapshot_refs(self, block: WorldBlock) -> Iterator[BlobRef]:
        """Yield references to the blobs of a block's snapshot: its manifest, and the chunks that the manifest lists.

        Nothing is yielded for an old snapshot that the node does not have to retain.
        """
        reference, height = block.snapshot_ref, block.height
        # A snapshot after the newest recorded one may still be completed. Its stored blobs are kept, but its absent
        # blobs do not count as missing.
        is_newer = height > max(self.snapshots, default=0)
        if reference is None or not (is_newer or height in self.snapshots or self.world.kept_before(height) == height):
            return
        refs = [BlobRef(reference, "manifest", height)]
        try:
            manifest = load_manifest(reference, self.world.get)
            refs += [BlobRef(chunk.content_hash, "chunk", height) for chunk in manifest.chunks]
        except AgentWorldError:
            if height in self.snapshots:
                self.unreadable_snapshots.append(height)
        yield from (ref for ref in refs if not is_newer or self.world.has(ref.blob_hash))

    def verify_blobs(self) -> None:
        """Read every blob, and record the damaged and missing ones for ``findings``."""
        for blob_hash in self.world.scan_for_corruption():
            self._execute("INSERT INTO temp.wrong (hash, problem) VALUES (?, 'damaged')", bytes.fromhex(blob_hash))
        self._execute(_RECORD_MISSING)

    def verify_event_index(self) -> None:
        """Read the events of every block, and record a problem if a search in the event index would miss one."""
        known = {row.height for row in self.corrected_rows}
        for row in self.world.blocks(self.first):
            try:
                bundle = read_bundle(self.world, row)
                keys = event_keys(bundle, iter_events(bundle.block.segments, self.world.get))
            except AgentWorldError:
                continue  # ``verify_blobs`` reports the damaged or missing part
            if row.height not in known and self.world.index_omits(row.height, keys):
                self.problems.append(f"the event index omits events of block {row.height}")
                self.corrected_rows.append(row)

    def findings(self) -> Iterator[Finding]:
        """Yield the damaged and missing blobs that ``verify_blobs`` has found, and that are not repaired yet.

        The caller may repair blobs during the iteration.
        """
        last = 0
        while rows := self._execute(_FINDINGS, last):
            for _, key, problem, kind, height in rows:
                yield Finding(key.hex(), Problem(problem), kind, height)
            last = rows[-1][0]

    def restore_blobs(self, blobs: Mapping[str, bytes]) -> int:
        """Store the given blobs if they were found to be damaged or missing, and return how many were stored."""
        query = "DELETE FROM temp.wrong WHERE hash = ?"
        restored = []
        with self.world.raw_connection() as connection:
            for blob_hash, data in blobs.items():
                if connection.execute(query, (bytes.fromhex(blob_hash),)).rowcount:
                    restored.append(data)
        self.world.put(restored)
        return len(restored)

    def select_garbage(self, excess_bytes: int | None) -> Amount:
        """Select unreferenced blobs for deletion, oldest first, and return their number and size.

        The selection stops once it has at least ``excess_bytes`` bytes. With None, all unreferenced blobs are selected.
        """
        self._execute(_SELECT_GARBAGE)
        if excess_bytes is not None:
            self._execute("DELETE FROM temp.going WHERE before >= ?", excess_bytes)
        return Amount(*self._execute("SELECT count(*), coalesce(sum(size), 0) FROM temp.going")[0])

    def pop_garbage(self, count: int) -> list[str]:
        """Remove up to ``count`` blobs from the selection for deletion, and return their content ids."""
        rows = self._execute("SELECT number, hash FROM temp.going ORDER BY number LIMIT ?", count)
        if rows:
            self._execute("DELETE FROM temp.going WHERE number <= ?", rows[-1][0])
        return [key.hex() for _, key in rows]

    def amount(self, *, unreferenced: bool = False) -> Amount:
        """Return the number and size of all stored blobs, or only of the unreferenced ones."""
        condition = "WHERE hash NOT IN (SELECT hash FROM temp.needed)" if unreferenced else ""
        return Amount(*self._execute(f"SELECT count(*), coalesce(sum(size), 0) FROM blobs {condition}")[0])  # noqa: S608

    def _execute(self, query: str, *values: object) -> list[Any]:
        with self.world.raw_connection() as connection:
            return connection.execute(query, values).fetchall()
