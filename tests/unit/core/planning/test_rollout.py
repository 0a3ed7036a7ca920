"""Tests for planning a rolling update: which validator is replaced next, and when the rollout waits."""

from typing import Any

import pytest

from agentworld_core.manifests.world_spec import UpdateStrategySpec, WindowSpec
from agentworld_core.planning.rollout import MAX_CONCURRENT_ROLLOUTS, RolloutNode, RolloutStep, RolloutTurns, next_step

HOUR = 3_600_000
DAY = 24 * HOUR
NOW = 20_000 * DAY + 12 * HOUR
"""12:00 UTC on an arbitrary day."""


def step(*nodes: RolloutNode, followers: str = "", now_ms: int = NOW, **strategy: Any) -> RolloutStep | None:
    return next_step(nodes, UpdateStrategySpec(**strategy), now_ms=now_ms, followers=followers)


def node(name: str, what: str = "", **more: Any) -> RolloutNode:
    """Return a validator. ``what`` may contain "old" (outdated), "away" (unhealthy) and "leader"."""
    problem = "does not vote" if "away" in what else ""
    return RolloutNode(name=name, outdated="old" in what, is_leader="leader" in what, problem=problem, **more)


def test_no_rollout_without_an_outdated_validator():
    assert step(node("a"), node("b", "away")) is None


@pytest.mark.parametrize(
    ("nodes", "next_one"),
    [
        ([node("a", "old")], "a"),
        ([node("a", "old leader"), node("b", "old"), node("c", "old")], "b"),
        ([node("a", "old leader"), node("b"), node("c")], "a"),
        ([node("a", "old"), node("b", "old"), node("c", "old away")], "c"),
        ([node("a", "old", keep_reason="its key is lost"), node("b", "old")], "b"),
        ([node("a", "old away", votes=True), node("b", "old away")], "b"),
        ([node("a", "old away", votes=True), node("b", "old away", votes=True)], "a"),
    ],
)
def test_unhealthy_validators_are_replaced_first_and_the_leader_last(nodes, next_one):
    assert step(*nodes) == RolloutStep(replace=next_one)


@pytest.mark.parametrize(
    ("nodes", "waits"),
    [
        ([node("a", "away"), node("b", "old")], "a does not vote"),
        # Otherwise a broken image would take down one validator after another.
        ([node("a", "away"), node("b", "old away")], "a does not vote"),
        ([node("a", "old away", keep_reason="its key is lost"), node("b", "old")], "a does not vote"),
        ([node("a", "old away", votes=True), node("b", "old away", keep_reason="its key is lost")], "b does not vote"),
        ([node("a", "old", keep_reason="its key is lost"), node("b")], "a its key is lost"),
    ],
)
def test_rollout_waits_for_a_validator_that_is_unhealthy_or_must_be_kept(nodes, waits):
    assert step(*nodes) == RolloutStep(wait_reason=waits)


def test_missing_connection_between_two_validators_blocks_replacing_only_the_others(text_snapshot):
    apart = [node("a", unconnected_peers=("b",)), node("b", "old", unconnected_peers=("a",))]
    assert step(*apart, node("c")) == RolloutStep(replace="b")
    waiting = step(*apart[:1], node("b", unconnected_peers=("a",)), node("c", "old"))
    assert waiting == RolloutStep(wait_reason=waiting.wait_reason)
    assert (waiting.wait_reason[:2], waiting.wait_reason[-2:]) == ("a ", " b")
    assert waiting.wait_reason == text_snapshot


def test_followers_are_replaced_first_unless_an_outdated_validator_is_unhealthy():
    assert step(node("a", "old"), followers="the gateway") == RolloutStep(wait_reason="the gateway")
    assert step(node("a", "old away"), node("b"), followers="the gateway") == RolloutStep(replace="a")


def test_pause_and_on_delete_hold_the_rollout_with_a_reason(text_snapshot):
    for strategy, cause in (({"pause": True}, "spec.updateStrategy.pause"), ({"type": "OnDelete"}, "OnDelete")):
        held = step(node("a", "old"), node("b", "away"), **strategy)
        assert (held.held, held.replace, cause in held.wait_reason) == (True, "", True)
        assert held.wait_reason == text_snapshot


@pytest.mark.parametrize(
    ("start", "end", "hour", "opens_in"),
    [
        ("11:00", "13:00", 12, None),
        ("12:00", "13:00", 12, None),
        ("11:00", "12:00", 12, 23),
        ("22:00", "02:00", 23, None),
        ("22:00", "02:00", 1, None),
        ("22:00", "02:00", 2, 20),
    ],
)
def test_maintenance_window_opens_daily_and_can_span_midnight(start, end, hour, opens_in):
    now_ms = 20_000 * DAY + hour * HOUR
    found = step(node("a", "old"), now_ms=now_ms, window=WindowSpec(start=start, end=end))
    assert found.held == (opens_in is not None)
    assert found.until_ms == (None if opens_in is None else now_ms + opens_in * HOUR)


def test_concurrent_rollouts_are_limited_and_turns_end_or_expire():
    turns = RolloutTurns()
    assert [turns.take(f"w{number}", now_ms=0) for number in range(MAX_CONCURRENT_ROLLOUTS + 1)] == [
        True
    ] * MAX_CONCURRENT_ROLLOUTS + [False]
    turns.end("w0")
    assert turns.take("new", now_ms=1)
    assert turns.take("new", now_ms=HOUR), "it goes on"
    assert turns.taken == ["new"]
