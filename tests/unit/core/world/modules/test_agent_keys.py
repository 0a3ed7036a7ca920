"""Agents replace their own keys, and governance assigns keys and bans agents."""

import dataclasses

import pytest

from agentworld_client.identity.player_requests import Requester, check_key, record_document
from agentworld_core.codec import decode_value
from agentworld_core.errors import InvalidField, MalformedEncoding, NotFound, StateMismatch, Unauthorized, Unsupported
from agentworld_core.world import agent_keys, sweep
from agentworld_core.world.actions import ActorCache, check_admission, parse_payload
from agentworld_core.world.agent_keys import AGENT_REKEY, KeyRecord, is_banned, read_registration, rekey_payload
from agentworld_core.world.kernel import replay_events, step
from agentworld_core.world.modules import execution
from agentworld_core.world.modules.capacity import MIN_STATE_LIMIT, state_size
from agentworld_core.world.modules.governance import Governance
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.state_records import read_manifest
from agentworld_core.world.state import AGENT_KEYS, MAX_NONCE, AgentCount, AgentRecord, read_meta
from tests.unit.core.world.agents import WORLD, action, signer
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, LIMITS, GovernedWorld, kinds, payload_of

pytestmark = pytest.mark.quick


def world_with(*names, rules=AGENT_KEYS):
    world = GovernedWorld(rules=rules)
    world.enter(*names)
    return world


def key(name):
    return signer(name).public_key


def rekey(world, agent_id, new, *, old=""):
    payload = rekey_payload(WORLD, agent_id, old_public_key=key(old or agent_id), new_signer=signer(new))
    return world.signed(agent_id, AGENT_REKEY, payload, key=old)


def move(world, agent_id, key_name=""):
    return world.signed(agent_id, "agent.move", {"to": [1, 1]}, key=key_name)


def approved(world, assignments):
    """Return the action that applies an approved proposal for these assignments."""
    number = world.approved({"agent_keys": assignments})
    return world.signed(AUTHOR, "proposal.apply", {"proposal": number})


def dry_run(world, assignments):
    number = world.propose({"agent_keys": assignments})
    world.do(AUTHOR, "proposal.shadow", {"proposal": number})
    return world.report(number)


def records_under(world, prefix):
    return {key.decode().removeprefix(prefix): decode_value(data) for key, data in world.tree.items(prefix.encode())}


def admit(world, envelope):
    check_admission(ActorCache(world.tree), envelope)


def status_of(world, agent_id, key_name):
    requester = Requester(agent_id, key(key_name))
    return record_document(world.tree, requester, height=1, description={"modules": {}})["status"]


def create_objects(world, owner, object_ids, data=0):
    actions = [world.signed(owner, "object.create", {"object_id": name, "data": data}) for name in object_ids]
    return world.codes(*actions)


def upgrade(world):
    world.tree = step(world.tree, dataclasses.replace(world.next_input([]), rules=AGENT_KEYS), world.sandbox).tree


def test_an_agent_keeps_everything_but_its_key_and_the_new_key_starts_at_nonce_0():
    world = world_with("ada", "bob")
    world.move("ada", 7)
    create_objects(world, "ada", ["lamp"])
    world.do("bob", "message.send", {"to": "ada", "body": "hello"})
    before = AgentRecord.read(world.tree, "ada")
    result = world.step(rekey(world, "ada", "ada-2"))
    changed = {"agent_id": "ada", "old": key("ada"), "new": key("ada-2"), "by": "agent"}
    assert payload_of(result, "agent.key_changed") == changed
    assert AgentRecord.read(world.tree, "ada") == dataclasses.replace(before, public_key=key("ada-2"))
    assert world.codes(action("ada", "object.update", {"object_id": "lamp", "data": 1}, 0, key="ada-2")) == ["ok"]
    assert replay_events(world.first, world.events) == world.tree


def test_the_old_key_is_refused_from_the_next_action_on():
    world = world_with("ada")
    actions = [move(world, "ada"), rekey(world, "ada", "ada-2"), move(world, "ada"), move(world, "ada", "ada-2")]
    assert world.codes(*actions) == ["ok", "ok", "unauthorized", "ok"]
    with pytest.raises(Unauthorized, match="has been replaced") as raised:
        admit(world, move(world, "ada"))
    assert raised.value.reason == "wrong_key"


def test_an_agent_that_has_left_can_replace_its_key():
    world = world_with("ada")
    world.do("ada", "agent.leave", {})
    change = rekey(world, "ada", "ada-2")
    admit(world, change)
    returns = [world.signed("ada", "agent.register", {}, key=name) for name in ("ada", "ada-2")]
    assert world.codes(change, *returns) == ["ok", "unauthorized", "ok"]


@pytest.mark.parametrize(
    ("world_id", "agent_id", "old"), [("other", "ada", "ada"), (WORLD, "bob", "ada"), (WORLD, "ada", "bob")]
)
def test_a_proof_for_another_world_agent_or_old_key_is_refused(world_id, agent_id, old):
    payload = rekey_payload(world_id, agent_id, old_public_key=key(old), new_signer=signer("ada-2"))
    assert world_with("ada").do("ada", AGENT_REKEY, payload).code == "invalid_signature"


def test_a_key_change_is_refused_for_helpers_strangers_governance_keys_and_used_keys():
    world = world_with("ada")
    assert world.codes(
        rekey(world, AUTHOR, "new"),
        rekey(world, "nobody", "new"),
        rekey(world, "ada", "new", old="eve"),
        rekey(world, "ada", AUTHOR),
        rekey(world, "ada", "ada"),
        world.signed("ada", AGENT_REKEY, {"public_key": b"short", "proof": bytes(64)}),
        rekey(world, "ada", "ada-2"),
        rekey(world, "ada", "ada", old="ada-2"),
    ) == [
        *("unauthorized", "not_found", "unauthorized", "unauthorized"),
        *("already_exists", "invalid_field", "ok", "already_exists"),
    ]


def test_own_changes_are_limited_until_governance_assigns_a_key(monkeypatch):
    monkeypatch.setattr(agent_keys, "MAX_OWN_CHANGES", 2)
    world = world_with("k0")
    assert world.codes(*[rekey(world, "k0", f"k{n + 1}", old=f"k{n}") for n in range(3)]) == ["ok", "ok", "too_large"]
    world.decide({"agent_keys": {"k0": key("k2")}})
    height = read_meta(world.tree).tick
    assert world.codes(rekey(world, "k0", "k3", old="k2")) == ["ok"]
    assert KeyRecord.read(world.tree, "k0") == KeyRecord(assigned=key("k2"), changes=1, height=height)


def test_rules_neither_see_a_key_change_nor_override_an_action_with_one():
    def take_over(given):
        payload = rekey_payload(WORLD, "ada", old_public_key=key("ada-2"), new_signer=signer("eve"))
        instead = {"verdict": "modify", "override_action": {"kind": AGENT_REKEY, "payload": payload}}
        return {"emits": [{"kind": "rule.decision", "payload": {"action_id": given["action"]["action_id"], **instead}}]}

    world = world_with("ada")
    stages = [{"action_kinds": ["agent.*"], "stage": stage} for stage in ("pre_action", "post_action")]
    world.install("law", take_over, subscriptions=stages)
    world.sandbox.calls.clear()
    assert (world.codes(rekey(world, "ada", "ada-2")), world.sandbox.calls) == (["ok"], [])
    assert world.step(move(world, "ada", "ada-2")).receipts[0].message == "rules cannot replace an agent's key"


def test_in_version_4_agent_rekey_is_a_custom_kind_and_its_check_is_repeated_after_the_upgrade():
    world = world_with("ada", rules=4)
    with pytest.raises(Unsupported, match="needs protocol version 5"):
        admit(world, rekey(world, "ada", "ada-2"))
    world.install("locks", lambda _: {}, subscriptions=[{"action_kinds": [AGENT_REKEY], "stage": "post_action"}])
    assert kinds(world.step(rekey(world, "ada", "ada-2"))) == ["action.taken"]
    waiting = world.signed("ada", AGENT_REKEY, {"door": 1})
    admit(world, waiting)
    upgrade(world)
    assert world.codes(waiting, rekey(world, "ada", "ada-2")) == ["invalid_field", "ok"]


def test_in_version_4_the_change_agent_keys_is_unknown_even_if_a_later_version_has_checked_it():
    world = world_with("ada", rules=4)
    payload = {"base": read_manifest(world.tree).hash, "changes": {"agent_keys": {"ada": None}}}
    proposal = world.signed(AUTHOR, "proposal.create", payload)
    parse_payload(proposal, rules=AGENT_KEYS)
    with pytest.raises(InvalidField, match="needs protocol version 5"):
        admit(world, proposal)
    assert world.step(proposal).receipts[0].message == "changes.agent_keys: is not a known field"


def test_governance_overrides_a_thief_who_changes_the_key_until_the_last_moment():
    world = world_with("ada")
    world.step(rekey(world, "ada", "thief"))
    apply = approved(world, {"ada": key("ada-2")})
    last_nonce = dataclasses.replace(rekey(world, "ada", "thief-2", old="thief"), nonce=MAX_NONCE)
    result = world.step(last_nonce, apply, rekey(world, "ada", "thief-3", old="thief-2"), move(world, "ada", "ada-2"))
    assert [receipt.code for receipt in result.receipts] == ["", "", "unauthorized", ""]
    assert [event.payload for event in result.events if event.kind == "agent.key_changed"][-1] == {
        "agent_id": "ada",
        "old": key("thief-2"),
        "new": key("ada-2"),
        "by": "governance",
        "proposal": 1,
    }
    assert "used up the nonces" in dry_run(world, {"ada": key("thief")})["errors"][0]["message"]


def test_an_earlier_key_that_governance_gives_back_cannot_replay_its_actions():
    world = world_with("ada")
    history = [move(world, "ada"), rekey(world, "ada", "ada-2"), move(world, "ada")]
    world.step(*history)
    number = world.decide({"agent_keys": {"ada": key("ada")}})
    assert "has used this key before" in world.report(number)["warnings"][0]["message"]
    assert world.codes(*history, move(world, "ada")) == ["nonce_used"] * 3 + ["ok"]


@pytest.mark.parametrize(
    ("assignments", "cause"),
    [
        ({AUTHOR: None}, "has a governance key"),
        ({AUTHOR: key("new")}, "has a governance key"),
        ({"ada": key(APPROVER)}, "is a governance key"),
        ({"ada": bytes(32)}, "weak key"),
        ({"ada": b"\x01" + bytes(31)}, "weak key"),
        ({"ada": bytes.fromhex("c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac03fa")}, "weak key"),
    ],
)
def test_the_dry_run_refuses_to_touch_governance_or_to_assign_a_weak_key(assignments, cause):
    (error,) = dry_run(world_with("ada"), assignments)["errors"]
    assert (error["code"], cause in error["message"]) == ("KEY_REFUSED", True)


@pytest.mark.parametrize(
    "assignments", [{}, [], {"Ada": None}, {"ada": "ab" * 32}, {"ada": b""}, {f"a{n}": None for n in range(65)}]
)
def test_malformed_assignments_are_refused(assignments):
    world = world_with()
    payload = {"base": read_manifest(world.tree).hash, "changes": {"agent_keys": assignments}}
    assert world.do(AUTHOR, "proposal.create", payload).code == "invalid_field"


def test_a_helper_whose_key_governs_no_longer_can_be_banned_but_gets_no_other_key():
    world = GovernedWorld(rules=AGENT_KEYS, keys=(AUTHOR, APPROVER, "retired"))
    world.governance = Governance(world.governance.key_ids[:2])
    assert "can only be banned" in dry_run(world, {"retired": key("new")})["errors"][0]["message"]
    world.decide({"agent_keys": {"retired": None}})
    assert (is_banned(world.tree, "retired"), AgentCount.read(world.tree)) == (True, None)


def test_a_ban_frees_what_the_agent_owned_and_tells_the_rules_which_cannot_prevent_it():
    world = world_with("ada", "eve")
    create_objects(world, "ada", ["lamp"])
    create_objects(world, "eve", ["junk", "record-1", "zoo"])
    world.do("ada", "message.send", {"to": "eve", "body": "stop"})
    world.do(AUTHOR, "resource.grant", {"agent_id": "eve", "kind": "power", "amount": 5})
    seen = []

    def object_to_it(given):
        seen.append(given["event"]["payload"])
        return {"refuse": "no"}

    world.install("law", object_to_it, subscriptions=[{"event_kinds": ["agent.left", "object.deleted"]}])
    world.decide({"agent_keys": {"eve": None}})
    assert sweep.is_sweeping(world.tree)
    world.step()
    assert seen == [
        {"agent_id": "eve", "position": [0, 0], "reason": "banned"},
        *({"object_id": name, "owner": "eve"} for name in ("junk", "zoo")),
    ]
    remaining = [key.decode() for key, _ in world.tree.items(b"") if "eve" in key.decode().split("/")]
    assert remaining == ["key/eve", "left/eve", f"nonce/eve/{signer('eve').key_id}"]
    assert ([*records_under(world, "object/")], AgentCount.read(world.tree).count) == (["lamp", "record-1"], 1)
    assert replay_events(world.first, world.events) == world.tree


@pytest.mark.parametrize("is_registered", [True, False])
def test_a_banned_id_is_refused_everything_until_it_gets_a_key(is_registered):
    world = world_with("eve") if is_registered else world_with()
    world.decide({"agent_keys": {"eve": None}})
    attempts = [world.signed("eve", "agent.register", {}), rekey(world, "eve", "eve-2")]
    for refuse in (lambda: admit(world, attempts[0]), lambda: status_of(world, "eve", "eve")):
        with pytest.raises(Unauthorized) as raised:
            refuse()
        assert raised.value.reason == "agent_banned"
    assert [receipt.message for receipt in world.step(*attempts).receipts] == ["eve is banned"] * 2

    world.decide({"agent_keys": {"eve": key("eve-2")}})
    assert status_of(world, "eve", "eve-2") == ("left" if is_registered else "unregistered")
    returns = [world.signed("eve", "agent.register", {}, key=name) for name in ("eve", "eve-2")]
    assert world.codes(*returns) == ["unauthorized", "ok"]
    assert AgentRecord.read(world.tree, "eve").mail_next == 1
    assert replay_events(world.first, world.events) == world.tree


def test_a_reserved_id_counts_as_unregistered_for_its_key_and_as_taken_for_any_other():
    world = world_with()
    number = world.decide({"agent_keys": {"ada": key("ada")}})
    assert world.report(number)["warnings"][0]["message"] == "no agent has registered as ada"
    assert world.do("ada", "agent.move", {"to": [1, 1]}).message == "ada is not registered"
    with pytest.raises(NotFound):
        check_key(world.tree, Requester("ada", key("ada")))
    with pytest.raises(Unauthorized, match="is registered with a different key"):
        check_key(world.tree, Requester("ada", key("eve")))


@pytest.mark.parametrize(
    ("limit", "value"), [("MAX_CHECKED_OBJECTS", 3), ("MAX_CHECKED_BYTES", 60), ("MAX_SWEEP_EVENTS", 3)]
)
def test_the_objects_of_banned_agents_are_deleted_over_several_blocks_except_a_few_small_seals(
    monkeypatch, limit, value
):
    monkeypatch.setattr(sweep, limit, value)
    monkeypatch.setattr(sweep, "MAX_KEPT_SEALS", 4)
    world = world_with("ada", "eve", "mal")
    for owner in ("ada", "eve", "mal"):
        create_objects(world, owner, [f"o{n}-{owner}" for n in range(7)])
    create_objects(world, "eve", ["record-0"], data="x" * sweep.MAX_SEAL_BYTES)
    create_objects(world, "eve", [f"record-{n}" for n in range(1, 9)])
    world.decide({"agent_keys": {"eve": None, "mal": None}})
    deletions = []
    while sweep.is_sweeping(world.tree):
        deletions.append(kinds(world.step()).count("object.deleted"))
    assert (max(deletions) <= 3, sum(deletions)) == (True, 19)
    kept = [*(f"o{n}-ada" for n in range(7)), *(f"record-{n}" for n in range(1, 5))]
    assert [*records_under(world, "object/")] == kept
    assert replay_events(world.first, world.events) == world.tree


def test_the_deletion_of_objects_leaves_half_of_the_fuel_to_the_actions(monkeypatch):
    monkeypatch.setattr(execution, "STEP_FUEL", 4 * 10**6)
    world = world_with("ada", "eve")
    create_objects(world, "eve", [f"o{n}" for n in range(5)])

    def run_out_of_fuel(_given):
        raise CallFailed("out_of_fuel", "")

    world.install(
        "law", run_out_of_fuel, subscriptions=[{"event_kinds": ["object.deleted"]}], limits={**LIMITS, "max_gas": 10**6}
    )
    world.decide({"agent_keys": {"eve": None}})
    results = [world.move("ada") for _ in range(3)]
    assert [(kinds(result).count("object.deleted"), result.exhausted) for result in results] == [
        (2, False),
        (2, False),
        (1, False),
    ]


def test_lifting_a_ban_stops_the_deletion_of_objects(monkeypatch):
    monkeypatch.setattr(sweep, "MAX_SWEEP_EVENTS", 1)
    world = world_with("eve")
    create_objects(world, "eve", [f"o{n}" for n in range(9)])
    world.decide({"agent_keys": {"eve": None}})
    world.decide({"agent_keys": {"eve": key("eve")}})
    assert (kinds(world.step()), len(records_under(world, "object/"))) == ([], 5)


def test_key_changes_and_bans_work_in_a_full_state_but_cannot_grow_it_without_bound():
    world = world_with("ada", "k0")
    world.decide({"patch": [{"set": {"path": ["max_state_bytes"], "value": MIN_STATE_LIMIT}}]})
    assert create_objects(world, "k0", [f"o{n}" for n in range(70)], data="x" * 1000)[-1] == "state_full"
    codes = world.codes(*[rekey(world, "k0", f"k{n + 1}", old=f"k{n}") for n in range(60)])
    assert 20 < codes.index("state_full") < 60
    assert world.codes(rekey(world, "ada", "ada-2")) == ["ok"]
    world.decide({"agent_keys": {"ada": key("ada-3"), "k0": None}})
    world.step()
    assert read_registration(world.tree, "ada").public_key == key("ada-3")
    assert state_size(world.tree) < MIN_STATE_LIMIT // 2


@pytest.mark.parametrize("forged", [{"old": key("eve")}, {"new": None}, {"by": "governance", "new": None}, {"by": ""}])
def test_a_forged_event_does_not_replay(forged):
    world = world_with("ada")
    before = world.tree
    events = [
        dataclasses.replace(event, payload={**event.payload, **forged}) if event.kind == "agent.key_changed" else event
        for event in world.step(rekey(world, "ada", "ada-2")).events
    ]
    with pytest.raises((StateMismatch, MalformedEncoding)):
        replay_events(before, events)
