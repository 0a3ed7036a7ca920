"""After a failed call for an event, the kernel calls each rule of a module alone, within the limits of the block."""

import pytest

from agentworld_core.world.modules.execution import STEP_CALLS, STEP_FUEL
from agentworld_core.world.modules.isolation import ISOLATION_FUEL, MAX_ISOLATED_RULES, RULE_ENTRY
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.state import ISOLATED_RULES, MAX_PROTOCOL_VERSION
from tests.unit.core.world.modules.governed import LIMITS, GovernedWorld

MAX_GAS = 10_000_000


def program_of(rules, *, listing=None):
    """Return a module whose rules append their letter to the state. The rule ``!`` runs out of fuel."""

    def program(given):
        selection = given["ctx"].get("rule")
        if selection == {}:
            return {"rules": [f"rule {index}" for index in range(len(rules))]} if listing is None else listing
        selected = rules if selection is None else rules[selection["index"]]
        if "!" in selected:
            raise CallFailed("out_of_fuel", "")
        return {"new_state": given["state"] + selected.encode()}

    return program


def create_world(program, *, rules=MAX_PROTOCOL_VERSION, exports=("reduce", RULE_ENTRY), subscription=None, **limits):
    world = GovernedWorld(rules=rules)
    world.enter("ada")
    world.install(
        "sky",
        program,
        kind="reducer",
        exports=[*exports],
        subscriptions=[subscription or {"event_kinds": ["agent.moved"]}],
        limits={**LIMITS, **limits},
    )
    world.sandbox.calls.clear()
    return world


def state_of(world):
    record = ModuleStateRecord.read(world.tree, "sky")
    return b"" if record is None else record.state


def failures_of(result):
    return [event.payload for event in result.events if event.kind == "module.call_failed"]


def test_the_other_rules_take_effect_in_order_and_each_failure_names_its_rule():
    world = create_world(program_of("a!b!c"))
    failures = failures_of(world.move("ada"))
    assert state_of(world) == b"abc"
    assert [failure["detail"].partition(": it needs more")[0] for failure in failures] == ["rule 1", "rule 3"]


def test_the_rules_run_in_one_call_if_none_fails():
    world = create_world(program_of("abc"))
    world.move("ada")
    assert (state_of(world), len(world.sandbox.calls)) == (b"abc", 1)


def test_the_only_rule_of_a_module_is_named_in_its_failure_and_not_run_again():
    world = create_world(program_of("!"))
    (failure,) = failures_of(world.move("ada"))
    assert failure["detail"].startswith("rule 0: ")
    assert len(world.sandbox.calls) == 2


@pytest.mark.parametrize(
    "options",
    [
        *({"rules": version} for version in (0, 1, ISOLATED_RULES - 1)),
        {"exports": ["reduce"]},
        {"subscription": {"action_kinds": ["agent.move"], "stage": "post_action"}},
    ],
    ids=["version 0", "version 1", "version 3", "module without the export", "action"],
)
def test_all_rules_fail_together_where_isolation_does_not_apply(options):
    world = create_world(program_of("a!b"), **options)
    (failure,) = failures_of(world.move("ada"))
    assert "rule" not in failure["detail"]
    assert (state_of(world), len(world.sandbox.calls)) == (b"", 1)


@pytest.mark.parametrize(
    "listing", [b"\xff", {}, {"rules": 2}, {"rules": [1, 2]}, {"rules": []}, {"rules": [""] * (MAX_ISOLATED_RULES + 1)}]
)
def test_the_original_failure_is_reported_if_the_list_of_rules_is_invalid(listing):
    world = create_world(program_of("a!", listing=listing))
    assert [failure["code"] for failure in failures_of(world.move("ada"))] == ["out_of_fuel"]
    assert state_of(world) == b""


def test_separate_calls_do_not_use_up_the_call_rate():
    world = create_world(program_of("a!b"), max_call_rate=2)
    world.step(*[world.signed("ada", "agent.move", {"to": [x, 0]}) for x in (1, 2)])
    assert state_of(world) == b"abab"


def test_many_endless_rules_leave_fuel_for_the_rest_of_the_block():
    world = create_world(program_of("a" + "!" * 50), max_gas=MAX_GAS)
    result = world.move("ada")
    assert (state_of(world), result.exhausted) == (b"a", False)
    assert len(world.sandbox.calls) <= 3 + ISOLATION_FUEL // MAX_GAS
    assert "this rule and those after it were skipped" in failures_of(result)[-1]["detail"]


def test_separate_calls_count_against_the_fuel_of_the_block():
    world = create_world(program_of("!" * 50), max_gas=MAX_GAS)
    result = world.step(*[world.signed("ada", "agent.move", {"to": [x, 0]}) for x in range(10)])
    listings = 2
    assert result.exhausted
    assert len(world.sandbox.calls) <= STEP_FUEL // MAX_GAS + listings


def test_separate_calls_count_against_the_call_limit_of_the_block(monkeypatch):
    assert STEP_CALLS == 16_384, "existing blocks depend on it"
    monkeypatch.setattr("agentworld_core.world.modules.execution.STEP_CALLS", 1500)
    world = create_world(program_of(["!", *[""] * 999]))
    result = world.step(*[world.signed("ada", "agent.move", {"to": [x, 0]}) for x in range(20)])
    assert (result.exhausted, len(world.sandbox.calls)) == (True, 1500)
