"""The alert queue loses no accepted alert, and its counters account for every one of them."""

import dataclasses
import itertools

import pytest

from agentworld_core.alerts.redelivery import RedeliveryPolicy, RedeliveryRecord
from agentworld_node.alerts import queue as module
from agentworld_node.alerts.queue import AlertQueue
from tests.unit.node.alerts.test_service import alerts


def replay(queue, count, *, sinks=("log", "away", "back"), interval_ms=0, now_ms=9):
    policy, record = RedeliveryPolicy(max_per_run=count, max_streak=3), RedeliveryRecord(term=7)
    return queue.redeliver(policy, record, sinks=sinks, interval_ms=interval_ms, now_ms=now_ms)


def deliver_replays(queue, sink="log"):
    """Deliver the dead letters that have a turn, and return them in order."""
    letters = []
    while letter := queue.next_replay(sink):
        letters.append(letter)
        queue.mark_delivered(letter)
    return letters


def conserved(queue):
    now = queue.counters()
    assert now.attempted == now.delivered + now.failed
    return now.accepted == now.delivered + now.waiting + now.dead + now.dropped


@pytest.fixture
def queue():
    with AlertQueue.in_memory() as opened:
        yield opened


def test_alert_is_queued_per_sink_until_delivered(queue):
    queue.accept(alerts(2), ["log", "webhook"], max_waiting=10, now_ms=5)
    first, second = queue.due("log", now_ms=5, limit=9)
    assert (first.alert, second.alert) == tuple(alerts(2))
    for letter in (first, second, first):
        queue.mark_delivered(letter)
    assert queue.due("log", now_ms=5) == []
    assert len(queue.due("webhook", now_ms=5, limit=9)) == 2
    assert (queue.counters().accepted, queue.counters().delivered, queue.counters().waiting) == (4, 2, 2)


def test_newest_alerts_become_dead_letters_when_the_queue_is_full(queue):
    queue.accept(alerts(3), ["log"], max_waiting=2, now_ms=5)
    assert [letter.alert.code for letter in queue.due("log", now_ms=5, limit=9)] == ["code_0", "code_1"]
    (letter,) = queue.dead_letters()
    assert (letter.alert.code, letter.reason, letter.attempts) == ("code_2", "capacity_evicted", 0)
    assert conserved(queue)


def test_failed_alert_waits_for_its_retry_and_becomes_a_dead_letter_after_the_last(queue):
    queue.accept(alerts(1), ["log"], max_waiting=2, now_ms=5)
    (letter,) = queue.due("log", now_ms=5)
    queue.mark_failed(letter, "no answer", due_ms=100, now_ms=6)
    assert queue.due("log", now_ms=99) == []
    assert (queue.due_sinks(now_ms=99), queue.due_sinks(now_ms=100)) == ([], ["log"])
    (letter,) = queue.due("log", now_ms=100)
    queue.mark_failed(letter, "no answer", due_ms=None, now_ms=101)
    (dead,) = queue.dead_letters()
    assert (dead.reason, dead.attempts, dead.error, dead.died_ms) == ("retry_limit_exceeded", 2, "no answer", 101)
    assert queue.due_sinks(now_ms=2**50) == []
    assert conserved(queue)


def test_due_times_far_in_the_future_are_clamped(queue):
    queue.accept(alerts(2), ["log"], max_waiting=2, now_ms=9000)
    failed, new = queue.due("log", now_ms=9000, limit=2)
    queue.mark_failed(failed, "no answer", due_ms=9500, now_ms=9000)
    queue.clamp_due_times(now_ms=100, max_delay_ms=300)
    assert [letter.number for letter in queue.due("log", now_ms=100, limit=2)] == [new.number], "it has not failed"
    assert queue.due("log", now_ms=399, limit=2) == [new]
    assert len(queue.due("log", now_ms=400, limit=2)) == 2


def test_replay_is_one_attempt_during_which_the_letter_stays_dead(queue):
    queue.accept(alerts(1), ["log"], max_waiting=2, now_ms=5)
    queue.mark_failed(queue.due("log", now_ms=5)[0], "no answer", due_ms=None, now_ms=6)
    count, record = replay(queue, 5, now_ms=50)
    assert (count, record.last_ms, record.term) == (1, 50, 7)
    assert queue.read_note(module.REDELIVERY_NOTE) == vars(record)
    assert queue.dead_letters() == [queue.next_replay("log")]
    assert queue.due("log", now_ms=50) == []
    queue.mark_failed(queue.next_replay("log"), "no answer", due_ms=None, now_ms=51)
    (letter,) = queue.dead_letters()
    assert (letter.attempts, letter.replays, letter.died_ms, queue.replaying()) == (2, 1, 6, {})
    assert conserved(queue)


def test_redelivery_orders_by_attempts_then_age_and_takes_evicted_letters_last(queue):
    queue.accept(alerts(3), ["log"], max_waiting=3, now_ms=5)
    queue.accept(alerts(1, 3), ["log"], max_waiting=0, now_ms=1000)
    once, thrice, later = queue.due("log", now_ms=5, limit=3)
    for died_ms, letter, attempts in ((2000, once, 1), (1500, thrice, 3), (2500, later, 1)):
        for left in reversed(range(attempts)):
            queue.mark_failed(letter, "no answer", due_ms=5 if left else None, now_ms=died_ms)
    replay(queue, 9, now_ms=9000)
    order = [letter.number for letter in deliver_replays(queue)]
    assert order == [thrice.number, once.number, later.number, 4]


def test_only_dead_letters_can_be_replayed_or_dropped(queue):
    queue.accept(alerts(4), ["log"], max_waiting=1, now_ms=5)
    (waiting,), dead = queue.due("log", now_ms=5), queue.dead_letters()
    assert queue.redeliver_by_number([waiting.number, dead[0].number, 99], sinks=["log"]) == ["log"]
    assert queue.drop([waiting.number, dead[1].number, 99]) == 1
    assert queue.drop([]) == 2
    assert queue.drop([]) == 0
    assert (queue.counters().waiting, queue.counters().dropped, queue.replaying()) == (1, 3, {})
    assert conserved(queue)


def test_oldest_dead_letter_is_dropped_above_the_limit(queue, monkeypatch):
    monkeypatch.setattr(module, "MAX_DEAD_LETTERS", 2)
    queue.accept(alerts(4), ["log"], max_waiting=1, now_ms=5)
    assert [letter.alert.code for letter in queue.dead_letters()] == ["code_2", "code_3"]
    assert queue.counters().dropped_for_room == 1
    assert conserved(queue)


def test_the_queue_survives_a_restart(tmp_path):
    path = tmp_path / "alerts.sqlite"
    with AlertQueue.open(path) as queue:
        queue.accept(alerts(3), ["log"], max_waiting=2, now_ms=5, open_alerts=[1])
        replay(queue, 1)
    with AlertQueue.open(path) as queue:
        assert queue.replaying() == {"log": 1}
        assert queue.read_note(module.OPEN_ALERTS_NOTE) == [1]
        assert queue.read_note("nothing") is None
        assert (queue.counters().waiting, queue.counters().dead) == (2, 1)


def test_corrupt_queue_file_is_set_aside_and_replaced_by_an_empty_one(tmp_path, caplog):
    path = tmp_path / "alerts.sqlite"
    path.write_bytes(b"no database at all" * 100)
    with AlertQueue.open(path) as queue:
        assert queue.counters().accepted == 0
    assert (tmp_path / "alerts.sqlite.damaged-1").read_bytes().startswith(b"no database")
    assert "alerts.sqlite.damaged-1" in caplog.text


def test_redelivery_and_due_queries_use_an_index(queue):
    queries = []
    queue._connection.set_trace_callback(queries.append)
    queue.accept(alerts(3), ["log"], max_waiting=1, now_ms=5)
    replay(queue, 1, sinks=["log"])
    queue.due("log", now_ms=9)
    queue.next_replay("log")
    queue._connection.set_trace_callback(None)
    reads = [query for query in queries if query.lstrip().startswith("SELECT") and "LIMIT" in query]
    plans = [" ".join(row[3] for row in queue._connection.execute(f"EXPLAIN QUERY PLAN {query}")) for query in reads]
    assert len(plans) == 4
    assert all("USING" in plan and "TEMP B-TREE" not in plan for plan in plans), plans


def test_attempts_are_counted_per_alert_for_a_flaky_sink(queue):
    """The sink has room for three alerts, with two attempts each and a 100 ms backoff. A failure ends the step."""

    def step(now_ms, new, *, fails):
        queue.accept(new, ["hook"], max_waiting=3, now_ms=now_ms)
        while letters := queue.due("hook", now_ms=now_ms):
            if fails:
                due_ms = now_ms + 100 if letters[0].attempts + 1 < 2 else None
                queue.mark_failed(letters[0], "no answer", due_ms=due_ms, now_ms=now_ms)
                break
            queue.mark_delivered(letters[0])
        assert conserved(queue)
        waiting = sorted(queue.due("hook", now_ms=2**50, limit=9), key=lambda letter: letter.number)
        return [(letter.alert.code[5:], letter.attempts) for letter in waiting]

    a, b, c, d, e, f, g = ([alert] for alert in alerts(7))
    assert step(1000, a + b, fails=True) == [("0", 1), ("1", 0)]
    assert step(1050, c, fails=False) == [("0", 1)], "a waits for its time, and nobody waits for a"
    assert step(1100, d, fails=True) == [("3", 0)], "a has had its attempts"
    assert step(1200, e + f + g, fails=True) == [("3", 1), ("4", 0), ("5", 0)], "g found no room"
    dead = [(letter.alert.code[5:], letter.reason) for letter in queue.dead_letters()]
    assert dead == [("0", "retry_limit_exceeded"), ("6", "capacity_evicted")]


def test_unreachable_sink_does_not_use_the_capacity_of_other_sinks(queue):
    for start in (0, 2):
        queue.accept(alerts(2, start), ["away", "log"], max_waiting=2, now_ms=5)
        for letter in queue.due("log", now_ms=5, limit=9):
            queue.mark_delivered(letter)
    queue.accept(alerts(1, 4), ["back"], max_waiting=0, now_ms=6)
    now = queue.counters()
    assert (now.delivered, now.waiting, now.capacity_evicted) == (4, 2, 3)
    assert replay(queue, 2)[0] == 2
    assert queue.replaying() == {"away": 1, "back": 1}, "the sinks share a run"
    assert conserved(queue)


def test_queue_falls_back_to_memory_if_its_file_cannot_be_opened(tmp_path, caplog, text_snapshot):
    with AlertQueue.open(tmp_path / "missing" / "alerts.sqlite") as queue:
        queue.accept(alerts(1), ["log"], max_waiting=2, now_ms=5)
        assert queue.counters().waiting == 1
    assert caplog.messages[-1].rpartition("; ")[2] == text_snapshot


@pytest.mark.parametrize("is_dead", [False, True])
def test_newer_alert_replaces_an_undelivered_one_with_the_same_subject(queue, is_dead):
    (stalled,), (other,) = alerts(1), alerts(1, 1)
    queue.accept([stalled, other], ["taken", "away"], max_waiting=2, now_ms=5)
    for letter in queue.due("taken", now_ms=5, limit=9):
        queue.mark_delivered(letter)
    queue.mark_failed(queue.due("away", now_ms=5)[0], "no answer", due_ms=None if is_dead else 90, now_ms=6)
    over = dataclasses.replace(stalled, raised_ms=50, resolved=True, until_ms=40)
    queue.accept([over], ["taken", "away"], max_waiting=2, now_ms=50)
    assert queue.counters().dead == int(is_dead)
    letters = queue.due("away", now_ms=99, limit=9) + deliver_replays(queue, "away")
    assert [(letter.alert, letter.attempts) for letter in letters] == [(other, 0), (over, 1)]
    assert [letter.alert for letter in queue.due("taken", now_ms=99, limit=9)] == [over]
    assert (queue.counters().accepted, queue.counters().dropped) == (5, 0)
    assert conserved(queue)


def test_delivery_of_a_replaced_alert_leaves_the_newer_one_queued(queue):
    (alert,) = alerts(1)
    queue.accept([alert], ["log"], max_waiting=2, now_ms=5)
    (on_its_way,) = queue.due("log", now_ms=5)
    queue.accept([dataclasses.replace(alert, raised_ms=9)], ["log"], max_waiting=2, now_ms=9)
    queue.mark_delivered(on_its_way)
    assert [letter.alert.raised_ms for letter in queue.due("log", now_ms=9)] == [9]
    assert conserved(queue)


def test_redelivery_backs_off_exponentially_up_to_a_limit(queue):
    queue.accept(alerts(1), ["log"], max_waiting=1, now_ms=0)
    minute, replayed = 60_000, []
    for now in range(24 * 60):
        for letter in filter(None, [*queue.due("log", now_ms=now * minute), queue.next_replay("log")]):
            queue.mark_failed(letter, "too slow", due_ms=None, now_ms=now * minute)
        replayed += [now] * replay(queue, 9, interval_ms=minute, now_ms=now * minute)[0]
    pauses = [later - earlier for earlier, later in itertools.pairwise(replayed)]
    assert pauses == [3, 5, 9, 17, 33, 65, 129, 241, 241, 241, 241], "the letter dies a minute after each replay"
    assert replay(queue, 9, interval_ms=minute, now_ms=0)[0] == 1, "a clock that was set back holds up nothing"


def test_dead_letters_of_a_removed_sink_are_not_redelivered(queue):
    queue.accept(alerts(1), ["gone", "log"], max_waiting=0, now_ms=5)
    assert replay(queue, 9, sinks=["log"])[0] == 1
    deliver_replays(queue)
    (left,) = queue.dead_letters()
    assert queue.redeliver_by_number([left.number], sinks=["log"]) == []
    assert queue.drop([left.number]) == 1


def test_restored_sink_gets_the_latest_version_of_its_pending_alerts(queue):
    (stalled,), (full,) = alerts(1), alerts(1, 1)
    queue.accept([stalled, full], ["gone", "log"], max_waiting=9, now_ms=5)
    dead, on_its_way = queue.due("gone", now_ms=5, limit=9)
    queue.mark_failed(dead, "the World has no such sink any more", due_ms=None, now_ms=6)
    over, again, new = (
        dataclasses.replace(stalled, raised_ms=50, resolved=True),
        dataclasses.replace(full, raised_ms=50),
        alerts(1, 2)[0],
    )
    queue.accept([over, again, new], ["log"], max_waiting=9, now_ms=50)
    queue.mark_delivered(on_its_way)
    replay(queue, 9, sinks=["gone", "log"], now_ms=99)
    assert [letter.alert for letter in deliver_replays(queue, "gone") + queue.due("gone", now_ms=99, limit=9)] == [
        over,
        again,
    ]
    assert [letter.alert for letter in queue.due("log", now_ms=99, limit=9)] == [over, again, new]
    assert conserved(queue)


def test_letters_that_keep_failing_do_not_fill_every_run(queue):
    queue.accept(alerts(3), ["log"], max_waiting=9, now_ms=5)
    queue.give_up("log", "no answer", now_ms=6)
    order = []
    for _ in range(6):
        replay(queue, 1)
        order.append(queue.next_replay("log"))
        queue.mark_failed(order[-1], "no answer", due_ms=None, now_ms=9)
    assert [letter.number for letter in order] == [1, 2, 3, 1, 2, 3]


def test_scheduled_runs_do_not_pile_up_behind_a_slow_sink(queue):
    queue.accept(alerts(9), ["log"], max_waiting=0, now_ms=5)
    assert [replay(queue, 2, interval_ms=1, now_ms=now_ms)[0] for now_ms in (100, 200)] == [2, 0]


def test_letter_that_an_older_release_was_replaying_is_a_dead_letter_with_a_turn(tmp_path, monkeypatch):
    with monkeypatch.context() as older:
        older.setattr(module, "_ADD_TURNS", ())
        older.setattr(module, "_replace_alert", lambda *_: False)
        with AlertQueue.open(tmp_path / "q") as queue:
            queue.accept(alerts(2), ["log"], max_waiting=9, now_ms=5)
            with queue._transaction() as connection:
                connection.execute("UPDATE letters SET replays = 1 WHERE number = 2")
    with AlertQueue.open(tmp_path / "q") as queue:
        assert (queue.counters().waiting, queue.counters().dead) == (1, 1)
        assert [letter.number for letter in deliver_replays(queue)] == [2]
        assert conserved(queue)
