"""The durable alert queue of a node, including its dead letters, in one SQLite file.

The queue holds one *letter* per alert and sink. Delivery is at least once. An alert is committed, together with the
state of the open alerts, before it is sent, and its letter is deleted only after the sink has accepted it. A crash can
thus cause a duplicate but never a loss. The counters are updated in the same transactions, so
``accepted = delivered + waiting + dead + dropped`` always holds.

A sink has at most one letter per subject (node and alert code). A newer alert takes the place of the older one in the
letter, and the two count as one. A receiver therefore never gets a stale alert after its resolution.

A dead letter stays dead until it is delivered or dropped. A replay only gives it a *turn*, which is a place in the line
for one more attempt. For a dead letter, ``due_ms`` is the time from which its backoff counts, or 0 for ``died_ms``.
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

ALERTS_FILE = "alerts.sqlite"
MAX_ERROR_LENGTH = 1024
MAX_DEAD_LETTERS = 1_000_000
"""Beyond this many dead letters the oldest are dropped, because the world's data needs the disk space."""
OPEN_ALERTS_NOTE, SINK_NAMES_NOTE, REDELIVERY_NOTE, ADVICE_NOTE = "open", "sinks", "record", "advice"
"""The keys of the JSON values that the queue's database stores in addition to the queued alerts.

The values are the unresolved alerts, the names assigned to the sinks, the last redelivery of dead letters, and the
state of the automatic tuning of redelivery.
"""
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
    # A row with a sink counts its current letters by reason (empty for waiting). A row with an empty sink is a
    # cumulative total, such as "delivered".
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
_NEXT_TURN = "(SELECT coalesce(max(turn), 0) + 1 FROM letters WHERE sink = :sink AND turn > 0)"
# The letter keeps its attempts, or an alert that repeats often would never become a dead letter. A dead letter gets a
# turn, so that a resolution or a higher severity does not wait for the backoff of the older alert.
_REPLACE_ALERT = f"""
    UPDATE letters SET alert = :alert, replays = 0, turn = iif(reason = '' OR turn, turn, {_NEXT_TURN})
    WHERE sink = :sink AND ({_SUBJECT}) = (:node, :code)
"""  # noqa: S608
_REPLAY_ORDER = "replays, attempts DESC, died_ms, number"
_ADD_TURNS = (
    "ALTER TABLE letters ADD COLUMN turn INTEGER NOT NULL DEFAULT 0",
    "CREATE INDEX turns ON letters (sink, turn) WHERE turn > 0",
    "DROP INDEX IF EXISTS dead",
    # This index matches the redelivery order, so finding the first candidates is fast however many dead letters exist.
    f"CREATE INDEX dead ON letters (sink, reason, {_REPLAY_ORDER}) WHERE reason <> ''",
    # Releases up to 0.4.0 stored a dead letter as waiting while they replayed it.
    f"UPDATE letters SET reason = '{RETRY_LIMIT}', died_ms = due_ms, turn = number WHERE reason = '' AND replays > 0",  # noqa: S608
)
# Migrate a queue from the first releases, which kept several letters per subject. The open alerts move to a note with a
# new name, because those releases would reject its new fields.
_MIGRATE_TO_ONE_LETTER_PER_SUBJECT = (
    "INSERT OR REPLACE INTO notes SELECT 'open', value FROM notes WHERE name = 'rules'",
    f"CREATE INDEX subjects ON letters (sink, {_SUBJECT})",
    f"DELETE FROM letters WHERE number NOT IN (SELECT max(number) FROM letters GROUP BY sink, {_SUBJECT})",  # noqa: S608
)
# Inserting all alerts in one statement takes half as long as one statement per alert.
_INSERT_LETTERS = """
    INSERT INTO letters (sink, alert, due_ms, reason, died_ms)
    SELECT :sink, value, :now, iif(key < :room, '', :capacity), iif(key < :room, 0, :now) FROM json_each(:alerts)
"""
# An alert is stored as a JSON array of its field values, so new fields may only be added at the end of Alert.
_ALERT_FIELDS = [field.name for field in dataclasses.fields(Alert)]
_SELECT_LETTERS = "SELECT number, sink, alert, attempts, replays, reason, died_ms, error FROM letters"


@dataclass(frozen=True)
class Letter:
    """One alert queued for one sink.

    ``number`` is its id, ``attempts`` counts its failed deliveries, and ``replays`` its redeliveries as a dead letter.
    ``reason`` is empty while the letter is waiting, and otherwise says why it became a dead letter at ``died_ms``.
    """

    number: int
    sink: str
    alert: Alert
    attempts: int
    replays: int
    reason: str
    died_ms: int
    error: str


class AlertQueue(SqliteFile):
    """A node's thread-safe alert queue. Its methods may raise QueueDamaged, StorageFull, StorageFailed or Busy."""

    name = "queue of alerts"
    busy_message = "another process is using the alert queue"
    busy_timeout_seconds = 1.0
    settings = ("journal_mode=WAL",)

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open or create the queue, recovering from failures so that they do not keep the node from running.

        A damaged file is renamed and replaced with an empty queue. If the file is locked or cannot be written, an
        in-memory queue is returned.
        """
        try:
            return cls(path)
        except QueueDamaged as error:
            damaged_path = unused_path(LOCAL_FILES, path, "damaged")
            log.warning("%s; renamed the file to %s and created an empty queue", error, damaged_path.name)
            os.replace(path, damaged_path)
            for suffix in ("-wal", "-shm"):
                path.with_name(path.name + suffix).unlink(missing_ok=True)
            return cls(path)
        except (Busy, StorageFailed, StorageFull) as error:
            log.warning("%s; alerts are kept only in memory until the node restarts", error)
            return cls.in_memory()

    @classmethod
    def in_memory(cls) -> Self:
        """Create a queue in memory, whose content is lost when the process exits."""
        return cls(Path("alerts"), uri="file::memory:")

    def _prepare(self) -> None:
        self._create_or_check(_TABLES, application_id=_APPLICATION_ID)
        if not self._rows("SELECT 1 FROM sqlite_master WHERE name = 'subjects'"):
            with self._transaction() as connection:
                *_, superseded = [
                    connection.execute(statement).rowcount for statement in _MIGRATE_TO_ONE_LETTER_PER_SUBJECT
                ]
                _add_to_counters(connection, {"dropped_for_room": superseded})
        if not self._rows("SELECT 1 FROM sqlite_master WHERE name = 'turns'"):
            with self._transaction() as connection:
                for statement in _ADD_TURNS:
                    connection.execute(statement)

    def _damage_error(self, reason: str) -> QueueDamaged:
        return QueueDamaged(f"cannot read the alert queue: {reason}", field="alerts", value=self._path)

    def read_note(self, name: str) -> Any:
        """Return the JSON value that is stored under a name, or None if there is none."""
        rows = self._rows("SELECT value FROM notes WHERE name = ?", name)
        return json.loads(rows[0][0]) if rows else None

    def write_note(self, name: str, value: Any) -> None:
        """Durably store a JSON value under a name, replacing the previous one."""
        with self._transaction() as connection:
            _put_note(connection, name, value)

    def counters(self) -> Counters:
        """Read the current delivery counters, summed over all sinks."""
        return Counters(
            **dict(self._rows("SELECT iif(name = '', 'waiting', name), sum(value) FROM counters GROUP BY name"))
        )

    # A letter is accepted, and then either delivered or made a dead letter. A dead letter is redelivered or dropped.

    def accept(
        self, alerts: Sequence[Alert], sinks: Collection[str], *, max_waiting: int, now_ms: int, open_alerts: Any = None
    ) -> None:
        """Durably queue each alert for each sink. Store the unresolved ``open_alerts`` in the same transaction.

        An alert replaces any undelivered one with the same node and alert code. This also applies to a sink that is no
        longer in ``sinks``, so that it gets the current state if it is configured again.

        If ``max_waiting`` alerts are already waiting for a sink, new ones become dead letters instead of evicting older
        ones. The limit is per sink, so a long outage of one sink does not affect the others.
        """
        accepted = 0
        with self._transaction() as connection:
            for sink in dict.fromkeys([*sinks, *_sinks_with_letters(connection)]):
                unmatched = [alert for alert in alerts if not _replace_alert(connection, sink, alert)]
                queued = unmatched if sink in sinks else []
                waiting_count = min(_free_capacity(connection, sink, max_waiting), len(queued))
                alerts_json = json.dumps([list(vars(alert).values()) for alert in queued])
                parameters = {
                    "alerts": alerts_json,
                    "now": now_ms,
                    "capacity": CAPACITY,
                    "sink": sink,
                    "room": waiting_count,
                }
                connection.execute(_INSERT_LETTERS, parameters)
                _add_to_counters(
                    connection, {"": waiting_count, CAPACITY: len(queued) - waiting_count, RETRY_LIMIT: 0}, sink=sink
                )
                accepted += len(queued)
            suppressed = sum(alert.suppressed for alert in alerts)
            _add_to_counters(connection, {"accepted": accepted, "suppressed": suppressed})
            _put_note(connection, OPEN_ALERTS_NOTE, open_alerts)
            self._trim_dead_letters(connection)

    def due(self, sink: str, *, now_ms: int, limit: int = 1) -> list[Letter]:
        """Return up to ``limit`` queued alerts of a sink whose next delivery attempt is due, earliest first."""
        query = f"{_SELECT_LETTERS} WHERE reason = '' AND sink = ? AND due_ms <= ? ORDER BY due_ms, number LIMIT ?"
        return [_parse_letter(row) for row in self._rows(query, sink, now_ms, limit)]

    def due_sinks(self, *, now_ms: int) -> list[str]:
        """Return the names of the sinks that have a queued alert whose next delivery attempt is due."""
        query = "SELECT sink FROM letters WHERE reason = '' GROUP BY sink HAVING min(due_ms) <= ?"
        return [sink for (sink,) in self._rows(query, now_ms)]

    def next_replay(self, sink: str) -> Letter | None:
        """Return the dead letter of a sink that has the first turn for an attempt, or None if none has a turn."""
        rows = self._rows(f"{_SELECT_LETTERS} WHERE sink = ? AND turn > 0 ORDER BY turn LIMIT 1", sink)
        return _parse_letter(rows[0]) if rows else None

    def replaying(self) -> dict[str, int]:
        """Return the number of dead letters that have a turn for an attempt, for each sink that has any."""
        return dict(self._rows("SELECT sink, count(*) FROM letters WHERE turn > 0 GROUP BY sink"))

    def failures(self) -> list[tuple[str, str, int]]:
        """Return each sink that has failed letters, one of their errors, and the attempts of the waiting ones."""
        return self._rows(
            "SELECT sink, max(error), sum(iif(reason = '', attempts, 0)) FROM letters WHERE error <> '' GROUP BY sink"
        )

    def clamp_due_times(self, *, now_ms: int, max_delay_ms: int) -> None:
        """Bring forward delivery attempts that are scheduled too late, for example after the clock was set back.

        An alert whose delivery has failed before becomes due within ``max_delay_ms``. All other waiting alerts become
        due immediately.
        """
        latest = "iif(attempts, ?1 + ?2, ?1)"
        query = f"UPDATE letters SET due_ms = {latest} WHERE reason = '' AND due_ms > {latest}"  # noqa: S608
        with self._transaction() as connection:
            connection.execute(query, (now_ms, max_delay_ms))

    def mark_delivered(self, letter: Letter) -> None:
        """Delete a queued alert that its sink has accepted, and count it as delivered.

        If a newer alert has replaced it during the attempt, that alert continues as a new waiting letter.
        """
        with self._transaction() as connection:
            row = connection.execute(f"{_SELECT_LETTERS} WHERE number = ?", (letter.number,)).fetchone()
            if row is None:
                return
            connection.execute("DELETE FROM letters WHERE number = ?", (letter.number,))
            _add_to_counters(connection, {"delivered": 1})
            if (newer := _parse_letter(row).alert) != letter.alert:
                values = (letter.sink, _encode_alert(newer), newer.raised_ms)
                connection.execute("INSERT INTO letters (sink, alert, due_ms) VALUES (?, ?, ?)", values)
                _add_to_counters(connection, {"": 1}, sink=letter.sink)
                _add_to_counters(connection, {"accepted": 1})

    def mark_failed(self, letter: Letter, error: str, *, due_ms: int | None, now_ms: int) -> None:
        """Record a failed delivery of a queued alert, and schedule the next attempt for ``due_ms``.

        If ``due_ms`` is None, the alert becomes or remains a dead letter. A dead letter has then used its turn, unless
        it was replayed again during the attempt.
        """
        if due_ms is None:
            reason, died_ms, due_ms = RETRY_LIMIT, letter.died_ms or now_ms, now_ms
        else:
            reason, died_ms = "", 0
        with self._transaction() as connection:
            changed = connection.execute(
                "UPDATE letters SET attempts = attempts + 1, due_ms = ?, reason = ?, died_ms = ?, error = ?,"
                " turn = iif(replays = ?, 0, turn) WHERE number = ?",
                (due_ms, reason, died_ms, error[:MAX_ERROR_LENGTH], letter.replays, letter.number),
            ).rowcount
            _add_to_counters(connection, {"failed": changed})
            self._trim_dead_letters(connection)

    def give_up(self, sink: str, error: str, *, now_ms: int) -> None:
        """Turn all waiting letters of an unavailable sink into dead letters."""
        query = "UPDATE letters SET reason = ?, died_ms = ?, due_ms = 0, error = ? WHERE sink = ? AND reason = ''"
        with self._transaction() as connection:
            connection.execute(query, (RETRY_LIMIT, now_ms, error[:MAX_ERROR_LENGTH], sink))
            self._trim_dead_letters(connection)

    def end_backoff(self, sink: str) -> None:
        """Make all dead letters of a sink eligible for the next run, by dating their backoff far in the past."""
        query = "UPDATE letters SET due_ms = 1 WHERE sink = ? AND reason = ? AND reason <> '' AND replays > 0"
        with self._transaction() as connection:
            connection.execute(query, (sink, RETRY_LIMIT))

    def redeliver(
        self,
        policy: RedeliveryPolicy,
        record: RedeliveryRecord,
        *,
        sinks: Collection[str],
        interval_ms: int,
        now_ms: int,
    ) -> tuple[int, RedeliveryRecord]:
        """Give one more attempt to the dead letters that ``policy`` selects.

        ``record`` describes the previous redelivery run. Return the number of selected letters and the record of this
        run. The sinks share a run equally, so that the letters of a broken sink cannot fill it.

        An alert that fails again after a redelivery backs off exponentially: it is skipped for twice ``interval_ms``,
        then for four times as long, and so on. Letters that already have a turn are skipped too, and so is a sink that
        is a whole run behind. If ``interval_ms`` is 0, nothing is skipped.
        """
        # A time in the future comes from a wrong clock, so such a letter is eligible too.
        query = f"""
            SELECT replays, -attempts, died_ms, number FROM letters WHERE sink = ?1 AND reason = ?2 AND reason <> ''
            AND (turn = 0 OR ?5 = 0)
            AND (replays = 0 OR ?3 - iif(due_ms, due_ms, died_ms) NOT BETWEEN 0 AND min(?4, ?5 << min(replays, 20)) - 1)
            ORDER BY {_REPLAY_ORDER} LIMIT ?6
        """  # noqa: S608
        if interval_ms:
            replaying = self.replaying()
            sinks = [sink for sink in sinks if replaying.get(sink, 0) < policy.max_per_run]
        with self._transaction() as connection:
            candidates: dict[str, list[tuple[int, ...]]] = {RETRY_LIMIT: [], CAPACITY: []}
            for sink in sinks:
                for reason, letters in candidates.items():
                    values = (sink, reason, now_ms, MAX_REPEAT_INTERVAL_MS, interval_ms, policy.max_per_run + 1)
                    letters.extend((rank, *row) for rank, row in enumerate(connection.execute(query, values)))
            prefer_evicted = record.prefer_capacity_evicted
            chosen, prefer_evicted = choose_letters(
                policy, *map(sorted, candidates.values()), prefer_capacity_evicted=prefer_evicted
            )
            count = len(_give_turns(connection, [number for *_, number in chosen], sinks))
            new_record = dataclasses.replace(record, last_ms=now_ms, prefer_capacity_evicted=prefer_evicted)
            _put_note(connection, REDELIVERY_NOTE, vars(new_record))
        return count, new_record

    def redeliver_by_number(self, numbers: Sequence[int], *, sinks: Collection[str]) -> list[str]:
        """Give one more attempt to these dead letters if their sink is in ``sinks``. Return the sink of each."""
        with self._transaction() as connection:
            return _give_turns(connection, numbers, sinks)

    def drop(self, numbers: Sequence[int]) -> int:
        """Delete the dead letters with these numbers, or all of them if ``numbers`` is empty. Return their count."""
        query = "DELETE FROM letters WHERE reason <> '' AND (?1 = '[]' OR number IN (SELECT value FROM json_each(?1)))"
        with self._transaction() as connection:
            deleted = connection.execute(query, (json.dumps(numbers),)).rowcount
            _add_to_counters(connection, {"dropped_by_request": deleted})
        return deleted

    def dead_letters(self, *, after: int = 0, limit: int = 64) -> list[Letter]:
        """Return up to ``limit`` dead letters whose number is greater than ``after``, in ascending order."""
        query = f"{_SELECT_LETTERS} WHERE reason <> '' AND number > ? ORDER BY number LIMIT ?"
        return [_parse_letter(row) for row in self._rows(query, after, limit)]

    def _trim_dead_letters(self, connection: sqlite3.Connection) -> None:
        """Delete the oldest dead letters in excess of ``MAX_DEAD_LETTERS``."""
        query = "SELECT total(value) FROM counters WHERE name IN (?, ?)"
        excess = int(connection.execute(query, (RETRY_LIMIT, CAPACITY)).fetchone()[0]) - MAX_DEAD_LETTERS
        if excess > 0:
            oldest = "SELECT number FROM letters WHERE reason <> '' ORDER BY number LIMIT ?"
            connection.execute(f"DELETE FROM letters WHERE number IN ({oldest})", (excess,))  # noqa: S608
            _add_to_counters(connection, {"dropped_for_room": excess})


def _sinks_with_letters(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the sinks that have undelivered alerts, whether waiting or dead-lettered."""
    return [sink for (sink,) in connection.execute("SELECT DISTINCT sink FROM counters WHERE sink <> '' AND value > 0")]


def _free_capacity(connection: sqlite3.Connection, sink: str, max_waiting: int) -> int:
    """Return how many more alerts can be queued for a sink before it has ``max_waiting`` waiting ones."""
    row = connection.execute("SELECT value FROM counters WHERE sink = ? AND name = ''", (sink,)).fetchone()
    return max(0, max_waiting - (row[0] if row else 0))


def _encode_alert(alert: Alert) -> str:
    return json.dumps(list(vars(alert).values()))


def _replace_alert(connection: sqlite3.Connection, sink: str, alert: Alert) -> bool:
    """Put an alert into the sink's letter about the same subject, and return whether there is such a letter."""
    parameters = {"sink": sink, "alert": _encode_alert(alert), "node": alert.node_id, "code": alert.code}
    return connection.execute(_REPLACE_ALERT, parameters).rowcount > 0


def _give_turns(connection: sqlite3.Connection, numbers: Sequence[int], sinks: Collection[str]) -> list[str]:
    """Line up the dead letters with these ids (``numbers``) for one attempt, in order. Return the sink of each.

    A dead letter is skipped if its sink is not in ``sinks``.
    """
    rows = connection.execute(
        "SELECT number, sink FROM json_each(?) CROSS JOIN letters ON number = value WHERE reason <> '' ORDER BY key",
        (json.dumps(list(dict.fromkeys(numbers))),),
    )
    letters = [{"number": number, "sink": sink} for number, sink in rows if sink in sinks]
    query = f"UPDATE letters SET replays = replays + 1, turn = {_NEXT_TURN} WHERE number = :number"  # noqa: S608
    connection.executemany(query, letters)
    _add_to_counters(connection, {"replayed": len(letters)})
    return [letter["sink"] for letter in letters]


def _add_to_counters(connection: sqlite3.Connection, changes: Mapping[str, int], *, sink: str = "") -> None:
    """Add the given amounts to a sink's counters or, without a sink, to the cumulative totals."""
    query = (
        "INSERT INTO counters VALUES (?, ?, ?) ON CONFLICT (sink, name) DO UPDATE SET value = value + excluded.value"
    )
    connection.executemany(query, [(sink, name, change) for name, change in changes.items()])


def _put_note(connection: sqlite3.Connection, name: str, value: Any) -> None:
    connection.execute("INSERT OR REPLACE INTO notes VALUES (?, ?)", (name, json.dumps(value)))


def _parse_letter(row: Sequence[Any]) -> Letter:
    number, sink, alert, *rest = row
    return Letter(number, sink, Alert(**dict(zip(_ALERT_FIELDS, json.loads(alert), strict=False))), *rest)
