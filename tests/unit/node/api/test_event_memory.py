"""The events of a large block are decoded one at a time for clients."""

import json
import tracemalloc
from dataclasses import replace

import pytest

from agentworld_client.events import EVERYTHING
from agentworld_client.formats.json_format import document
from agentworld_core.codec import decode_items, encode
from agentworld_core.errors import MalformedEncoding
from agentworld_core.messages import EventSegment, WorldEvent
from agentworld_node.api import events
from agentworld_node.ledger.state_view import StateView
from agentworld_node.snapshots import past_states
from tests.unit.core.ledger.chains import PARAMETERS, Chain, make_genesis
from tests.unit.core.world.agents import action, register
from tests.unit.node.ledger.test_retention import grow, opened


def make_segment(count: int) -> EventSegment:
    return EventSegment(tuple(WorldEvent(number, 1, "", "a.b", {"x": [number, b"\x01"]}) for number in range(count)))


async def test_a_block_of_empty_lists_is_never_decoded_as_a_whole(tmp_path):
    parameters = replace(PARAMETERS, max_batch_actions=32, max_batch_bytes=2**20, journal_events_per_segment=4096)
    chain, data = Chain(make_genesis(parameters=parameters)), [[]] * 8000
    chain.commit(register("ada"))
    chain.commit(*(action("ada", "object.create", {"object_id": f"o{n}", "data": data}, n) for n in range(1, 25)))
    ledger = opened(tmp_path, chain, keeps_history=True)
    await grow(ledger, chain)
    tracemalloc.start()
    try:
        ((_, text),), _, _ = events._read_local_blocks(ledger, 2, 3, EVERYTHING, 1)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert text.count(b"[]") >= 24 * 8000
    assert json.loads(text)["events"] == document(ledger.journal(2)[1])
    assert peak < 8 * 1024 * 1024  # one decoded copy of all events takes 12 MiB
    ledger.close()


@pytest.mark.parametrize("count", [0, 1, 23, 24, 256])
def test_decode_items_yields_the_same_items_as_the_whole_message(count):
    segment = make_segment(count)
    assert tuple(decode_items(WorldEvent, encode(segment), container=EventSegment)) == segment.events


def test_malformed_lists_of_items_are_refused():
    data = encode(make_segment(2))
    other_schema, long_count = data[:1] + b"\x11" + data[2:], data[:2] + b"\x98\x02" + data[3:]
    for wrong in (data + b"\x00", other_schema, long_count, *(data[:size] for size in range(len(data)))):
        with pytest.raises(MalformedEncoding):
            list(decode_items(WorldEvent, wrong, container=EventSegment))


async def test_a_past_state_is_rebuilt_without_holding_its_records_decoded(tmp_path, monkeypatch):
    monkeypatch.setattr(past_states, "REPLAY_BATCH_BYTES", 4096)
    chain, data = Chain(), [[]] * 2000
    chain.commit(register("ada"))
    first = StateView.of(chain.state)
    for number in range(1, 41):
        chain.commit(action("ada", "object.create", {"object_id": f"o{number}", "data": data}, number))
    ledger = opened(tmp_path, chain, keeps_history=True)
    await grow(ledger, chain, 41)
    tracemalloc.start()
    try:
        moment = past_states._replay(first, map(ledger.lazy_journal, range(2, 42)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert moment.tree.root == chain.state.state_root
    assert peak < 2 * 1024 * 1024  # all objects decoded take 5 MiB
    ledger.close()
