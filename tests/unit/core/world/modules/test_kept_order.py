"""Only a module that keeps order, in a world of protocol version 8, can produce or see tuples and unsorted maps."""

from typing import Any

import pytest

from agentworld_core.codec import decode, decode_value, encode, encode_ordered, encode_value
from agentworld_core.messages import EventSegment
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.state_records import RowRecord
from agentworld_core.world.state import ORDERED_VALUES
from tests.unit.core.world.modules.governed import LIMITS, GovernedWorld

ROW = {"zoe": (3, 4), "al": 1}
NEWS = {"zoe": 2, "al": 1}
MOVES = [{"action_kinds": ["agent.move"], "stage": "post_action"}]
KEY = RowRecord.key("writer", "t/k")


def install(world: GovernedWorld, name: str, program: Any, stages: Any, *, keeps_order: bool) -> str:
    exports = ["reduce", *(["keeps_order"] if keeps_order else [])]
    limits = {**LIMITS, "max_rows": 5}
    return world.install(name, program, kind="reducer", exports=exports, limits=limits, subscriptions=stages)


def a_world(output: Any, *, rules: int = ORDERED_VALUES, keeps_order: bool = True) -> GovernedWorld:
    world = GovernedWorld(rules=rules)
    world.enter("ada")
    install(world, "writer", lambda _: encode_ordered(output), MOVES, keeps_order=keeps_order)
    return world


def test_the_journal_restores_a_row_with_its_order_and_its_tuple():
    world = a_world({"rows": {"t/k": ROW}, "result": NEWS})
    assert repr(world.move("ada").receipts[0].results) == repr({"writer": NEWS})
    assert world.tree.get(KEY) == encode_ordered(ROW)
    stored_events = decode(EventSegment, encode(EventSegment(tuple(world.events)))).events
    assert replay_events(world.first, stored_events) == world.tree


@pytest.mark.parametrize("output", [{"result": NEWS}, {"result": (1,)}])
@pytest.mark.parametrize(("rules", "keeps_order"), [(ORDERED_VALUES - 1, True), (ORDERED_VALUES, False)])
def test_any_other_module_must_still_sort_its_output(output, rules, keeps_order):
    world = a_world(output, rules=rules, keeps_order=keeps_order)
    assert world.move("ada").receipts[0].message == "writer failed: is not a deterministic encoding"
    assert "ordered" not in decode_value(world.sandbox.calls[-1].input)["ctx"]


@pytest.mark.parametrize(("keeps_order", "expected"), [(True, encode_ordered), (False, encode_value)])
def test_a_reader_gets_rows_and_events_in_the_encoding_that_it_has_declared(keeps_order, expected):
    world = a_world({"rows": {"t/k": ROW}, "emits": [{"kind": "town.news", "payload": NEWS}]})
    news = [{"event_kinds": ["town.news"], "stage": "post_event"}]
    reader = install(world, "reader", lambda _: {}, news, keeps_order=keeps_order)
    world.move("ada")
    call = world.sandbox.calls[-1]
    assert call.artifact == reader
    assert expected(NEWS) in decode_value(call.input)["event"]
    assert call.world.read(KEY) == expected(ROW)
    assert decode_value(call.world.scan(b"row/", b"row0", 4096)[0]) == [KEY.decode(), expected(ROW)]


def test_the_payload_of_a_replaced_action_is_sorted_like_a_signed_one():
    def replace(given: dict[str, Any]) -> bytes:
        override = {"kind": "town.ask", "payload": ROW}
        decision = {"action_id": given["action"]["action_id"], "verdict": "modify", "override_action": override}
        return encode_ordered({"emits": [{"kind": "rule.decision", "payload": decision}]})

    world = GovernedWorld(rules=ORDERED_VALUES)
    world.enter("ada")
    world.install("town", lambda _: {}, subscriptions=[{"action_kinds": ["town.ask"], "stage": "post_action"}])
    install(world, "judge", replace, [{"action_kinds": ["agent.move"], "stage": "pre_action"}], keeps_order=True)
    payloads = [event.payload["payload"] for event in world.move("ada").events if "payload" in event.payload]
    assert {encode_ordered(payload) for payload in payloads} == {encode_value(ROW)}
