"""The timeline's action counts are exact, and are cached so that the history is read only once."""

from hypothesis import given
from hypothesis import strategies as st

from agentworld_node.ledger.action_counts import SPAN_BLOCKS, ActionCounts


class Blocks:
    """A history in which each block has as many actions as its height, and one refusal."""

    def __init__(self) -> None:
        self.first_height = 1
        self.reads: list[int] = []
        self.counts = ActionCounts(self.read, lambda: self.first_height)

    def read(self, start: int, end: int) -> tuple[int, int]:
        heights = range(max(start, self.first_height), end)
        self.reads.append(len(heights))
        return sum(heights), len(heights)


@given(st.lists(st.tuples(st.integers(1, 4 * SPAN_BLOCKS), st.integers(1, 4 * SPAN_BLOCKS))))
def test_counts_equal_those_of_a_direct_read(ranges):
    blocks = Blocks()
    for start, end in ranges:
        assert blocks.counts.between(start, end) == blocks.read(start, end)


def test_a_long_history_is_read_once_and_in_short_steps():
    blocks = Blocks()
    blocks.counts.between(1, 100 * SPAN_BLOCKS)
    assert max(blocks.reads) <= SPAN_BLOCKS
    blocks.reads.clear()
    blocks.counts.between(7, 100 * SPAN_BLOCKS + 7)
    assert sum(blocks.reads) <= 2 * SPAN_BLOCKS


def test_counts_of_a_partly_pruned_span_are_not_cached():
    blocks = Blocks()
    blocks.first_height = SPAN_BLOCKS + 10
    assert blocks.counts.between(SPAN_BLOCKS, 2 * SPAN_BLOCKS)[1] == SPAN_BLOCKS - 10
    blocks.first_height = 1
    assert blocks.counts.between(SPAN_BLOCKS, 2 * SPAN_BLOCKS)[1] == SPAN_BLOCKS
