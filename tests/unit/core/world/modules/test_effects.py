"""Effects and their receipts: authorized signers, settling exactly once, expiry, and the events that modules get."""

import dataclasses
from typing import Any

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import InvalidField, TooLarge
from agentworld_core.signing import sign
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.state_records import (
    MAX_RESULT_BYTES,
    EffectCount,
    EffectReceipt,
    EffectRecord,
    ModuleStateRecord,
    make_receipt,
    params_hash_of,
    parse_receipt,
    receipt_id,
    sign_receipt,
)
from tests.unit.core.world.agents import WORLD, signer
from tests.unit.core.world.modules.governed import AUTHOR, GovernedWorld, a_receipt, kinds, payload_of

PARAMS = {"to": "x"}
SUBSCRIPTIONS = [
    {"action_kinds": ["agent.move"], "stage": "post_action"},
    {"event_kinds": ["effect.*"], "filters": [{"path": "/payload/module_id", "eq": "courier"}]},
]


def courier(within: int) -> Any:
    """Return a reducer that requests a mail effect for each move, and logs in its state how each effect ended.

    The effects expire after ``within`` ticks, or never if that is 0.
    """

    def run(given: dict[str, Any]) -> Any:
        if "action" in given:
            effect = {"kind": "mail.send", "params": PARAMS, "cap_ref": "post", "ref": f"letter {given['ctx']['time']}"}
            return {"effects": [{**effect, "expires_in": within} if within else effect]}
        told = given["event"]["payload"]
        line = f"{given['event']['kind']} {told['intent']} {told.get('status')} {told.get('result')};"
        if given["event"]["kind"] == "effect.queued":
            return {}
        return {"new_state": given["state"] + line.encode()}

    return run


def a_world(*, within: int = 0, signers: tuple[str, ...] = ("worker",), rules: int = 0) -> GovernedWorld:
    """Return a world in which the courier module has one pending effect."""
    world = GovernedWorld(rules=rules)
    world.enter("ada", "eve", "worker")
    policy = [{"effect": "mail.*", "module": "courier", "decision": "allow", "reason": "letters"}]
    keys = [signer(name).key_id for name in signers]
    grant = {"capability": "post", "kinds": ["mail.*"], "expires_tick": 0, "signers": keys}
    assert world.do(AUTHOR, "capability.grant", grant).ok
    assert world.do(AUTHOR, "policy.set", {"rules": policy}).ok
    world.install("courier", courier(within), kind="reducer", subscriptions=SUBSCRIPTIONS, required_caps=["post"])
    queued = payload_of(world.move("ada"), "effect.queued")
    assert (queued["intent"], queued["params"]) == (1, PARAMS)
    assert queued["expires_tick"] == (world.height + within if within else 0)
    return world


def submit_receipt(world: GovernedWorld, receipt: bytes, *, by: str = "eve") -> str:
    """Submit an effect receipt and return the refusal code, which is empty on success."""
    return world.do(by, "effect.settle", {"receipt": receipt}).code


def courier_log(world: GovernedWorld) -> str:
    """Return the courier's log of settled and expired effects."""
    found = ModuleStateRecord.read(world.tree, "courier")
    return "" if found is None else found.state.decode()


def pending_effects(world: GovernedWorld) -> list[int]:
    return [int(key.decode().split("/")[1]) for key, _ in world.tree.items(b"effect/")]


def test_a_pending_effect_is_stored_with_the_hash_of_its_parameters():
    world = a_world(within=7)
    found = EffectRecord.read(world.tree, 1)
    expires = world.height + 7
    params, ref = params_hash_of(PARAMS), f"letter {world.height}"
    assert found == EffectRecord("courier", "mail.send", world.height, "post", params, expires, ref)
    assert pending_effects(world) == [1]


@pytest.mark.parametrize("by", ["eve", "worker", "ada", AUTHOR])
@pytest.mark.parametrize("key", ["worker", AUTHOR])
def test_any_agent_can_submit_a_receipt_which_settles_once_and_notifies_the_module(by, key):
    world = a_world()
    receipt = a_receipt(world, 1, key=key, cost_cents=12)
    result = world.step(world.signed(by, "effect.settle", {"receipt": receipt}))
    assert result.receipts[0].ok
    assert payload_of(result, "effect.settled") == {
        "intent": 1,
        "module_id": "courier",
        "kind": "mail.send",
        "ref": f"letter {world.height - 1}",
        "status": "done",
        "result": {"sent": True},
        "cost_cents": 12,
        "signer": signer(key).key_id,
        "receipt": receipt_id(decode(EffectReceipt, receipt)),
    }
    assert courier_log(world) == "effect.settled 1 done {'sent': True};"
    assert pending_effects(world) == []
    assert EffectCount.read(world.tree) == EffectCount(2, 0)
    for again in (receipt, a_receipt(world, 1, key=key, status="failed")):
        assert submit_receipt(world, again) == "already_settled"
    assert courier_log(world) == "effect.settled 1 done {'sent': True};"
    assert replay_events(world.first, world.events) == world.tree


def test_only_the_first_of_two_receipts_in_one_block_settles_the_effect():
    world = a_world()
    ready = [a_receipt(world, 1, key="worker", status=status) for status in ("failed", "done")]
    signed = [world.signed("eve", "effect.settle", {"receipt": receipt}) for receipt in ready]
    assert world.codes(*signed) == ["ok", "already_settled"]
    assert courier_log(world) == "effect.settled 1 failed {'sent': True};"


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"world_id": "borealis"}, "wrong_world"),
        ({"intent": 0}, "not_found"),
        ({"intent": 2}, "not_found"),
        ({"intent": 2**64 - 1}, "not_found"),
        ({"kind": "mail.burn"}, "hash_mismatch"),
        ({"params_hash": params_hash_of({"to": "y"})}, "hash_mismatch"),
        ({"expires_tick": 99}, "hash_mismatch"),
        ({"status": "maybe"}, "invalid_field"),
        ({"cost_cents": 2**53}, "invalid_field"),
        ({"result": "x" * MAX_RESULT_BYTES}, "too_large"),
    ],
)
def test_an_invalid_or_mismatched_receipt_is_refused(fields, code):
    world = a_world()
    assert submit_receipt(world, a_receipt(world, 1, key="worker", **fields)) == code
    assert pending_effects(world) == [1]
    assert submit_receipt(world, a_receipt(world, 1, key="worker")) == ""


def test_a_receipt_with_any_byte_changed_is_refused():
    world = a_world()
    good = a_receipt(world, 1, key="worker")
    codes = set()
    for place in range(len(good)):
        changed = bytearray(good)
        changed[place] ^= 1
        codes.add(submit_receipt(world, bytes(changed)))
    assert codes <= {"invalid_signature", "invalid_field", "wrong_world", "too_large"}
    assert "invalid_signature" in codes
    assert pending_effects(world) == [1]


def test_a_receipt_signed_by_an_unauthorized_key_is_refused():
    world = a_world()
    for name in ("eve", "ada", "stranger"):
        assert submit_receipt(world, a_receipt(world, 1, key=name), by="worker") == "unauthorized"
    forged = decode(EffectReceipt, a_receipt(world, 1, key="eve"))
    forged = dataclasses.replace(forged, public_key=signer("worker").public_key)
    assert submit_receipt(world, encode(forged)) == "invalid_signature"
    assert pending_effects(world) == [1]


def test_a_receipt_is_checked_against_the_current_signers_of_the_capability():
    world = a_world()
    grant = {"capability": "post", "kinds": ["mail.*"], "expires_tick": 0}
    assert world.do(AUTHOR, "capability.grant", {**grant, "signers": [signer("eve").key_id]}).ok
    assert submit_receipt(world, a_receipt(world, 1, key="worker")) == "unauthorized"
    assert world.do(AUTHOR, "capability.revoke", {"capability": "post"}).ok
    assert submit_receipt(world, a_receipt(world, 1, key="eve")) == "unauthorized"
    assert submit_receipt(world, a_receipt(world, 1, key=AUTHOR)) == ""


def test_only_governance_can_sign_receipts_for_a_capability_without_signers():
    world = a_world()
    assert world.do(AUTHOR, "capability.grant", {"capability": "post", "kinds": ["mail.*"], "expires_tick": 0}).ok
    assert submit_receipt(world, a_receipt(world, 1, key="worker")) == "unauthorized"
    assert submit_receipt(world, a_receipt(world, 1, key=AUTHOR)) == ""


def test_rule_modules_cannot_deny_a_receipt():
    world = a_world()

    def deny(given: dict[str, Any]) -> Any:
        decision = {"action_id": given["action"]["action_id"], "verdict": "deny"}
        return {"emits": [{"kind": "rule.decision", "payload": decision}]}

    world.install("wall", deny, role="rule", subscriptions=[{"action_kinds": ["*"]}])
    assert world.move("ada").receipts[0].code == "denied"
    assert submit_receipt(world, a_receipt(world, 1, key="worker")) == ""


class TestExpiry:
    def test_a_receipt_is_accepted_at_the_expiry_tick_but_not_after_it(self):
        for late, code in ((0, ""), (1, "expired")):
            world = a_world(within=3)
            receipt = a_receipt(world, 1, key="worker")
            for _ in range(2 + late):
                world.step()
            assert submit_receipt(world, receipt) == code

    def test_an_expired_effect_is_removed_and_the_module_is_notified(self):
        world = a_world(within=2)
        world.step()
        assert kinds(world.step()) == []
        result = world.step()
        assert payload_of(result, "effect.expired") == {
            "intent": 1,
            "module_id": "courier",
            "kind": "mail.send",
            "ref": f"letter {world.height - 3}",
            "expires_tick": world.height - 1,
        }
        assert courier_log(world) == "effect.expired 1 None None;"
        assert EffectCount.read(world.tree) == EffectCount(2, 0)
        assert list(world.tree.items(b"effect")) == [(b"effects", world.tree.get(b"effects"))]
        assert kinds(world.step()) == []
        assert replay_events(world.first, world.events) == world.tree

    def test_several_effects_expire_in_the_order_of_their_expiry_ticks(self):
        world = a_world(within=4)
        world.step(*[world.signed("ada", "agent.move", {"to": [n, 0]}) for n in range(3)])
        assert submit_receipt(world, a_receipt(world, 3, key="worker")) == ""
        while pending_effects(world):
            world.step()
        gone = [event.payload["intent"] for event in world.events if event.kind == "effect.expired"]  # type: ignore[index,call-overload]
        assert gone == [1, 2, 4]
        assert replay_events(world.first, world.events) == world.tree

    def test_an_effect_without_an_expiry_stays_pending(self):
        world = a_world()
        for _ in range(50):
            world.step()
        assert submit_receipt(world, a_receipt(world, 1, key="worker")) == ""

    @pytest.mark.parametrize(
        "wrong", [{"expires_in": value} for value in (-1, 2**33, "1", None)] + [{"ref": "x" * 65}, {"ref": 1}, {"x": 1}]
    )
    def test_an_invalid_effect_field_fails_the_module_call(self, wrong):
        world = GovernedWorld()
        world.enter("ada")
        effect = {"kind": "mail.send", "params": 1, "cap_ref": "post", **wrong}
        world.install("courier", lambda _given: {"effects": [effect]})
        assert payload_of(world.move("ada"), "module.call_failed")["code"] == "invalid_output"


class TestReceiptFormat:
    def test_signing_rejects_an_oversized_result_or_an_invalid_status(self):
        effect = EffectRecord("courier", "mail.send", 1, "post", params_hash_of(PARAMS), 0)
        draft = make_receipt(effect, world_id=WORLD, intent=1, status="done", result="x" * MAX_RESULT_BYTES)
        with pytest.raises(TooLarge, match=r"limit") as caught:
            sign_receipt(draft, signer("worker"))
        assert caught.value.field == "receipt.result"
        with pytest.raises(InvalidField) as wrong:
            sign_receipt(dataclasses.replace(draft, status="", result=1), signer("worker"))
        assert wrong.value.field == "receipt.status"

    def test_the_most_deeply_nested_valid_result_fits_into_the_settlement_event(self):
        world = a_world()
        deep: Any = 1
        while True:
            wider = [deep]
            receipt = encode_or_none(world, wider)
            if receipt is None:
                break
            deep = wider
        assert submit_receipt(world, a_receipt(world, 1, key="worker", result=[deep])) == "invalid_field"
        assert submit_receipt(world, a_receipt(world, 1, key="worker", result=deep)) == ""

    def test_the_signature_covers_the_world_id(self):
        world = a_world()
        receipt = decode(EffectReceipt, a_receipt(world, 1, key="worker"))
        other = sign(dataclasses.replace(receipt, world_id="borealis"), signer("worker"))
        assert other.signature != receipt.signature
        assert submit_receipt(world, encode(dataclasses.replace(other, world_id=WORLD))) == "invalid_signature"


def encode_or_none(world: GovernedWorld, result: Any) -> bytes | None:
    try:
        data = a_receipt(world, 1, key="worker", result=result)
        parse_receipt(data)
    except InvalidField:
        return None
    return data
