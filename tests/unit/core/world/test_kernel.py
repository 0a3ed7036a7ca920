"""The kernel without modules: built-in actions, nonces, receipts, and the replay of events."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.errors import AgentWorldError, MalformedEncoding, StateMismatch
from agentworld_core.hashing import EMPTY_HASH
from agentworld_core.messages import DirectoryChange
from agentworld_core.world.events import EVENT_KINDS, apply_event
from agentworld_core.world.kernel import StepInput, replay_events, step
from agentworld_core.world.state import (
    MAILBOX_LIMIT,
    MAX_PROTOCOL_VERSION,
    NONCE_WINDOW,
    ORDERED_NONCES,
    AgentRecord,
    DirectoryRecord,
    MailRecord,
    NonceWindow,
    ObjectRecord,
    StateDraft,
    read_meta,
)
from tests.unit.core.world.agents import World, action, empty_world, register, signer


def codes(receipts):
    return [receipt.code for receipt in receipts]


def a_world_of(*names: str) -> World:
    world = World()
    assert codes(world.do(*[register(name) for name in names])) == [""] * len(names)
    return world


def test_an_empty_step_advances_the_tick_and_emits_one_event():
    world = World()
    result = world.step()
    assert [(event.kind, event.event_id, event.tick) for event in result.events] == [("step.started", 1, 1)]
    assert result.receipts == ()
    assert result.tick == 1
    assert dataclasses.astuple(read_meta(world.tree)) == (1, 100, 2)
    assert world.tree != world.first


def test_registration_stores_the_public_key_and_the_position():
    world = World()
    result = world.step(register("ada", at=(3, -4)))
    assert [event.kind for event in result.events] == ["step.started", "agent.registered", "nonces.used"]
    agent = AgentRecord.read(world.tree, "ada")
    assert (agent.public_key, agent.position) == (signer("ada").public_key, [3, -4])
    receipt = result.receipts[0]
    assert (receipt.ok, receipt.code, receipt.height, receipt.position) == (True, "", 1, 0)
    assert (receipt.first_event_id, receipt.event_count) == (2, 1)
    assert result.events[1].caused_by == receipt.action_id == register("ada", at=(3, -4)).action_id


def test_registering_again_and_acting_unregistered_are_refused():
    world = a_world_of("ada")
    assert codes(world.do(register("ada", 1))) == ["already_exists"]
    assert codes(world.do(action("bob", "agent.move", {"to": [0, 0]}, 0))) == ["not_found"]
    assert codes(world.do(register("ada", 5, key="eve"))) == ["unauthorized"]


def test_a_move_event_contains_the_old_and_the_new_position():
    world = a_world_of("ada")
    event = world.step(action("ada", "agent.move", {"to": [5, 6]}, 1)).events[1]
    assert (event.kind, event.payload) == ("agent.moved", {"agent_id": "ada", "from": [0, 0], "to": [5, 6]})
    assert AgentRecord.read(world.tree, "ada").position == [5, 6]


def test_only_the_creator_of_an_object_can_update_it():
    world = a_world_of("ada", "bob")
    make = {"object_id": "lamp", "data": {"lit": False}}
    assert codes(world.do(action("ada", "object.create", make, 1))) == [""]
    assert codes(world.do(action("bob", "object.create", make, 1))) == ["already_exists"]
    assert codes(world.do(action("bob", "object.update", make, 2))) == ["unauthorized"]
    assert codes(world.do(action("ada", "object.update", {"object_id": "lamb", "data": 1}, 2))) == ["not_found"]
    assert codes(world.do(action("ada", "object.update", {"object_id": "lamp", "data": [1, b"x"]}, 3))) == [""]
    lamp = ObjectRecord.read(world.tree, "lamp")
    assert lamp is not None
    assert dataclasses.astuple(lamp) == ("ada", 2, [1, b"x"])


def test_messages_arrive_in_order_and_the_recipient_can_clear_them():
    world = a_world_of("ada", "bob")
    world.do(*[action("ada", "message.send", {"to": "bob", "body": f"m{n}"}, n) for n in (1, 2, 3)])
    assert [key for key, _ in world.tree.items(b"mail/bob/")] == [MailRecord.key("bob", n) for n in (1, 2, 3)]
    assert MailRecord.read(world.tree, "bob", 2) == MailRecord("ada", "m2", 2)
    assert codes(world.do(action("bob", "mailbox.clear", {"up_to": 2}, 1))) == [""]
    assert [key for key, _ in world.tree.items(b"mail/bob/")] == [MailRecord.key("bob", 3)]
    assert codes(world.do(action("bob", "mailbox.clear", {"up_to": 2}, 2))) == ["not_found"]
    event = world.step(action("bob", "mailbox.clear", {"up_to": 2**63}, 3)).events[1]
    assert event.payload == {"agent_id": "bob", "first": 3, "last": 3}
    assert codes(world.do(action("ada", "message.send", {"to": "carl", "body": ""}, 9))) == ["not_found"]


def test_a_full_mailbox_refuses_messages_until_it_is_cleared_in_version_0():
    world = a_world_of("ada", "bob")
    sends = [action("ada", "message.send", {"to": "bob", "body": n}, n + 1) for n in range(MAILBOX_LIMIT + 1)]
    assert codes(world.do(*sends)) == [""] * MAILBOX_LIMIT + ["mailbox_full"]
    after = [
        action("bob", "mailbox.clear", {"up_to": 1}, 1),
        action("ada", "message.send", {"to": "bob", "body": "in again"}, 1000),
    ]
    assert codes(world.do(*after)) == ["", ""]


def test_a_full_mailbox_drops_its_oldest_messages_in_the_latest_protocol_version():
    world = World(rules=MAX_PROTOCOL_VERSION)
    world.do(register("ada"), register("bob"))
    sends = [action("ada", "message.send", {"to": "bob", "body": n}, n) for n in range(1, MAILBOX_LIMIT + 45)]
    assert set(codes(world.do(*sends[:-2])) + codes(world.do(*sends[-2:]))) == {""}
    assert [MailRecord.decode(data).body for _, data in world.tree.items(b"mail/bob/")] == [*range(45, 301)]
    assert codes(world.do(action("bob", "mailbox.clear", {"up_to": 300}, 1))) == [""]
    assert not [*world.tree.items(b"mail/")]
    assert replay_events(world.first, world.events) == world.tree


@pytest.mark.parametrize("repeat", ["same action", "same nonce"])
@pytest.mark.parametrize("place", ["same step", "later step"])
def test_a_nonce_can_be_used_only_once(repeat, place):
    world = a_world_of("ada")
    first = action("ada", "agent.move", {"to": [1, 1]}, 1)
    second = first if repeat == "same action" else action("ada", "agent.move", {"to": [2, 2]}, 1)
    receipts = world.do(first, second) if place == "same step" else [*world.do(first), *world.do(second)]
    assert codes(receipts) == ["", "nonce_used"]
    assert AgentRecord.read(world.tree, "ada").position == [1, 1]


def test_a_refused_action_uses_up_its_nonce():
    """Otherwise anyone could submit a refused action again later, when it might succeed."""
    world = World()
    early = action("ada", "agent.move", {"to": [1, 1]}, 7)
    assert codes(world.do(early)) == ["not_found"]
    assert codes(world.do(register("ada"), early)) == ["", "nonce_used"]


def test_an_action_signed_with_the_wrong_key_does_not_use_up_a_nonce_of_the_actor():
    world = a_world_of("ada")
    assert codes(world.do(action("ada", "agent.move", {"to": [9, 9]}, 1, key="eve"))) == ["unauthorized"]
    assert codes(world.do(action("ada", "agent.move", {"to": [1, 1]}, 1))) == [""]
    assert NonceWindow.read(world.tree, "ada", signer("ada").key_id) == NonceWindow(low=2)
    assert NonceWindow.read(world.tree, "ada", signer("eve").key_id) == NonceWindow(low=0, used=0b10)


def test_nonces_below_the_window_are_refused():
    world = a_world_of("ada")
    moves = [action("ada", "agent.move", {"to": [0, 0]}, nonce) for nonce in (NONCE_WINDOW + 10, 11, 10)]
    assert codes(world.do(*moves)) == ["", "", "nonce_used"]


@pytest.mark.parametrize("place", ["same step", "later step"])
def test_with_ordered_nonces_a_lower_nonce_is_refused_after_a_higher_one(place):
    world = World(rules=ORDERED_NONCES)
    world.do(register("ada"))
    older, newer = (action("ada", "agent.move", {"to": [nonce, 0]}, nonce) for nonce in (7, 8))
    receipts = world.do(newer, older) if place == "same step" else [*world.do(newer), *world.do(older)]
    assert codes(receipts) == ["", "nonce_used"]
    assert NonceWindow.read(world.tree, "ada", signer("ada").key_id) == NonceWindow(9)
    assert codes(world.do(action("ada", "agent.move", {"to": [9, 0]}, 9))) == [""]
    assert replay_events(world.first, world.events) == world.tree


def test_a_failing_action_does_not_stop_the_step():
    world = a_world_of("ada")
    result = world.step(
        action("ada", "dragon.summon", {}, 1),
        action("ada", "agent.move", {"to": "there"}, 2),
        action("ada", "agent.move", {"to": [1, 2]}, 3),
    )
    assert codes(result.receipts) == ["unsupported", "invalid_field", ""]
    assert [event.kind for event in result.events[1:-1]] == ["action.rejected", "action.rejected", "agent.moved"]
    assert result.events[1].payload == {
        "actor_id": "ada",
        "code": "unsupported",
        "reason": "no rule for actions of kind dragon.summon",
    }
    assert [receipt.ok for receipt in result.receipts] == [False, False, True]
    assert all(receipt.message for receipt in result.receipts if not receipt.ok)


def test_event_ids_are_consecutive_across_steps_and_receipts_point_to_their_events():
    world = a_world_of("ada", "bob")
    for nonce in range(1, 5):
        result = world.step(*[action(name, "agent.move", {"to": [nonce, 0]}, nonce) for name in ("ada", "bob")])
        by_id = {event.event_id: event for event in result.events}
        for receipt in result.receipts:
            assert by_id[receipt.first_event_id].caused_by == receipt.action_id
    assert [event.event_id for event in world.events] == list(range(1, len(world.events) + 1))


def test_object_data_at_the_maximum_nesting_depth_is_accepted():
    world = a_world_of("ada")
    data: object = 1
    for _ in range(15):
        data = [data]
    assert codes(world.do(action("ada", "object.create", {"object_id": "deep", "data": data}, 1))) == [""]
    assert ObjectRecord.read(world.tree, "deep").data == data


def test_a_membership_directory_change_is_recorded_in_the_state():
    change = DirectoryChange(epoch=2, directory_hash="a" * 64, effective_height=7)
    given = StepInput(height=1, time_ms=0, prev_block_hash=EMPTY_HASH, actions=(), directory_change=change)
    result = step(empty_world(), given)
    assert [event.kind for event in result.events] == ["step.started", "directory.scheduled"]
    assert DirectoryRecord.read(result.tree, 2) == DirectoryRecord("a" * 64, 7)


NAMES = st.sampled_from(["ada", "bob", "eve"])
PLACES = st.tuples(st.integers(-9, 9), st.integers(-9, 9)).map(list)
ACTIONS = st.builds(
    lambda actor, rest, nonce, key: action(actor, rest[0], rest[1], nonce, key=key),
    NAMES,
    st.one_of(
        PLACES.map(lambda place: ("agent.register", {"position": place})),
        PLACES.map(lambda place: ("agent.move", {"to": place})),
        st.builds(
            lambda kind, name: (kind, {"object_id": name, "data": name}),
            st.sampled_from(["object.create", "object.update"]),
            NAMES,
        ),
        NAMES.map(lambda name: ("message.send", {"to": name, "body": [name]})),
        st.integers(0, 9).map(lambda number: ("mailbox.clear", {"up_to": number})),
        st.just(("agent.move", {"nothing": None})),
    ),
    st.integers(0, 12),
    st.sampled_from(["", "", "", "eve"]),
)


@given(st.lists(st.lists(ACTIONS, max_size=8), max_size=5))
def test_steps_are_deterministic_their_events_rebuild_the_state_and_no_action_succeeds_twice(batches):
    world, twin = World(), World()
    succeeded = []
    for batch in batches:
        result, again = world.step(*batch), twin.step(*batch)
        assert (result.events, result.receipts, result.tree.root) == (again.events, again.receipts, again.tree.root)
        assert len(result.receipts) == len(batch)
        succeeded += [receipt.action_id for receipt in result.receipts if receipt.ok]
        assert replay_events(world.first, world.events) == world.tree
    assert len(succeeded) == len(set(succeeded))
    assert {event.kind for event in world.events} <= set(EVENT_KINDS)


def _changed(events, index, **fields):
    return [dataclasses.replace(event, **fields) if place == index else event for place, event in enumerate(events)]


@pytest.mark.parametrize(
    ("index", "fields", "error"),
    [
        (0, {"event_id": 2}, StateMismatch),
        (0, {"tick": 2}, StateMismatch),
        (0, {"payload": {"time_ms": -1}}, StateMismatch),
        (0, {"payload": {}}, MalformedEncoding),
        (0, {"payload": None}, MalformedEncoding),
        (0, {"kind": "agent.moved"}, AgentWorldError),
        (1, {"tick": 2}, StateMismatch),
        (1, {"kind": "dragon.summoned"}, MalformedEncoding),
        (1, {"payload": {"agent_id": "ada", "public_key": b"", "position": [1]}}, MalformedEncoding),
        (2, {"payload": {"agent_id": "nobody", "from": [0, 0], "to": [1, 1]}}, StateMismatch),
        (3, {"payload": {"used": [["ada", "k", 0], ["ada", "k", 0]]}}, StateMismatch),
        (3, {"payload": {"used": ["ada"]}}, MalformedEncoding),
        (3, {"kind": "mailbox.cleared", "payload": {"agent_id": "ada", "first": 1, "last": 1}}, StateMismatch),
    ],
)
def test_replay_rejects_an_event_that_is_malformed_or_inconsistent_with_the_state(index, fields, error):
    world = World()
    world.step(register("ada"), action("ada", "agent.move", {"to": [1, 1]}, 1))
    with pytest.raises(error):
        replay_events(world.first, _changed(world.events, index, **fields))


def test_replay_rejects_a_gap_in_the_event_ids():
    world = a_world_of("ada")
    world.step()
    draft = StateDraft(world.first)
    apply_event(draft, world.events[0])
    with pytest.raises(StateMismatch):
        apply_event(draft, world.events[2])


def test_reading_a_state_without_the_meta_record_fails():
    with pytest.raises(MalformedEncoding):
        read_meta(a_world_of("ada").tree.update({b"meta": None}))
