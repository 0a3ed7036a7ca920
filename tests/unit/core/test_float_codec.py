"""Floats have one encoding."""

import math
import random
import struct

import pytest

from agentworld_core.codec import decode, decode_value, decode_without_floats, encode, encode_value
from agentworld_core.errors import MalformedEncoding
from agentworld_core.messages import WorldEvent


def test_every_finite_float_takes_eight_bytes_and_is_read_back_exactly():
    rng = random.Random(1)
    drawn = [struct.unpack(">d", rng.randbytes(8))[0] for _ in range(500)]
    for number in [0.0, 1.0, 1.5, 5e-324, -1.7976931348623157e308, *filter(math.isfinite, drawn)]:
        data = b"\xfb" + struct.pack(">d", number)
        assert encode_value(number) == data
        assert repr(decode_value(data)) == repr(number)


def test_negative_zero_is_written_as_zero():
    assert encode_value({"b": -0.0, "a": [-0.0]}) == encode_value({"a": [0.0], "b": 0.0})


@pytest.mark.parametrize(
    "encoding",
    ["f93c00", "fa3f800000", "f97e00", "fb7ff8000000000000", "fb7ff0000000000000", "fb8000000000000000", "fb3ff0"],
)
def test_any_other_encoding_is_refused(encoding):
    with pytest.raises(MalformedEncoding):
        decode_value(bytes.fromhex(encoding))
    with pytest.raises(MalformedEncoding):
        decode(WorldEvent, encode(WorldEvent(1, 1, "", "a", None))[:-1] + bytes.fromhex(encoding))


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_a_number_that_is_not_finite_is_refused_with_its_path(number):
    with pytest.raises(MalformedEncoding, match=f"must be a finite number, not {number}") as raised:
        encode_value({"birds": [{"speed": number}]})
    assert raised.value.field == "value.birds[0].speed"


def test_a_message_has_floats_only_in_its_schemaless_fields():
    data = encode(WorldEvent(7, 1, "", "a", [1, 1.0]))
    assert repr(decode(WorldEvent, data).payload) == "[1, 1.0]"
    with pytest.raises(MalformedEncoding, match="must be int"):
        encode(WorldEvent(7.0, 1, "", "a", None))
    for index in (1, 2):  # the schema number and the event id
        with pytest.raises(MalformedEncoding):
            decode(WorldEvent, data[:index] + encode_value(float(data[index])) + data[index + 1 :])


def test_the_strict_decoder_tells_a_float_from_a_byte_that_looks_like_one():
    assert decode_without_floats(encode_value([251, b"\xfb"])) == [251, b"\xfb"]
    with pytest.raises(MalformedEncoding, match="float"):
        decode_without_floats(encode_value({"a": [1.0]}))
