"""Batched module calls reduce the cost of a step, and give the same events, receipts and state as single calls."""

import functools
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.codec import decode_value, encode, encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.messages import EventSegment, ReceiptList
from agentworld_core.world.kernel import StepResult, replay_events
from agentworld_core.world.modules import batching, execution
from agentworld_core.world.modules.batching import BatchWindow
from agentworld_core.world.modules.manifest import ModuleLimits, parse_manifest
from agentworld_core.world.modules.output import Trigger, split_batch_output
from agentworld_core.world.modules.sandbox import CallFailed, ModuleCall
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.effort import few_of
from tests.unit.core.world.modules.governed import LIMITS, FakeSandbox, GovernedWorld, kinds, manifest
from tests.unit.core.world.modules.random_blocks import digest_of

BATCH_LIMITS = {**LIMITS, "max_batch": 64, "max_gas": 100_000, "max_mem_bytes": 2**20, "max_output_bytes": 2**14}
SEEDS, SUBPROCESS_SEEDS = 10, 3
ROOT = Path(__file__).parents[5]
cached_digest_of = functools.cache(digest_of)  # not for a run with a planted bug


def append_payload(given: dict[str, Any]) -> Any:
    """Append the payload to the state (up to 200 bytes), so that a lost or repeated call changes the result."""
    seen = given["state"] + encode_value(given["action"]["payload"])
    return {"new_state": seen[-200:], "emits": [{"kind": "talk.heard", "payload": len(seen)}]}


def a_world(program: Callable[[dict[str, Any]], Any], *, batched: bool = True, **fields: Any) -> GovernedWorld:
    sandbox = FakeSandbox()
    sandbox.batches = batched
    world = GovernedWorld(sandbox=sandbox)
    world.enter("ada", "bob")
    chosen = {"kind": "reducer", "limits": BATCH_LIMITS, "subscriptions": [{"action_kinds": ["agent.move"]}], **fields}
    world.install("mod", program, **chosen)
    world.sandbox.calls.clear()
    return world


def moves(world: GovernedWorld, count: int, *, first: int = 0) -> list[Any]:
    return [world.signed("ada", "agent.move", {"to": [first + number, 0]}) for number in range(count)]


def state_of(world: GovernedWorld, module_id: str = "mod") -> bytes:
    record = ModuleStateRecord.read(world.tree, module_id)
    return b"" if record is None else record.state


def batch_sizes(calls: list[ModuleCall]) -> list[int]:
    """Return the number of items in each batch call, and 0 for each single call."""
    found = []
    for call in calls:
        given: Any = decode_value(call.input)
        found.append(len(given.get("actions", given.get("events", []))))
    return found


def same_result(one: StepResult, other: StepResult) -> bool:
    """Return whether two steps have byte-identical results."""
    return all(
        encode(first) == encode(second)
        for first, second in (
            (EventSegment(one.events), EventSegment(other.events)),
            (ReceiptList(one.receipts), ReceiptList(other.receipts)),
        )
    ) and (one.tree.root, one.exhausted) == (other.tree.root, other.exhausted)


def compare_with_single_calls(
    program: Callable[[dict[str, Any]], Any], act: Callable[[GovernedWorld], Any], **fields: Any
) -> Any:
    """Run ``act`` in a world with batches and in one where every batch fails, and assert that the results are equal.

    Return the world with batches.
    """
    worlds = [a_world(program, batched=batched, **fields) for batched in (True, False)]
    results = [act(world) for world in worlds]
    assert same_result(*results)
    assert replay_events(worlds[0].first, worlds[0].events) == worlds[0].tree
    return worlds[0]


def test_one_batch_call_handles_all_actions_of_a_block_after_the_first():
    world = compare_with_single_calls(append_payload, lambda world: world.step(*moves(world, 40)))
    assert [call.entry for call in world.sandbox.calls] == ["reduce", "reduce_batch"]
    assert batch_sizes(world.sandbox.calls) == [0, 39]


def test_a_batch_input_contains_the_shared_context_and_the_state_only_once():
    world = a_world(append_payload)
    actions = moves(world, 3)
    world.step(*actions)
    single, batch = [decode_value(call.input) for call in world.sandbox.calls]
    assert isinstance(single, dict)
    assert isinstance(batch, dict)
    ctx = single["ctx"]
    assert isinstance(ctx, dict)
    assert batch["ctx"] == {key: value for key, value in ctx.items() if key not in ("trace_id", "origin")}
    assert batch["actions"] == [
        encode_value(
            {"action_id": action.action_id, "actor_id": "ada", "kind": "agent.move", "payload": {"to": [at, 0]}}
        )
        for at, action in enumerate(actions)
        if at > 0
    ]
    assert batch["state"] == encode_value({"to": [0, 0]})
    limits = world.sandbox.calls[1].limits
    assert (limits.fuel, limits.memory_bytes) == (BATCH_LIMITS["max_gas"], BATCH_LIMITS["max_mem_bytes"])
    assert limits.output_bytes == 2 * BATCH_LIMITS["max_output_bytes"]


@pytest.mark.parametrize("stage", ["pre_action", "post_action"])
@pytest.mark.parametrize("kind", ["reducer", "pure"])
def test_refused_actions_within_a_batch_do_not_affect_the_other_actions(stage, kind):
    def program(given: dict[str, Any]) -> Any:
        if kind == "reducer":
            return append_payload(given)
        return {"emits": [{"kind": "talk.heard", "payload": given["action"]["payload"]}]}

    def act(world: GovernedWorld) -> StepResult:
        actions = moves(world, 12)
        actions[3] = world.signed("nobody", "agent.move", {"to": [1, 1]})
        actions[5] = actions[4]  # its nonce is already used
        actions[7] = world.signed("bob", "agent.move", {"to": "nowhere"})
        actions[8] = world.signed("bob", "object.create", {"object_id": "lamp", "data": 1})
        return world.step(*actions)

    world = compare_with_single_calls(
        program, act, kind=kind, subscriptions=[{"action_kinds": ["agent.move"], "stage": stage}]
    )
    assert max(batch_sizes(world.sandbox.calls)) > 1


def test_queued_events_are_delivered_in_batches():
    def speak(_given: dict[str, Any]) -> Any:
        return {"emits": [{"kind": "talk.a", "payload": number} for number in range(4)]}

    def hear(given: dict[str, Any]) -> Any:
        return {"new_state": (given["state"] + encode_value(given["event"]["payload"]))[-200:]}

    def act(world: GovernedWorld) -> StepResult:
        world.install("ear", hear, kind="reducer", limits=BATCH_LIMITS, subscriptions=[{"event_kinds": ["talk.*"]}])
        world.sandbox.calls.clear()
        return world.step(*moves(world, 2))

    world = compare_with_single_calls(speak, act, kind="pure")
    heard = [call for call in world.sandbox.calls if "event" in call.input[:600].decode("latin-1")]
    assert [size for size in batch_sizes(heard) if size] == [3, 4]


@pytest.mark.parametrize(
    "answer",
    few_of([
        b"",
        b"\xff",
        b"\x9f\x40\xff",
        {},
        [],
        7,
        None,
        [None],
        [{}],
        ["text"],
        lambda answers: [*answers, answers[-1]],
        lambda answers: [*answers[:-1], None],
        lambda answers: encode_value(answers) + b"\x00",
        lambda answers: [answers],
    ], 3),
)  # fmt: skip
def test_a_malformed_batch_output_falls_back_to_single_calls(answer):
    def act(world: GovernedWorld) -> StepResult:
        artifact = next(iter(world.sandbox.programs))
        world.sandbox.rewrite_batch[artifact] = answer if callable(answer) else lambda _answers: answer
        return world.step(*moves(world, 6))

    world = compare_with_single_calls(append_payload, act)
    assert batch_sizes(world.sandbox.calls) == [0, 5, 0, 0, 0, 0, 0]  # no second batch is tried in this step
    world.sandbox.calls.clear()
    world.step(*moves(world, 2))
    assert batch_sizes(world.sandbox.calls) == [0, 1, 0] or batch_sizes(world.sandbox.calls) == [0, 0]


@pytest.mark.parametrize("reason", ["out_of_fuel", "trap", "invalid_output", "output_too_large"])
def test_a_failing_item_does_not_fail_the_rest_of_the_batch(reason):
    def program(given: dict[str, Any]) -> Any:
        if given["action"]["payload"]["to"][0] == 5:
            raise CallFailed(reason, reason)
        return append_payload(given)

    world = compare_with_single_calls(program, lambda world: world.step(*moves(world, 12)), role="rule")
    failed = [event for event in world.events if event.kind == "module.call_failed"]
    assert [event.payload["code"] for event in failed] == [reason]
    rejected = [event for event in world.events if event.kind == "action.rejected"]
    assert [event.payload["code"] for event in rejected] == ["rule_failed"]


@pytest.mark.parametrize("output", [b"\xff", {"more": 1}, {"new_state": bytes(61 * 1024)}])
def test_an_invalid_output_does_not_fail_the_rest_of_the_batch(output):
    limits = {**BATCH_LIMITS, "max_output_bytes": 128 * 1024}

    def program(given: dict[str, Any]) -> Any:
        return output if given["action"]["payload"]["to"][0] == 5 else append_payload(given)

    world = compare_with_single_calls(program, lambda world: world.step(*moves(world, 12)), limits=limits)
    assert [event.kind for event in world.events].count("module.call_failed") == 1


def test_the_state_of_an_output_with_a_denied_effect_does_not_reach_later_items():
    effect = {"effects": [{"kind": "mail.send", "params": 1, "cap_ref": "post"}]}

    def program(given: dict[str, Any]) -> Any:
        output = append_payload(given)
        return {**output, **effect} if given["action"]["payload"]["to"][0] % 4 == 2 else output

    world = compare_with_single_calls(program, lambda world: world.step(*moves(world, 12)))
    assert [event.kind for event in world.events].count("module.call_failed") == 3


def test_a_module_may_return_outputs_for_only_a_prefix_of_the_batch():
    def act(world: GovernedWorld) -> StepResult:
        artifact = next(iter(world.sandbox.programs))
        world.sandbox.rewrite_batch[artifact] = lambda answers: answers[:3]
        return world.step(*moves(world, 12))

    world = compare_with_single_calls(append_payload, act)
    assert batch_sizes(world.sandbox.calls) == [0, 11, 3, 5, 2]


def test_batching_gives_the_same_result_if_another_module_denies_or_overrides_actions():
    def bend(given: dict[str, Any]) -> Any:
        x = given["action"]["payload"]["to"][0]
        decision = {"action_id": given["action"]["action_id"], "verdict": "deny" if x == 4 else "modify"}
        if x != 4:
            decision["override_action"] = {"kind": "agent.move", "payload": {"to": [x + 100 * (x % 2), 0]}}
        return {"emits": [{"kind": "rule.decision", "payload": decision}]}

    def act(world: GovernedWorld) -> StepResult:
        world.install("gate", bend, role="rule", limits=BATCH_LIMITS)
        return world.step(*moves(world, 12))

    after = [{"action_kinds": ["agent.move"], "stage": "post_action"}]
    compare_with_single_calls(append_payload, act, subscriptions=after)


def test_each_item_of_a_batch_counts_against_the_call_rate():
    limits = {**BATCH_LIMITS, "max_call_rate": 5}
    world = compare_with_single_calls(append_payload, lambda world: world.step(*moves(world, 12)), limits=limits)
    assert [event.kind for event in world.events].count("module.state_updated") == 5
    assert [event.kind for event in world.events].count("module.call_failed") == 1


def test_a_batch_is_charged_the_fuel_it_used_and_a_failed_batch_its_whole_limit(monkeypatch):
    monkeypatch.setattr(execution, "STEP_FUEL", 2 * BATCH_LIMITS["max_gas"])
    world = a_world(append_payload)
    result = world.step(*moves(world, 12))
    assert not result.exhausted
    world = a_world(append_payload, batched=False)
    result = world.step(*moves(world, 12))
    assert result.exhausted
    assert batch_sizes(world.sandbox.calls) == [0, 11]
    failed: list[Any] = [event.payload for event in result.events if event.kind == "module.call_failed"]
    assert [payload["code"] for payload in failed] == ["step_limit_exceeded"]
    assert kinds(result).count("agent.moved") == 12


@pytest.mark.parametrize("rules", [0, MAX_PROTOCOL_VERSION])
@pytest.mark.parametrize("seed", few_of(range(SEEDS), 1, 3))
def test_random_blocks_give_the_same_result_with_and_without_batches(seed, rules):
    batched, calls = cached_digest_of(seed, rules=rules)
    single, more = cached_digest_of(seed, batches=False, rules=rules)
    assert batched == single
    assert calls < more


def test_random_blocks_give_the_same_result_in_another_process():
    mine = "".join(
        f"{seed} {' '.join(map(str, cached_digest_of(seed, rules=0)))}\n" for seed in range(SUBPROCESS_SEEDS)
    )
    path = os.pathsep.join([str(ROOT / "node"), str(ROOT)])
    done = subprocess.run(
        [sys.executable, "-m", "tests.unit.core.world.modules.random_blocks", "0", str(SUBPROCESS_SEEDS)],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "11", "TZ": "Asia/Tokyo", "LC_ALL": "tr_TR.UTF-8"},
        capture_output=True,
        check=True,
        text=True,
        timeout=120,
    )
    assert done.stdout == mine


def _ignores_trigger_and_state(window: BatchWindow, _trigger: Any, _state: bytes) -> int:
    return window._next_index


def _ignores_state(window: BatchWindow, trigger: Any, _state: bytes) -> int | None:
    return window._next_index if batching._same_input(window._triggers[window._next_index], trigger) else None


def _skips_in_a_reducer(window: BatchWindow, trigger: Any, _state: bytes) -> int | None:
    rest = range(window._next_index, len(window._outputs))
    return next((at for at in rest if batching._same_input(window._triggers[at], trigger)), None)


@pytest.mark.parametrize("mutant", [_ignores_trigger_and_state, _ignores_state, _skips_in_a_reducer])
def test_random_blocks_detect_a_planted_bug_that_uses_a_stale_batch_output(mutant, monkeypatch):
    def is_detected(seed: int) -> bool:
        single, _ = cached_digest_of(seed, batches=False, rules=0)
        with monkeypatch.context() as patch:
            patch.setattr(BatchWindow, "_find", mutant)
            return digest_of(seed)[0] != single

    assert any(map(is_detected, range(SEEDS)))


def test_the_comparison_detects_a_planted_bug_that_builds_on_a_failed_output(monkeypatch):
    def program(given: dict[str, Any]) -> Any:
        return (
            {**append_payload(given), "more": 1} if given["action"]["payload"]["to"][0] == 5 else append_payload(given)
        )

    def act(world: GovernedWorld) -> StepResult:
        return world.step(*moves(world, 12))

    compare_with_single_calls(program, act)
    monkeypatch.setattr(BatchWindow, "_find", _ignores_state)
    with pytest.raises(AssertionError):
        compare_with_single_calls(program, act)


# Adaptive batch size


def planned_size(window: BatchWindow, followers: int = 1000) -> int:
    return len(window.plan(trigger(0), map(trigger, range(1, followers))))


def trigger(number: int) -> Trigger:
    return Trigger.of_action(f"{number:064x}", "ada", kind="agent.move", payload={"to": [number, 0]})


def a_window(**limits: Any) -> BatchWindow:
    document = manifest("mod", "ab" * 32, limits={**BATCH_LIMITS, "max_batch": 64, **limits})
    return BatchWindow(parse_manifest(document))


def store_and_use_batch(window: BatchWindow, count: int, *, used: int) -> None:
    """Plan and store a batch, which must have ``count`` items, and use only the first ``used`` outputs."""
    triggers = window.plan(trigger(0), map(trigger, range(1, 1000)))
    assert len(triggers) == count
    window.store_batch(triggers, [b"x"] * count, fuel=count, state=b"")
    window.advance(b"")
    for number in range(1, used):
        assert window.take_output(trigger(number), b"") == b"x"
        window.advance(b"")
    assert window.take_output(trigger(5000), b"") is None


def test_the_first_call_is_single_and_its_cost_determines_the_batch_size():
    window = a_window(max_gas=1000)
    assert planned_size(window) == 1
    window.record_single_call(fuel=50, output_bytes=10)
    assert planned_size(window) == 10
    window.record_single_call(fuel=1, output_bytes=10)
    assert planned_size(window) == 64
    window.record_single_call(fuel=1, output_bytes=2**18 // (2 * 7))
    assert planned_size(window) == 7
    window.record_single_call(fuel=501, output_bytes=10)
    assert planned_size(window) == 1


def test_the_inputs_of_a_batch_take_at_most_a_quarter_of_the_memory_limit():
    window = a_window(max_mem_bytes=65536)
    window.record_single_call(fuel=1, output_bytes=1)
    size = len(trigger(300).encoded)
    assert planned_size(window) == 64
    window = a_window(max_mem_bytes=4 * 10 * size)
    window.record_single_call(fuel=1, output_bytes=1)
    assert planned_size(window) in (9, 10)


def test_unused_outputs_shrink_the_next_batch_and_a_fully_used_batch_doubles_it():
    window = a_window()
    window.record_single_call(fuel=1, output_bytes=1)
    store_and_use_batch(window, 64, used=64)
    store_and_use_batch(window, 64, used=10)
    store_and_use_batch(window, 10, used=10)
    store_and_use_batch(window, 20, used=1)
    assert planned_size(window) == 1
    window.record_single_call(fuel=1, output_bytes=1)
    store_and_use_batch(window, 2, used=2)
    store_and_use_batch(window, 4, used=4)
    window.disable()
    assert planned_size(window) == 1


def test_at_worst_about_half_of_the_requested_outputs_are_wasted():
    window = a_window()
    window.record_single_call(fuel=1, output_bytes=1)
    asked = used = 0
    for _ in range(100):
        size = planned_size(window)
        if size == 1:
            window.record_single_call(fuel=1, output_bytes=1)
            asked, used = asked + 1, used + 1
            continue
        store_and_use_batch(window, size, used=1)
        asked, used = asked + size, used + 1
    assert asked <= 64 + 2 * used


# Manifest fields and output format


def test_max_batch_requires_a_batch_export_and_has_an_upper_limit():
    document = manifest("mod", "ab" * 32, limits=BATCH_LIMITS)
    assert parse_manifest(document).batch_entry == "call_batch"
    with pytest.raises(InvalidField, match="must name call_batch"):
        parse_manifest({**document, "exports": ["call", "reduce_batch"]})
    assert parse_manifest({**document, "exports": ["call"], "limits": LIMITS}).limits.max_batch == 0
    world = GovernedWorld()
    artifact = world.sandbox.add(b"mod", append_payload)
    world.put(b"mod")
    large = manifest("mod", artifact, limits={**BATCH_LIMITS, "max_batch": 4097})
    number = world.propose({"register": [large]})
    assert world.do("author", "proposal.shadow", {"proposal": number}).code == "shadow_failed"
    assert [error["code"] for error in world.report(number)["errors"]] == ["LIMITS_EXCEEDED"]


def test_a_module_without_max_batch_gets_only_single_calls_and_no_such_limit_in_its_input():
    assert "max_batch" not in ModuleLimits(max_gas=1).to_value()
    assert ModuleLimits(max_batch=2).to_value()["max_batch"] == 2
    world = a_world(append_payload, limits={**BATCH_LIMITS, "max_batch": 0})
    world.step(*moves(world, 5))
    assert batch_sizes(world.sandbox.calls) == [0] * 5


def test_a_batch_output_must_be_a_canonical_cbor_list_within_the_count_limit():
    assert split_batch_output(encode_value([b"a", b""]), max_count=2) == [b"a", b""]
    assert split_batch_output(encode_value([b"a", b"b"]), max_count=1) is None
    for size in (0, 1, 23, 24, 255, 256, 65_535, 65_536):
        assert split_batch_output(encode_value([bytes(size)]), max_count=1) == [bytes(size)]
        assert split_batch_output(encode_value([bytes(size)])[:-1], max_count=1) is None
    for count in (23, 24, 255, 256, 4096):
        assert split_batch_output(encode_value([b"x"] * count), max_count=count) == [b"x"] * count
    for longer in ("98014178", "81580178", "9801580178", "8159000178", "815a0000000178", "815b000000000000000178"):
        assert split_batch_output(bytes.fromhex(longer), max_count=1) is None
