"""Agents leave, are removed by modules, and register again.

Helpers, the agents with a governance key, are not counted or listed as inhabitants of the world.
"""

import dataclasses

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentworld_client.description import description_of
from agentworld_core.codec import decode_value
from agentworld_core.errors import InvalidField, NotFound, Unauthorized, Unsupported
from agentworld_core.world.actions import ActorCache, check_admission
from agentworld_core.world.kernel import replay_events, step
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, AgentCount, AgentRecord
from tests.unit.core.world.agents import signer
from tests.unit.core.world.modules.governed import AUTHOR, GovernedWorld

pytestmark = pytest.mark.quick


AFTER = [{"action_kinds": ["law.*"], "stage": "post_action"}]


def world_with(*names, rules=MAX_PROTOCOL_VERSION):
    world = GovernedWorld(rules=rules, beat_ms=1_000)
    assert world.codes(*[world.signed(name, "agent.register", {}) for name in names]) == ["ok"] * len(names)
    return world


def records_under(world, prefix):
    return {key.decode().removeprefix(prefix): decode_value(data) for key, data in world.tree.items(prefix.encode())}


def agents_in_position_index(world):
    return sorted(key.partition("/")[2] for key in records_under(world, "near/"))


def echo_payload(given):
    """Return the action's payload as the module's output."""
    return given["action"]["payload"]


def leave_events(world):
    return [event.payload for event in world.events if event.kind == "agent.left"]


def admit(world, action):
    check_admission(ActorCache(world.tree), action)


def test_leaving_deletes_the_mail_but_keeps_objects_and_resources_for_a_return():
    world = world_with("ada", "bob")
    world.do("ada", "object.create", {"object_id": "lamp", "data": 1})
    world.do(AUTHOR, "resource.grant", {"agent_id": "ada", "kind": "power", "amount": 5})
    world.do("bob", "message.send", {"to": "ada", "body": "stay"})
    assert world.do("ada", "agent.leave", {}).ok
    assert leave_events(world) == [{"agent_id": "ada", "position": [0, 0]}]
    assert "ada" not in records_under(world, "agent/")
    assert (records_under(world, "mail/"), agents_in_position_index(world), AgentCount.read(world.tree).count) == (
        {},
        ["bob"],
        1,
    )
    assert world.do("bob", "message.send", {"to": "ada", "body": "?"}).message == "ada has left the world"
    assert world.do("bob", "object.update", {"object_id": "lamp", "data": 2}).code == "unauthorized"

    assert world.do("ada", "agent.register", {}).ok
    assert world.do("ada", "object.update", {"object_id": "lamp", "data": 2}).ok
    assert records_under(world, "resource/") == {"ada/power": {"amount": 5}}
    world.do("bob", "message.send", {"to": "ada", "body": "welcome"})
    assert [*records_under(world, "mail/ada/")] == [f"{2:020}"]


def test_admission_and_the_kernel_both_refuse_actions_of_an_agent_that_has_left():
    world = world_with("ada")
    leaving, late = world.signed("ada", "agent.leave", {}), world.signed("ada", "agent.move", {"to": [1, 1]})
    admit(world, leaving)
    receipt = world.step(leaving, late).receipts[1]
    assert (receipt.code, receipt.message) == ("not_found", "ada has left the world")
    with pytest.raises(NotFound, match=r"has left the world.*agent\.register"):
        admit(world, world.signed("ada", "agent.move", {"to": [1, 1]}))
    stranger = world.signed("ada", "agent.register", {}, key="eve")
    with pytest.raises(Unauthorized):
        admit(world, stranger)
    assert world.codes(stranger) == ["unauthorized"]


def test_a_leave_action_that_names_another_agent_is_refused():
    world = world_with("ada")
    action = world.signed("ada", "agent.leave", {"agent_id": "bob"})
    with pytest.raises(InvalidField, match="who signs is who leaves"):
        admit(world, action)
    assert world.codes(action) == ["invalid_field"]


@pytest.mark.parametrize("rules", [0, 1])
def test_in_versions_0_and_1_agent_leave_is_a_custom_kind(rules):
    world = world_with("ada", rules=rules)
    action = world.signed("ada", "agent.leave", {})
    with pytest.raises(Unsupported, match=rf"set spec\.governance\.rules to {MAX_PROTOCOL_VERSION}"):
        admit(world, action)
    assert world.step(action).receipts[0].message == "no rule for actions of kind agent.leave"
    assert "agent.leave" not in description_of(world.tree)["actions"]

    world.install("law", echo_payload, subscriptions=[{"action_kinds": ["agent.leave"], "stage": "post_action"}])
    assert world.do("ada", "agent.leave", {"emits": []}).ok
    assert "action.taken" in [event.kind for event in world.events[-3:]]
    assert world.do("ada", "agent.leave", {"remove": {"ada": ""}}).code == ("rule_failed" if rules else "")
    assert AgentRecord.read(world.tree, "ada") is not None
    assert not any("helper" in agent for agent in records_under(world, "agent/").values())


def test_an_in_place_upgrade_marks_the_helpers_and_enables_agent_leave():
    world = world_with("ada", "bob", rules=1)
    before = world.tree
    result = step(before, dataclasses.replace(world.next_input([]), rules=MAX_PROTOCOL_VERSION))
    world.tree = result.tree
    assert replay_events(before, result.events) == world.tree
    assert (agents_in_position_index(world), AgentRecord.read(world.tree, AUTHOR).helper) == (["ada", "bob"], True)
    assert "agent.leave" in description_of(world.tree)["actions"]
    assert world.do("ada", "agent.leave", {}).ok
    assert (agents_in_position_index(world), AgentCount.read(world.tree).count) == (["bob"], 1)


def test_a_removal_is_discarded_if_a_later_module_refuses_the_action():
    world = world_with("ada", "bob")
    world.install("law", echo_payload, subscriptions=AFTER)
    veto = lambda given: {"refuse": "no"} if given["action"]["kind"] == "law.vetoed" else {}  # noqa: E731
    world.install("veto", veto, subscriptions=AFTER)
    vetoed = world.signed("ada", "law.vetoed", {"remove": {"bob": "debts"}})
    assert world.codes(vetoed, world.signed("ada", "law.pass", {})) == ["denied", "ok"]
    assert leave_events(world) == []
    assert world.do("ada", "law.pass", {"remove": {"bob": "debts", "nobody": "", AUTHOR: ""}}).ok
    assert leave_events(world) == [{"agent_id": "bob", "module_id": "law", "reason": "debts", "position": [0, 0]}]


@pytest.mark.parametrize("remove", [["bob"], {"bob/": ""}, {"bob": 1}, {f"a{n}": "" for n in range(257)}])
def test_an_invalid_remove_output_fails_the_call(remove):
    world = world_with("ada", "bob")
    world.install("law", echo_payload, subscriptions=AFTER)
    receipt = world.do("ada", "law.pass", {"remove": remove})
    assert (receipt.code, leave_events(world)) == ("rule_failed", [])
    assert "law failed: remove" in receipt.message


def test_a_cascade_of_removals_terminates():
    world = world_with(*[f"a{number}" for number in range(20)])

    def next_one(given):
        return {"remove": {f"a{int(given['event']['payload']['agent_id'][1:]) + 1}": ""}}

    world.install("plague", next_one, subscriptions=[{"event_kinds": ["agent.left"]}])
    world.do("a0", "agent.leave", {})
    assert len(leave_events(world)) == 10


def test_modules_are_not_called_when_a_helper_registers_or_leaves():
    world = world_with()
    everything = [
        {"action_kinds": ["agent.register", "agent.leave"]},
        {"event_kinds": ["agent.registered", "agent.left"]},
    ]
    world.install("law", lambda _: {}, subscriptions=everything)
    world.sandbox.calls.clear()
    for kind, payload in (("agent.register", {}), ("agent.move", {"to": [40, 0]}), ("agent.leave", {})):
        assert world.codes(world.signed("dev-town", kind, payload, key=AUTHOR)) == ["ok"]
        assert (agents_in_position_index(world), AgentCount.read(world.tree)) == ([], None)
    assert world.sandbox.calls == []
    world.do("ada", "agent.register", {})
    assert len(world.sandbox.calls) == 2


def test_a_rule_can_override_an_action_with_agent_leave_except_for_a_helper():
    def exile(given):
        instead = {"verdict": "modify", "override_action": {"kind": "agent.leave", "payload": {}}}
        return {"emits": [{"kind": "rule.decision", "payload": {"action_id": given["action"]["action_id"], **instead}}]}

    world = world_with("ada")
    world.install("law", exile, subscriptions=[{"action_kinds": ["agent.move"], "stage": "pre_action"}])
    assert world.codes(*[world.signed(name, "agent.move", {"to": [1, 1]}) for name in ("ada", AUTHOR)]) == [
        "ok",
        "denied",
    ]
    assert [*records_under(world, "left/")] == ["ada"]


NAMES = st.sampled_from(["ada", "bob", "eve"])
OPERATIONS = st.sampled_from(["register", "register", "leave", "move", "send", "remove", "vetoed", "steal", "again"])


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(st.tuples(OPERATIONS, NAMES, NAMES, st.integers(0, 99)), max_size=8), min_size=1, max_size=5))
def test_random_leaves_removals_and_registrations_match_a_reference_model(blocks):
    world = world_with("ada", "bob", "eve")
    world.install("law", echo_payload, subscriptions=AFTER)
    world.install("veto", lambda _: {"refuse": "no"}, subscriptions=[{**AFTER[0], "action_kinds": ["law.vetoed"]}])
    mail, signed = {"ada": 0, "bob": 0, "eve": 0}, []  # `mail` has the number of messages of each present agent
    for block in blocks:
        actions, expected = [], []
        for deed, name, other, number in block:
            if deed == "again":
                if signed:
                    actions.append(signed[number % len(signed)])
                    # The refused action of a thief leaves no nonce record, so it is refused for the same reason again.
                    is_stolen = actions[-1].public_key == signer("thief").public_key
                    expected.append("unauthorized" if is_stolen else "nonce_used")
                continue
            kind, payload = {
                "leave": ("agent.leave", {}),
                "move": ("agent.move", {"to": [number, -number]}),
                "send": ("message.send", {"to": other, "body": number}),
                "remove": ("law.pass", {"remove": {other: ""}}),
                "vetoed": ("law.vetoed", {"remove": {other: ""}}),
            }.get(deed, ("agent.register", {}))
            signed.append(world.signed(name, kind, payload, key="thief" if deed == "steal" else ""))
            actions.append(signed[-1])
            expected.append(_apply_to_model(mail, deed, name, other))
        assert world.codes(*actions) == expected
        people = {name: agent for name, agent in records_under(world, "agent/").items() if "helper" not in agent}
        assert [*people] == agents_in_position_index(world) == sorted(mail)
        assert sorted(records_under(world, "near/").values()) == sorted(agent["position"] for agent in people.values())
        assert AgentCount.read(world.tree).count == len(mail)
        assert {*records_under(world, "left/")} == {"ada", "bob", "eve"} - {*mail}
        assert {name: len(records_under(world, f"mail/{name}/")) for name in mail} == mail
        assert len(records_under(world, "mail/")) == sum(mail.values())
    assert replay_events(world.first, world.events) == world.tree


def _apply_to_model(mail, deed, name, other):
    """Apply an action to the reference model and return the expected code.

    ``mail`` counts messages by present agent.
    """
    if deed == "steal":
        return "unauthorized"
    if deed == "register":
        code = "already_exists" if name in mail else "ok"
        mail.setdefault(name, 0)
        return code
    if name not in mail or (deed == "send" and other not in mail):
        return "not_found"
    if deed == "send":
        mail[other] += 1
    if deed in ("leave", "remove"):
        mail.pop(name if deed == "leave" else other, None)
    return "denied" if deed == "vetoed" else "ok"
