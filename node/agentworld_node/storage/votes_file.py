"""The vote database (``votes.sqlite``): the votes and proposals that this validator has signed.

A message is sent only after it is stored here, so that a validator that restarts never signs a conflicting one. The
database is a separate file, so that damage to the world database does not affect it.

A message is needed until its height is committed. The newest height is always kept: if the node's blocks end before it,
the node has lost blocks, and must not vote again at heights at which it may already have signed.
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
"""The kinds of the rows that record whether this database holds everything that the validator has signed.

These rows have height 0, which no vote has.
"""

_WAL_HEADER_BYTES, _FRAME_HEADER_BYTES = 32, 24  # header sizes in SQLite's WAL format, in bytes
# The last byte of the WAL's magic number, if the checksums use little-endian words.
_LITTLE_ENDIAN = 0x82
_CHECKSUM = Struct(">II")


class SignedMessage(NamedTuple):
    """An encoded message that this validator has signed for a height. ``kind`` is ``vote`` or ``proposal``."""

    height: int
    kind: str
    message: bytes


class VotesFile(SqliteFile):
    """The database of the votes and proposals that a validator has signed. Opening it checks the whole file.

    Methods raise VotesMissing if the file is damaged, and otherwise StorageFull, StorageFailed or Busy.
    """

    name = "votes"
    busy_message = "another process is using the vote database"
    busy_timeout_seconds = 5.0
    settings = ("journal_mode=WAL",)

    def _prepare(self) -> None:
        version = self._create_or_check([_TABLE], application_id=_APPLICATION_ID, version=FORMAT)
        if version > FORMAT:
            raise NewerFormat("the vote database", version, known=FORMAT, field=str(self._path))
        self._run_integrity_check()

    def _damage_error(self, reason: str) -> VotesMissing:
        return VotesMissing(self._path, reason)

    def put(self, *signed: SignedMessage) -> None:
        """Store signed messages durably, and delete all messages from before the previous height."""
        with self._transaction() as connection:
            connection.executemany("INSERT INTO signed (height, kind, message) VALUES (?, ?, ?)", signed)
            # A validator that votes at a height has committed the previous one, so older messages are obsolete. Votes
            # that it signs during vote recovery do not make the record complete, so that marker is kept.
            connection.execute(
                "DELETE FROM signed WHERE height < ? AND kind != ?", (signed[-1].height - 1, _INCOMPLETE)
            )

    def mark(self, *, is_complete: bool, height: int) -> None:
        """Record whether this database holds everything that the validator has signed.

        It is marked as incomplete while the validator recovers lost votes from the other members, and afterwards as
        complete from ``height`` on.
        """
        marker = SignedMessage(0, _COMPLETE if is_complete else _INCOMPLETE, height.to_bytes(8, "big"))
        with self._transaction() as connection:
            connection.execute("DELETE FROM signed WHERE kind = ?", (_INCOMPLETE,))
            connection.execute("INSERT INTO signed (height, kind, message) VALUES (?, ?, ?)", marker)

    def above(self, height: int) -> list[SignedMessage]:
        """Return the stored messages for heights above ``height``, in the order in which they were stored."""
        rows = self._rows("SELECT height, kind, message FROM signed WHERE height > ? ORDER BY number", height)
        return [SignedMessage(*row) for row in rows]

    @property
    def highest(self) -> int:
        """The greatest height for which a message was signed, or 0 if there is none."""
        ((height,),) = self._rows("SELECT COALESCE(MAX(height), 0) FROM signed")
        return int(height)

    def record(self) -> VoteRecord:
        """Return the range of heights of the stored votes, and whether none of the validator's votes can be missing.

        Votes may be missing if the database is empty, or if ``mark`` has flagged it as incomplete.
        """
        ((lowest,),) = self._rows("SELECT COALESCE(MIN(height), 0) FROM signed WHERE height > 0")
        kinds = {kind for (kind,) in self._rows("SELECT DISTINCT kind FROM signed")}
        markers = self._rows("SELECT message FROM signed WHERE kind = ?", _COMPLETE)
        return VoteRecord(
            is_complete=bool(kinds) and _INCOMPLETE not in kinds,
            first_height=int(lowest),
            last_height=self.highest,
            recovered_at=max((int.from_bytes(height, "big") for (height,) in markers), default=0),
        )


def check_wal(path: Path) -> None:
    """Raise VotesMissing if the WAL of the vote database is damaged before its last transaction.

    SQLite treats everything after an invalid frame as a write that a power failure has interrupted, and silently drops
    it. Here each transaction is synced before the next one starts, so only the last one can be torn. If SQLite would
    drop more than one, it would drop votes that were already sent.

    No process may write to the database during the check.
    """
    wal = path.with_name(path.name + "-wal")
    data = wal.read_bytes() if wal.exists() else b""
    page_size = int.from_bytes(data[8:12], "big")
    salt = data[16:24]
    previous_checksum = data[24:_WAL_HEADER_BYTES]
    words = Struct("<II" if data[3:4] == bytes([_LITTLE_ENDIAN]) else ">II")
    frame_bytes = _FRAME_HEADER_BYTES + page_size
    is_damaged = False
    dropped_commits = 0
    # A partial frame at the end is a torn write, and is ignored.
    for offset in range(_WAL_HEADER_BYTES, len(data) - frame_bytes + 1, frame_bytes):
        header = data[offset : offset + _FRAME_HEADER_BYTES]
        page = data[offset + _FRAME_HEADER_BYTES : offset + frame_bytes]
        is_current = header[8:16] == salt  # otherwise the frame is left over from before the WAL was reset
        if not is_damaged:
            is_damaged = not is_current or _frame_checksum(header[:8] + page, previous_checksum, words) != header[16:]
        previous_checksum = header[16:]
        is_commit = any(header[4:8])  # this field is nonzero only in the last frame of a transaction
        if is_damaged and is_current and is_commit:
            dropped_commits += 1
    if dropped_commits > 1:
        raise VotesMissing(path, f"{wal.name} is damaged")


def _frame_checksum(data: bytes, previous_checksum: bytes, words: Struct) -> bytes:
    """Return SQLite's checksum of a WAL frame, which continues from the checksum of the previous frame."""
    first, second = _CHECKSUM.unpack(previous_checksum)
    for even_word, odd_word in words.iter_unpack(data):
        first = (first + even_word + second) & 0xFFFFFFFF
        second = (second + odd_word + first) & 0xFFFFFFFF
    return _CHECKSUM.pack(first, second)
