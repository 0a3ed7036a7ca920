"""Durable queue of alerts: what waits for which sink, and the dead letters, in one SQLite file.

An alert is accepted together with what the rules know afterwards, in one transaction; it is sent only then, and leaves
the queue only when its sink has taken it. So a crash may send it twice and never loses it. The counters move in the
same transaction, which makes ``accepted = delivered + waiting + dead + dropped`` true at any moment.

A sink has one letter about each subject: a newer alert takes the place of the one that waits or is dead, and both count
as one. So nobody hears that something is wrong after hearing that it is over.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import sqlite3
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from agentworld_core.alerts.delivery import CAPACITY, RETRY_LIMIT, Counters
from agentworld_core.alerts.redelivery import RedeliveryPolicy, RedeliveryRecord, choose_letters
from agentworld_core.alerts.rules import MAX_REPEAT_INTERVAL_MS, Alert
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Busy
from agentworld_node.storage.errors import QueueDamaged, StorageFailed, StorageFull
from agentworld_node.storage.filesystem import LOCAL_FILES, unused_path
from agentworld_node.storage.sqlite_file import SqliteFile

log = logging.getLogger(__name__)

ALERTS = "alerts.sqlite"
MAX_DEAD = 1_000_000
"""Beyond it the oldest letter is dropped: the disk belongs to the world."""
RULES, SINKS, RECORD, ADVICE = "open", "sinks", "record", "advice"
"""Notes: what the rules know, whose names the sinks have, the latest redelivery, and what the advisor makes of it."""
_APPLICATION_ID = 0x61774131
_TABLES = (
    """CREATE TABLE letters (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        sink TEXT NOT NULL,
        alert TEXT NOT NULL,
        attempts INTEGER NOT NULL DEFAULT 0,
        replays INTEGER NOT NULL DEFAULT 0,
        reason TEXT NOT NULL DEFAULT '',
        died_ms INTEGER NOT NULL DEFAULT 0,
        error TEXT NOT NULL DEFAULT '',
        due_ms INTEGER NOT NULL
    )""",
    "CREATE INDEX waiting ON letters (sink, due_ms, number) WHERE reason = ''",
    # The order of redelivery: whatever the number of dead letters, the first ones are found at once.
    "CREATE INDEX dead ON letters (sink, reason, attempts DESC, died_ms, number) WHERE reason <> ''",
    # By sink and reason, how many letters there are now; without a sink, what has become of all others.
    "CREATE TABLE counters (sink TEXT, name TEXT, value INTEGER, PRIMARY KEY (sink, name)) WITHOUT ROWID",
    """CREATE TRIGGER went AFTER DELETE ON letters BEGIN
        UPDATE counters SET value = value - 1 WHERE sink = OLD.sink AND name = OLD.reason;
    END""",
    """CREATE TRIGGER changed AFTER UPDATE OF reason ON letters WHEN NEW.reason <> OLD.reason BEGIN
        UPDATE counters SET value = value + (name = NEW.reason) - (name = OLD.reason) WHERE sink = NEW.sink;
    END""",
    "CREATE TABLE notes (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID",
)
_SUBJECT = "json_extract(alert, '$[1]'), json_extract(alert, '$[2]')"
_REPLACE = f"DELETE FROM letters WHERE sink = ? AND ({_SUBJECT}) = (?, ?)"  # noqa: S608
# The first releases kept several letters about one subject. Their note has another name, since they refuse new fields.
_ONE_FOR_EACH = (
    "INSERT OR REPLACE INTO notes SELECT 'open', value FROM notes WHERE name = 'rules'",
    f"CREATE INDEX subjects ON letters (sink, {_SUBJECT})",
    f"DELETE FROM letters WHERE number NOT IN (SELECT max(number) FROM letters GROUP BY sink, {_SUBJECT})",  # noqa: S608
)
# One statement for all alerts takes half of the time of one for each.
_ACCEPT = """
    INSERT INTO letters (sink, alert, due_ms, reason, died_ms)
    SELECT :sink, value, :now, iif(key < :room, '', :capacity), iif(key < :room, 0, :now) FROM json_each(:alerts)
"""
# Alerts are stored without the names of their fields, of which new ones can only be the last.
_ALERT = [field.name for field in dataclasses.fields(Alert)]
_LETTER = "SELECT number, sink, alert, attempts, replays, reason, died_ms, error FROM letters"


@dataclass(frozen=True)
class Letter:
    """One alert for one sink; ``reason`` says why it is dead, and is empty while it waits."""

    number: int
    sink: str
    alert: Alert
    attempts: int
    replays: int
    reason: str
    died_ms: int
    error: str


class AlertQueue(SqliteFile):
    """The queue of one node, for several threads. Raises QueueDamaged, StorageFull, StorageFailed or Busy."""

    name = "queue of alerts"
    busy_message = "another process uses the queue of alerts"
    busy_timeout_seconds = 1.0
    settings = ("journal_mode=WAL",)

    @classmethod
    def open(cls, path: Path) -> Self:
        """Opens or creates the queue. A damaged one is set aside: a node that cannot report must run all the same."""
        try:
            return cls(path)
        except QueueDamaged as error:
            kept = unused_path(LOCAL_FILES, path, "damaged")
            log.warning("%s; it is kept as %s, and an empty one takes its place", error, kept.name)
            os.replace(path, kept)
            for suffix in ("-wal", "-shm"):
                path.with_name(path.name + suffix).unlink(missing_ok=True)
            return cls(path)
        except (Busy, StorageFailed, StorageFull) as error:
            log.warning("%s; until the next start alerts are kept in memory", error)
            return cls.in_memory()

    @classmethod
    def in_memory(cls) -> Self:
        """Returns a queue that ends with the process."""
        return cls(Path("alerts"), uri="file::memory:")

    def _prepare(self) -> None:
        self._create_or_check(_TABLES, application_id=_APPLICATION_ID)
        if not self._rows("SELECT 1 FROM sqlite_master WHERE name = 'subjects'"):
            with self._transaction() as connection:
                *_, older = [connection.execute(statement).rowcount for statement in _ONE_FOR_EACH]
                _count(connection, {"dropped_for_room": older})

    def _damage_error(self, reason: str) -> QueueDamaged:
        return QueueDamaged(f"the queue of alerts cannot be read: {reason}", field="alerts", value=self._path)

    def note(self, name: str) -> Any:
        """Returns what was noted under a name, None when nothing was."""
        rows = self._rows("SELECT value FROM notes WHERE name = ?", name)
        return json.loads(rows[0][0]) if rows else None

    def keep(self, name: str, value: Any) -> None:
        """Notes something; durable when it returns."""
        with self._transaction() as connection:
            _put_note(connection, name, value)

    def counters(self) -> Counters:
        """Returns the counters as they are now."""
        return Counters(
            **dict(self._rows("SELECT iif(name = '', 'waiting', name), sum(value) FROM counters GROUP BY name"))
        )

    # The life of a letter: accepted, then delivered or dead, and from there dropped or sent again.

    def accept(
        self, alerts: Sequence[Alert], sinks: Collection[str], *, max_waiting: int, now_ms: int, rules: Any = None
    ) -> None:
        """Takes alerts for all sinks, and what the rules know after them; durable when it returns.

        Each takes the place of what a sink has not taken about the same subject, also of one that the World names no
        more: should it come back, it hears how things are now.
        What does not fit beside ``max_waiting`` letters of its sink becomes a dead letter: the newest, which push out
        no other. So a sink that is away for long takes no room from the others.
        """
        accepted = 0
        with self._transaction() as connection:
            for sink in dict.fromkeys([*sinks, *_having_letters(connection)]):
                replaced = [connection.execute(_REPLACE, (sink, *alert.subject)).rowcount for alert in alerts]
                told = [alert for alert, count in zip(alerts, replaced, strict=True) if count or sink in sinks]
                fits = min(_room(connection, sink, max_waiting), len(told))
                texts = json.dumps([list(vars(alert).values()) for alert in told])
                given = {"alerts": texts, "now": now_ms, "capacity": CAPACITY, "sink": sink, "room": fits}
                connection.execute(_ACCEPT, given)
                _count(connection, {"": fits, CAPACITY: len(told) - fits, RETRY_LIMIT: 0}, sink=sink)
                accepted += len(told) - sum(replaced)
            suppressed = sum(alert.suppressed for alert in alerts)
            _count(connection, {"accepted": accepted, "suppressed": suppressed})
            _put_note(connection, RULES, rules)
            self._bound(connection)

    def due(self, sink: str, *, now_ms: int, limit: int = 1) -> list[Letter]:
        """Returns the letters of a sink that are to be sent now, the longest due first."""
        query = f"{_LETTER} WHERE reason = '' AND sink = ? AND due_ms <= ? ORDER BY due_ms, number LIMIT ?"
        return [_letter(row) for row in self._rows(query, sink, now_ms, limit)]

    def due_sinks(self, *, now_ms: int) -> list[str]:
        """Returns the sinks that have letters to be sent now."""
        query = "SELECT sink FROM letters WHERE reason = '' GROUP BY sink HAVING min(due_ms) <= ?"
        return [sink for (sink,) in self._rows(query, now_ms)]

    def hurry(self, *, now_ms: int, longest_ms: int) -> None:
        """Makes no letter wait longer than that, and none that has not failed, whatever the clock was before."""
        latest = "iif(attempts, ?1 + ?2, ?1)"
        query = f"UPDATE letters SET due_ms = {latest} WHERE reason = '' AND due_ms > {latest}"  # noqa: S608
        with self._transaction() as connection:
            connection.execute(query, (now_ms, longest_ms))

    def delivered(self, letter: Letter) -> None:
        """Removes a letter that its sink has taken."""
        with self._transaction() as connection:
            gone = connection.execute("DELETE FROM letters WHERE number = ?", (letter.number,)).rowcount
            _count(connection, {"delivered": gone})

    def failed(self, letter: Letter, error: str, *, due_ms: int | None, now_ms: int) -> None:
        """Notes a failed attempt; without a next one the letter is dead."""
        reason, died_ms = ("", 0) if due_ms is not None else (RETRY_LIMIT, now_ms)
        with self._transaction() as connection:
            changed = connection.execute(
                "UPDATE letters SET attempts = attempts + 1, due_ms = ?, reason = ?, died_ms = ?, error = ?"
                " WHERE number = ? AND reason = ''",
                (due_ms or 0, reason, died_ms, error[:1024], letter.number),
            ).rowcount
            _count(connection, {"failed": changed})
            self._bound(connection)

    def redeliver(
        self,
        policy: RedeliveryPolicy,
        record: RedeliveryRecord,
        *,
        sinks: Collection[str],
        max_waiting: int,
        interval_ms: int,
        now_ms: int,
    ) -> tuple[int, RedeliveryRecord]:
        """Puts dead letters back into the queue as it is their turn; returns how many, and the record of this run.

        Each sink gets only what fits beside ``max_waiting`` letters. A letter that was sent again in vain stays dead
        for two intervals, then for four, and so on.
        """
        query = (
            "SELECT -attempts, died_ms, number FROM letters WHERE sink = ? AND reason = ? AND reason <> ''"
            # One that died in the future has known a wrong clock.
            " AND (replays = 0 OR ? - died_ms NOT BETWEEN 0 AND min(?, ? << min(replays, 20)) - 1)"
            " ORDER BY attempts DESC, died_ms, number LIMIT ?"
        )
        with self._transaction() as connection:
            found: dict[str, list[tuple[int, int, int]]] = {RETRY_LIMIT: [], CAPACITY: []}
            for sink in sinks:
                # Half of the room is for each reason, since the choice between them comes only then.
                most = min(policy.max_per_run + 1, (_room(connection, sink, max_waiting) + 1) // 2)
                for reason, letters in found.items():
                    values = (sink, reason, now_ms, MAX_REPEAT_INTERVAL_MS, interval_ms, most)
                    letters.extend(connection.execute(query, values))
            turn = record.prefer_capacity_evicted
            chosen, turn = choose_letters(policy, *map(sorted, found.values()), prefer_capacity_evicted=turn)
            count = _revive(connection, [number for _, _, number in chosen], sinks, now_ms)
            after = dataclasses.replace(record, last_ms=now_ms, prefer_capacity_evicted=turn)
            _put_note(connection, RECORD, vars(after))
        return count, after

    def redeliver_these(self, numbers: Sequence[int], *, sinks: Collection[str], now_ms: int) -> int:
        """Puts the dead letters of these numbers for these sinks back into the queue, and returns how many."""
        with self._transaction() as connection:
            return _revive(connection, numbers, sinks, now_ms)

    def drop(self, numbers: Sequence[int]) -> int:
        """Deletes the dead letters of these numbers, or without any all of them, and returns how many there were."""
        query = "DELETE FROM letters WHERE reason <> '' AND (?1 = '[]' OR number IN (SELECT value FROM json_each(?1)))"
        with self._transaction() as connection:
            gone = connection.execute(query, (json.dumps(numbers),)).rowcount
            _count(connection, {"dropped_by_request": gone})
        return gone

    def letters(self, *, after: int = 0, limit: int = 64) -> list[Letter]:
        """Returns dead letters by number, behind one."""
        query = f"{_LETTER} WHERE reason <> '' AND number > ? ORDER BY number LIMIT ?"
        return [_letter(row) for row in self._rows(query, after, limit)]

    def _bound(self, connection: sqlite3.Connection) -> None:
        """Drops the oldest dead letters beyond the limit."""
        query = "SELECT total(value) FROM counters WHERE name IN (?, ?)"
        too_many = int(connection.execute(query, (RETRY_LIMIT, CAPACITY)).fetchone()[0]) - MAX_DEAD
        if too_many > 0:
            oldest = "SELECT number FROM letters WHERE reason <> '' ORDER BY number LIMIT ?"
            connection.execute(f"DELETE FROM letters WHERE number IN ({oldest})", (too_many,))  # noqa: S608
            _count(connection, {"dropped_for_room": too_many})


def _having_letters(connection: sqlite3.Connection) -> list[str]:
    """Returns the sinks for which letters wait or are dead."""
    return [sink for (sink,) in connection.execute("SELECT DISTINCT sink FROM counters WHERE sink <> '' AND value > 0")]


def _room(connection: sqlite3.Connection, sink: str, max_waiting: int) -> int:
    """Returns how many more letters may wait for a sink."""
    row = connection.execute("SELECT value FROM counters WHERE sink = ? AND name = ''", (sink,)).fetchone()
    return max(0, max_waiting - (row[0] if row else 0))


def _revive(connection: sqlite3.Connection, numbers: Sequence[int], sinks: Collection[str], now_ms: int) -> int:
    # A letter that kept its attempts would be dead again at once, without having been sent.
    count = connection.execute(
        "UPDATE letters SET reason = '', attempts = 0, died_ms = 0, due_ms = ?, replays = replays + 1"
        " WHERE reason <> '' AND number IN (SELECT value FROM json_each(?))"
        " AND sink IN (SELECT value FROM json_each(?))",
        (now_ms, json.dumps(numbers), json.dumps(list(sinks))),
    ).rowcount
    _count(connection, {"replayed": count})
    return count


def _count(connection: sqlite3.Connection, changes: Mapping[str, int], *, sink: str = "") -> None:
    put = "INSERT INTO counters VALUES (?, ?, ?) ON CONFLICT (sink, name) DO UPDATE SET value = value + excluded.value"
    connection.executemany(put, [(sink, name, change) for name, change in changes.items()])


def _put_note(connection: sqlite3.Connection, name: str, value: Any) -> None:
    connection.execute("INSERT OR REPLACE INTO notes VALUES (?, ?)", (name, json.dumps(value)))


def _letter(row: Sequence[Any]) -> Letter:
    number, sink, alert, *rest = row
    return Letter(number, sink, Alert(**dict(zip(_ALERT, json.loads(alert), strict=False))), *rest)
