"""Throttling and grouping of repeated lines in the output of ``agentworld dev``."""

import pytest

from agentworld.tracebacks import format_failure
from agentworld_cli.dev.event_lines import problem_key, styled_event
from agentworld_cli.dev.log_throttle import INTERVAL_SECONDS, MAX_KINDS, LineThrottle

pytestmark = pytest.mark.quick


def test_repeated_lines_are_counted_and_summarized_after_the_interval():
    repeats: LineThrottle[str] = LineThrottle()
    lines = [f"supper of day {day} failed: KeyError: 'age'" for day in range(1, 560)]
    assert [line for line in lines if repeats.is_shown(line, line, now=0.0, limit=1)] == lines[:1]
    assert repeats.due(INTERVAL_SECONDS - 1) == []
    assert repeats.due(INTERVAL_SECONDS) == [(lines[-1], 559)]
    assert repeats.due(2 * INTERVAL_SECONDS) == [], "it has not happened again"
    assert repeats.is_shown(lines[0], lines[0], now=2 * INTERVAL_SECONDS, limit=1), "it is news again"
    assert not repeats.is_shown(lines[1], lines[1], now=2 * INTERVAL_SECONDS, limit=1)
    assert repeats.end() == [(lines[1], 561)]
    assert repeats.is_shown(lines[0], lines[0], now=2 * INTERVAL_SECONDS, limit=1), "the next rules begin from one"


def test_lines_of_one_kind_are_shown_up_to_the_limit():
    repeats: LineThrottle[int] = LineThrottle()
    assert [repeats.is_shown("lake.caught", fish, now=0.0, limit=3) for fish in range(5)] == [True] * 3 + [False] * 2
    assert repeats.is_shown("lake.grown", 0, now=0.0, limit=3)


def test_number_of_tracked_kinds_is_bounded():
    repeats: LineThrottle[str] = LineThrottle()
    for number in range(3 * MAX_KINDS):
        kind = "".join(chr(ord("a") + int(digit)) for digit in str(number))
        repeats.is_shown(kind, kind, now=0.0, limit=0)
    assert len(repeats.end()) <= MAX_KINDS


@pytest.mark.parametrize(
    ("kind", "payload", "trouble", "style"),
    [
        ("module.call_failed", {"module_id": "town", "detail": "no age", "code": "trap"}, "no age", "red"),
        (
            "action.rejected",
            {"actor_id": "ada", "reason": "town failed: x", "code": "rule_failed"},
            "town failed",
            "red",
        ),
        ("action.rejected", {"actor_id": "ada", "reason": "too far", "code": "denied"}, "too far", "yellow"),
        ("agent.registered", {"agent_id": "ada", "position": [1, 2]}, None, ""),
    ],
)
def test_problem_key_does_not_depend_on_the_actor(kind, payload, trouble, style):
    found = problem_key({"kind": kind, "payload": payload})
    assert found == problem_key({"kind": kind, "payload": {**payload, "actor_id": "bob"}})
    assert (found is None) == (trouble is None)
    assert (trouble or "") in (found or "")
    assert styled_event({"kind": kind, "payload": payload}).style == style


def test_problem_key_does_not_depend_on_the_last_row_read():
    def trouble(line: int, key: str) -> str | None:
        detail = format_failure(
            [("town.py", line, "pay")], "KeyError: 'age'", f"last row read: rows('people')[{key!r}]"
        )
        return problem_key(
            {"kind": "module.call_failed", "payload": {"module_id": "a", "detail": detail, "code": "trap"}}
        )

    assert trouble(7, "ada") == trouble(7, "bob") != trouble(8, "bob")
