"""The values of rules keep their order and their tuples in every message that carries them, and nothing else does."""

import random
from typing import Any

import cbor2
import pytest

from agentworld_core.codec import decode, decode_items, decode_value, encode, encode_ordered, encode_value
from agentworld_core.errors import MalformedEncoding
from agentworld_core.messages import EventSegment, Receipt, WorldEvent
from agentworld_core.values import AS_GIVEN, MAX_DEPTH, checked_value

pytestmark = pytest.mark.quick


UNSORTED = {"zoe": (3, [4, ()]), "al": {"10": 1, "2": 2}}
SORTED = {"al": {"2": 2, "10": 1}, "zoe": [3, [4, []]]}


def random_value(chance: random.Random, depth: int = 0) -> Any:
    kind = chance.choice((dict, list, tuple, None) if depth < 4 else (None,))
    if kind is None:
        return chance.choice((None, True, 1, 1.0, -(2**63), "é", b"\xd9\xa7\x55"))
    keys = chance.sample(("b", "a", "10", "9", "", "é"), chance.randrange(4))
    items = {key: random_value(chance, depth + 1) for key in keys}
    return items if kind is dict else kind(items.values())


def test_random_values_come_back_with_their_order_and_types():
    chance = random.Random(8)
    for _ in range(500):
        value = random_value(chance)
        data = encode_ordered(value)
        assert repr(decode_value(data)) == repr(value)
        assert cbor2.dumps(checked_value(value, "value", 0, AS_GIVEN)) == data


def test_tuples_can_be_nested_as_deeply_as_lists():
    value: Any = 1
    for _ in range(MAX_DEPTH - 2):
        value = (value,)
    event = WorldEvent(1, 1, "", "module.rows_changed", {"rows": {"t/k": value}})
    assert decode(EventSegment, encode(EventSegment((event,)))).events == (event,)
    assert decode_value(encode_ordered(((value,),))) == ((value,),)
    with pytest.raises(MalformedEncoding, match="nested deeper"):
        encode_ordered((((value,),),))


def test_an_event_sorts_everything_but_the_values_of_rules():
    payload = {"rows": {"t/zz": UNSORTED, "t/a": None}, "payload": UNSORTED, "data": UNSORTED}
    segment = encode(EventSegment((WorldEvent(1, 1, "", "sample", payload),) * 2))
    expected = {"data": SORTED, "rows": {"t/a": None, "t/zz": UNSORTED}, "payload": UNSORTED}
    for events in (decode(EventSegment, segment).events, decode_items(WorldEvent, segment, container=EventSegment)):
        assert [repr(event.payload) for event in events] == [repr(expected)] * 2


@pytest.mark.parametrize("payload", [{"data": {"b": 1, "a": 2}}, {"data": (1,)}, {"rows": {"t/b": 1, "t/a": 2}}])
def test_an_event_with_another_order_outside_those_values_is_refused(payload):
    data = encode(WorldEvent(1, 1, "", "sample", payload)).replace(encode_value(payload), encode_ordered(payload))
    with pytest.raises(MalformedEncoding, match="not the canonical encoding"):
        decode(WorldEvent, data)


def test_a_receipt_sorts_its_modules_but_not_their_results():
    receipt = Receipt("0" * 64, 1, 0, True, "", "", 1, 1, {"town": UNSORTED, "bank": 1})
    assert repr(decode(Receipt, encode(receipt)).results) == repr({"bank": 1, "town": UNSORTED})
