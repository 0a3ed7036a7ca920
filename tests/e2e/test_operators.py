"""Operator failover and chart upgrades do not disturb a running world."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.e2e.kube import Cluster, RunningWorld, four_validators, signal_pod, signal_process
from tests.e2e.test_faults import acting, goes_on

pytestmark = pytest.mark.long


@pytest.fixture
def pair(cluster: Cluster) -> Iterator[RunningWorld]:
    """A world that is managed by two operator replicas."""
    cluster.install("operator.replicas=2")
    with four_validators(cluster, "pair") as running:
        yield running
    cluster.install()


def leader(pair: RunningWorld) -> str:
    """Return the name of the operator pod that holds the leader Lease, or "" if none does."""
    holder = str(pair.namespace.get("lease", "operator.agentworld.dev")["spec"].get("holderIdentity", ""))
    names = [pod["metadata"]["name"] for pod in pair.namespace.cluster.operator_pods()]
    return next((name for name in names if name in holder), "")


def test_a_leader_that_is_frozen_and_wakes_changes_nothing_and_neither_does_a_newer_chart(pair: RunningWorld) -> None:
    cluster = pair.namespace.cluster
    with acting(pair) as traffic:
        frozen = leader(pair)
        (pod,) = [item for item in cluster.operator_pods() if item["metadata"]["name"] == frozen]
        stopped = signal_pod(pod, signal.SIGSTOP)
        pair.wait("the other one works", lambda: leader(pair) not in ("", frozen))
        pair.namespace.patch("aw", "pair", {"validators": {"replicas": 5}})
        pair.wait("it does what is asked", lambda: pair.status["validators"]["summary"] == "5/5")
        before = pair.pod_identities()
        for process in stopped:
            signal_process(process, signal.SIGCONT)
        goes_on(pair, traffic)
        cluster.install("operator.replicas=2", "operator.podAnnotations.newer=chart")
        pair.wait("a new one works", lambda: leader(pair) not in ("", frozen))
        pair.namespace.patch("aw", "pair", {"validators": {"replicas": 4}})
        pair.wait("it does what is asked", lambda: pair.status["validators"]["summary"] == "4/4")
        after = pair.pod_identities()
    assert traffic.refused == []
    assert after == {name: pod for name, pod in before.items() if name in after}
