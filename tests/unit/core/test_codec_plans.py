"""Tests that the codec's fast path agrees with its checked path, and that cached encodings are never stale.

The checked path is the slower one that reports which field is invalid.
"""

from __future__ import annotations

import dataclasses
import random
from typing import Annotated, Any, ClassVar

import cbor2
import pytest

from agentworld_core import values
from agentworld_core.codec import (
    APPENDED,
    U64,
    Id,
    Value,
    decode,
    encode,
    encode_nested,
    encode_value,
    encode_with,
    schema_table,
)
from agentworld_core.codec_plans import message_of, plain_of, plan_of
from agentworld_core.errors import MalformedEncoding
from agentworld_core.messages import ActionBatch, ActionEnvelope, Actions, BlockBundle, Directory, WorldEvent
from agentworld_core.signing import signed_bytes, unsigned
from agentworld_core.values import MAX_DEPTH, Refused, checked_value, fast_value
from tests.unit.core.ledger.chains import Chain, make_genesis, make_head
from tests.unit.core.test_codec import action
from tests.unit.core.world.agents import register

KEYS = ("b", "a", "aa", "é", "Z", "", "ab", "ключ", "e\u0301", "a" * 24, "10", "9", "😀")


def test_key_order_cache_is_bounded_and_holds_only_small_key_sets(monkeypatch):
    remembered: dict[tuple[str, ...], tuple[str, ...]] = {}
    monkeypatch.setattr(values, "_key_orders", remembered)
    for number in range(3000):
        fast_value({f"key-{number:05}": 1, "a": 2})
        assert 0 < len(remembered) <= values._MAX_CACHE_ENTRIES
    remembered.clear()
    for value in ({"x" * 256: 1, "a": 2}, {f"k{number}": 1 for number in range(9)}, {"é": 1}):
        assert list(fast_value(value)) == list(checked_value(value, "value"))
    with pytest.raises(Refused):
        fast_value({1: 1, "a": 2})
    assert remembered == {}
    for _ in range(2):
        assert list(fast_value({"to": {"a": 1}, "a": []})) == ["a", "to"]
    assert remembered == {("to", "a"): ("a", "to")}


def test_encoding_leaves_a_value_as_it_is():
    value = {"a": [1, {"bb": -0.0, "c": (-0.0,)}], "b": ({"z": 1, "y": 2},)}
    before = repr(value)
    assert encode_value(value) == cbor2.dumps({"a": [1, {"c": [0.0], "bb": 0.0}], "b": [{"y": 2, "z": 1}]})
    assert repr(value) == before


@pytest.mark.parametrize("plain", [b"a", 1.5, "a", 1])
def test_a_subclass_of_a_scalar_type_is_refused(plain):
    special = type("Special", (type(plain),), {})(plain)
    for value in (special, [special], {"a": special}):
        with pytest.raises(MalformedEncoding, match="must not contain a value of type Special"):
            encode_value(value)


def test_a_subclass_of_str_is_refused_as_a_key_even_if_the_order_of_equal_keys_is_cached():
    encode_value({"a": 1, "b": 2})
    with pytest.raises(MalformedEncoding, match="must have text keys"):
        encode_value({type("Special", (str,), {})("a"): 1, "b": 2})


def test_map_encoding_does_not_depend_on_insertion_order():
    chance = random.Random(15)
    for _ in range(2000):
        keys = chance.sample(KEYS, chance.randrange(len(KEYS)))
        value = {key: {other: [1] for other in keys} if chance.random() < 0.2 else None for key in keys}
        expected = cbor2.dumps(checked_value(value, "value"))
        assert encode_value(value) == encode_nested(value) == expected == cbor2.dumps(value, canonical=True)
        assert encode_value(cbor2.loads(expected)) == expected


@pytest.mark.parametrize("leaf", [1, None, "a", [], {}, b""])
@pytest.mark.parametrize(
    "around", [lambda inner: [inner], lambda inner: {"a": inner}, lambda inner: {"b": 1, "a": inner}]
)
def test_fast_and_checked_paths_have_the_same_depth_limit(leaf, around):
    for depth in range(MAX_DEPTH - 2, MAX_DEPTH + 3):
        value = leaf
        for _ in range(depth):
            value = around(value)
        try:
            expected: Any = checked_value(value, "value")
        except MalformedEncoding:
            expected = None
        if expected is None:
            with pytest.raises(Refused):
                fast_value(value, 0)
        else:
            assert fast_value(value, 0) == expected
        assert encode_nested(value) == cbor2.dumps(value, canonical=True)


def samples() -> list[Any]:
    """Return messages with nested messages, sequences, optional fields and free-form values."""
    chain = Chain()
    chain.commit(register("alice"))
    chain.commit()
    genesis = make_genesis()
    executed = chain.executions[0]
    return [
        action(),
        *chain.bundles,
        chain.bundles[0].block,
        chain.bundles[0].batch,
        chain.bundles[0].certificate,
        make_head(chain.bundles[0]),
        genesis,
        genesis.directory,
        *executed.events,
        *executed.receipts,
    ]


@pytest.mark.parametrize("message", samples(), ids=lambda message: type(message).__name__)
def test_messages_round_trip_identically_on_the_fast_and_checked_paths(message):
    cls = type(message)
    plain = plain_of(message, cls, "")
    assert plan_of(cls).to_plain(message) == plain
    assert encode(message) == cbor2.dumps(plain)
    assert plan_of(cls).build(plain) == message_of(cls, plain, "") == message
    assert decode(cls, encode(message)) == message


def test_every_declared_message_has_a_plan():
    for cls in schema_table().values():
        assert len(plan_of(cls).fields) == len(dataclasses.fields(cls))


def test_error_inside_a_sequence_names_the_field_path():
    good, bad = action(), action(nonce=-1)
    with pytest.raises(MalformedEncoding) as caught:
        encode(Actions((good, bad)))
    assert caught.value.field == "actions[1].nonce"
    with pytest.raises(MalformedEncoding) as caught:
        encode(Actions((good, "no action")))  # type: ignore[arg-type]
    assert caught.value.field == "actions[1]"
    with pytest.raises(MalformedEncoding) as caught:
        encode(Actions(7))  # type: ignore[arg-type]
    assert caught.value.field == "actions"


def test_sequence_above_its_limit_is_rejected_with_its_field():
    with pytest.raises(MalformedEncoding) as caught:
        encode(Actions((action(),) * 4097))
    assert caught.value.field == "actions"


def test_signed_bytes_end_with_the_unsigned_message():
    for message in samples():
        if isinstance(message, BlockBundle) or not hasattr(message, "world_id"):
            continue
        without = unsigned(message) if hasattr(message, "signature") or hasattr(message, "signatures") else None
        if without is not None:
            assert signed_bytes(message).endswith(b"\0" + encode(without))


def test_encode_with_equals_encoding_a_copy_with_replaced_fields():
    one = action()
    changes: dict[str, Any] = {"action_id": "", "signature": b""}
    expected = encode(dataclasses.replace(one, **changes))
    assert encode_with(one, changes) == expected, "before it has been encoded"
    assert encode(one) == encode(action()), "the message itself is as it was"
    assert encode_with(one, changes) == expected, "after it has been encoded"
    directory = make_genesis().directory
    assert encode_with(directory, {"signatures": ()}) == encode(dataclasses.replace(directory, signatures=()))


def test_cached_encoding_does_not_affect_copies_equality_or_hash():
    one = action()
    first = encode(one)
    assert encode(one) is first
    other = dataclasses.replace(one, nonce=8)
    assert encode(other) != first
    assert encode(other) == cbor2.dumps(plain_of(other, ActionEnvelope, ""))
    assert one == action()
    assert repr(one) == repr(action())
    assert hash(one) == hash(action())


def test_encoding_of_a_mutable_message_is_not_cached():
    batch = Chain().propose(register("alice")).batch
    actions = list(batch.actions)
    open_batch = dataclasses.replace(batch, actions=actions)  # type: ignore[arg-type]
    before = encode(open_batch)
    actions.clear()
    assert encode(open_batch) != before


def test_only_messages_without_free_form_values_cache_their_encoding():
    keeping = [cls for cls in schema_table().values() if cls.KEEPS_ENCODING]
    assert ActionBatch in keeping
    assert [cls.__name__ for cls in keeping if plan_of(cls).has_values] == []
    assert not Directory.KEEPS_ENCODING  # type: ignore[attr-defined]
    assert not WorldEvent.KEEPS_ENCODING  # type: ignore[attr-defined]


def test_messages_decoded_from_a_list_cache_their_own_encoding():
    first, second = action(), dataclasses.replace(action(), nonce=8)
    decoded = decode(Actions, encode(Actions((first, second)))).actions
    assert [encode(one) for one in decoded] == [encode(dataclasses.replace(one)) for one in (first, second)]
    assert encode(decoded[0]) is encode(decoded[0])


@dataclasses.dataclass(frozen=True)
class ExtendedMessage:
    """A message with two fields that were appended after its release. It is not registered in the schema table."""

    SCHEMA_NUMBER: ClassVar[int] = 250
    SCHEMA_NAME: ClassVar[str] = "appending"
    KEEPS_ENCODING: ClassVar[bool] = False
    name: Id
    size: Annotated[U64, APPENDED] = 0
    notes: Annotated[Value, APPENDED] = None


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (ExtendedMessage("a"), [250, "a"]),
        (ExtendedMessage("a", 3), [250, "a", 3]),
        (ExtendedMessage("a", 0, {"b": 1}), [250, "a", 0, {"b": 1}]),
    ],
)
def test_trailing_appended_fields_with_default_values_are_omitted(value, plain):
    assert encode(value) == cbor2.dumps(plain)
    assert decode(ExtendedMessage, cbor2.dumps(plain)) == value


@pytest.mark.parametrize(
    "plain", [[250, "a", 0], [250, "a", 3, None], [250, "a", False], [250], [250, "a", 3, 4, 5]], ids=repr
)
def test_non_canonical_encoding_of_appended_fields_is_rejected(plain, text_snapshot):
    with pytest.raises(MalformedEncoding) as caught:
        decode(ExtendedMessage, cbor2.dumps(plain))
    assert str(caught.value) == text_snapshot


def test_appended_fields_must_come_last(text_snapshot):
    class Wrong:
        SCHEMA_NUMBER, SCHEMA_NAME, KEEPS_ENCODING = 251, "wrong", False
        size: Annotated[U64, APPENDED] = 0
        name: Id = "a"

    with pytest.raises(TypeError, match=r"Wrong") as caught:
        plan_of(dataclasses.dataclass(Wrong))
    assert str(caught.value) == text_snapshot
