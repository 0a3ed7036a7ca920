"""The work of routing actions and events to modules is linear in the input, or is charged as fuel."""

import itertools
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentworld_core.errors import Unsupported
from agentworld_core.ledger.deadline import Clock, Deadline, DeadlineExceeded, TimedSandbox
from agentworld_core.world.kernel import step
from agentworld_core.world.modules.manifest import MAX_GLOB_TEXT
from agentworld_core.world.modules.module_table import ModuleTable, open_table
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_core.world.modules.patterns import glob_matches
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.state import ObjectRecord
from tests.unit.core.world.agents import WORLD, check_admission
from tests.unit.core.world.modules.governed import LIMITS, FakeSandbox, GovernedWorld
from tests.work import count_lines

MANY_CALLS = {**LIMITS, "max_call_rate": 4096, "max_emits": 64}


def silent(_given: dict[str, Any]) -> Any:
    return {}


def create_world(*, rules: int = 3, sandbox: FakeSandbox | None = None) -> GovernedWorld:
    world = GovernedWorld(rules=rules, sandbox=sandbox)
    world.enter("ada")
    return world


def create_table(subscriptions: list[dict[str, Any]]) -> ModuleTable:
    world = create_world()
    world.install("listener", silent, subscriptions=subscriptions)
    table = open_table(world.tree)
    assert table is not None
    return table


# Glob patterns


def released_glob_matches(pattern: str, text: str) -> bool:
    """Match as the released versions do; blocks that they have committed must keep their results."""
    at = star = mark = place = 0
    seen = False
    while place < len(text):
        if at < len(pattern) and pattern[at] == "*":
            seen, star, mark = True, at, place
            at += 1
        elif at < len(pattern) and pattern[at] in ("?", text[place]):
            at += 1
            place += 1
        elif seen:
            mark += 1
            at, place = star + 1, mark
        else:
            return False
    return all(character == "*" for character in pattern[at:])


def words(alphabet: str, longest: int) -> list[str]:
    return ["".join(word) for size in range(longest + 1) for word in itertools.product(alphabet, repeat=size)]


def test_all_short_globs_match_as_in_released_versions():
    for pattern, text in itertools.product(words("ab*?", 5), words("ab*", 4)):
        assert glob_matches(pattern, text) == released_glob_matches(pattern, text), (pattern, text)


@given(st.lists(st.tuples(st.sampled_from("a*?.[\\\n$é😀"), st.text("a*?.[\\\n$é😀", max_size=2)), max_size=12))
def test_globs_with_special_characters_match_as_in_released_versions(parts):
    pattern = "".join(character for character, _ in parts)
    text = "".join(filling if character in "*?" else character for character, filling in parts)
    for candidate in (text, text + "\n", text[1:]):
        assert glob_matches(pattern, candidate) == released_glob_matches(pattern, candidate)


@pytest.mark.parametrize("pattern", ["*" + "a" * 100 + "b", "*" + "a?" * 50 + "b*"], ids=["suffix", "wildcards"])
def test_a_glob_does_not_step_through_the_text_in_python(pattern):
    glob_matches(pattern, "a")
    assert count_lines(lambda: glob_matches(pattern, "a" * MAX_GLOB_TEXT)) < 100


# Kinds

KINDS = st.sampled_from(["a", "a.b", "a.bc", "ab", "b.a", "step.beat", "module.emitted"])
PATTERNS = st.one_of(KINDS, st.sampled_from(["*", "a*", "a.*", "a.b*", "b*", "step.*", "module.*"]))


@settings(max_examples=30, deadline=None)
@given(st.lists(st.lists(PATTERNS, min_size=1, max_size=3), min_size=1, max_size=4), st.lists(KINDS, min_size=1))
def test_the_subscription_index_finds_exactly_the_matching_subscriptions(patterns, names):
    events = [{"event_kinds": some, "filters": [{"path": "", "eq": number}]} for number, some in enumerate(patterns)]
    table = create_table([*events, *({"action_kinds": some} for some in patterns)])
    expected = [
        number
        for number, some in enumerate(patterns)
        if any(kind_matches(one, name) for one in some for name in names if (one, names[0]) != ("*", "step.beat"))
    ]
    called = table.subscribers_of("post_event", names)
    assert [one.every[0].operand for _, filters in called for one in filters] == expected
    for name in names:
        assert table.handles(name) == any(kind_matches(one, name) for some in patterns for one in some if one != "*")


def test_looking_up_a_new_kind_does_not_visit_every_pattern():
    def lines_with(subscriptions: int) -> int:
        table = create_table(
            [{"action_kinds": [f"k{row}.n{column}" for column in range(16)]} for row in range(subscriptions)]
        )
        return count_lines(lambda: (table.subscribers_of("pre_action", ("new.kind",)), table.handles("new.kind")))

    assert lines_with(16) < 2 * lines_with(1)


# Looking ahead


@pytest.mark.parametrize("max_batch", [0, 64], ids=["single calls", "batches"])
def test_looking_ahead_past_overridden_actions_is_linear_in_the_block(max_batch):
    def override(given: dict[str, Any]) -> Any:
        instead = {"kind": "lake.fish", "payload": {}}
        decision = {"action_id": given["action"]["action_id"], "verdict": "modify", "override_action": instead}
        return {"emits": [{"kind": "rule.decision", "payload": decision}]}

    def lines_for(count: int) -> int:
        world = create_world()
        world.install("warden", override, limits=MANY_CALLS)
        after = [{"action_kinds": ["lake.fish"], "stage": "post_action"}]
        world.install("lake", silent, subscriptions=after, limits={**MANY_CALLS, "max_batch": max_batch})
        actions = [world.signed("ada", "agent.move", {"to": [x, 0]}) for x in range(count)]
        lines = count_lines(lambda: world.step(*actions))
        assert sum(event.kind == "action.overridden" for event in world.events) == count
        return lines

    assert lines_for(200) < 4.4 * lines_for(50)


# Admission


def test_the_error_remedy_for_an_unknown_kind_lists_a_bounded_number_of_patterns():
    def advice_with(subscriptions: int) -> str:
        world = create_world()
        listed = [{"action_kinds": [f"k{row:x}.n{column:x}" for column in range(16)]} for row in range(subscriptions)]
        world.install("listener", silent, subscriptions=listed)
        with pytest.raises(Unsupported) as raised:
            check_admission(world.tree, world.signed("ada", "new.kind", {}), world_id=WORLD)
        return str(raised.value.remedy)

    assert "k0.nf" in advice_with(1)
    assert len(advice_with(16)) == len(advice_with(12))


# Host calls


def test_a_changed_object_is_encoded_only_once_however_often_modules_read_it():
    draft = create_world().draft()
    reader = StateReader(draft)
    for version in (1, 2):
        record = ObjectRecord("ada", version, [{}] * 1000)
        draft.put(record, "lamp")
        first = reader.read(b"object/lamp")
        assert first == record.encode()
        assert reader.read(b"object/lamp") is first
    draft.remove(ObjectRecord, "lamp")
    assert reader.read(b"object/lamp") is None


# The proposer's deadline


@pytest.mark.parametrize(
    ("subscription", "max_call_rate"),
    [
        ({"event_kinds": ["echo.said"], "filters": [{"path": "/payload", "eq": 0}]}, 100),
        ({"event_kinds": ["echo.said"]}, 0),
    ],
    ids=["filtered out", "above the call rate"],
)
def test_a_deadline_interrupts_routing_that_makes_no_calls(subscription, max_call_rate):
    world = create_world()
    burst = {"emits": [{"kind": "echo.said", "payload": 0}] * 64}
    world.install("echo", lambda _: burst, subscriptions=[{"event_kinds": ["agent.moved"]}], limits=MANY_CALLS)
    world.install("picky", silent, subscriptions=[subscription], limits={**LIMITS, "max_call_rate": max_call_rate})
    sandbox = TimedSandbox(world.sandbox)
    clock = Clock(wall_ms=itertools.count().__next__, cpu_ms=lambda: 0)  # each reading advances the clock by 1 ms
    sandbox.deadline = Deadline(clock, 30)
    with pytest.raises(DeadlineExceeded):
        step(world.tree, world.next_input([world.signed("ada", "agent.move", {"to": [1, 0]})]), sandbox)
    assert len(world.sandbox.calls) == 1
