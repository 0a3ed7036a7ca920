"""Audit log in the data folder: one file of lines, hash-chained, small enough to be kept in memory as well.

An entry is served only once it is on the disk. A full disk delays entries and stops nothing. After a crash the ledger
still has what governance has signed, so the node adds what the log lacks of it at its start.
"""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from agentworld_client.util.clock import unix_ms
from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.audit import APPLIED, LOG, REFUSED, AuditChain, is_entry, to_line
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_node.storage.errors import typed_errors
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem, free_name, put_durably

log = logging.getLogger(__name__)

AUDIT = "audit.jsonl"
MAX_BYTES = 4 * 1024 * 1024
"""At this size the older half goes: some 5,000 entries stay."""
MAX_WAITING = 1024
MAX_REASON = 300
RETRY_SECONDS = 5.0
BURST = 512
REFILL_MS = 600_000
"""Peers can cause a burst of entries of a kind, and then one in ten minutes: they cannot push others out."""


class AuditLog:
    """The log of one node. ``add`` never waits and never fails; ``run`` writes. All of it belongs to the event loop."""

    def __init__(self, folder: Path, *, node_id: str, genesis_hash: str, files: FileSystem = LOCAL_FILES):
        """Reads the log; raises StorageFailed when the disk refuses that. Nothing is written before ``run``."""
        self._path = folder / AUDIT
        self._node_id = node_id
        self._files = files
        self._lines: list[bytes] = []  # on the disk
        self._waiting: list[bytes] = []
        self._said: dict[tuple[str, str], str] = {}
        self._chain = AuditChain(genesis_hash)
        # The limiter counts in thousandths of what it calls a second.
        self._limiter = RateLimiter(RateLimit(per_second=1, burst=BURST))
        self._left_out: dict[str, int] = {}
        self._news = asyncio.Event()
        self._writing = threading.Lock()  # held by the thread that writes, for which closing waits
        self._size = 0
        self._damaged = b""
        with typed_errors("reading the audit log", self._path):
            data = b"" if files.size(self._path) is None else files.read(self._path)
        self._take(data)

    @property
    def last_sequence(self) -> int:
        """The number of the newest entry that is on the disk, 0 before the first."""
        return self._first + len(self._lines) - 1

    @property
    def _first(self) -> int:
        """The number of the oldest entry that is kept."""
        return self._chain.sequence - len(self._waiting) - len(self._lines) + 1

    def lines(self, after: int, limit: int) -> list[bytes]:
        """Returns entries behind a sequence number, each as its line."""
        start = max(0, after + 1 - self._first)
        return self._lines[start : start + limit]

    def add(
        self, kind: str, about: Mapping[str, str | int], outcome: str, *, reason: str = "", asked_by: str = ""
    ) -> None:
        """Adds an entry, unless the last one about the same thing has the same outcome; see ``_result``."""
        subject, result = _subject(kind, about), _result(outcome, reason)
        if self._said.get(subject) == result:
            return
        # What governance has signed is rare. All else peers can cause as often as they like.
        taken = outcome == APPLIED or self._limiter.take(kind, now_ms=unix_ms() * 1000 // REFILL_MS) > 0
        if not taken or len(self._waiting) >= MAX_WAITING:
            self._left_out[kind] = self._left_out.get(kind, 0) + 1
            return
        self._note(subject, result)
        entry = self._chain.add(
            {
                "time_ms": unix_ms(),
                "node_id": self._node_id,
                "kind": kind,
                "about": dict(about),
                "asked_by": asked_by,
                "outcome": outcome,
                "reason": reason[:MAX_REASON],
                "left_out": self._left_out.pop(kind, 0),
            }
        )
        self._waiting.append(to_line(entry))
        self._news.set()

    async def run(self) -> None:
        """Writes what is added until it is cancelled; while the disk refuses, it tries again."""
        reported = False
        while True:
            await self._news.wait()
            self._news.clear()
            try:
                self._written(*await asyncio.to_thread(self._write, list(self._waiting)))
                reported = False
            except OSError as error:
                level = logging.DEBUG if reported else logging.ERROR
                log.log(level, "the audit log cannot be written, waiting: %s", error)
                reported = True
                self._news.set()
                await asyncio.sleep(RETRY_SECONDS)

    def close(self) -> None:
        """Writes what waits; a failure is only reported."""
        try:
            self._written(*self._write(list(self._waiting)))
        except OSError as error:
            log.warning("%d entries of the audit log could not be written: %s", len(self._waiting), error)

    def _take(self, data: bytes) -> None:
        """Takes the entries of the file as far as they form a chain; what is behind them goes with the next write."""
        problem = ""
        for line in data.split(b"\n")[:-1]:
            try:
                entry = self._chain.verify_next(line)
            except AgentWorldError as error:
                problem = str(error)
                break
            self._lines.append(line)
            self._size += len(line) + 1
            self._note(_subject(entry["kind"], entry["about"]), _result(entry["outcome"], entry["reason"]))
        rest = data[self._size :]
        if not rest:
            return
        reason = f"{len(rest)} bytes of a write that was never finished are cut"
        if any(map(is_entry, rest.split(b"\n"))):
            # No crash leaves that: what follows a damaged entry was written later.
            self._damaged = data
            reason = f"the next entry does not fit, and the file is kept as {AUDIT}.damaged-N: {problem}"
        log.warning("%s, after entry %d: %s", self._path, self._chain.sequence, reason)
        self.add(LOG, {"sequence": self._chain.sequence}, "cut", reason=reason)

    def _note(self, subject: tuple[str, str], result: str) -> None:
        self._said.pop(subject, None)
        self._said[subject] = result

    def _write(self, waiting: list[bytes]) -> tuple[list[bytes], int, int]:
        """Returns what ``_written`` notes when the entries are on the disk; doing it again gives the same result."""
        with self._writing:
            if self._damaged:
                self._put(free_name(self._files, self._path, "damaged"), self._damaged)
                self._damaged = b""
            if not waiting:
                return self._lines, self._size, 0
            lines, data = self._lines + waiting, _joined(waiting)
            too_long = self._size + len(data) > MAX_BYTES
            if too_long:
                lines = lines[len(lines) // 2 :]
            if too_long or self._size == 0:
                data = _joined(lines)
                self._put(self._path, data)
                return lines, len(data), len(waiting)
            file = self._files.open(self._path)
            try:
                file.truncate(self._size)  # an earlier write may have failed half-way
                file.write_at(self._size, data)
                file.sync()
            finally:
                file.close()
            return lines, self._size + len(data), len(waiting)

    def _written(self, lines: list[bytes], size: int, count: int) -> None:
        self._lines, self._size = lines, size
        del self._waiting[:count]
        self._said = dict(list(self._said.items())[-len(lines) - len(self._waiting) :])

    def _put(self, path: Path, data: bytes) -> None:
        put_durably(self._files, path, data, temporary=self._path.with_name(f"{AUDIT}.new"))


def _subject(kind: str, about: Mapping[str, Any]) -> tuple[str, str]:
    """Returns by what entries about the same thing are known."""
    return kind, json.dumps(about, sort_keys=True)


def _result(outcome: str, reason: str) -> str:
    """Returns the outcome, of a refusal with the word that its reason begins with.

    Whoever sends a document without signatures first must not hide that somebody signs it with a revoked key later.
    """
    return f"{outcome} {reason.partition(':')[0]}" if outcome == REFUSED else outcome


def _joined(lines: list[bytes]) -> bytes:
    return b"".join(line + b"\n" for line in lines)
