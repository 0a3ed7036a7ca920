"""The node's audit log: a hash-chained file of JSON lines that is small enough to be kept in memory as well.

An entry is served to clients only once it is on disk. A full disk delays entries, but does not stop the node. A crash
can lose the entries that were still queued. The documents that governance has signed are also in the ledger, so the
node adds the missing entries for them at startup.
"""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.audit import APPLIED, LOG, REFUSED, AuditChain, is_entry, to_line
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_node.storage.errors import typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem, unused_path, write_durably
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)

AUDIT = "audit.jsonl"
MAX_BYTES = 4 * 1024 * 1024
"""When the file would exceed this size, the older half of the entries is dropped. About 5,000 entries remain."""
MAX_QUEUED_ENTRIES = 1024
MAX_REASON_LENGTH = 300
RETRY_SECONDS = 5.0
BURST = 512
REFILL_MS = 600_000
"""The rate limit for each kind of entry: a burst of ``BURST`` entries, and then one every ten minutes.

Without it, a peer could flood the log until the earlier entries are dropped.
"""


class AuditLog:
    """The audit log of one node. Use it only from the event loop.

    ``add`` queues an entry, and never blocks or fails. The ``run`` task writes the queue to disk.
    """

    def __init__(self, data_dir: Path, *, node_id: str, genesis_hash: str, files: FileSystem = LOCAL_FILES):
        """Load the existing log. Nothing is written before ``run`` starts.

        Raises StorageFailed if the file cannot be read.
        """
        self._path = data_dir / AUDIT
        self._node_id = node_id
        self._files = files
        self._lines: list[bytes] = []  # the entries that are on disk
        self._waiting: list[bytes] = []
        # The latest outcome for each subject, oldest first. It is used to drop repeated entries.
        self._last_outcomes: dict[tuple[str, str], str] = {}
        self._chain = AuditChain(genesis_hash)
        # The limiter allows one entry per "second". ``add`` slows its clock, so that such a second lasts REFILL_MS.
        self._limiter = RateLimiter(RateLimit(per_second=1, burst=BURST))
        self._left_out: dict[str, int] = {}
        self._has_queued = asyncio.Event()
        self._write_lock = (
            threading.Lock()
        )  # held by the writing thread, so that ``close`` waits for a write in progress
        self._size = 0
        self._damaged_content = b""
        with typed_errors("reading the audit log", self._path):
            data = b"" if files.size(self._path) is None else files.read(self._path)
        self._load(data)

    @property
    def last_sequence(self) -> int:
        """The sequence number of the newest entry on disk, or 0 if there is none."""
        return self._first_sequence + len(self._lines) - 1

    @property
    def _first_sequence(self) -> int:
        """The sequence number of the oldest retained entry."""
        return self._chain.sequence - len(self._waiting) - len(self._lines) + 1

    def lines(self, after: int, limit: int) -> list[bytes]:
        """Return up to ``limit`` entries with a sequence number above ``after``, each as its encoded line."""
        start = max(0, after + 1 - self._first_sequence)
        return self._lines[start : start + limit]

    def add(
        self, kind: str, about: Mapping[str, str | int], outcome: str, *, reason: str = "", asked_by: str = ""
    ) -> None:
        """Queue an audit entry for writing, unless it only repeats the latest outcome for the same subject.

        ``kind`` is the type of the event, and ``about`` identifies its subject. Two refusals count as the same outcome
        only if ``reason`` starts with the same error code.

        An entry that exceeds the rate limit or the size of the queue is dropped. The ``left_out`` field of the next
        entry of its kind counts the dropped entries.
        """
        subject, outcome_key = _subject_key(kind, about), _outcome_key(outcome, reason)
        if self._last_outcomes.get(subject) == outcome_key:
            return
        # Applied changes are signed by governance and are rare. Peers can cause all other entries as often as they
        # like, so those are rate-limited.
        is_allowed = outcome == APPLIED or self._limiter.take(kind, now_ms=unix_ms() * 1000 // REFILL_MS) > 0
        if not is_allowed or len(self._waiting) >= MAX_QUEUED_ENTRIES:
            self._left_out[kind] = self._left_out.get(kind, 0) + 1
            return
        self._remember_outcome(subject, outcome_key)
        entry = self._chain.add(
            {
                "time_ms": unix_ms(),
                "node_id": self._node_id,
                "kind": kind,
                "about": dict(about),
                "asked_by": asked_by,
                "outcome": outcome,
                "reason": reason[:MAX_REASON_LENGTH],
                "left_out": self._left_out.pop(kind, 0),
            }
        )
        self._waiting.append(to_line(entry))
        self._has_queued.set()

    async def run(self) -> None:
        """Write queued entries to disk until the task is canceled. A failed write is retried after a delay."""
        reported = False
        while True:
            await self._has_queued.wait()
            self._has_queued.clear()
            try:
                self._finish_write(*await asyncio.to_thread(self._write, list(self._waiting)))
                reported = False
            except OSError as error:
                level = logging.DEBUG if reported else logging.ERROR
                log.log(level, "failed to write the audit log, will retry: %s", error)
                reported = True
                self._has_queued.set()
                await asyncio.sleep(RETRY_SECONDS)

    def close(self) -> None:
        """Write the entries that are still queued. A failure is logged, not raised."""
        try:
            self._finish_write(*self._write(list(self._waiting)))
        except OSError as error:
            log.warning("failed to write %d entries to the audit log: %s", len(self._waiting), error)

    def _load(self, data: bytes) -> None:
        """Load the file's entries up to the first one that breaks the hash chain.

        The next write truncates the rest. If the rest contains complete entries, a copy of the whole file is saved
        first.
        """
        problem = ""
        for line in data.split(b"\n")[:-1]:
            try:
                entry = self._chain.verify_next(line)
            except AgentWorldError as error:
                problem = str(error)
                break
            self._lines.append(line)
            self._size += len(line) + 1
            self._remember_outcome(
                _subject_key(entry["kind"], entry["about"]), _outcome_key(entry["outcome"], entry["reason"])
            )
        rest = data[self._size :]
        if not rest:
            return
        reason = f"truncated {len(rest)} bytes of an incomplete write"
        if any(map(is_entry, rest.split(b"\n"))):
            # A crash can only tear the last write. Complete entries after the invalid one mean that the file was
            # damaged or edited, so it is kept as evidence.
            self._damaged_content = data
            reason = f"the next entry is invalid, so the file is kept as {AUDIT}.damaged-N: {problem}"
        log.warning("%s, after entry %d: %s", self._path, self._chain.sequence, reason)
        self.add(LOG, {"sequence": self._chain.sequence}, "cut", reason=reason)

    def _remember_outcome(self, subject: tuple[str, str], outcome_key: str) -> None:
        """Record the latest outcome for a subject, and make that subject the last one to be evicted."""
        self._last_outcomes.pop(subject, None)
        self._last_outcomes[subject] = outcome_key

    def _write(self, waiting: list[bytes]) -> tuple[list[bytes], int, int]:
        """Write entries to disk, and return the file's lines, its size in bytes, and the number of new entries.

        This is idempotent, because the in-memory log only advances when the caller passes the result to
        ``_finish_write``.
        """
        with self._write_lock:
            if self._damaged_content:
                self._replace_file(unused_path(self._files, self._path, "damaged"), self._damaged_content)
                self._damaged_content = b""
            if not waiting:
                return self._lines, self._size, 0
            lines, data = self._lines + waiting, _join_lines(waiting)
            too_long = self._size + len(data) > MAX_BYTES
            if too_long:
                lines = lines[len(lines) // 2 :]
            if too_long or self._size == 0:
                data = _join_lines(lines)
                self._replace_file(self._path, data)
                return lines, len(data), len(waiting)
            file = self._files.open(self._path)
            try:
                file.truncate(self._size)  # an earlier write may have failed halfway
                file.write_at(self._size, data)
                file.sync()
            finally:
                file.close()
            return lines, self._size + len(data), len(waiting)

    def _finish_write(self, lines: list[bytes], size: int, count: int) -> None:
        """Update the in-memory log after ``count`` queued entries have reached the disk."""
        self._lines, self._size = lines, size
        del self._waiting[:count]
        self._last_outcomes = dict(list(self._last_outcomes.items())[-len(lines) - len(self._waiting) :])

    def _replace_file(self, path: Path, data: bytes) -> None:
        write_durably(self._files, path, data, temporary=self._path.with_name(f"{AUDIT}.new"))


def _subject_key(kind: str, about: Mapping[str, Any]) -> tuple[str, str]:
    """Return the key under which audit entries about the same subject are deduplicated."""
    return kind, json.dumps(about, sort_keys=True)


def _outcome_key(outcome: str, reason: str) -> str:
    """Return the outcome that is compared to detect a repeated entry. For a refusal, it includes the reason code.

    The code is the part of ``reason`` before the first colon. Without it, an attacker could first send a document
    without signatures, and that refusal would hide a later attempt to sign the document with a revoked key.
    """
    return f"{outcome} {reason.partition(':')[0]}" if outcome == REFUSED else outcome


def _join_lines(lines: list[bytes]) -> bytes:
    return b"".join(line + b"\n" for line in lines)
