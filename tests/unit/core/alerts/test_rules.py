"""Tests for the rules that raise, repeat, suppress and resolve alerts."""

import dataclasses

from agentworld_core.alerts.rules import (
    CRITICAL,
    EVENT_ALERT_LIFETIME_MS,
    WARN,
    Finding,
    comparison_findings,
    raise_alerts,
)
from agentworld_core.manifests.delivery_spec import AlertsSpec

FULL = Finding(node_id="a", code="disk_full", severity=WARN, message="full", found_ms=1)


def step(found, known, now_ms, window_ms=300):
    return raise_alerts(found, known, world_id="aurora", now_ms=now_ms, window_ms=window_ms)


def found_again(finding):
    return dataclasses.replace(finding, found_ms=finding.found_ms + 1)


def comparison(**members):
    return comparison_findings("a", 1000, AlertsSpec(), **{"rejected": [], "diverged": [], **members})


def test_revocation_comparison_lists_critical_findings_first(text_snapshot):
    found = comparison(diverged=["b", "c"], rejected=["d"], silent=["e"])
    assert [(item.severity, item.code, item.node_id) for item in found] == [
        (CRITICAL, "reconcile_rejected", "d"),
        (WARN, "reconcile_diverged", "b"),
        (WARN, "reconcile_diverged", "c"),
        (WARN, "reconcile_silent", "e"),
    ]
    assert [item.message for item in found] == text_snapshot


def test_counts_below_the_thresholds_produce_no_findings():
    spec = AlertsSpec(warn_diverged=2, critical_rejected=2)
    assert comparison_findings("a", 1000, spec, rejected=["b"], diverged=["c"]) == []
    assert comparison() == []


def test_duplicate_alerts_within_a_window_are_suppressed_and_counted():
    found = comparison(diverged=["b"], rejected=["d"])
    first, known = step(found, {}, 1000)
    second, known = step([dataclasses.replace(item, found_ms=1100) for item in found], known, 1100)
    third, _ = step(found, known, 1400)
    assert [len(first), len(second), len(third)] == [2, 0, 2]
    assert [alert.suppressed for alert in third] == [1, 1]


def test_zero_window_suppresses_no_alerts():
    _, known = step([FULL], {}, 1000, window_ms=0)
    for now in (1000, 9000, 9000):
        found = dataclasses.replace(FULL, found_ms=known["a", "disk_full"].found_ms + 1)
        told, known = step([found], known, now, window_ms=0)
        assert len(told) == 1


def test_persistent_problem_is_repeated_with_capped_exponential_backoff():
    minute, known, told = 60_000, {}, []
    for now in range(24 * 60):
        found = dataclasses.replace(FULL, found_ms=1 + now)
        alerts, known = step([found], known, now * minute, window_ms=minute)
        told += [now] * len(alerts)
    assert told == [0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 496, 736, 976, 1216]


def test_alert_is_not_repeated_without_a_newer_finding():
    _, known = step([FULL], {}, 1000)
    assert step([FULL], known, 9000)[0] == []


def test_higher_severity_is_reported_immediately():
    _, known = step([FULL], {}, 1000)
    worse = dataclasses.replace(FULL, severity=CRITICAL)
    told, known = step([worse], known, 1001)
    assert [alert.severity for alert in told] == [CRITICAL]
    assert step([FULL], known, 1002)[0] == []
    assert step([worse], known, 1003)[0] == []


def test_alert_is_resolved_once_after_a_full_window_without_findings():
    first, known = step([FULL], {}, 1000)
    assert step([], known, 1200) == ([], known)
    told, known = step([], known, 1300)
    assert [(alert.resolved, alert.code, alert.started_ms, alert.until_ms) for alert in told] == [
        (True, "disk_full", 1000, 1000)
    ]
    assert known == {}
    assert told[0].alert_id != first[0].alert_id


def test_flapping_problem_keeps_its_alert_open():
    _, known = step([FULL], {}, 1000)
    for now in range(1100, 1300, 20):
        told, known = step([FULL] if now % 40 else [], known, now)
        assert told == []


def test_event_alert_is_sent_once_and_never_resolved():
    event = dataclasses.replace(FULL, found_ms=0)
    (told_first,), known = step([event], {}, 1000)
    assert told_first.until_ms == 1000 + EVENT_ALERT_LIFETIME_MS, "nobody says when it is over"
    told, known = step([event], known, 100_000)
    assert told == []
    assert step([], known, 200_000) == ([], known)


def test_clock_moving_backward_does_not_suppress_alerts():
    _, known = step([FULL], {}, 3_600_000)
    told, known = step([found_again(FULL)], known, 1000)
    assert len(told) == 1
    assert step([found_again(FULL)], known, 1001)[0] == []


def test_alert_id_depends_on_the_time_but_not_on_the_message():
    (alert,), _ = step([FULL], {}, 1000)
    assert alert.alert_id == dataclasses.replace(alert, message="in other words").alert_id
    assert alert.alert_id != dataclasses.replace(alert, raised_ms=1001).alert_id


def test_quiet_finding_keeps_an_open_alert_open_but_raises_none():
    quiet = dataclasses.replace(found_again(FULL), quiet=True)
    assert step([quiet], {}, 1000) == ([], {}), "what others find is their business"
    _, known = step([FULL], {}, 1000)
    for now in (2000, 3000, 4000):
        told, known = step([quiet], known, now)
        assert told == []
        assert known["a", "disk_full"].quiet
    told, known = step([], known, 4300)
    assert ([alert.resolved for alert in told], known) == ([True], {})
