"""What a validator has signed, in an SQLite file of its own, so that damage to the world file does not touch it.

A vote is sent only when it is here. It is needed until its height is committed, and the newest height for good: a node
whose blocks end before it has lost some, and must not vote again on what it may have signed.
"""

from __future__ import annotations

from pathlib import Path
from struct import Struct
from typing import NamedTuple

from agentworld_core.consensus.events import VoteRecord
from agentworld_core.errors import NewerFormat
from agentworld_node.storage.errors import VotesMissing
from agentworld_node.storage.sqlite_file import SqliteFile

FORMAT = 1
_APPLICATION_ID = 0x61775632
_TABLE = """
CREATE TABLE signed (number INTEGER PRIMARY KEY, height INTEGER NOT NULL, kind TEXT NOT NULL, message BLOB NOT NULL)
"""
VOTE, PROPOSAL = "vote", "proposal"
_COMPLETE, _INCOMPLETE = "complete", "incomplete"
"""Kinds of the marker rows. They have height 0, so older releases ignore them."""

_LOG_HEADER, _FRAME_HEADER = 32, 24  # bytes in a log of SQLite
_LITTLE_ENDIAN = 0x82
_SUMS = Struct(">II")


class Signed(NamedTuple):
    """A signed message about a height, of the kind ``vote`` or ``proposal``."""

    height: int
    kind: str
    message: bytes


class VotesFile(SqliteFile):
    """The file of one node, which is read whole when it is opened.

    Raises VotesMissing, StorageFull, StorageFailed or Busy when the file does.
    """

    name = "votes"
    busy = "another process uses the votes"
    patience_seconds = 5.0
    settings = ("journal_mode=WAL",)

    def _prepare(self) -> None:
        version = self._create_or_check([_TABLE], application_id=_APPLICATION_ID, version=FORMAT)
        if version > FORMAT:
            raise NewerFormat("the file of votes", version, known=FORMAT, field=str(self._path))
        self._check_whole()

    def _damaged(self, reason: str) -> VotesMissing:
        return VotesMissing(self._path, reason)

    def put(self, *signed: Signed) -> None:
        """Makes signed messages durable, and forgets those about heights that are committed and not the newest."""
        with self._transaction() as connection:
            connection.executemany("INSERT INTO signed (height, kind, message) VALUES (?, ?, ?)", signed)
            # Whoever votes on a height has committed the one before it.
            # The votes that it signs during its recovery do not make the record complete, so that marker stays.
            connection.execute(
                "DELETE FROM signed WHERE height < ? AND kind != ?", (signed[-1].height - 1, _INCOMPLETE)
            )

    def mark(self, *, is_complete: bool, height: int) -> None:
        """Store that the record is incomplete, or that it is complete from this height on."""
        marker = Signed(0, _COMPLETE if is_complete else _INCOMPLETE, height.to_bytes(8, "big"))
        with self._transaction() as connection:
            connection.execute("DELETE FROM signed WHERE kind = ?", (_INCOMPLETE,))
            connection.execute("INSERT INTO signed (height, kind, message) VALUES (?, ?, ?)", marker)

    def above(self, height: int) -> list[Signed]:
        """Returns what was signed about greater heights, in order."""
        rows = self._rows("SELECT height, kind, message FROM signed WHERE height > ? ORDER BY number", height)
        return [Signed(*row) for row in rows]

    @property
    def highest(self) -> int:
        """The greatest height about which anything was signed, 0 before the first."""
        ((height,),) = self._rows("SELECT COALESCE(MAX(height), 0) FROM signed")
        return int(height)

    def record(self) -> VoteRecord:
        """Return the extent of the record. It is incomplete if it is empty or marked so."""
        ((lowest,),) = self._rows("SELECT COALESCE(MIN(height), 0) FROM signed WHERE height > 0")
        kinds = {kind for (kind,) in self._rows("SELECT DISTINCT kind FROM signed")}
        markers = self._rows("SELECT message FROM signed WHERE kind = ?", _COMPLETE)
        return VoteRecord(
            is_complete=bool(kinds) and _INCOMPLETE not in kinds,
            first_height=int(lowest),
            last_height=self.highest,
            recovered_at=max((int.from_bytes(height, "big") for (height,) in markers), default=0),
        )


def check_log(path: Path) -> None:
    """Raises VotesMissing when the log of this file, which nobody writes into, is damaged before later transactions.

    SQLite takes all behind the damage for what a power cut has left unfinished, and passes over it. But each of these
    transactions was on the disk before the next one began, so only the last one can be unfinished.
    """
    log = path.with_name(path.name + "-wal")
    data = log.read_bytes() if log.exists() else b""
    page_size, mark, known = int.from_bytes(data[8:12], "big"), data[16:24], data[24:_LOG_HEADER]
    words = Struct("<II" if data[3:4] == bytes([_LITTLE_ENDIAN]) else ">II")
    is_damaged, passed_over, length = False, 0, _FRAME_HEADER + page_size
    for at in range(_LOG_HEADER, len(data) - length + 1, length):  # a part of a frame is the end of the last write
        header, page = data[at : at + _FRAME_HEADER], data[at + _FRAME_HEADER : at + length]
        is_ours = header[8:16] == mark  # else it is older than the beginning of the log
        is_damaged = is_damaged or not is_ours or _sum(header[:8] + page, known, words) != header[16:]
        known = header[16:]
        passed_over += is_damaged and is_ours and any(header[4:8])  # the last page of a transaction
    if passed_over > 1:
        raise VotesMissing(path, f"{log.name} is damaged")


def _sum(data: bytes, before: bytes, words: Struct) -> bytes:
    """Returns the checksum of a frame, which goes on from that of the one before."""
    first, second = _SUMS.unpack(before)
    for one, other in words.iter_unpack(data):
        first = (first + one + second) & 0xFFFFFFFF
        second = (second + other + first) & 0xFFFFFFFF
    return _SUMS.pack(first, second)
