"""The running time that a proposer states, and the estimate that a gateway gives to a countdown."""

import pytest

from agentworld_core.ledger.stopwatch import Activity, Sample, Stopwatch

RUNNING, PAUSED, UNAVAILABLE = Activity.RUNNING, Activity.PAUSED, Activity.UNAVAILABLE
START_MS = 1_800_000_000_000


class Node:
    """A node that samples once a second. It starts ``age_ms`` after the latest block."""

    def __init__(self, age_ms: int = 0):
        self.now_ms, self.slept_ms = START_MS, 0
        self.watch = Stopwatch(self._sample(UNAVAILABLE), START_MS - age_ms)
        self.see(RUNNING, ms=0)

    def _sample(self, activity: Activity, **fields: int) -> Sample:
        return Sample(activity=activity, monotonic_ms=self.now_ms - self.slept_ms, unix_ms=self.now_ms, **fields)

    def see(self, activity: Activity, times: int = 1, *, ms: int = 1000, **fields: int) -> None:
        for _ in range(times):
            self.now_ms += ms
            self.watch.record(self._sample(activity, **fields))

    def estimates(self) -> tuple[int, int]:
        return self.watch.estimate_ms(is_proposer=True), self.watch.estimate_ms(is_proposer=False)


@pytest.fixture
def node() -> Node:
    """A node of a running world that has just committed a block."""
    node = Node()
    node.see(RUNNING)
    node.watch.committed(node.now_ms)
    return node


def test_all_time_counts_in_a_running_world_however_long_a_block_takes(node):
    for _ in range(3):
        built_ms = node.now_ms + 1
        node.see(RUNNING, 4, waited_ms=4000)
        node.watch.committed(built_ms)
        assert node.watch.ran_ms() is None
        assert node.estimates() == (3999, 3999)


@pytest.mark.parametrize("stop", [PAUSED, UNAVAILABLE])
def test_a_stop_between_two_blocks_does_not_count(node, stop):
    node.see(RUNNING, 20)
    node.see(stop, 30)
    node.see(RUNNING, 6)
    assert node.watch.ran_ms() == 25_000
    assert node.estimates() == (25_000, 27_000 if stop is PAUSED else 56_000)
    node.see(RUNNING, ms=1)
    node.watch.committed(node.now_ms)
    assert node.watch.ran_ms() is None


def test_the_time_before_a_start_does_not_count_but_may_have_counted_elsewhere():
    node = Node(age_ms=60_000)
    node.see(RUNNING, 2)
    assert (node.watch.ran_ms(), node.estimates()) == (2000, (2000, 62_000))


@pytest.mark.parametrize("slept_ms", [0, 59_000], ids=["stopped process", "sleeping machine"])
def test_a_suspension_does_not_count(node, slept_ms):
    node.see(RUNNING, 2)
    node.slept_ms = slept_ms
    node.see(RUNNING, ms=60_000)
    assert node.watch.ran_ms() == 2000


def test_an_outage_begins_when_the_missing_block_was_first_needed(node):
    node.see(RUNNING, 14)
    node.see(UNAVAILABLE, 5, waited_ms=10_000)
    node.see(RUNNING)
    assert node.watch.ran_ms() == 5000


def test_a_block_from_before_an_outage_does_not_hide_it(node):
    built_ms = node.now_ms + 1
    node.see(UNAVAILABLE, 30)
    node.see(RUNNING)
    node.watch.committed(built_ms)
    node.see(RUNNING)
    assert node.watch.ran_ms() == 1000


def test_a_step_counts_in_full_and_the_pause_around_it_does_not(node):
    head_ms = node.now_ms
    node.see(PAUSED, 30)
    assert node.watch.ran_ms() is None
    node.watch.committed(head_ms + 1000)
    assert node.estimates() == (0, 0)
    node.see(RUNNING, 3)
    assert node.watch.ran_ms() == 2000


def test_a_pause_does_not_count_while_the_time_of_a_fast_world_is_ahead(node):
    head_ms = node.now_ms + 600_000
    node.see(RUNNING, speed=10)
    node.watch.committed(head_ms)
    node.see(RUNNING, 2, speed=10)
    node.watch.committed(head_ms)  # a block of actions, which cannot advance the time
    node.see(PAUSED, 30)
    node.see(RUNNING)
    assert node.watch.ran_ms() == 20_000
