"""The checks that keep the fleet benchmark from rewarding an operator or a stand-in that skips its work."""

from collections import Counter

import pytest

from agentworld_operator.resources.objects import Object
from tests.bench.fleet import MAX_STATUS_AGE_SECONDS, WINDOWS, Sizes, check_pace, find_oldest_status
from tests.bench.fleet_cluster import Usage, count_lost_leases, is_true
from tests.bench.stand_in import BLOCKS_PER_SECOND, RENEWALS_PER_SECOND


def build_world(namespace: str, height: int) -> Object:
    return {"metadata": {"namespace": namespace}, "status": {"head": {"height": height}}}


def build_window(renewal_share: float) -> Usage:
    """Return a window of 100 s for ten Worlds."""
    renewals = round(renewal_share * RENEWALS_PER_SECOND * 1000)
    return Usage(seconds=100, cpu_seconds=1, requests=Counter(), watch_events=0, node_requests=0, renewals=renewals)


def test_one_outdated_status_decides_the_age():
    worlds = [build_world("a", 500), build_world("b", 100)]
    assert find_oldest_status(worlds, {"a": 500, "b": 300}) == 200 / BLOCKS_PER_SECOND


def test_a_height_that_the_nodes_have_not_reached_fails():
    with pytest.raises(AssertionError, match="have not reached"):
        find_oldest_status([build_world("a", 500)], {"a": 499})


def test_a_status_that_stood_still_during_the_windows_fails():
    check_pace([build_window(1)], worlds=10, status_age=MAX_STATUS_AGE_SECONDS)
    with pytest.raises(AssertionError, match="s old"):
        check_pace([build_window(1)], worlds=10, status_age=WINDOWS * Sizes.window_seconds)


def test_skipped_lease_renewals_fail():
    with pytest.raises(AssertionError, match="only 80% of the Lease renewals"):
        check_pace([build_window(0.8)], worlds=10, status_age=0)


@pytest.mark.parametrize(
    ("status", "generation", "is_ready"), [("True", 2, True), ("True", 1, False), ("False", 2, False)]
)
def test_a_condition_counts_only_for_the_current_generation(status, generation, is_ready):
    condition = {"type": "Ready", "status": status, "observedGeneration": generation}
    assert is_true({"metadata": {"generation": 2}, "status": {"conditions": [condition]}}, "Ready") is is_ready


def test_a_lease_is_lost_if_the_log_says_so_or_it_is_acquired_again():
    first = "acquired the Lease of namespace a in term 1\nacquired the Lease of namespace b in term 1\n"
    assert count_lost_leases(first) == 0
    assert count_lost_leases(f"{first}acquired the Lease of namespace a in term 2\n") == 1
    assert count_lost_leases(f"{first}lost the Lease\n") == 1
