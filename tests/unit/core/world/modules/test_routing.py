"""Routing of actions and events to modules, and the handling of their outputs, limits and failures."""

from typing import Any

import pytest

from agentworld_core.codec import encode, encode_value
from agentworld_core.errors import Unsupported
from agentworld_core.hashing import EMPTY_HASH
from agentworld_core.messages import EventSegment
from agentworld_core.world.kernel import StepInput, replay_events, step
from agentworld_core.world.modules import execution, loading
from agentworld_core.world.modules.manifest import POST_ACTION
from agentworld_core.world.modules.sandbox import SandboxFault, SandboxMissing
from agentworld_core.world.modules.state_records import EffectCount, ModuleStateRecord, read_manifest
from agentworld_core.world.state import AgentRecord
from tests.unit.core.world.agents import WORLD, World, action, check_admission, register
from tests.unit.core.world.modules.governed import AUTHOR, LIMITS, GovernedWorld, a_receipt, failing, kinds, payload_of

pytestmark = pytest.mark.quick


def verdict(given, **fields):
    return {"emits": [{"kind": "rule.decision", "payload": {"action_id": given["action"]["action_id"], **fields}}]}


def deciding(**fields):
    return lambda given: verdict(given, **fields)


def answering(output):
    return lambda _given: output


def count(given):
    """Count the calls in the reducer's state."""
    return {"new_state": str(int(given["state"] or b"0") + 1).encode()}


def a_world(*names: str) -> GovernedWorld:
    world = GovernedWorld()
    world.enter(*(names or ("ada",)))
    return world


def state_of(world, module_id):
    record = ModuleStateRecord.read(world.tree, module_id)
    return None if record is None else record.state


def test_a_reducer_keeps_its_state_and_each_update_is_an_event():
    world = a_world()
    world.install("counter", count, kind="reducer")
    result = world.move("ada")
    assert kinds(result) == ["module.state_updated", "agent.moved"]
    assert payload_of(result, "module.state_updated")["state"] == b"1"
    world.move("ada", 2)
    assert state_of(world, "counter") == b"2"
    assert replay_events(world.first, world.events) == world.tree


def test_a_call_gets_the_input_and_limits_that_the_module_interface_defines():
    world = a_world()
    artifact = world.install("watcher", lambda _given: {}, kind="reducer")
    before = read_manifest(world.tree).hash
    moved = world.signed("ada", "agent.move", {"to": [7, 8]})
    world.step(moved)
    call = world.sandbox.calls[-1]
    assert (call.artifact, call.entry) == (artifact, "reduce")
    limits = (call.limits.fuel, call.limits.memory_bytes, call.limits.output_bytes)
    assert limits == (LIMITS["max_gas"], LIMITS["max_mem_bytes"], LIMITS["max_output_bytes"])
    document = {
        "action_id": moved.action_id, "actor_id": "ada", "kind": "agent.move", "payload": {"to": [7, 8]},
    }  # fmt: skip
    expected = {
        "ctx": {
            "v": "wasm-1",
            "module_id": "watcher",
            "trace_id": f"action-{moved.action_id}-watcher",
            "stage": "pre_action",
            "time": world.height,
            "time_ms": world.height * 100,
            "origin": {"kind": "action", "id": moved.action_id},
            "limits": LIMITS,
            "world_config_hash": before,
        },
        "action": encode_value(document),
        "state": b"",
    }
    assert call.input == encode_value(expected)


def test_a_receipt_covers_all_events_that_the_action_caused():
    world = a_world("ada", "bob")
    world.install("counter", count, kind="reducer", subscriptions=[{"event_kinds": ["agent.moved"]}])
    result = world.step(*[world.signed(name, "agent.move", {"to": [1, 1]}) for name in ("ada", "bob")])
    assert [event.kind for event in result.events] == [
        "step.started", "agent.moved", "module.state_updated", "agent.moved", "module.state_updated", "nonces.used",
    ]  # fmt: skip
    first, second = result.receipts
    assert (first.event_count, second.event_count) == (2, 2)
    assert [first.first_event_id, second.first_event_id] == [result.events[1].event_id, result.events[3].event_id]
    for receipt, caused in ((first, result.events[1:3]), (second, result.events[3:5])):
        assert [event.caused_by for event in caused] == [receipt.action_id] * 2


def test_matching_subscribers_are_called_in_the_order_of_the_stages():
    world = a_world()
    stages = {
        "b-after": [{"action_kinds": ["agent.*"], "stage": "post_action"}],
        "a-before": [{"action_kinds": ["agent.move"]}],
        "c-event": [{"event_kinds": ["*"]}],
        "d-other": [{"action_kinds": ["agent.moved", "object.*"]}, {"event_kinds": ["agent.move", "object.*"]}],
    }
    for name, subscriptions in stages.items():
        world.install(name, lambda _given: {}, subscriptions=subscriptions)
    world.sandbox.calls.clear()
    world.move("ada")
    seen = [(call.artifact, call.entry) for call in world.sandbox.calls]
    names = {artifact: name for name in stages for artifact in [world.sandbox.add(name.encode() + b" 1.0.0", count)]}
    assert [names[artifact] for artifact, _ in seen] == ["c-event", "a-before", "b-after", "c-event"]
    assert POST_ACTION == "post_action"


def test_filters_decide_whether_a_module_is_called():
    world = a_world()
    subscriptions = [{"action_kinds": ["agent.move"], "filters": [{"path": "/payload/to/0", "gte": 5}]}]
    world.install("far", count, kind="reducer", subscriptions=subscriptions)
    world.move("ada", 4)
    assert state_of(world, "far") is None
    world.move("ada", 5)
    assert state_of(world, "far") == b"1"


def test_an_action_that_a_rule_denies_is_refused_with_a_receipt():
    world = a_world()
    world.install("gate", deciding(verdict="deny", notes="closed"), role="rule")
    result = world.move("ada")
    assert kinds(result) == ["rule.decided", "action.rejected"]
    assert (result.receipts[0].code, result.receipts[0].message) == ("denied", "gate denies it: closed")
    assert result.receipts[0].event_count == 2
    assert world.codes(world.signed("ada", "object.create", {"object_id": "o", "data": 1})) == ["ok"]


def test_a_rule_cannot_deny_a_registration_with_a_governance_key():
    world = a_world()
    world.install("gate", deciding(verdict="deny"), role="rule", subscriptions=[{"action_kinds": ["*"]}])
    assert world.codes(world.signed("eve", "agent.register", {})) == ["denied"]
    assert world.codes(world.signed("successor", "agent.register", {}, key=AUTHOR)) == ["ok"]


def test_a_rule_can_override_an_action():
    world = a_world()
    override = {"kind": "agent.move", "payload": {"to": [0, 9]}}
    world.install("bend", deciding(verdict="modify", override_action=override), role="rule")
    result = world.move("ada")
    assert kinds(result) == ["rule.decided", "action.overridden", "agent.moved"]
    assert AgentRecord.read(world.tree, "ada").position == [0, 9]


@pytest.mark.parametrize(
    ("override", "code"),
    [
        (None, "denied"),
        ({"kind": "proposal.apply", "payload": {"proposal": 1}}, "denied"),
        ({"kind": "agent.move", "payload": {"to": "nowhere"}}, "invalid_field"),
        ({"kind": "dragon.summon", "payload": {}}, "unsupported"),
    ],
)
def test_a_missing_invalid_or_governance_override_refuses_the_action(override, code):
    world = a_world()
    world.install("bend", deciding(verdict="modify", override_action=override), role="rule")
    assert world.move("ada").receipts[0].code == code
    assert replay_events(world.first, world.events) == world.tree


def test_conflicting_overrides_deny_the_action_and_a_denial_takes_precedence():
    world = a_world()
    for name, x in (("one", 1), ("two", 2)):
        override = {"kind": "agent.move", "payload": {"to": [x, 0]}}
        world.install(name, deciding(verdict="modify", override_action=override))
    assert world.move("ada").receipts[0].code == "denied"
    world.install("zero", deciding(verdict="deny"))
    assert "zero denies it" in world.move("ada").receipts[0].message


def test_costs_add_up_and_are_charged_only_if_the_action_is_accepted():
    world = a_world()
    world.install("fee", deciding(verdict="allow", cost={"power": 2}))
    world.install("tax", deciding(verdict="allow", cost={"power": 1, "data": 0}))
    assert world.move("ada").receipts[0].code == "insufficient_resources"
    assert world.do("author", "resource.grant", {"agent_id": "ada", "kind": "power", "amount": 3}).ok
    assert world.move("ada").receipts[0].ok
    assert list(world.tree.items(b"resource/")) == []
    grant = {"agent_id": "ada", "kind": "power", "amount": 4}
    assert world.do("author", "resource.grant", grant).ok
    result = world.move("ada")
    assert kinds(result) == ["rule.decided", "rule.decided", "resources.charged", "agent.moved"]
    assert payload_of(result, "resources.charged") == {"actor_id": "ada", "cost": {"power": 3}}
    refused = world.move("ada").receipts[0]
    assert (refused.code, refused.message) == ("insufficient_resources", "it costs 3 of power, and ada has 1")
    assert replay_events(world.first, world.events) == world.tree


@pytest.mark.parametrize("reason", ["out_of_fuel", "trap", "invalid_output", "output_too_large"])
def test_a_module_failure_is_recorded_as_an_event_and_the_step_continues(reason):
    world = a_world()
    world.install("broken", failing(reason))
    world.install("counter", count, kind="reducer")
    result = world.move("ada")
    assert kinds(result) == ["module.call_failed", "module.state_updated", "agent.moved"]
    assert payload_of(result, "module.call_failed")["code"] == reason
    assert result.receipts[0].ok


def test_an_action_is_refused_if_a_rule_module_fails():
    world = a_world()
    world.install("gate", failing("out_of_fuel"), role="rule")
    result = world.move("ada")
    assert kinds(result) == ["module.call_failed", "action.rejected"]
    assert result.receipts[0].code == "rule_failed"


@pytest.mark.parametrize(
    ("output", "code"),
    [
        (b"\xff", "invalid_output"),
        (b"\xa1\x61a\x1800", "invalid_output"),
        ([], "invalid_output"),
        ({"more": 1}, "invalid_output"),
        ({"new_state": b""}, "invalid_output"),
        ({"emits": [{"kind": "Loud", "payload": 1}]}, "invalid_output"),
        ({"emits": [{"kind": "agent.moved", "payload": 1}]}, "invalid_output"),
        (
            {"emits": [{"kind": "rule.decision", "payload": {"action_id": "0" * 64, "verdict": "deny"}}]},
            "invalid_output",
        ),
        ({"emits": [{"kind": "a.b", "payload": n} for n in range(5)]}, "emit_limit_exceeded"),
        ({"effects": [{"kind": "a.b", "params": n, "cap_ref": "c"} for n in range(5)]}, "effect_limit_exceeded"),
        ({"effects": [{"kind": "a.b", "params": 1, "cap_ref": "c"}]}, "caps_denied"),
        (encode_value({"emits": [{"kind": "a.b", "payload": bytes(65536)}]}), "output_too_large"),
    ],
)
def test_an_output_that_is_invalid_or_exceeds_a_limit_is_discarded_as_a_whole(output, code):
    world = a_world()
    world.install("odd", lambda _given: output)
    result = world.move("ada")
    assert kinds(result) == ["module.call_failed", "agent.moved"]
    assert payload_of(result, "module.call_failed")["code"] == code


def test_a_decision_is_valid_only_in_the_pre_action_stage():
    world = a_world()
    subscriptions = [{"action_kinds": ["agent.move"], "stage": "post_action"}]
    world.install("late", deciding(verdict="deny"), subscriptions=subscriptions)
    result = world.move("ada")
    assert kinds(result) == ["agent.moved", "module.call_failed"]
    assert payload_of(result, "module.call_failed")["detail"] == "rule.decision: is only for pre_action"


@pytest.mark.parametrize(("size", "code"), [(60 * 1024, ""), (60 * 1024 + 1, "output_too_large")])
def test_the_state_of_a_module_is_limited_to_60_kib(size, code):
    world = a_world()
    limits = {**LIMITS, "max_output_bytes": 128 * 1024}
    world.install("hoarder", lambda _given: {"new_state": bytes(size)}, kind="reducer", limits=limits)
    result = world.move("ada")
    failures: list[Any] = [event.payload for event in result.events if event.kind == "module.call_failed"]
    assert [failure["code"] for failure in failures] == ([code] if code else [])


def test_the_call_rate_defaults_to_zero_and_is_counted_per_step():
    world = a_world()
    world.install("idle", count, kind="reducer", limits={})
    assert payload_of(world.move("ada"), "module.call_failed")["code"] == "call_rate_exceeded"
    world.install("rare", count, kind="reducer", limits={**LIMITS, "max_call_rate": 2})
    moves = [world.signed("ada", "agent.move", {"to": [x, 0]}) for x in range(5)]
    result = world.step(*moves)
    assert state_of(world, "rare") == b"2"
    assert kinds(result).count("module.call_failed") == 2  # one for each module, however many calls it missed
    world.move("ada")
    assert state_of(world, "rare") == b"3"


EFFECT = {"effects": [{"kind": "mail.send", "params": {"to": "x"}, "cap_ref": "post"}]}


def test_an_effect_requires_a_capability_and_a_policy_and_the_decision_is_recorded():
    world = a_world()
    assert world.do("author", "capability.grant", {"capability": "post", "kinds": ["mail.*"], "expires_tick": 0}).ok
    world.install("courier", lambda _given: EFFECT, required_caps=["post"])
    result = world.move("ada")
    assert kinds(result) == ["policy.decided", "module.call_failed", "agent.moved"]
    assert payload_of(result, "policy.decided")["allowed"] is False
    assert payload_of(result, "module.call_failed")["code"] == "policy_denied"
    rules = [
        {"effect": "mail.send", "module": "someone-else", "decision": "deny", "reason": "not it"},
        {"effect": "mail.*", "module": "courier", "decision": "allow", "reason": "letters"},
    ]
    assert world.do("author", "policy.set", {"rules": rules}).ok
    result = world.move("ada")
    assert kinds(result) == ["policy.decided", "effect.queued", "agent.moved"]
    queued = payload_of(result, "effect.queued")
    assert (queued["intent"], queued["kind"], queued["module_id"]) == (1, "mail.send", "courier")
    settle = {"receipt": a_receipt(world, 1, key="author")}
    assert [world.do("author", "effect.settle", settle).code for _ in range(2)] == ["", "already_settled"]
    assert EffectCount.read(world.tree) == EffectCount(2, 0)
    assert world.do("author", "capability.revoke", {"capability": "post"}).ok
    assert payload_of(world.move("ada"), "module.call_failed")["code"] == "caps_denied"
    assert replay_events(world.first, world.events) == world.tree


def test_a_module_has_only_the_capabilities_that_its_manifest_requires():
    world = a_world()
    rules = [{"effect": "*", "module": "*", "decision": "allow", "reason": ""}]
    world.do("author", "policy.set", {"rules": rules})
    for name in ("post", "other"):
        world.do("author", "capability.grant", {"capability": name, "kinds": ["*"], "expires_tick": 0})
    world.install("courier", lambda _given: EFFECT, required_caps=["other"])
    assert payload_of(world.move("ada"), "module.call_failed")["code"] == "caps_denied"


@pytest.mark.parametrize(("kinds_", "expires"), [(["paper.*"], 0), (["*"], 12)])
def test_an_effect_is_denied_if_the_grant_has_expired_or_does_not_cover_its_kind(kinds_, expires):
    world = a_world()
    assert world.do("author", "capability.grant", {"capability": "post", "kinds": kinds_, "expires_tick": expires}).ok
    world.install("courier", lambda _given: EFFECT, required_caps=["post"])
    while world.height < 12:
        world.step()
    assert payload_of(world.move("ada"), "module.call_failed")["code"] == "caps_denied"


def test_the_number_of_pending_effects_is_limited(monkeypatch):
    monkeypatch.setattr(execution, "MAX_PENDING_EFFECTS", 1)
    world = a_world()
    rules = [{"effect": "*", "module": "*", "decision": "allow", "reason": ""}]
    world.do("author", "capability.grant", {"capability": "post", "kinds": ["*"], "expires_tick": 0})
    world.do("author", "policy.set", {"rules": rules})
    world.install("courier", lambda _given: EFFECT, required_caps=["post"])
    assert "effect.queued" in kinds(world.move("ada"))
    assert payload_of(world.move("ada"), "module.call_failed")["code"] == "effect_limit_exceeded"


def test_emitted_events_reach_other_modules_but_not_the_emitter():
    world = a_world()

    def echo(given):
        said = given["event"]["payload"].get("kind", "")
        return {"emits": [{"kind": "echo.said", "payload": len(said)}]}

    world.install("echo", echo, subscriptions=[{"event_kinds": ["agent.moved", "echo.*"]}])
    assert kinds(world.move("ada")) == ["agent.moved", "module.emitted"]
    world.install("other", count, kind="reducer", subscriptions=[{"event_kinds": ["echo.said"]}])
    result = world.move("ada")
    assert kinds(result) == ["agent.moved", "module.emitted", "module.state_updated"]
    emitted = payload_of(result, "module.emitted")
    assert (emitted["module_id"], emitted["kind"], emitted["payload"]) == ("echo", "echo.said", 0)


def test_an_event_cascade_between_two_modules_terminates():
    world = a_world()
    for name, other in (("ping", "pong"), ("pong", "ping")):
        answer = {"emits": [{"kind": f"ball.{name}", "payload": None}]}
        subscriptions = [{"event_kinds": [f"ball.{other}", *(["agent.moved"] if name == "ping" else [])]}]
        world.install(name, answering(answer), subscriptions=subscriptions)
    assert kinds(world.move("ada")).count("module.emitted") == execution.MAX_CASCADE + 1


def test_the_fuel_of_a_step_is_limited_and_exhaustion_is_reported(monkeypatch):
    monkeypatch.setattr(execution, "STEP_FUEL", 2 * LIMITS["max_gas"])
    world = a_world()
    world.install("counter", count, kind="reducer")
    world.sandbox.fuel = LIMITS["max_gas"]
    result = world.step(*[world.signed("ada", "agent.move", {"to": [x, 0]}) for x in range(4)])
    assert state_of(world, "counter") == b"2"
    assert payload_of(result, "module.call_failed")["code"] == "step_limit_exceeded"
    assert result.exhausted
    assert all(receipt.ok for receipt in result.receipts)
    assert not world.move("ada").exhausted
    assert state_of(world, "counter") == b"3"
    monkeypatch.setattr(execution, "STEP_FUEL", 0)
    world.install("greedy", count, kind="reducer", subscriptions=[{"event_kinds": ["step.started"]}])
    assert world.move("ada").exhausted


def test_a_failed_call_is_charged_its_whole_fuel_limit(monkeypatch):
    monkeypatch.setattr(execution, "STEP_FUEL", 2 * LIMITS["max_gas"])
    world = a_world()
    world.install("broken", failing("trap"))
    result = world.step(*[world.signed("ada", "agent.move", {"to": [x, 0]}) for x in range(4)])
    failures: list[Any] = [event.payload for event in result.events if event.kind == "module.call_failed"]
    assert [failure["code"] for failure in failures] == ["trap", "trap", "step_limit_exceeded"]


def test_an_unchanged_state_emits_no_event():
    world = a_world()
    world.install("constant", lambda _given: {"new_state": b"same"}, kind="reducer")
    assert kinds(world.move("ada")) == ["module.state_updated", "agent.moved"]
    assert kinds(world.move("ada", 2)) == ["agent.moved"]


def test_a_wildcard_subscription_does_not_receive_events_about_module_calls():
    world = a_world()
    world.install("everything", count, kind="reducer", subscriptions=[{"event_kinds": ["*"]}])
    world.install("reports", count, kind="reducer", subscriptions=[{"event_kinds": ["module.*"]}])
    world.install("counter", count, kind="reducer")
    world.sandbox.calls.clear()
    assert kinds(world.move("ada")) == [
        "module.state_updated",  # "everything", for step.started
        "module.state_updated",  # "reports", for the previous update
        "module.state_updated",  # "counter", before the move
        "agent.moved",
        "module.state_updated",  # "reports", for the counter's update
        "module.state_updated",  # "everything", for agent.moved
        "module.state_updated",  # "reports", for the previous update
    ]


def test_a_custom_action_kind_is_accepted_only_if_a_module_subscribes_to_it_by_name():
    world = a_world()
    trade = world.signed("ada", "trade.offer", {"what": ["fish"]})
    assert world.codes(trade) == ["unsupported"]
    world.install("watcher", lambda _given: {}, subscriptions=[{"action_kinds": ["*"]}])
    assert world.codes(world.signed("ada", "trade.offer", {})) == ["unsupported"]
    world.install(
        "market", count, kind="reducer", subscriptions=[{"action_kinds": ["trade.*"], "stage": "post_action"}]
    )
    offer = world.signed("ada", "trade.offer", {"what": ["fish"]})
    check_admission(world.tree, offer, world_id=WORLD)
    with pytest.raises(Unsupported):
        check_admission(world.tree, action("ada", "dragon.summon", {}, 99), world_id=WORLD)
    result = world.step(offer)
    assert kinds(result) == ["action.taken", "module.state_updated"]
    taken = {"actor_id": "ada", "kind": "trade.offer", "payload": {"what": ["fish"]}}
    assert payload_of(result, "action.taken") == taken
    assert world.codes(world.signed("ada", "trade.offer", _nested(16))) == ["invalid_field"]


def _nested(depth):
    value: dict[str, object] = {}
    for _ in range(depth):
        value = {"a": value}
    return value


def test_a_payload_at_the_maximum_nesting_depth_reaches_modules_and_can_be_encoded():
    world = a_world()
    world.install("watcher", count, kind="reducer", subscriptions=[{"event_kinds": ["*"]}, {"action_kinds": ["*"]}])
    create = world.signed("ada", "object.create", {"object_id": "deep", "data": _nested(15)})
    result = world.step(create)
    assert kinds(result) == [
        "module.state_updated", "module.state_updated", "object.created", "module.state_updated",
    ]  # fmt: skip
    assert encode(EventSegment(result.events))


def test_a_world_without_modules_gives_the_same_result_with_or_without_a_sandbox():
    plain, governed = World(), World()
    actions = [register("ada"), action("ada", "agent.move", {"to": [1, 1]}, 1), action("ada", "dragon.x", {}, 2)]
    one = plain.step(*actions)
    given = StepInput(height=1, time_ms=100, prev_block_hash=EMPTY_HASH, actions=actions)
    other = step(governed.tree, given, GovernedWorld().sandbox)
    assert (one.events, one.receipts, one.tree.root) == (other.events, other.receipts, other.tree.root)
    assert one.tree.root == "8f937a7b132f73fb92d470cd6d3aa4ef05d920b3d9ded7f5f48d01c41a4767d7"


def test_a_step_with_active_modules_requires_a_sandbox():
    world = a_world()
    world.install("idle", lambda _given: {})
    with pytest.raises(SandboxMissing) as caught:
        step(world.tree, world.next_input(()))
    assert (caught.value.code, caught.value.retryable) == ("sandbox_missing", True)


@pytest.mark.parametrize("fault", ["call", "lost", "refused"])
def test_a_sandbox_fault_aborts_the_step_and_is_not_recorded(fault):
    world = a_world()
    artifact = world.install("idle", lambda _given: {})
    tree, told = world.tree, len(world.events)

    def broken(_given):
        raise SandboxFault("watchdog")

    if fault == "call":
        world.sandbox.programs[artifact] = broken
    elif fault == "lost":
        world.sandbox.claims_loaded = True
        world.sandbox.loaded.clear()
    else:
        world.sandbox.loaded.clear()
        del world.sandbox.programs[artifact]
    with pytest.raises(SandboxFault):
        world.move("ada")
    assert (world.tree, len(world.events)) == (tree, told)


def test_warm_up_loads_all_active_modules_into_the_sandbox():
    world = a_world()
    assert loading.warm_up(world.tree, world.sandbox) == 0
    artifacts = {world.install(name, count, kind="reducer") for name in ("one", "two")}
    world.sandbox.loaded = set(sorted(artifacts)[:1])
    assert loading.warm_up(world.tree, world.sandbox) == 2
    assert world.sandbox.loaded == artifacts
    world.sandbox.loaded.clear()
    world.sandbox.programs.clear()
    with pytest.raises(SandboxFault):
        loading.warm_up(world.tree, world.sandbox)


def test_code_is_loaded_into_the_sandbox_only_once(monkeypatch):
    world = a_world()
    artifact = world.install("counter", count, kind="reducer")
    given = []
    load = world.sandbox.load

    def counted(name, code, **options):
        given.append(name)
        load(name, code, **options)

    monkeypatch.setattr(world.sandbox, "load", counted)
    for _ in range(3):
        world.move("ada")
    assert loading.warm_up(world.tree, world.sandbox) == 1
    assert given == [artifact]


def test_code_that_the_sandbox_has_evicted_is_reloaded_from_the_state():
    world = a_world()
    artifact = world.install("counter", count, kind="reducer")
    world.move("ada")
    world.sandbox.loaded.clear()
    world.move("ada")
    assert world.sandbox.loaded == {artifact}
    world.sandbox.evictions = 3  # as if another thread's modules evicted it just before the call
    world.move("ada")
    assert state_of(world, "counter") == b"3"
