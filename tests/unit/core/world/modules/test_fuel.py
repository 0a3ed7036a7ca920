"""A world's fuel limit replaces that of the modules which declare the maximum, and the other limits grow with it."""

from typing import Any

import pytest

from agentworld_client.errors import ActionNotTaken
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.execution import STEP_FUEL
from agentworld_core.world.modules.fuel import (
    DEFAULT_FUEL_LIMIT,
    IN_PROCESS_FUEL_LIMIT,
    MAX_FUEL_LIMIT,
    MAX_LARGE_FUEL_LIMIT,
    MIN_FUEL_LIMIT,
    fuel_limit_of,
)
from agentworld_core.world.modules.isolation import RULE_ENTRY
from agentworld_core.world.modules.manifest import SYSTEM_LIMITS
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits
from agentworld_core.world.modules.state_records import read_manifest
from agentworld_core.world.state import (
    FUEL_LIMITS,
    GOVERNED_FUEL,
    LARGE_RUNS,
    MAX_PROTOCOL_VERSION,
    SCALED_COUNTS,
    FuelRecord,
)
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, LIMITS, GovernedWorld, Program, failing, payload_of

PLACE = 'File "lake.py", line 3, in fish'
MIB = 1024 * 1024
LARGE_REMEDY = "in an in-process world, raise fuel_limit above 10000000000; on nodes, do less at once"


def create_world(
    program: Program,
    fuel_limit: int = 0,
    *,
    rules: int = FUEL_LIMITS,
    max_gas: int = DEFAULT_FUEL_LIMIT,
    **declared: int,
) -> GovernedWorld:
    world = GovernedWorld(rules=rules)
    world.enter("ada")
    limits = {**LIMITS, "max_gas": max_gas, **({"max_rows": 10**6} if fuel_limit else {}), **declared}
    exports, events = ["reduce", RULE_ENTRY], [{"event_kinds": ["agent.moved"]}]
    world.install("lake", program, kind="reducer", exports=exports, subscriptions=events, limits=limits)
    if fuel_limit:
        world.tree = world.tree.update({FuelRecord.key(): FuelRecord(fuel_limit).encode()})
    world.sandbox.calls.clear()
    return world


def failures_of(world: GovernedWorld) -> list[Any]:
    return [event.payload for event in world.events if event.kind == "module.call_failed"]


@pytest.mark.parametrize(
    ("max_gas", "fuel_limit", "expected"),
    [
        (DEFAULT_FUEL_LIMIT, 0, (DEFAULT_FUEL_LIMIT, 65_536, 65_536)),
        (DEFAULT_FUEL_LIMIT, MIN_FUEL_LIMIT, (MIN_FUEL_LIMIT, 65_536, 65_536)),
        (DEFAULT_FUEL_LIMIT, 40_000_000, (40_000_000, 262_144, 262_144)),
        (DEFAULT_FUEL_LIMIT, MAX_FUEL_LIMIT, (MAX_FUEL_LIMIT, 65_536_000, 2 * MIB)),
        (DEFAULT_FUEL_LIMIT - 1, MAX_FUEL_LIMIT, (DEFAULT_FUEL_LIMIT - 1, 65_536, 65_536)),
    ],
)
def test_the_limits_of_a_call_follow_the_world_only_if_the_module_declares_the_maximum(max_gas, fuel_limit, expected):
    world = create_world(lambda _: {}, fuel_limit, max_gas=max_gas)
    world.move("ada")
    fuel, memory_bytes, output_bytes = expected
    assert memory_bytes <= SYSTEM_LIMITS.max_mem_bytes
    assert world.sandbox.calls[0].limits == CallLimits(fuel=fuel, memory_bytes=memory_bytes, output_bytes=output_bytes)


@pytest.mark.parametrize(
    ("fuel_limit", "memory_bytes", "output_bytes"),
    [
        (MAX_FUEL_LIMIT, 65_536_000, 4 * MIB),
        (IN_PROCESS_FUEL_LIMIT, 512 * MIB, 128 * MIB),
        (MAX_LARGE_FUEL_LIMIT, 2048 * MIB, 128 * MIB),
    ],
)
def test_only_a_large_fuel_limit_lifts_the_bounds(fuel_limit, memory_bytes, output_bytes):
    world = create_world(lambda _: {}, fuel_limit, rules=LARGE_RUNS)
    world.move("ada")
    expected = CallLimits(fuel=fuel_limit, memory_bytes=memory_bytes, output_bytes=output_bytes)
    assert world.sandbox.calls[0].limits == expected


@pytest.mark.parametrize(
    ("rules", "fuel_limit", "remedies"),
    [
        (SCALED_COUNTS, MAX_FUEL_LIMIT, ["do less at once, or in parts at beats"]),
        (
            LARGE_RUNS,
            MAX_FUEL_LIMIT,
            [f"{LARGE_REMEDY}, or in parts at beats"],
        ),
        (LARGE_RUNS, MAX_FUEL_LIMIT + 1, []),
    ],
)
def test_a_bound_of_nodes_names_the_setting_that_lifts_it(rules, fuel_limit, remedies):
    world = create_world(lambda _: {"remove": {f"a{index}": "" for index in range(65_537)}}, fuel_limit, rules=rules)
    world.move("ada")
    assert [failure["detail"].rpartition(": ")[2] for failure in failures_of(world)] == remedies


def test_a_block_has_room_for_as_many_full_calls_as_with_the_default():
    world = create_world(lambda _: {}, MAX_FUEL_LIMIT)
    world.sandbox.fuel = MAX_FUEL_LIMIT - 10_000  # routing uses a little fuel too
    world.step(*[world.signed("ada", "agent.move", {"to": [1, 1]}) for _ in range(30)])
    assert len(world.sandbox.calls) == STEP_FUEL // DEFAULT_FUEL_LIMIT
    assert [failure["code"] for failure in failures_of(world)] == ["step_limit_exceeded"]


def test_rules_are_still_called_alone_after_one_has_used_a_high_limit():
    def rules(given: dict[str, Any]) -> dict[str, Any]:
        selection = given["ctx"].get("rule")
        if selection == {}:
            return {"rules": ["endless", "fine"]}
        if selection is None or selection["index"] == 0:
            raise CallFailed("out_of_fuel", "", text=PLACE)
        return {"new_state": b"fine"}

    world = create_world(rules, 1_000_000_000)
    result = world.move("ada")
    assert payload_of(result, "module.state_updated")["state"] == b"fine"
    (failure,) = failures_of(world)
    assert result.failure_places == {(failure["trace_id"], failure["detail"]): PLACE}


@pytest.mark.parametrize(("count", "codes"), [(2048, []), (2049, ["invalid_output"])])
def test_twice_the_fuel_can_change_twice_the_rows(count, codes):
    world = create_world(lambda _: {"rows": {f"fish/{index}": 1 for index in range(count)}}, 2 * DEFAULT_FUEL_LIMIT)
    world.move("ada")
    assert [failure["code"] for failure in failures_of(world)] == codes


@pytest.mark.parametrize(
    ("rules", "max_emits", "count", "details"),
    [
        (FUEL_LIMITS, 64, 65, ["65 emits, at most 64"]),
        (SCALED_COUNTS, 64, 128, []),
        (
            SCALED_COUNTS,
            64,
            129,
            ["129 emits, at most 128: raise fuel_limit (spec.genesis.fuelLimit), or do less at once"],
        ),
        (SCALED_COUNTS, 63, 64, ["64 emits, at most 63: raise max_emits in the module's manifest"]),
    ],
)
def test_events_grow_with_the_fuel_from_version_5(rules, max_emits, count, details):
    output = {"emits": [{"kind": "lake.caught", "payload": {}}] * count}
    world = create_world(lambda _: output, 2 * DEFAULT_FUEL_LIMIT, rules=rules, max_emits=max_emits)
    world.move("ada")
    assert [failure["detail"] for failure in failures_of(world)] == details


@pytest.mark.parametrize(
    ("rules", "count", "codes"),
    [(FUEL_LIMITS, 257, ["invalid_output"]), (SCALED_COUNTS, 512, []), (SCALED_COUNTS, 513, ["invalid_output"])],
)
def test_removals_grow_with_the_fuel_from_version_5(rules, count, codes):
    output = {"remove": {f"a{index}": "" for index in range(count)}}
    world = create_world(lambda _: output, 2 * DEFAULT_FUEL_LIMIT, rules=rules)
    world.move("ada")
    assert [failure["code"] for failure in failures_of(world)] == codes


def test_the_highest_fuel_limit_only_doubles_the_events_of_a_block():
    output = {"emits": [{"kind": "lake.caught", "payload": {}}] * 35_000}
    world = create_world(lambda _: output, MAX_FUEL_LIMIT, rules=SCALED_COUNTS, max_emits=64, max_output_bytes=2**18)
    result = world.step(*[world.signed("ada", "agent.move", {"to": [x, 0]}) for x in (1, 2, 3)])
    assert result.exhausted
    assert sum(event.kind == "module.emitted" for event in result.events) == 70_000


@pytest.mark.parametrize("rules", [0, 1, 3, MAX_PROTOCOL_VERSION])
def test_the_line_of_a_call_that_ran_out_of_fuel_never_enters_a_block(rules):
    results = [create_world(failing("out_of_fuel", text), rules=rules).move("ada") for text in ("", PLACE)]
    assert results[0].events == results[1].events
    assert [list(result.failure_places.values()) for result in results] == [[], [PLACE]]


@pytest.mark.parametrize(
    ("options", "detail"),
    [
        ({}, "the world's fuel limit of 10000000: raise fuel_limit (spec.genesis.fuelLimit), or do less at once"),
        (
            {"fuel_limit": MAX_FUEL_LIMIT},
            "the world's fuel limit of 10000000000: fuel_limit cannot be higher, so do less at once",
        ),
        (
            {"fuel_limit": MAX_FUEL_LIMIT, "rules": LARGE_RUNS},
            f"the world's fuel limit of 10000000000: {LARGE_REMEDY}",
        ),
        (
            {"fuel_limit": MAX_LARGE_FUEL_LIMIT, "rules": LARGE_RUNS},
            "the world's fuel limit of 10000000000000: fuel_limit cannot be higher, so do less at once",
        ),
        ({"max_gas": 1000}, "its max_gas of 1000: do less at once, or in parts at beats"),
        ({"rules": 3}, "its max_gas of 10000000: do less at once, or in parts at beats"),
    ],
)
def test_the_failure_names_the_setting_that_would_help(options, detail):
    world = create_world(failing("out_of_fuel"), **options)
    world.move("ada")
    assert [failure["detail"] for failure in failures_of(world)] == [f"it needs more than {detail}"]


@pytest.mark.parametrize(("rules", "field"), [(LARGE_RUNS, "genesis"), (GOVERNED_FUEL, "governance")])
def test_a_client_corrects_the_remedy_that_older_versions_have_hashed(rules, field):
    world = create_world(failing("out_of_fuel"), rules=rules)
    assert world.move("ada").peak_fuel == {"lake": DEFAULT_FUEL_LIMIT}
    detail = failures_of(world)[0]["detail"]
    assert f"(spec.{field}.fuelLimit)" in detail
    assert str(ActionNotTaken("rule_failed", detail)).count("spec.governance.fuelLimit") == 1


def test_a_proposal_changes_the_limit_from_the_next_block_and_its_events_replay():
    world = create_world(lambda _: {}, rules=GOVERNED_FUEL)
    proposal = {"proposal": world.propose({"fuel_limit": 40_000_000})}
    world.do(AUTHOR, "proposal.shadow", proposal)
    world.do(APPROVER, "proposal.approve", proposal)
    before = world.tree
    result = world.step(
        world.signed(AUTHOR, "proposal.apply", proposal), world.signed("ada", "agent.move", {"to": [9, 9]})
    )
    assert dict(replay_events(before, result.events).items(b"")) == dict(result.tree.items(b""))
    world.decide({"patch": [{"set": {"path": ["fuel_limit"], "value": 5}}]})  # a world may use this key for itself
    world.move("ada")
    limits = [(call.limits.fuel, call.limits.output_bytes) for call in world.sandbox.calls]
    assert limits == [(DEFAULT_FUEL_LIMIT, 65_536), (40_000_000, 262_144)]


def test_governance_works_at_both_ends_of_the_range_while_every_call_fails():
    world = GovernedWorld(rules=GOVERNED_FUEL)
    everything = [{"event_kinds": ["*"]}, {"action_kinds": ["*"], "stage": "pre_action"}]
    limits = {**LIMITS, "max_gas": DEFAULT_FUEL_LIMIT}
    world.install(
        "lake", failing("out_of_fuel"), kind="reducer", exports=["reduce"], subscriptions=everything, limits=limits
    )
    for limit in (MIN_FUEL_LIMIT, MAX_FUEL_LIMIT, DEFAULT_FUEL_LIMIT):
        report = world.report(world.decide({"fuel_limit": limit}))
        assert (fuel_limit_of(world.tree), bool(report["warnings"])) == (limit, limit != MAX_FUEL_LIMIT)


@pytest.mark.parametrize("limit", [0, MIN_FUEL_LIMIT - 1, MAX_FUEL_LIMIT + 1, "20000000", True, None])
def test_an_invalid_limit_cannot_be_proposed(limit):
    for rules, message in ((GOVERNED_FUEL, "must be"), (LARGE_RUNS, "is not a known field")):
        world = GovernedWorld(rules=rules)
        payload = {"base": read_manifest(world.tree).hash, "changes": {"fuel_limit": limit}}
        assert world.do(AUTHOR, "proposal.create", payload).message.startswith(f"changes.fuel_limit: {message}")
