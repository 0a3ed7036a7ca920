"""What the blocks, snapshots and pins of a world file need, beside what it has.

The lists are temporary tables beside those of the file: they may outgrow memory, and most questions are one query.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Iterator, Mapping
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.messages import WorldBlock
from agentworld_node.ledger.blocks import BEGUN_AT, FIRST, GENESIS, block_refs, read_block, read_receipts
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound
from agentworld_node.storage.world_file import BlobRef, BlockRow, WorldFile

UNREFERENCED = "unreferenced"
_TABLES = """
DROP TABLE IF EXISTS temp.needed; DROP TABLE IF EXISTS temp.wrong; DROP TABLE IF EXISTS temp.going;
CREATE TEMP TABLE needed (hash BLOB PRIMARY KEY, kind TEXT NOT NULL, height INTEGER NOT NULL) WITHOUT ROWID;
CREATE TEMP TABLE wrong (number INTEGER PRIMARY KEY, hash BLOB NOT NULL UNIQUE, problem TEXT NOT NULL);
CREATE TEMP TABLE going (number INTEGER PRIMARY KEY, hash BLOB NOT NULL, size INTEGER NOT NULL, before INTEGER);
"""
_MISSING = """
INSERT OR IGNORE INTO temp.wrong (hash, problem)
SELECT hash, 'missing' FROM temp.needed WHERE hash NOT IN (SELECT hash FROM blobs) ORDER BY height
"""
_GOING = """
INSERT INTO temp.going SELECT row_number() OVER lying, hash, size, sum(size) OVER lying - size
FROM blobs WHERE hash NOT IN (SELECT hash FROM temp.needed) WINDOW lying AS (ORDER BY place, start)
"""
_FINDINGS = f"""
SELECT number, hash, problem, COALESCE(kind, '{UNREFERENCED}'), COALESCE(height, 0)
FROM temp.wrong LEFT JOIN temp.needed USING (hash) WHERE number > ? ORDER BY number LIMIT 512
"""  # noqa: S608


class Problem(enum.StrEnum):
    """What can be wrong with a blob."""

    damaged = "damaged"
    missing = "missing"


@dataclass(frozen=True, slots=True)
class Finding:
    """A blob with which something is wrong: what it is of which block, or ``unreferenced``."""

    hash: str
    problem: Problem
    kind: str
    height: int


@dataclass(frozen=True, slots=True)
class Amount:
    """A number of blobs and the bytes that they have together."""

    blobs: int = 0
    bytes: int = 0


class Inventory:
    """What a world file needs, from the block ``first`` to that of ``height``.

    ``snapshots`` are the heights whose snapshots are retained, ``unread`` those of them whose manifests are damaged or
    gone, so that what else they need is not known. ``problems`` say which rows do not fit the blocks, and
    ``right_rows`` are those of blocks as they should be.
    """

    def __init__(self, world: WorldFile):
        """Reads all blocks, their receipts and the manifests, but no other blobs."""
        self.world = world
        self.first = int(world.fact(FIRST) or 1)
        self.height = self.first - 1
        # A node that has not executed the first blocks needs the snapshot with which it has begun.
        self.snapshots = world.snapshots() or ([world.fact(BEGUN_AT) or self.first] if self.first > 1 else [])
        self.unread: list[int] = []
        self.problems: list[str] = []
        self.right_rows: list[BlockRow] = []
        with world.raw_connection() as tables:
            tables.executescript(_TABLES)
            tables.execute("BEGIN")
            # The first reason stays.
            rows = ((bytes.fromhex(name), kind, height) for name, kind, height in self._needed())
            tables.executemany("INSERT OR IGNORE INTO temp.needed VALUES (?, ?, ?)", rows)
            tables.execute("INSERT OR IGNORE INTO temp.needed SELECT hash, kind, height FROM pinned")
            tables.execute("COMMIT")

    def _needed(self) -> Iterator[BlobRef]:
        """Yields all that is needed but for pins, and looks at the rows."""
        if (genesis := self.world.fact(GENESIS)) is not None:
            yield BlobRef(genesis, "genesis", 0)
        parent = ""
        for row in self.world.blocks(self.first):
            if row.height != self.height + 1:
                self.problems.append(f"the blocks {self.height + 1} to {row.height - 1} are not there")
                parent = ""
            self.height = row.height
            try:
                block = read_block(self.world, row)
            except AgentWorldError:
                # Told with all other blobs that are damaged or missing.
                parts = ((row.block_hash, "block"), (row.batch_hash, "batch"), (row.certificate_hash, "certificate"))
                yield from (BlobRef(name, kind, row.height) for name, kind in parts)
            else:
                if parent not in ("", block.prev_block_hash):
                    self.problems.append(f"block {row.height} does not follow the one before it")
                yield from block_refs(self._right_row(row, block), block)
                yield from self._snapshot(block)
            parent = row.block_hash
        for height in self.snapshots:
            if not self.first <= height <= self.height:
                self.problems.append(f"there is a snapshot of height {height}, and no such block")
        # Those that earlier blocks have carried, too.
        yield from (BlobRef(row.hash, "directory", row.effective_height) for row in self.world.directories())

    def _right_row(self, row: BlockRow, block: WorldBlock) -> BlockRow:
        """Returns the row that a block should have, and notes when it, or what goes with it, is not so."""
        right, whole = row._replace(batch_hash=block.action_root, term=block.term, time_ms=block.timestamp_ms), True
        with contextlib.suppress(BlobNotFound, BlobCorrupt):
            receipts = read_receipts(self.world, block)
            right = right._replace(actions=len(receipts), refusals=sum(not item.ok for item in receipts))
            places = self.world.locate_actions(item.action_id for item in receipts)
            # An action that came again was executed before.
            late = (row.height, len(receipts))
            whole = all(places.get(item.action_id, late) <= (row.height, item.position) for item in receipts)
        if (change := block.directory_change) is not None:
            known = {(item.epoch, item.effective_height) for item in self.world.directories()}
            whole = whole and (change.epoch, change.effective_height) in known
        if not whole or right != row:
            self.problems.append(f"the rows of block {row.height} are not what it says")
            self.right_rows.append(right)
        return right

    def _snapshot(self, block: WorldBlock) -> Iterator[BlobRef]:
        """Yields what the snapshot of a block needs, if it is retained."""
        reference, height = block.snapshot_ref, block.height
        # A newer one may still be made: what there is of it stays, and what is not there is not missing.
        is_newer = height > max(self.snapshots, default=0)
        if reference is None or not (is_newer or height in self.snapshots):
            return
        links = [BlobRef(reference, "manifest", height)]
        try:
            manifest = load_manifest(reference, self.world.get)
            links += [BlobRef(chunk.content_hash, "chunk", height) for chunk in manifest.chunks]
        except AgentWorldError:
            self.unread += [] if is_newer else [height]
        yield from (link for link in links if not is_newer or self.world.has(link.blob_hash))

    def examine(self) -> None:
        """Reads every blob, and lists those that are damaged or missing."""
        for name in self.world.damaged():
            self._execute("INSERT INTO temp.wrong (hash, problem) VALUES (?, 'damaged')", bytes.fromhex(name))
        self._execute(_MISSING)

    def findings(self) -> Iterator[Finding]:
        """Yields what ``examine`` has found and nobody has mended; that may be done meanwhile."""
        last = 0
        while rows := self._execute(_FINDINGS, last):
            for _, name, problem, kind, height in rows:
                yield Finding(name.hex(), Problem(problem), kind, height)
            last = rows[-1][0]

    def mend(self, blobs: Mapping[str, bytes]) -> int:
        """Stores those blobs that are damaged or missing, and returns how many that are."""
        query = "DELETE FROM temp.wrong WHERE hash = ?"
        with self.world.raw_connection() as tables:
            wrong = [data for name, data in blobs.items() if tables.execute(query, (bytes.fromhex(name),)).rowcount]
        self.world.put(wrong)
        return len(wrong)

    def choose(self, excess: int | None) -> Amount:
        """Chooses what may go, those first that came first, until it has so many bytes; returns how much that is."""
        self._execute(_GOING)
        if excess is not None:
            self._execute("DELETE FROM temp.going WHERE before >= ?", excess)
        return Amount(*self._execute("SELECT count(*), coalesce(sum(size), 0) FROM temp.going")[0])

    def take(self, count: int) -> list[str]:
        """Returns the next of those that were chosen, at most so many."""
        rows = self._execute("SELECT number, hash FROM temp.going ORDER BY number LIMIT ?", count)
        if rows:
            self._execute("DELETE FROM temp.going WHERE number <= ?", rows[-1][0])
        return [name.hex() for _, name in rows]

    def amount(self, *, unreferenced: bool = False) -> Amount:
        """Returns how much is stored, in all or of what nothing needs."""
        which = "WHERE hash NOT IN (SELECT hash FROM temp.needed)" if unreferenced else ""
        return Amount(*self._execute(f"SELECT count(*), coalesce(sum(size), 0) FROM blobs {which}")[0])  # noqa: S608

    def _execute(self, query: str, *values: object) -> list[Any]:
        with self.world.raw_connection() as tables:
            return tables.execute(query, values).fetchall()
