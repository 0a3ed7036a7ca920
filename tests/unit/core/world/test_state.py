"""The encoding and the keys of state records, and the draft that collects changes."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.codec import decode_value, encode_value
from agentworld_core.errors import MalformedEncoding, StateMismatch
from agentworld_core.world.state import (
    AgentRecord,
    DirectoryRecord,
    MailRecord,
    Meta,
    NonceWindow,
    ObjectRecord,
    StateDraft,
    WorldRecord,
)
from agentworld_core.world.tree import MAX_KEY_BYTES, Tree

NUMBERS = st.integers(0, 2**63 - 1)
DATA = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.text(max_size=5) | st.binary(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)
RECORDS = st.one_of(
    st.builds(Meta, NUMBERS, NUMBERS, NUMBERS),
    st.builds(AgentRecord, st.lists(NUMBERS, min_size=2, max_size=2), NUMBERS, NUMBERS, st.binary(max_size=32)),
    st.builds(NonceWindow, NUMBERS, NUMBERS),
    st.builds(MailRecord, st.text(max_size=5), DATA, NUMBERS),
    st.builds(ObjectRecord, st.text(max_size=5), NUMBERS, DATA),
    st.builds(WorldRecord, st.text(max_size=5), st.text(max_size=5)),
    st.builds(DirectoryRecord, st.text(max_size=5), NUMBERS),
)


@given(RECORDS)
def test_every_record_round_trips_through_its_encoding(record):
    encoded = record.encode()
    assert decode_value(encoded) == record.to_value()
    assert type(record).decode(encoded) == record


@pytest.mark.parametrize(
    "kind", [Meta, AgentRecord, NonceWindow, MailRecord, ObjectRecord, WorldRecord, DirectoryRecord]
)
@pytest.mark.parametrize("value", [None, {}, [], {"tick": "1"}, {"a": 1, "b": 2, "c": 3}])
def test_a_value_of_the_wrong_shape_does_not_decode_as_a_record(kind, value):
    with pytest.raises(MalformedEncoding):
        kind.decode(encode_value(value))


WRONG_FIELDS: list[dict[str, Any]] = [
    {"position": {}},
    {"mail_next": None},
    {"mail_first": b""},
    {"public_key": "k"},
    {"name": "ada"},
]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Meta, {"tick": 1, "time_ms": 1, "next_event": "1"}),
        (Meta, {"tick": 1, "time_ms": 1, "next": 1}),
        (NonceWindow, {"low": 0, "used": 0}),
        (NonceWindow, {"low": b"", "used": b""}),
        *[
            (AgentRecord, {"position": [0, 0], "mail_next": 1, "mail_first": 1, "public_key": b"k", **wrong})
            for wrong in WRONG_FIELDS
        ],
    ],
)
def test_a_record_with_one_wrong_field_is_refused(kind, value):
    with pytest.raises(MalformedEncoding):
        kind.decode(encode_value(value))


def test_truncated_cbor_does_not_decode_as_a_record():
    with pytest.raises(MalformedEncoding):
        Meta.decode(b"\x82\x01")


def test_record_keys_have_a_fixed_format_and_fit_the_key_limit():
    longest = "a" * 63
    assert AgentRecord.key("ada") == b"agent/ada"
    assert ObjectRecord.key("lamp") == b"object/lamp"
    assert NonceWindow.key("ada", "0" * 32) == b"nonce/ada/" + b"0" * 32
    assert MailRecord.key("ada", 7) == b"mail/ada/00000000000000000007"
    assert DirectoryRecord.key(2) == b"directory/00000000000000000002"
    assert max(map(len, (NonceWindow.key(longest, "0" * 32), MailRecord.key(longest, 2**64 - 1)))) <= MAX_KEY_BYTES


def test_a_mail_record_stores_its_sender_under_the_key_from():
    assert MailRecord("ada", "hello", 7).to_value() == {"from": "ada", "body": "hello", "tick": 7}


def test_a_draft_sees_its_own_changes_and_does_not_modify_its_base_tree():
    before = StateDraft(Tree.empty())
    before.put(ObjectRecord("ada", 1, None), "lamp")
    before.put(ObjectRecord("ada", 1, None), "door")
    base = before.tree()
    draft = StateDraft(base)
    draft.put(ObjectRecord("ada", 2, None), "lamp")
    draft.put(ObjectRecord("ada", 3, None), "lamp")
    draft.remove(ObjectRecord, "door")
    assert draft.record(ObjectRecord, "lamp") == ObjectRecord("ada", 3, None)
    assert draft.record(ObjectRecord, "door") is None
    assert list(draft.tree().items()) == [(b"object/lamp", ObjectRecord("ada", 3, None).encode())]
    assert ObjectRecord.read(base, "lamp") == ObjectRecord("ada", 1, None)
    with pytest.raises(StateMismatch):
        draft.existing(ObjectRecord, "door")
