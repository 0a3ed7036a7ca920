"""The kernel admits floats from protocol version 5 on, and only for the modules that can read them."""

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.world.actions import parse_payload
from agentworld_core.world.errors import ActionRefused
from agentworld_core.world.modules.manifest import FLOATS_EXPORT, parse_filter
from agentworld_core.world.modules.state_records import parse_receipt
from agentworld_core.world.state import FLOATS
from tests.unit.core.world.modules.governed import LIMITS, GovernedWorld, a_receipt, kinds, payload_of

STEER = {"action_kinds": ["boat.steer"], "stage": "post_action"}


def create_world(program, *, rules=FLOATS, accepts=True, subscription=STEER, **limits):
    world = GovernedWorld(rules=rules)
    world.enter("ada")
    exports = ["call", "call_batch", *([FLOATS_EXPORT] if accepts else [])]
    world.install("boat", program, exports=exports, subscriptions=[subscription], limits={**LIMITS, **limits})
    return world


def echo(given):
    return {"result": [given["action"]["payload"]["by"], given["ctx"].get("floats")]}


def test_a_float_reaches_the_module_and_the_receipt():
    assert repr(create_world(echo).do("ada", "boat.steer", {"by": 1.0}).results) == "{'boat': [1.0, True]}"


@pytest.mark.parametrize("rules", range(FLOATS))
def test_an_old_world_refuses_floats_as_it_always_has(rules):
    inputs = []
    world = create_world(
        lambda given: inputs.append(given) or {"emits": [{"kind": "a.b", "payload": 0.5}]}, rules=rules
    )
    for kind, payload in (("boat.steer", {"by": 1.0}), ("agent.move", {"to": [1.0, 2]})):
        receipt = world.do("ada", kind, payload)
        assert (receipt.code, receipt.message) == ("invalid_field", "payload: is not a deterministic encoding")
    failure = payload_of(world.step(world.signed("ada", "boat.steer", {"by": 251})), "module.call_failed")
    assert (failure["code"], failure["detail"]) == ("invalid_output", "is not a deterministic encoding")
    assert ["floats" in given["ctx"] for given in inputs] == [False]


def test_a_payload_that_was_accepted_in_version_5_is_checked_again_for_an_earlier_version():
    action = GovernedWorld().signed("ada", "boat.steer", {"by": 0.5})
    parse_payload(action, custom=True, rules=FLOATS)
    with pytest.raises(ActionRefused):
        parse_payload(action, custom=True, rules=FLOATS - 1)


@pytest.mark.parametrize(
    ("kind", "payload", "path"),
    [
        ("agent.move", {"to": [1.0, 2]}, "to[0]"),
        ("object.create", {"object_id": "a", "data": {"x": 0.5}}, "data.x"),
        ("mailbox.clear", {"up_to": 1.0}, "up_to"),
        ("proposal.approve", {"proposal": 1.0}, "proposal"),
    ],
)
def test_a_built_in_action_takes_no_float(kind, payload, path):
    receipt = create_world(echo).do("ada", kind, payload)
    assert receipt.message == f"payload.{path}: a built-in action cannot contain a float"


def test_a_module_cannot_put_a_float_into_a_built_in_action():
    def replace(given):
        override = {"kind": "object.create", "payload": {"object_id": "a", "data": 0.5}}
        decision = {"action_id": given["action"]["action_id"], "verdict": "modify", "override_action": override}
        return {"emits": [{"kind": "rule.decision", "payload": decision}]}

    (receipt,) = create_world(replace, subscription={"action_kinds": ["agent.move"]}).move("ada").receipts
    assert receipt.message == "payload.data: a built-in action cannot contain a float"


def test_a_float_is_no_integer_in_the_fields_of_an_output():
    effect = {"kind": "mail.send", "params": {}, "cap_ref": "mail", "expires_in": 1.0}
    assert "expires_in" in create_world(lambda _: {"effects": [effect]}).do("ada", "boat.steer", {}).message


def test_an_effect_receipt_takes_no_float():
    with pytest.raises(InvalidField, match="is not the encoding of an effect_receipt"):
        parse_receipt(a_receipt(GovernedWorld(), 0, key="worker", result={"price": 0.5}))


@pytest.mark.parametrize("max_batch", [0, 8])
def test_a_module_that_does_not_accept_floats_never_gets_one(max_batch):
    seen = []
    world = create_world(lambda given: seen.append(echo(given)["result"]) or {}, accepts=False, max_batch=max_batch)
    result = world.step(*[world.signed("ada", "boat.steer", {"by": by}) for by in (1, 2, 2.5, 3, 251)])
    assert [receipt.code for receipt in result.receipts] == ["", "", "invalid_field", "", ""]
    assert result.receipts[2].message.startswith("payload.by: is a float, which boat cannot read")
    assert seen == [[1, None], [2, None], [3, None], [251, None]]
    assert "module.call_failed" not in kinds(result)


def test_a_float_cannot_hide_an_action_from_such_a_module_that_observes_all_actions():
    world, seen = create_world(echo), []
    subscriptions = [{"event_kinds": ["action.taken"]}]
    world.install("log", lambda given: seen.append(given["event"]["payload"]) or {}, subscriptions=subscriptions)
    refused, accepted = world.step(*[world.signed("ada", "boat.steer", {"by": by}) for by in (2.5, 3)]).receipts
    assert refused.message.startswith("payload.by: is a float, which log cannot read")
    assert accepted.ok
    assert [event["payload"] for event in seen] == [{"by": 3}]


def test_an_event_with_a_float_is_reported_as_a_failure_of_such_a_module():
    world = create_world(lambda _: {"emits": [{"kind": "boat.moved", "payload": {"by": 0.5}}]})
    world.install("log", lambda _: pytest.fail("it was called"), subscriptions=[{"event_kinds": ["boat.moved"]}])
    result = world.step(world.signed("ada", "boat.steer", {}))
    assert result.receipts[0].ok
    assert payload_of(result, "module.call_failed")["code"] == "unsupported_input"


@pytest.mark.parametrize(("rule", "matching", "other"), [({"gt": 100}, 100.5, 99.5), ({"eq": 1}, 1.0, True)])
def test_a_float_cannot_bypass_a_filter(rule, matching, other):
    parsed = parse_filter([{"path": "/by", **rule}], "filters")
    assert (parsed.matches({"by": matching}), parsed.matches({"by": other})) == (True, False)
