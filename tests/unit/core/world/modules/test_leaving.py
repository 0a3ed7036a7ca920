"""Agents leave, are removed by modules, and register again.

Helpers, the agents with a governance key, are not counted or listed as inhabitants of the world.
"""

from __future__ import annotations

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

AFTER = [{"action_kinds": ["law.*"], "stage": "post_action"}]


def world_with(*names, rules=MAX_PROTOCOL_VERSION):
    world = GovernedWorld(rules=rules, beat_ms=1_000)
    assert world.codes(*[world.signed(name, "agent.register", {}) for name in names]) == ["ok"] * len(names)
    return world


def under(world, prefix):
    return {key.decode().removeprefix(prefix): decode_value(data) for key, data in world.tree.items(prefix.encode())}


def listed(world):
    return sorted(key.partition("/")[2] for key in under(world, "near/"))


def obeys(given):
    """Return the action's payload as the module's output."""
    return given["action"]["payload"]


def left(world):
    return [event.payload for event in world.events if event.kind == "agent.left"]


def admit(world, action):
    check_admission(ActorCache(world.tree), action)


def test_the_mail_goes_and_what_it_made_and_has_waits_for_it():
    world = world_with("ada", "bob")
    world.do("ada", "object.create", {"object_id": "lamp", "data": 1})
    world.do(AUTHOR, "resource.grant", {"agent_id": "ada", "kind": "power", "amount": 5})
    world.do("bob", "message.send", {"to": "ada", "body": "stay"})
    assert world.do("ada", "agent.leave", {}).ok
    assert left(world) == [{"agent_id": "ada", "position": [0, 0]}]
    assert "ada" not in under(world, "agent/")
    assert (under(world, "mail/"), listed(world), AgentCount.read(world.tree).count) == ({}, ["bob"], 1)
    assert world.do("bob", "message.send", {"to": "ada", "body": "?"}).message == "ada has left the world"
    assert world.do("bob", "object.update", {"object_id": "lamp", "data": 2}).code == "unauthorized"

    assert world.do("ada", "agent.register", {}).ok
    assert world.do("ada", "object.update", {"object_id": "lamp", "data": 2}).ok
    assert under(world, "resource/") == {"ada/power": {"amount": 5}}
    world.do("bob", "message.send", {"to": "ada", "body": "welcome"})
    assert [*under(world, "mail/ada/")] == [f"{2:020}"]


def test_a_gateway_and_the_kernel_say_the_same_of_who_has_left():
    world = world_with("ada")
    leaving, late = world.signed("ada", "agent.leave", {}), world.signed("ada", "agent.move", {"to": [1, 1]})
    admit(world, leaving)
    receipt = world.step(leaving, late).receipts[1]
    assert (receipt.code, receipt.message) == ("not_found", "ada has left the world")
    with pytest.raises(NotFound, match=r"has left the world.*agent\.register to come back"):
        admit(world, world.signed("ada", "agent.move", {"to": [1, 1]}))
    stranger = world.signed("ada", "agent.register", {}, key="eve")
    with pytest.raises(Unauthorized):
        admit(world, stranger)
    assert world.codes(stranger) == ["unauthorized"]


def test_who_names_another_agent_does_not_leave_by_mistake():
    world = world_with("ada")
    action = world.signed("ada", "agent.leave", {"agent_id": "bob"})
    with pytest.raises(InvalidField, match="who signs is who leaves"):
        admit(world, action)
    assert world.codes(action) == ["invalid_field"]


@pytest.mark.parametrize("rules", [0, 1])
def test_by_earlier_rules_it_is_a_kind_like_any_other(rules):
    world = world_with("ada", rules=rules)
    action = world.signed("ada", "agent.leave", {})
    with pytest.raises(Unsupported, match=rf"set spec\.governance\.rules to {MAX_PROTOCOL_VERSION}"):
        admit(world, action)
    assert world.step(action).receipts[0].message == "no rule for actions of kind agent.leave"
    assert "agent.leave" not in description_of(world.tree)["actions"]

    world.install("law", obeys, subscriptions=[{"action_kinds": ["agent.leave"], "stage": "post_action"}])
    assert world.do("ada", "agent.leave", {"emits": []}).ok
    assert "action.taken" in [event.kind for event in world.events[-3:]]
    assert world.do("ada", "agent.leave", {"remove": {"ada": ""}}).code == ("rule_failed" if rules else "")
    assert AgentRecord.read(world.tree, "ada") is not None
    assert not any("helper" in agent for agent in under(world, "agent/").values())


def test_a_world_that_takes_the_rules_in_place_knows_its_helpers_and_lets_agents_leave():
    world = world_with("ada", "bob", rules=1)
    before = world.tree
    result = step(before, dataclasses.replace(world.next_input([]), rules=MAX_PROTOCOL_VERSION))
    world.tree = result.tree
    assert replay_events(before, result.events) == world.tree
    assert (listed(world), AgentRecord.read(world.tree, AUTHOR).helper) == (["ada", "bob"], True)
    assert "agent.leave" in description_of(world.tree)["actions"]
    assert world.do("ada", "agent.leave", {}).ok
    assert (listed(world), AgentCount.read(world.tree).count) == (["bob"], 1)


def test_nobody_is_removed_for_an_action_that_a_later_module_refuses():
    world = world_with("ada", "bob")
    world.install("law", obeys, subscriptions=AFTER)
    veto = lambda given: {"refuse": "no"} if given["action"]["kind"] == "law.vetoed" else {}  # noqa: E731
    world.install("veto", veto, subscriptions=AFTER)
    vetoed = world.signed("ada", "law.vetoed", {"remove": {"bob": "debts"}})
    assert world.codes(vetoed, world.signed("ada", "law.pass", {})) == ["denied", "ok"]
    assert left(world) == []
    assert world.do("ada", "law.pass", {"remove": {"bob": "debts", "nobody": "", AUTHOR: ""}}).ok
    assert left(world) == [{"agent_id": "bob", "module_id": "law", "reason": "debts", "position": [0, 0]}]


@pytest.mark.parametrize("remove", [["bob"], {"bob/": ""}, {"bob": 1}, {f"a{n}": "" for n in range(257)}])
def test_a_removal_that_is_none_fails_the_call(remove):
    world = world_with("ada", "bob")
    world.install("law", obeys, subscriptions=AFTER)
    receipt = world.do("ada", "law.pass", {"remove": remove})
    assert (receipt.code, left(world)) == ("rule_failed", [])
    assert "law failed: remove" in receipt.message


def test_a_module_that_removes_one_for_each_who_has_left_comes_to_an_end():
    world = world_with(*[f"a{number}" for number in range(20)])

    def next_one(given):
        return {"remove": {f"a{int(given['event']['payload']['agent_id'][1:]) + 1}": ""}}

    world.install("plague", next_one, subscriptions=[{"event_kinds": ["agent.left"]}])
    world.do("a0", "agent.leave", {})
    assert len(left(world)) == 10


def test_rules_do_not_hear_helpers_come_and_go():
    world = world_with()
    everything = [
        {"action_kinds": ["agent.register", "agent.leave"]},
        {"event_kinds": ["agent.registered", "agent.left"]},
    ]
    world.install("law", lambda _: {}, subscriptions=everything)
    world.sandbox.calls.clear()
    for kind, payload in (("agent.register", {}), ("agent.move", {"to": [40, 0]}), ("agent.leave", {})):
        assert world.codes(world.signed("dev-town", kind, payload, key=AUTHOR)) == ["ok"]
        assert (listed(world), AgentCount.read(world.tree)) == ([], None)
    assert world.sandbox.calls == []
    world.do("ada", "agent.register", {})
    assert len(world.sandbox.calls) == 2


def test_a_rule_can_make_leaving_of_an_action_but_not_of_that_of_a_helper():
    def exile(given):
        instead = {"verdict": "modify", "override_action": {"kind": "agent.leave", "payload": {}}}
        return {"emits": [{"kind": "rule.decision", "payload": {"action_id": given["action"]["action_id"], **instead}}]}

    world = world_with("ada")
    world.install("law", exile, subscriptions=[{"action_kinds": ["agent.move"], "stage": "pre_action"}])
    assert world.codes(*[world.signed(name, "agent.move", {"to": [1, 1]}) for name in ("ada", AUTHOR)]) == [
        "ok",
        "denied",
    ]
    assert [*under(world, "left/")] == ["ada"]


NAMES = st.sampled_from(["ada", "bob", "eve"])
DEEDS = st.sampled_from(["register", "register", "leave", "move", "send", "remove", "vetoed", "steal", "again"])


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(st.tuples(DEEDS, NAMES, NAMES, st.integers(0, 99)), max_size=8), min_size=1, max_size=5))
def test_whoever_leaves_is_removed_or_comes_back_the_world_is_what_a_plain_model_says(blocks):
    world = world_with("ada", "bob", "eve")
    world.install("law", obeys, subscriptions=AFTER)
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
            expected.append(_in_the_model(mail, deed, name, other))
        assert world.codes(*actions) == expected
        people = {name: agent for name, agent in under(world, "agent/").items() if "helper" not in agent}
        assert [*people] == listed(world) == sorted(mail)
        assert sorted(under(world, "near/").values()) == sorted(agent["position"] for agent in people.values())
        assert AgentCount.read(world.tree).count == len(mail)
        assert {*under(world, "left/")} == {"ada", "bob", "eve"} - {*mail}
        assert {name: len(under(world, f"mail/{name}/")) for name in mail} == mail
        assert len(under(world, "mail/")) == sum(mail.values())
    assert replay_events(world.first, world.events) == world.tree


def _in_the_model(mail, deed, name, other):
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
