"""Refusing malformed input costs time linear in its size."""

import itertools
import tracemalloc

import cbor2
import pytest

from agentworld_core.codec import decode, decode_value
from agentworld_core.errors import MalformedEncoding
from agentworld_core.messages import Actions


@pytest.mark.parametrize("parse", [decode_value, lambda data: decode(Actions, data)], ids=["value", "message"])
def test_a_map_with_colliding_keys_is_refused_before_it_is_built(parse):
    # In Python hash(-1) == hash(-2), so all these keys collide, and building the map takes quadratic time.
    keys = [cbor2.dumps(key) for key in itertools.product((-1, -2), repeat=11)]
    data = b"\xb9" + len(keys).to_bytes(2, "big") + b"".join(key + b"\0" for key in keys)
    with pytest.raises(MalformedEncoding):
        parse(b"\xa1\x80\x00")  # fills the caches, which would count as allocations below
    tracemalloc.start()
    try:
        with pytest.raises(MalformedEncoding):
            parse(data)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 * len(data)


def test_the_path_of_an_error_does_not_copy_a_long_key_for_each_item_below_it():
    with pytest.raises(MalformedEncoding) as raised:
        decode_value(cbor2.dumps({"k" * 30_000: [0, 0, float("nan")]}))
    path = str(raised.value.field)
    assert path.endswith("[2]")
    assert len(path) < 200
