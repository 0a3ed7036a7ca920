"""Tests that set reconciliation finds the exact difference of two sets, at a cost proportional to that difference."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentworld_core.errors import MalformedEncoding
from agentworld_core.set_reconciliation import (
    CELL_BYTES,
    LABEL_BYTES,
    MAX_CELLS,
    cells_to_bytes,
    decode_sketch,
    next_size,
    sketch,
    unpack_integers,
)

LONGEST = 2_048
LABELS = st.sets(st.integers(0, 2**64 - 1), max_size=60)


def compare(theirs: set[int], ours: set[int]) -> tuple[set[int], int]:
    """Return the symmetric difference of two sets, and the number of sketch cells that had to be sent to find it."""
    # A shorter sketch is a prefix of a longer one, so each sketch is computed only once.
    sent, own = sketch(theirs, LONGEST), sketch(ours, LONGEST)
    size = 0
    while (size := next_size(size)) <= LONGEST:
        received = unpack_integers(cells_to_bytes(sent[:size]), CELL_BYTES)
        found = decode_sketch([one ^ other for one, other in zip(received, own[:size], strict=True)])
        if found is not None:
            return found, size
    raise AssertionError(f"{LONGEST} cells do not show the difference")


@given(LABELS, LABELS, LABELS)
@settings(max_examples=60)
def test_the_difference_of_any_two_sets_is_found(common, theirs, ours):
    assert compare(common | theirs, common | ours)[0] == (common | theirs) ^ (common | ours)


def test_transfer_size_is_at_most_40_bytes_per_difference_plus_a_constant():
    chance = random.Random(5)
    common = {chance.getrandbits(64) for _ in range(10_000)}
    for differences in (1, 20, 400):
        extra = {chance.getrandbits(64) for _ in range(differences)}
        found, cells = compare(common | extra, common)
        assert found == extra
        assert cells * CELL_BYTES + differences * LABEL_BYTES <= 2.5 * differences * 16 + 1024


def test_shorter_sketch_is_a_prefix_of_a_longer_one():
    assert sketch(range(100), 500)[:32] == sketch(range(100), 32)


def test_random_cells_do_not_decode():
    chance = random.Random(7)
    for size in (1, 32, 2_000):
        assert decode_sketch([chance.getrandbits(96) for _ in range(size)]) is None


def test_truncated_cells_are_rejected_and_the_sketch_size_is_capped(text_snapshot):
    with pytest.raises(MalformedEncoding, match=r"12 bytes") as caught:
        unpack_integers(b"x" * 13, CELL_BYTES)
    assert str(caught.value) == text_snapshot
    assert next_size(MAX_CELLS) == MAX_CELLS
