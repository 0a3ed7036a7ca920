"""From protocol version 4 on, subscription filters and the instantiation of modules count against a block's fuel."""

from typing import Any

import pytest

from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules import execution
from agentworld_core.world.modules.change_sets import LIMITS_EXCEEDED
from tests.unit.core.world.modules.governed import AUTHOR, GovernedWorld, manifest
from tests.unit.core.world.modules.test_bounded_work import MANY_CALLS, create_world, silent
from tests.unit.sandbox.wat import module
from tests.work import count_lines

NEVER = {"any": [{"path": "/payload/x", "eq": number} for number in range(16)]}
SLOW_GLOB = [{"path": "/payload/text", "glob": "*" + "a?" * 100 + "b*"}]


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "STEP_FUEL", 2_000_000)


def say(world: GovernedWorld, text: str, count: int) -> list[Any]:
    return [world.signed("ada", "chat.say", {"text": text}) for _ in range(count)]


def chat_world(rules: int, filters: Any, **limits: int) -> GovernedWorld:
    world = create_world(rules=rules)
    subscriptions = [{"action_kinds": ["chat.say"], "stage": "post_action", "filters": filters}]
    world.install("chat", silent, subscriptions=subscriptions, limits={**MANY_CALLS, **limits})
    return world


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize(
    ("filters", "text", "count"), [(NEVER, "a", 300), (SLOW_GLOB, "a" * 4000, 5)], ids=["eq", "glob"]
)
def test_filters_count_against_the_fuel_of_the_block_from_version_4_on(filters, text, count):
    world = chat_world(3, filters)
    assert set(world.codes(*say(world, text, count))) == {"ok"}

    world = chat_world(4, filters)
    result = world.step(*say(world, text, count))
    assert result.exhausted, "so the proposer makes a smaller block"
    # An action whose filters were not evaluated is refused. Otherwise it would get past a rule that it matches.
    assert (result.receipts[0].code, result.receipts[-1].code) == ("", "rule_failed")
    assert world.codes(*say(world, text, 1)) == ["ok"]
    assert replay_events(world.first, world.events) == world.tree


@pytest.mark.usefixtures("small_blocks")
def test_a_glob_on_a_short_text_is_cheap():
    world = chat_world(4, SLOW_GLOB)
    assert set(world.codes(*say(world, "hello", 50))) == {"ok"}


@pytest.mark.usefixtures("small_blocks")
def test_the_filters_for_the_events_of_one_action_stop_at_the_fuel_of_the_block():
    def lines_with(rules: int) -> int:
        world = create_world(rules=rules)
        burst = {"emits": [{"kind": "echo.said", "payload": 0}] * 64}
        world.install("first", lambda _: burst, subscriptions=[{"event_kinds": ["agent.moved"]}], limits=MANY_CALLS)
        world.install("echo", lambda _: {"emits": burst["emits"][:4]}, subscriptions=[{"event_kinds": ["echo.said"]}])
        world.install("picky", silent, subscriptions=[{"event_kinds": ["echo.said"], "filters": NEVER}] * 16)
        return count_lines(lambda: world.move("ada"))

    assert lines_with(4) < lines_with(3) / 10


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("max_batch", [0, 64], ids=["single calls", "batches"])
def test_looking_ahead_stops_evaluating_filters_at_the_fuel_of_the_block(max_batch):
    def lines_with(rules: int) -> int:
        world = create_world(rules=rules)
        subscription = {"action_kinds": ["chat.say"], "stage": "post_action"}
        wanted = {**subscription, "filters": [{"path": "/payload/text", "eq": "wanted"}]}
        subscriptions = [wanted, *[{**subscription, "filters": NEVER}] * 15]
        world.install("chat", silent, subscriptions=subscriptions, limits={**MANY_CALLS, "max_batch": max_batch})
        actions = say(world, "wanted", 2) + say(world, "other", 200)
        return count_lines(lambda: world.step(*actions))

    assert lines_with(4) < lines_with(3) / 3


def with_elements(count: int) -> bytes:
    """Build a module with a passive element segment, which each instance copies without using fuel."""
    return module(extra="(elem func " + "0 " * count + ")")


def register(world: GovernedWorld, code: bytes) -> dict[str, Any]:
    """Upload code and return the changes that activate it."""
    document = manifest("lake", world.sandbox.add(code, silent), limits=MANY_CALLS)
    assert set(world.put(code)) == {"ok"}
    return {"register": [document], "activate": [{"module_id": "lake", "version": "1.0.0"}]}


@pytest.mark.parametrize(("rules", "elements", "exhausted"), [(3, 60_000, False), (4, 60_000, True), (4, 4000, False)])
def test_element_segments_count_against_the_fuel_of_the_block_from_version_4_on(rules, elements, exhausted):
    world = create_world(rules=rules)
    world.decide(register(world, with_elements(elements)))
    result = world.step(*[world.signed("ada", "agent.move", {"to": [x, 0]}) for x in range(100)])
    assert result.exhausted == exhausted
    assert result.receipts[0].ok


@pytest.mark.parametrize(("rules", "errors"), [(3, []), (4, [LIMITS_EXCEEDED])])
def test_a_dry_run_refuses_a_huge_element_section_in_version_4_only(rules, errors):
    world = create_world(rules=rules)
    number = world.propose(register(world, with_elements(70_000)))
    world.do(AUTHOR, "proposal.shadow", {"proposal": number})
    assert [error["code"] for error in world.report(number)["errors"]] == errors
