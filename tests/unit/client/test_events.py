"""Kernel events and module events, as client programs read and filter them."""

import pytest

from agentworld_client.events import Event, EventFilter
from agentworld_core.codec import encode_value

CAUGHT = {"module_id": "lake", "trace_id": "1", "kind": "lake.caught", "payload": {"fish": 5}}
KEPT = {"module_id": "lake", "trace_id": "1", "state": encode_value({"stock": 9}).hex()}


@pytest.mark.parametrize(
    ("kind", "payload", "name", "data"),
    [
        ("agent.moved", {"to": [3, 4]}, "agent.moved", {"to": [3, 4]}),
        ("module.emitted", CAUGHT, "lake.caught", {"fish": 5}),
        ("module.state_updated", KEPT, "module.state_updated", {**KEPT, "state": {"stock": 9}}),
        ("module.state_updated", {**KEPT, "state": "ff"}, "module.state_updated", {**KEPT, "state": b"\xff"}),
    ],
)
def test_module_and_kernel_events_have_the_same_interface(kind, payload, name, data):
    event = Event(event_id=1, height=2, kind=kind, payload=payload, caused_by="")
    assert (event.name, event.data, event.payload) == (name, data, payload)
    assert event.is_one_of([name])
    assert event.is_one_of([kind])
    assert not event.is_one_of(["lake.sold", "agent"])


@pytest.mark.parametrize(
    ("said", "actor", "is_heard"),
    [
        ({"fish": 5}, "ada", True),
        ({"fish": 5}, "bob", False),
        ({"seller": "ada"}, "bob", True),
        ({"crew": [{"name": "ada"}]}, None, True),
        ({"shares": {"ada": 3}}, None, True),
        ("ada", None, True),
        ({"ada": 3, "note": "ada was here"}, None, False),
    ],
)
def test_agent_filter_matches_events_caused_by_or_mentioning_the_agent(said, actor, is_heard):
    event = {"kind": "module.emitted", "caused_by": "a" if actor else "", "payload": {**CAUGHT, "payload": said}}
    block = {"events": [event], "outcomes": [{"id": "a", "actor": actor}] if actor else []}
    assert EventFilter(agent="ada").block(block) == (block if is_heard else None)
