"""Actions are atomic from protocol version 1 on: a refusal reverts the changes of the kernel and of all modules."""

from typing import Any

import pytest

from agentworld_core.codec import encode, encode_value
from agentworld_core.messages import ReceiptList
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.output import MAX_RESULT_BYTES
from agentworld_core.world.modules.state_records import ModuleStateRecord, ResourceRecord
from agentworld_core.world.state import FAILURES_REFUSE, MAX_PROTOCOL_VERSION
from tests.effort import few_of
from tests.unit.core.world.modules.governed import (
    APPROVER,
    LIMITS,
    FakeSandbox,
    GovernedWorld,
    failing,
    kinds,
    payload_of,
)
from tests.unit.core.world.modules.random_blocks import ACTORS, RandomBlocks

BEFORE = [{"action_kinds": ["lake.fish"]}]
AFTER = [{"action_kinds": ["lake.fish"], "stage": "post_action"}]


def catch(given: dict[str, Any]) -> Any:
    """Add the caught fish to the total in the state, and emit and return that total."""
    caught = int(given["state"] or b"0") + given["action"]["payload"]["fish"]
    return {"new_state": str(caught).encode(), "emits": [{"kind": "lake.caught", "payload": caught}], "result": caught}


def fence(given: dict[str, Any]) -> Any:
    verdict = {"action_id": given["action"]["action_id"], "verdict": "deny", "notes": "closed"}
    return {"emits": [{"kind": "rule.decision", "payload": verdict}]}


def full(_given: dict[str, Any]) -> Any:
    return {"refuse": "the boat is full", "new_state": b"asked"}


def a_lake(*, rules: int = MAX_PROTOCOL_VERSION, **modules: tuple[Any, list[dict[str, Any]]]) -> GovernedWorld:
    world = GovernedWorld(rules=rules)
    world.enter("ada")
    for name, (program, subscriptions) in modules.items():
        world.install(name, program, kind="reducer", subscriptions=subscriptions)
    return world


def without_result(given: dict[str, Any]) -> Any:
    return {name: value for name, value in catch(given).items() if name != "result"}


def fish(world: GovernedWorld, count: int = 1) -> Any:
    return world.step(world.signed("ada", "lake.fish", {"fish": count}))


def caught(world: GovernedWorld) -> bytes | None:
    record = ModuleStateRecord.read(world.tree, "lake")
    return None if record is None else record.state


def test_a_denial_reverts_the_changes_of_earlier_modules():
    world = a_lake(lake=(catch, BEFORE), weir=(fence, BEFORE))
    result = fish(world)
    assert (result.receipts[0].code, result.receipts[0].message) == ("denied", "weir denies it: closed")
    assert caught(world) is None
    assert kinds(result) == ["rule.decided", "action.rejected"]
    assert [event.event_id for event in result.events] == [
        *range(result.events[0].event_id, result.events[-1].event_id + 1)
    ]
    assert replay_events(world.first, world.events) == world.tree


def test_in_version_0_a_denial_keeps_the_changes_of_earlier_modules():
    world = a_lake(rules=0, lake=(without_result, BEFORE), weir=(fence, BEFORE))
    assert fish(world).receipts[0].code == "denied"
    assert caught(world) == b"1"


@pytest.mark.parametrize("stage", [BEFORE, AFTER])
def test_a_module_can_refuse_an_action_with_a_reason_at_both_stages(stage):
    world = a_lake(boat=(full, stage), lake=(catch, BEFORE))
    result = fish(world)
    assert (result.receipts[0].code, result.receipts[0].message) == ("denied", "boat refuses it: the boat is full")
    assert result.receipts[0].results is None
    assert (caught(world), ModuleStateRecord.read(world.tree, "boat")) == (None, None)
    assert kinds(result) == ["action.rejected"]


def test_a_refusal_without_a_reason_names_only_the_module():
    def silent(given: dict[str, Any]) -> Any:
        verdict = {"action_id": given["action"]["action_id"], "verdict": "deny"}
        return {"emits": [{"kind": "rule.decision", "payload": verdict}]}

    assert fish(a_lake(weir=(silent, BEFORE))).receipts[0].message == "weir denies it"
    assert fish(a_lake(boat=(lambda _given: {"refuse": ""}, AFTER))).receipts[0].message == "boat refuses it"


def test_the_receipt_contains_the_results_of_modules():
    world = a_lake(lake=(catch, AFTER), port=(lambda _given: {"result": {"ships": 2}}, BEFORE))
    assert fish(world, 3).receipts[0].results == {"lake": 3, "port": {"ships": 2}}
    assert fish(world).receipts[0].results == {"lake": 4, "port": {"ships": 2}}
    assert world.move("ada").receipts[0].results is None


def test_the_size_of_a_result_is_limited():
    world = a_lake(lake=(lambda given: {"result": "x" * given["action"]["payload"]["fish"]}, AFTER))
    most = MAX_RESULT_BYTES - len(encode_value("x" * 1000)) + 1000
    assert fish(world, most).receipts[0].ok
    message = "lake failed: result: 4097 bytes exceed the limit of 4096: put large data into rows or events"
    assert fish(world, most + 1).receipts[0].message == message


def test_an_action_that_the_kernel_refuses_changes_no_module():
    world = a_lake()
    world.install(
        "post", lambda _given: {"new_state": b"1"}, kind="reducer", subscriptions=[{"action_kinds": ["message.send"]}]
    )
    assert world.do("ada", "message.send", {"to": "nobody", "body": "hello"}).code == "not_found"
    assert ModuleStateRecord.read(world.tree, "post") is None


def test_a_module_failure_refuses_a_custom_action():
    world = a_lake(broken=(failing("trap"), AFTER), lake=(catch, AFTER))
    result = fish(world)
    assert (result.receipts[0].code, result.receipts[0].message) == ("rule_failed", "broken failed: trap")
    assert caught(world) is None
    assert kinds(result) == ["module.call_failed", "action.rejected"]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('File "shop.py", line 17, in buy\nKeyError: amount\n', 'File "shop.py", line 17, in buy: KeyError: amount'),
        ("é" * 300 + "end", "é" * 253 + "end"),
        (" \n", "trap"),
    ],
)
def test_the_receipt_contains_the_failure_text_of_the_module(text, says):
    result = fish(a_lake(shop=(failing("trap", text), AFTER)))
    assert result.receipts[0].message == f"shop failed: {says}"
    assert payload_of(result, "module.call_failed")["detail"] == says.replace("trap", "")
    assert encode(ReceiptList(result.receipts))


def test_in_version_0_a_failure_does_not_refuse_the_action_and_has_no_text():
    result = fish(a_lake(rules=0, shop=(failing("trap", "no such shop"), AFTER)))
    assert result.receipts[0].ok
    assert payload_of(result, "module.call_failed")["detail"] == ""


KERNEL_ACTIONS: dict[str, dict[str, Any]] = {
    "agent.move": {"to": [1, 2]},
    "message.send": {"to": "ada", "body": "hello"},
    "object.create": {"object_id": "lamp", "data": 1},
    "agent.register": {},
}


@pytest.mark.parametrize("stage", ["pre_action", "post_action"])
@pytest.mark.parametrize("kind", KERNEL_ACTIONS)
def test_a_module_failure_refuses_a_built_in_action(kind, stage):
    says = 'File "town.py", line 9, in near: AttributeError: no dist'
    world = a_lake()
    world.install("town", failing("trap", says), subscriptions=[{"action_kinds": [kind], "stage": stage}])
    before = dict(world.tree.items())
    who = "eve" if kind == "agent.register" else "ada"
    result = world.step(world.signed(who, kind, KERNEL_ACTIONS[kind]))
    assert (result.receipts[0].code, result.receipts[0].message) == ("rule_failed", f"town failed: {says}")
    assert kinds(result) == ["module.call_failed", "action.rejected"]
    changed = {key.partition(b"/")[0] for key, value in world.tree.items() if before.get(key) != value}
    assert changed == ({b"meta"} if kind == "agent.register" else {b"meta", b"nonce"})


def test_a_module_failure_on_an_event_does_not_refuse_the_action():
    world = a_lake()
    world.install("listener", failing("trap"), subscriptions=[{"event_kinds": ["agent.moved"]}])
    result = world.move("ada")
    assert (result.receipts[0].ok, kinds(result)) == (True, ["agent.moved", "module.call_failed"])


def test_in_earlier_versions_only_a_failing_rule_module_refuses_a_built_in_action():
    world = a_lake(rules=FAILURES_REFUSE - 1)
    world.install("scenery", failing("trap"), subscriptions=[{"action_kinds": ["agent.move"], "stage": "post_action"}])
    assert world.move("ada").receipts[0].ok
    world.install(
        "law", failing("trap"), role="rule", subscriptions=[{"action_kinds": ["agent.move"], "stage": "post_action"}]
    )
    assert world.move("ada").receipts[0].code == "rule_failed"


def test_no_module_can_block_a_registration_with_a_governance_key():
    world = a_lake()
    entry = [{"action_kinds": ["agent.register"], "stage": "post_action"}]
    world.install("door", lambda _given: {"refuse": "the door is closed"}, subscriptions=entry)
    world.install("law", failing("trap"), role="rule", subscriptions=entry)
    assert world.codes(world.signed("eve", "agent.register", {})) == ["denied"]
    assert world.codes(world.signed("deputy", "agent.register", {}, key=APPROVER)) == ["ok"]


def test_governance_can_deactivate_a_module_that_fails_every_action():
    world = a_lake()
    everything = [{"action_kinds": ["*"], "stage": stage} for stage in ("pre_action", "post_action")]
    world.install("law", failing("trap"), subscriptions=everything)
    assert world.move("ada").receipts[0].code == "rule_failed"
    assert world.codes(world.signed("deputy", "agent.register", {}, key=APPROVER)) == ["ok"]
    world.decide({"deactivate": [{"module_id": "law", "reason": "it fails"}]})
    assert world.move("ada").receipts[0].ok


def test_a_refused_action_is_not_charged_its_cost():
    def toll(given: dict[str, Any]) -> Any:
        verdict = {"action_id": given["action"]["action_id"], "verdict": "allow", "cost": {"coins": 2}}
        return {"emits": [{"kind": "rule.decision", "payload": verdict}]}

    world = a_lake(toll=(toll, BEFORE), boat=(full, AFTER))
    assert world.do("author", "resource.grant", {"agent_id": "ada", "kind": "coins", "amount": 5}).ok
    assert fish(world).receipts[0].code == "denied"
    assert ResourceRecord.read(world.tree, "ada", "coins") == ResourceRecord(5)


def test_exceeding_the_call_rate_of_a_module_marks_the_step_as_exhausted():
    world = a_lake()
    world.install("lake", catch, kind="reducer", subscriptions=AFTER, limits={**LIMITS, "max_call_rate": 2})
    result = world.step(*[world.signed("ada", "lake.fish", {"fish": 1}) for _ in range(3)])
    assert result.exhausted
    assert [receipt.message for receipt in result.receipts] == ["", "", "lake failed: at most 2 calls in a step"]
    assert not world.step(*[world.signed("ada", "lake.fish", {"fish": 1}) for _ in range(2)]).exhausted


def test_the_decision_event_of_a_refused_action_reaches_only_other_modules():
    heard: list[tuple[str, str]] = []

    def listening(given: dict[str, Any]) -> Any:
        if "action" in given:
            return fence(given)
        heard.append((given["ctx"]["module_id"], given["event"]["kind"]))
        return {}

    world = GovernedWorld(rules=MAX_PROTOCOL_VERSION)
    world.enter("ada")
    events = [{"event_kinds": ["rule.decided"]}]
    world.install("weir", listening, subscriptions=[*BEFORE, *events])
    world.install("press", listening, subscriptions=events)
    fish(world)
    assert heard == [("press", "rule.decided")]


@pytest.mark.parametrize("seed", few_of(range(20), 2, 6))
def test_a_refused_action_changes_only_the_meta_and_nonce_records(seed):
    crowd = RandomBlocks(seed, FakeSandbox(), rules=MAX_PROTOCOL_VERSION)
    refused = 0
    for _ in range(60):
        before = dict(crowd.world.tree.items(b""))
        (receipt,) = crowd.world.step(crowd.next_action()).receipts
        after = dict(crowd.world.tree.items(b""))
        changed = {key.decode().partition("/")[0] for key in before | after if before.get(key) != after.get(key)}
        if not receipt.ok and changed != {"meta", "nonce"}:
            # A refused action that uses up no nonce changes only the meta record.
            assert changed == {"meta"}, (receipt, changed)
        refused += not receipt.ok
    assert refused > 5
    assert replay_events(crowd.world.first, crowd.world.events) == crowd.world.tree
    assert set(ACTORS) <= set(crowd.world.nonces)
