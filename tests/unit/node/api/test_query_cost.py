"""The cost of a query depends on the size of its response, not on the size of the world."""

import json
from contextlib import ExitStack
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_client.events import Event, EventFilter
from agentworld_core.codec import encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.description import parse_payload_schema
from agentworld_core.world.payloads import fits
from agentworld_core.world.tree import Tree
from agentworld_node.api.limits import ConcurrencyLimit
from agentworld_node.api.shares import share_of
from agentworld_node.ledger.state_view import StateView
from tests.unit.node.api.test_history_queries import walk
from tests.unit.node.api.test_server import http
from tests.work import count_lines

__all__ = ["http"]


def state_view_of(entries: dict[bytes, bytes]) -> StateView:
    tree = Tree.of(entries)
    return StateView(1, "", tree.root, tree)


def objects(count: int, value: str) -> dict[bytes, bytes]:
    return {b"object/%05d" % number: encode_value(value * 100) for number in range(count)}


@pytest.mark.parametrize("earlier_value", ["a", ""], ids=["changed", "created"])
@pytest.mark.parametrize(("prefix", "position"), [("", 0.0), ("", 0.9), ("agent/", 0.0), ("zebra/", 0.0)])
def test_cost_of_a_diff_page_does_not_grow_with_the_state(earlier_value, prefix, position):
    def lines_for(count: int) -> int:
        earlier, later = (
            state_view_of(objects(count, earlier_value) if earlier_value else {}),
            state_view_of(objects(count, "b")),
        )
        after = f"object/{int(count * position):05d}" if position else ""
        return count_lines(lambda: later.entries(prefix, after=after, limit=5, max_bytes=2**20, since=earlier))

    assert lines_for(5_000) < 2 * lines_for(500)


KEYS = st.text("abq", min_size=1, max_size=4).map(str.encode)
STATES = st.dictionaries(KEYS, st.sampled_from([encode_value(1), encode_value("x" * 1500), encode_value("y" * 1500)]))


@given(STATES, STATES, st.text("abq", max_size=2), st.text("abq", max_size=3))
def test_diff_page_has_exactly_the_changed_keys_in_its_range(earlier, changes, prefix, after):
    for later in (changes, earlier | changes):
        page = state_view_of(later).entries(
            prefix, after=after, limit=999, max_bytes=2**20, since=state_view_of(earlier)
        )
        changed = [key.decode() for key in sorted(earlier | later) if earlier.get(key) != later.get(key)]
        assert [entry["key"] for entry in page["entries"]] == [
            key for key in changed if key > after and key.startswith(prefix)
        ]


def emitted(name: str, payload: Any) -> dict[str, Any]:
    said = {"kind": name, "payload": payload}
    return {"event_id": 1, "tick": 1, "kind": "module.emitted", "payload": said, "caused_by": ""}


def test_cost_of_an_event_filter_does_not_grow_with_its_kinds():
    def lines_for(count: int) -> int:
        wanted = EventFilter.of(",".join(f"k{number}*" for number in range(count)), None)
        wanted.takes(emitted("lake.caught", {}))
        return count_lines(lambda: wanted.takes(emitted("lake.caught", {})))

    assert lines_for(200) < 2 * lines_for(1)


@given(st.lists(st.sampled_from(["*", "lake.*", "lake.c*", "lake", "lake.caught", "module.*", "l*"]), min_size=1))
def test_event_filter_matches_the_same_kinds_as_is_one_of(kinds):
    for name in ("lake", "lake.caught", "lake.grown", "shop.sold"):
        event = emitted(name, {})
        assert EventFilter(tuple(kinds)).takes(event) == Event.from_json(event).is_one_of(kinds)


def test_payload_is_not_searched_if_the_agent_is_the_actor():
    wanted, event = EventFilter(agent="ada"), emitted("lake.caught", list(range(1000)))
    assert count_lines(lambda: wanted.takes(event, "ada")) < 100


def test_checking_a_default_against_an_enum_is_linear_in_the_description():
    def lines_for(count: int) -> int:
        field = {"type": "array", "items": {"enum": list(range(count))}, "default": [count - 1] * count}
        return count_lines(lambda: parse_payload_schema(json.loads(json.dumps({"properties": {"x": field}})), "kind"))

    assert lines_for(400) < 5 * lines_for(100)


VALUES = st.recursive(
    st.sampled_from([None, True, 0, 2, "a"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("xy"), inner),
    max_leaves=5,
)
SCHEMAS = st.recursive(
    st.sampled_from([{}, {"type": "integer", "minimum": 1}, {"enum": [1, 2, "a", [2]]}, {"type": ["string", "null"]}]),
    lambda inner: inner.flatmap(
        lambda schema: st.sampled_from(
            [
                {"type": "array", "items": schema, "maxItems": 2},
                {"type": ["array", "null"], "items": schema},
                {"type": "object", "additionalProperties": schema},
            ]
        )
    ),
    max_leaves=3,
)


@given(SCHEMAS, VALUES)
def test_a_default_is_accepted_exactly_when_it_fits_its_schema(schema, default):
    payload: Any = {"properties": {"x": {**schema, "default": default}}}
    if fits(schema, default):
        parse_payload_schema(payload, "kind")
    else:
        with pytest.raises(InvalidField, match="default"):
            parse_payload_schema(payload, "kind")


async def test_a_filter_with_many_kinds_searches_fewer_blocks_in_one_step(http, node, monkeypatch):
    await walk(http, 4)
    monkeypatch.setattr("agentworld_node.ledger.event_search.SEARCH_BATCH_BLOCKS", 8)
    search = Mock(wraps=node.node.ledger.heights_with)
    monkeypatch.setattr(node.node.ledger, "heights_with", search)
    kinds = ",".join(["agent.moved", *(f"k{number}" for number in range(200))])
    _, body = await http.get(f"/v1/events?kind={kinds}")
    assert [block["height"] for block in body["blocks"]] == [2, 3, 4]
    assert {call.args[2] - call.args[1] for call in search.call_args_list} == {1}


def test_cost_of_taking_a_slot_does_not_grow_with_other_clients():
    places, another = ConcurrencyLimit("streams are open"), share_of(None, "another")

    def take_one() -> None:
        with places.take(another, max_count=10_000):
            pass

    with ExitStack() as others:
        for number in range(1000):
            others.enter_context(places.take(share_of(None, f"client-{number}"), max_count=10_000))
        assert count_lines(take_one) < 100
