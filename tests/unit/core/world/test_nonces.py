"""The sliding window of used nonces, which protects against replayed actions."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.errors import MalformedEncoding
from agentworld_core.world.state import MAX_NONCE, NONCE_WINDOW, NonceWindow


@given(st.lists(st.integers(0, 3 * NONCE_WINDOW) | st.integers(MAX_NONCE - 5, MAX_NONCE), max_size=60))
def test_the_window_refuses_exactly_the_nonces_that_are_used_or_too_old(nonces):
    window = NonceWindow()
    used: set[int] = set()
    for nonce in nonces:
        newest = max(used, default=-1)
        expected = nonce not in used and nonce > newest - NONCE_WINDOW
        assert window.usable(nonce) == expected
        if expected:
            used.add(nonce)
            window = window.use(nonce)
            assert not window.usable(nonce)
        else:
            with pytest.raises(ValueError, match="is used"):
                window.use(nonce)
        assert NonceWindow.from_value(window.to_value()) == window
        assert window.next_free == max(used, default=-1) + 1
        assert window.used.bit_length() <= NONCE_WINDOW


def test_consecutive_nonces_leave_the_bitmap_empty():
    window = NonceWindow()
    for nonce in range(100):
        window = window.use(nonce)
    assert window == NonceWindow(low=100, used=0)


def test_an_unused_nonce_holds_the_window_back_until_it_is_used():
    window = NonceWindow().use(2).use(0)
    assert window == NonceWindow(low=1, used=0b10)
    assert window.use(1) == NonceWindow(low=3, used=0)


def test_the_maximum_nonce_moves_the_window_to_its_end():
    assert NonceWindow().use(MAX_NONCE).low == MAX_NONCE - NONCE_WINDOW + 1


@pytest.mark.parametrize("value", [None, {}, {"low": 1}, {"low": 1, "used": 1}, {"low": 1, "used": b"", "more": 0}])
def test_a_malformed_window_is_rejected(value):
    with pytest.raises(MalformedEncoding):
        NonceWindow.from_value(value)
