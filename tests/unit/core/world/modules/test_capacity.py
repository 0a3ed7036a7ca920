"""The maximum state size, object deletion, and refused actions of unregistered actors."""

import dataclasses
import random
from typing import Any

import pytest

from agentworld_client.description import description_of
from agentworld_core.errors import InvalidField, Unsupported
from agentworld_core.ledger.snapshot import build_snapshot, restore_snapshot
from agentworld_core.world.actions import ActorCache, check_admission
from agentworld_core.world.kernel import replay_events, step
from agentworld_core.world.modules import capacity
from agentworld_core.world.modules.capacity import (
    DEFAULT_STATE_LIMIT,
    MIN_STATE_LIMIT,
    RECORD_OVERHEAD,
    MeteredDraft,
    state_limit,
    state_size,
)
from agentworld_core.world.state import BOUNDED_STATE, ObjectRecord, StateDraft
from agentworld_core.world.tree import Tree
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, LIMITS, GovernedWorld

LIMIT = MIN_STATE_LIMIT


def set_limit(limit: Any) -> dict[str, Any]:
    return {"patch": [{"set": {"path": ["max_state_bytes"], "value": limit}}]}


def create_world(*, rules: int = BOUNDED_STATE) -> GovernedWorld:
    world = GovernedWorld(rules=rules, beat_ms=1_000)
    world.enter("ada", "bob")
    world.decide(set_limit(LIMIT))
    return world


def create_objects(world: GovernedWorld, prefix: str, *, count: int, size: int) -> list[str]:
    payloads = [{"object_id": f"{prefix}-{number}", "data": "x" * size} for number in range(count)]
    return world.codes(*[world.signed("ada", "object.create", payload) for payload in payloads])


def overfill(world: GovernedWorld) -> None:
    """Lower the limit to far below the size of the state."""
    world.decide(set_limit(4 * LIMIT))
    assert create_objects(world, "big", count=10, size=16_000) == ["ok"] * 10
    world.decide(set_limit(LIMIT))


def install_echo(world: GovernedWorld, **fields: Any) -> None:
    """Install a module whose output is the payload of the action ``echo.say``."""

    def echo(given: dict[str, Any]) -> Any:
        return given["action"]["payload"]

    subscriptions = [{"action_kinds": ["echo.say"], "stage": "post_action"}]
    limits = {**LIMITS, "max_rows": 10_000}
    world.install("echo", echo, kind="reducer", subscriptions=subscriptions, limits=limits, **fields)


def records(world: GovernedWorld) -> dict[bytes, bytes]:
    return {key: value for key, value in world.tree.items() if key != b"meta"}


def test_the_state_size_matches_a_recount_after_edits_and_after_a_restore():
    rng, tree, content = random.Random(1), Tree.empty(), {}
    for _ in range(60):
        prefix = rng.choice([b"a/", b"ab/", b"object/long-common-prefix/"])
        changes = {prefix + b"%d" % rng.randrange(200): rng.choice([None, b"1", bytes(300)]) for _ in range(40)}
        tree = tree.update(changes)
        content = {key: value for key, value in {**content, **changes}.items() if value is not None}
        assert state_size(tree) == sum(len(key) + len(value) + RECORD_OVERHEAD for key, value in content.items())
    snapshot = build_snapshot(tree, world_id="aurora", height=1, since=Tree.empty())
    assert state_size(restore_snapshot(snapshot.manifest, snapshot.blobs.__getitem__)) == state_size(tree)


def test_a_draft_tracks_the_size_through_changes_and_undo():
    rng, draft = random.Random(2), MeteredDraft(create_world().tree, limit=LIMIT)
    for _ in range(200):
        draft.mark()
        draft.put(ObjectRecord("ada", 1, "x" * rng.randrange(500)), f"o{rng.randrange(8)}")
        draft.remove(ObjectRecord, f"o{rng.randrange(8)}")
        if rng.random() < 0.5:
            assert draft.size() == state_size(draft.tree())
        if rng.random() < 0.5:
            draft.undo()
    assert draft.size() == state_size(draft.tree())


@pytest.mark.parametrize("kind", ["agents", "objects", "mail", "rows"])
def test_small_records_fill_the_state_up_to_its_limit(kind):
    world = create_world()
    install_echo(world)

    def grow(number: int) -> Any:
        actor, action_kind, payload = {
            "agents": (f"new-{number}", "agent.register", {}),
            "objects": ("ada", "object.create", {"object_id": f"o{number}", "data": 0}),
            "mail": ("ada", "message.send", {"to": ["ada", "bob"][number % 2], "body": 0}),
            "rows": ("ada", "echo.say", {"rows": {f"table{number % 50}/{number}": 0}}),
        }[kind]
        return world.signed(actor, action_kind, payload)

    codes = [code for start in range(0, 480, 20) for code in world.codes(*map(grow, range(start, start + 20)))]
    assert (codes[0], codes[-1], set(codes)) == ("ok", "state_full", {"ok", "state_full"})
    assert LIMIT - 1024 < state_size(world.tree) <= LIMIT + 16  # counters may get longer
    assert replay_events(world.first, world.events) == world.tree


def test_deleting_an_object_frees_space_within_the_same_block():
    world = create_world()
    assert create_objects(world, "big", count=4, size=16_000) == ["ok", "ok", "ok", "state_full"]
    create = ("ada", "object.create", {"object_id": "new", "data": "x" * 16_000})
    actions = [create, ("ada", "object.delete", {"object_id": "big-0"}), create]
    receipts = world.step(*[world.signed(*action) for action in actions]).receipts
    assert [receipt.code for receipt in receipts] == ["state_full", "", ""]
    assert f"maximum size of {LIMIT} bytes" in receipts[0].message
    assert "agentworld proposal state-limit" in receipts[0].message


def test_a_full_world_accepts_every_action_that_adds_no_data():
    world = create_world()
    install_echo(world)
    assert world.do("ada", "echo.say", {"rows": {"t/a": "long", "t/b": 1}, "new_state": b"long"}).ok
    assert world.do("ada", "message.send", {"to": "bob", "body": "hello"}).ok
    overfill(world)
    same_size = ("ada", "object.update", {"object_id": "big-0", "data": "y" * 16_000})
    actions = [
        ("ada", "agent.move", {"to": [2**50, -(2**50)]}),
        *[same_size] * 30,  # the version and the nonce get longer at 24
        ("ada", "object.delete", {"object_id": "big-1"}),
        ("ada", "echo.say", {"rows": {"t/a": "s", "t/b": None}, "new_state": b"s"}),
        ("bob", "mailbox.clear", {"up_to": 1}),
        ("bob", "agent.leave", {}),
    ]
    assert world.codes(*[world.signed(*action) for action in actions]) == ["ok"] * len(actions)
    assert state_size(world.tree) > LIMIT


def test_a_full_world_refuses_every_action_that_adds_data():
    world = create_world()
    world.do(AUTHOR, "capability.grant", {"capability": "post", "kinds": ["mail.*"], "expires_tick": 0})
    policy = {"effect": "mail.*", "module": "echo", "decision": "allow", "reason": ""}
    world.do(AUTHOR, "policy.set", {"rules": [policy]})
    install_echo(world, required_caps=["post"])
    assert world.do("bob", "agent.leave", {}).ok
    overfill(world)
    before = records(world)
    actions = [
        ("bob", "agent.register", {}),
        ("ada", "object.update", {"object_id": "big-0", "data": "x" * 16_001}),
        ("ada", "echo.say", {"new_state": b"state"}),
        ("ada", "echo.say", {"effects": [{"kind": "mail.send", "params": {}, "cap_ref": "post"}]}),
        (AUTHOR, "object.create", {"object_id": "of-a-helper", "data": 0}),
    ]
    assert world.codes(*[world.signed(*action) for action in actions]) == ["state_full"] * len(actions)
    assert records(world).keys() == before.keys()
    assert all(key.startswith(b"nonce/") for key, _ in records(world).items() - before.items())


def test_a_beat_cannot_grow_a_full_state():
    world = create_world()
    overfill(world)
    subscriptions = [{"event_kinds": ["step.beat"]}]
    limits = {**LIMITS, "max_rows": 9}
    world.install("clock", lambda _: {"rows": {"t/a": 1}}, kind="reducer", subscriptions=subscriptions, limits=limits)
    events = world.step(time_ms=1_000_000).events
    assert [event.payload["code"] for event in events if event.kind == "module.call_failed"] == ["state_full"]
    assert not list(world.tree.items(b"row/"))


def test_governance_can_register_a_helper_and_raise_the_limit_of_a_full_world():
    world = create_world()
    overfill(world)
    assert world.codes(world.signed("second", "agent.register", {}, key=APPROVER)) == ["ok"]
    proposal = {"proposal": world.propose(set_limit(8 * LIMIT))}
    steps = [
        world.signed(AUTHOR, "proposal.shadow", proposal),
        world.signed("second", "proposal.approve", proposal, key=APPROVER),
        world.signed(AUTHOR, "proposal.apply", proposal),
    ]
    assert world.codes(*steps) == ["ok"] * 3
    changes = world.report(proposal["proposal"])["changes"]
    assert f"changes the maximum state size from {LIMIT} to {8 * LIMIT} bytes" in changes
    assert create_objects(world, "more", count=1, size=16_000) == ["ok"]


@pytest.mark.parametrize("limit", [0, MIN_STATE_LIMIT - 1, 2**41, "1Gi", True])
def test_an_invalid_limit_fails_the_dry_run_only_from_version_4_on(limit):
    for rules, code in ((3, ""), (4, "shadow_failed")):
        world = GovernedWorld(rules=rules)
        assert world.do(AUTHOR, "proposal.shadow", {"proposal": world.propose(set_limit(limit))}).code == code


def test_module_code_does_not_count_toward_the_state_size():
    world = create_world()
    assert set(world.put(bytes(4 * LIMIT))) == {"ok"}
    assert create_objects(world, "small", count=1, size=1) == ["ok"]


def test_version_3_has_no_state_size_limit():
    world = create_world(rules=3)
    assert create_objects(world, "big", count=6, size=16_000) == ["ok"] * 6
    assert state_limit(world.tree) == 0


@pytest.mark.parametrize("objects", [0, 100])
def test_an_upgrade_sets_a_higher_limit_if_the_state_already_exceeds_the_default(objects, monkeypatch):
    default = 1024 * 1024
    monkeypatch.setattr(capacity, "DEFAULT_STATE_LIMIT", default)
    world = GovernedWorld(rules=3)
    world.enter("ada")
    create_objects(world, "big", count=objects, size=16_000)
    upgrade = step(world.tree, dataclasses.replace(world.next_input([]), rules=BOUNDED_STATE))
    assert replay_events(world.tree, upgrade.events) == upgrade.tree
    world.tree = upgrade.tree
    assert state_limit(world.tree) == (4 * default if objects else default)
    assert create_objects(world, "more", count=1, size=16_000) == ["ok"]


def test_a_world_far_below_its_limit_uses_a_draft_without_size_accounting():
    tree = GovernedWorld(rules=BOUNDED_STATE).tree
    assert state_limit(tree) == DEFAULT_STATE_LIMIT
    assert type(capacity.open_draft(tree)) is StateDraft


@pytest.mark.parametrize(("rules", "nonce_records"), [(3, 4), (4, 0)])
def test_refused_actions_of_unregistered_actors_leave_no_record(rules, nonce_records):
    world = create_world(rules=rules)
    assert world.do("bob", "agent.leave", {}).ok
    subscriptions = [{"action_kinds": ["agent.register"], "stage": "post_action"}]
    world.install("door", lambda _: {"refuse": "closed"}, subscriptions=subscriptions)
    before = records(world)
    codes = world.codes(
        world.signed("eve", "agent.register", {}),
        world.signed("mallory", "agent.move", {"to": [1, 1]}),
        world.signed("ada", "agent.move", {"to": [1, 1]}, key="eve"),
        world.signed("bob", "agent.register", {}, key="eve"),
    )
    assert codes == ["denied", "not_found", "unauthorized", "unauthorized"]
    assert len(records(world).items() - before.items()) == nonce_records
    assert replay_events(world.first, world.events) == world.tree


def test_a_refused_action_takes_effect_at_most_once_if_it_is_included_again():
    world = create_world()
    early, registration = world.signed("eve", "agent.move", {"to": [1, 1]}), world.signed("eve", "agent.register", {})
    assert world.codes(early) == world.codes(early) == ["not_found"]
    assert world.codes(registration, early) == ["ok", "nonce_used"]
    refused = world.signed("eve", "object.delete", {"object_id": "none"})
    assert world.codes(refused, world.signed("eve", "agent.leave", {})) == ["not_found", "ok"]
    after_leaving = world.signed("eve", "agent.move", {"to": [1, 1]})
    assert world.codes(after_leaving) == ["not_found"]
    assert world.codes(registration, refused, after_leaving) == ["nonce_used"] * 3
    assert replay_events(world.first, world.events) == world.tree


def test_only_the_owner_can_delete_an_object_and_its_id_can_then_be_reused():
    world, lamp = create_world(), {"object_id": "lamp"}
    assert world.do("ada", "object.create", {**lamp, "data": 1}).ok
    codes = [world.do(actor, "object.delete", lamp).code for actor in ("bob", "ada", "ada")]
    assert codes == ["unauthorized", "", "not_found"]
    assert world.do("bob", "object.create", {**lamp, "data": 2}).ok
    assert ObjectRecord.read(world.tree, "lamp") == ObjectRecord("bob", 1, 2)
    assert "object.delete" in description_of(world.tree)["actions"]
    assert replay_events(world.first, world.events) == world.tree


@pytest.mark.parametrize("rules", [0, 1, 3])
def test_before_version_4_object_delete_is_a_custom_kind(rules):
    world = create_world(rules=rules)
    assert world.do("ada", "object.create", {"object_id": "lamp", "data": 1}).ok
    action = world.signed("ada", "object.delete", {"object_id": "lamp"})
    with pytest.raises(Unsupported, match=r"spec\.governance\.rules"):
        check_admission(ActorCache(world.tree), action)
    assert world.step(action).receipts[0].message == "no rule for actions of kind object.delete"
    assert "object.delete" not in description_of(world.tree)["actions"]

    world.install("bin", lambda _: {}, subscriptions=[{"action_kinds": ["object.delete"], "stage": "post_action"}])
    assert world.do("ada", "object.delete", {"object_id": "lamp"}).ok
    assert world.do("ada", "object.delete", {"anything": 1}).ok
    assert ObjectRecord.read(world.tree, "lamp") is not None


def test_a_custom_object_delete_that_is_pending_during_the_upgrade_is_checked_again():
    world = create_world(rules=3)
    world.install("bin", lambda _: {}, subscriptions=[{"action_kinds": ["object.delete"], "stage": "post_action"}])
    action = world.signed("ada", "object.delete", {"anything": 1})
    check_admission(ActorCache(world.tree), action)
    world.tree = step(world.tree, dataclasses.replace(world.next_input([]), rules=BOUNDED_STATE), world.sandbox).tree
    with pytest.raises(InvalidField, match="exactly object_id"):
        check_admission(ActorCache(world.tree), action)
    assert world.codes(action) == ["invalid_field"]
