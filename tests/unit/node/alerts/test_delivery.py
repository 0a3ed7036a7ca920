"""Alert delivery is at least once and independent per sink, and survives receiver, disk and clock failures."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from agentworld_core.alerts.rules import EVENT_ALERT_LIFETIME_MS, WARN, Finding
from agentworld_core.manifests.delivery_spec import (
    AlertsSpec,
    DeliverySpec,
    LocalSink,
    RevocationSpec,
    SinkSpec,
    WebSink,
)
from agentworld_core.planning.node_config import LeaseConfig, NodeSettings
from agentworld_node.alerts import delivery as module
from agentworld_node.alerts.delivery import AlertDelivery
from agentworld_node.alerts.queue import AlertQueue, Letter
from agentworld_node.storage.errors import StorageFull
from tests.unit.node.material import settings_of
from tests.unit.node.rig import background_tasks
from tests.waiting import eventually

pytestmark = pytest.mark.quick


QUICK: dict[str, Any] = {"backoff_ms": 100, "max_backoff_ms": 100, "max_attempts": 3, "timeout_ms": 120_000}


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "POLL_INTERVAL_SECONDS", 0.01)


class Faults:
    """A stub for a node's current findings and the alert settings of its World."""

    def __init__(self, *urls: str, log: bool = False) -> None:
        self.codes: list[str] = []
        self.found_ms = 0
        self.settings = settings_of()
        self.say(*urls, log=log)

    def say(self, *urls: str, log: bool = False, **delivery: Any) -> None:
        hooks = tuple(SinkSpec(webhook=WebSink(url=url)) for url in urls)
        local = (SinkSpec(log=LocalSink()),) if log else ()
        self.follow(DeliverySpec(sinks=hooks + local, **{**QUICK, **delivery}), suppress_window_ms=86_400_000)

    def follow(self, delivery: DeliverySpec, **alerts: Any) -> None:
        revocation = RevocationSpec(alerts=AlertsSpec(**alerts), delivery=delivery)
        self.settings.content = NodeSettings(revocation=revocation)

    def find(self, _spec: RevocationSpec, _told: object) -> list[Finding]:
        said: dict[str, Any] = {"node_id": "v0", "severity": WARN, "message": "wrong", "found_ms": self.found_ms}
        return [Finding(code=code, **said) for code in self.codes]


@asynccontextmanager
async def delivering(faults: Faults, queue: AlertQueue) -> AsyncIterator[AlertDelivery]:
    """Run alert delivery for the duration of the context, then stop it cleanly and close the queue."""
    found = AlertDelivery(
        world_id="aurora",
        queue=queue,
        find=faults.find,
        settings=faults.settings,
        lease=LeaseConfig(),
        jitter=lambda: 1.0,
    )
    with queue:
        async with background_tasks() as tasks:
            found.start(tasks)
            yield found


def settled(delivery: AlertDelivery, accepted: int) -> Callable[[], bool]:
    return lambda: delivery.counters.accepted == accepted and not delivery.counters.waiting


async def test_each_finding_is_sent_once_to_each_sink(receiver, caplog):
    faults = Faults(receiver.url, log=True)
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        faults.codes = ["one", "two"]
        await eventually(settled(delivery, 4))
    assert (delivery.counters.delivered, sorted(receiver.taken())) == (4, ["one", "two"])
    assert sum("alert one" in message and "v0" in message for message in caplog.messages) == 1
    assert {(last.node_id, last.code) for last in delivery.state().last} == {("v0", "one"), ("v0", "two")}


async def test_unreachable_sink_blocks_no_other_sink_and_gets_its_alerts_later(receiver, tmp_path, text_snapshot):
    faults = Faults("http://127.0.0.1:1/hook", log=True)
    faults.say("http://127.0.0.1:1/hook", log=True, max_attempts=100)
    async with delivering(faults, AlertQueue.open(tmp_path / "q")) as delivery:
        faults.codes = ["one", "two", "three"]
        await eventually(lambda: delivery.counters.delivered == 3 and delivery.counters.failed > 3)
        errors = {sink.name: sink.error for sink in delivery.state().sinks}
        assert errors["log"] == ""
        assert errors["webhook"] == text_snapshot
    # The node restarts with another URL. The alerts are still open, so they are not raised again.
    faults.say(receiver.url, log=True)
    async with delivering(faults, AlertQueue.open(tmp_path / "q")) as delivery:
        await eventually(settled(delivery, 6))
        assert {sink.error for sink in delivery.state().sinks} == {""}
    assert sorted(receiver.taken()) == ["one", "three", "two"]


async def test_open_alert_is_resent_to_alertmanager_until_it_is_resolved(receiver, monkeypatch):
    monkeypatch.setattr(module, "REFRESH_INTERVAL_SECONDS", 0.01)
    faults = Faults(log=True)
    alertmanager = SinkSpec(alertmanager=WebSink(url=receiver.url))
    sinks = (*faults.settings.content.revocation.delivery.sinks, alertmanager)
    faults.follow(DeliverySpec(sinks=sinks), suppress_window_ms=1)
    faults.codes, faults.found_ms = ["one"], 5
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        # Refreshes may start before the queue has recorded the delivery to both sinks.
        await eventually(lambda: len(receiver.requests) > 5 and delivery.counters.delivered >= 2)
        assert (delivery.counters.accepted, delivery.counters.delivered) == (2, 2), "reminders count for nothing"
        faults.codes = []
        await eventually(settled(delivery, 4))
        assert any(b"endsAt" in body for _, _, body in receiver.requests)


async def test_event_alert_is_resent_to_alertmanager_until_its_lifetime_ends(receiver, monkeypatch):
    monkeypatch.setattr(module, "REFRESH_INTERVAL_SECONDS", 0.01)
    clock = {"ms": 1_800_000_000_000}
    monkeypatch.setattr(module, "unix_ms", lambda: clock["ms"])
    faults = Faults(log=True)
    faults.follow(DeliverySpec(sinks=(SinkSpec(alertmanager=WebSink(url=receiver.url)),)))
    faults.codes = ["double_vote"]
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        await eventually(lambda: len(receiver.requests) > 3 and delivery.counters.delivered)
        ends = {json.loads(body)[0]["endsAt"] for _, _, body in receiver.requests}
        assert ends == {"2027-01-22T08:00:00.000+00:00"}, "a week after it was found"
        faults.codes, faults.found_ms = ["lasting"], 5
        await eventually(lambda: b"lasting" in receiver.requests[-1][2])
        clock["ms"] += EVENT_ALERT_LIFETIME_MS
        count = len(receiver.requests)
        await eventually(lambda: len(receiver.requests) > count + 5)
        assert not any(b"double_vote" in body for _, _, body in receiver.requests[count + 3 :])


async def test_rejected_alert_becomes_a_dead_letter_without_blocking_others(receiver):
    faults = Faults(receiver.url)
    receiver.refused = ("bad",)
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        faults.codes = ["bad", "good"]
        await eventually(settled(delivery, 2))
        (letter,) = delivery.queue.dead_letters()
    assert (letter.alert.code, letter.attempts, letter.reason) == ("bad", 3, "retry_limit_exceeded")
    assert "HTTP 400" in letter.error
    assert receiver.taken().count("good") == 1


async def test_retry_after_header_delays_all_alerts_for_that_sink(receiver):
    faults = Faults(receiver.url, log=True)
    receiver.answer = {"status": 429, "headers": {"Retry-After": "3600"}}
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        faults.codes = ["one", "two", "three"]
        await eventually(lambda: delivery.counters.failed == 1 and delivery.counters.delivered == 3)
        await eventually(lambda: delivery.counters.dead == 3)
    assert len(receiver.requests) == 1


async def test_alert_is_sent_even_if_it_cannot_be_stored(receiver, monkeypatch, caplog, text_snapshot):
    def full(*_: object, **__: object) -> None:
        raise StorageFull("no room")

    faults = Faults(receiver.url)
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        monkeypatch.setattr(delivery.queue, "accept", full)
        faults.codes = ["disk_full"]
        await eventually(lambda: receiver.requests)
        monkeypatch.undo()
        monkeypatch.setattr(module, "POLL_INTERVAL_SECONDS", 0.01)
        faults.codes = ["disk_full", "other"]
        await eventually(settled(delivery, 1))
    assert receiver.taken() == ["disk_full", "other"]
    assert [message for message in caplog.messages if "no room" in message] == text_snapshot
    assert caplog.text.count("no room") == 1


async def test_alert_is_not_resent_while_its_delivery_cannot_be_recorded(receiver, monkeypatch, caplog):
    tries = []

    def full(letter: Letter) -> None:
        tries.append(1)
        if len(tries) < 5:
            raise StorageFull("no room")
        note(letter)

    faults = Faults(receiver.url)
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        note = delivery.queue.mark_delivered
        monkeypatch.setattr(delivery.queue, "mark_delivered", full)
        faults.codes = ["one"]
        await eventually(settled(delivery, 1))
    assert caplog.text.count("no room") == 1
    assert receiver.taken() == ["one"]


async def test_clock_set_back_does_not_delay_retries(receiver, monkeypatch):
    clock = {"ms": 10_000_000_000}
    monkeypatch.setattr(module, "unix_ms", lambda: clock["ms"])
    faults = Faults(receiver.url)
    receiver.answer = {"status": 500}
    async with delivering(faults, AlertQueue.in_memory()) as delivery:
        faults.codes = ["one"]
        await eventually(lambda: delivery.counters.failed == 1)
        receiver.answer = {}
        clock["ms"] -= 3_600_000
        await eventually(lambda: delivery.queue.due_sinks(now_ms=clock["ms"] + 100))
        clock["ms"] += 100
        await eventually(settled(delivery, 1))
    assert delivery.counters.delivered == 1


async def test_pending_alerts_reach_their_sink_after_another_sink_is_removed(receiver, tmp_path, text_snapshot):
    faults, pager = Faults(), f"{receiver.url}/pager"
    faults.say("http://127.0.0.1:1/chat", pager, max_attempts=100)
    receiver.answer = {"status": 503}
    async with delivering(faults, AlertQueue.open(tmp_path / "q")) as delivery:
        faults.codes = ["one"]
        await eventually(lambda: delivery.counters.failed > 1)
    faults.say(pager, max_attempts=100)
    receiver.answer = {}
    async with delivering(faults, AlertQueue.open(tmp_path / "q")) as delivery:
        await eventually(lambda: (delivery.counters.delivered, delivery.counters.dead) == (1, 1))
        (letter,) = delivery.queue.dead_letters()
        assert letter.sink == "webhook"
        assert letter.error == text_snapshot
        assert [sink.name for sink in delivery.state().sinks] == ["webhook-2"]
        faults.codes = ["one", "two"]
        await eventually(lambda: delivery.counters.delivered == 2)
    assert {path for path, _, _ in receiver.requests} == {"/pager"}
