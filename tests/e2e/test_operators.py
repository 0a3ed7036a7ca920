"""Operator failover and chart upgrades do not disturb a running world."""

import signal
from collections.abc import Iterator

import pytest

from tests.e2e.kube import Cluster, RunningWorld, four_validators, signal_pod, signal_process
from tests.e2e.test_faults import checked_traffic, wait_for_commit

pytestmark = pytest.mark.long


@pytest.fixture
def pair(cluster: Cluster) -> Iterator[RunningWorld]:
    """A world that is managed by the two operator replicas. The test changes the chart's values."""
    with four_validators(cluster, "pair") as running:
        yield running
    cluster.install()


def leader(pair: RunningWorld) -> str:
    """Return the name of the operator pod that holds the leader Lease, or "" if none does."""
    holder = str(pair.namespace.get("lease", "operator.agentworld.dev")["spec"].get("holderIdentity", ""))
    names = [pod["metadata"]["name"] for pod in pair.namespace.cluster.operator_pods()]
    return next((name for name in names if name in holder), "")


def test_operator_failover_and_chart_upgrade_restart_no_pods_and_fail_no_actions(pair):
    cluster = pair.namespace.cluster
    with checked_traffic(pair) as traffic:
        frozen = leader(pair)
        (pod,) = [item for item in cluster.operator_pods() if item["metadata"]["name"] == frozen]
        stopped = signal_pod(pod, signal.SIGSTOP)
        pair.wait("the other one works", lambda: leader(pair) not in ("", frozen))
        pair.namespace.patch("aw", "pair", {"validators": {"replicas": 5}})
        pair.wait("it does what is asked", lambda: pair.status["validators"]["summary"] == "5/5")
        before = pair.pod_identities()
        for process in stopped:
            signal_process(process, signal.SIGCONT)
        wait_for_commit(pair, traffic)
        cluster.install("operator.podAnnotations.newer=chart")
        pair.wait("a new one works", lambda: leader(pair) not in ("", frozen))
        pair.namespace.patch("aw", "pair", {"validators": {"replicas": 4}})
        pair.wait("it does what is asked", lambda: pair.status["validators"]["summary"] == "4/4")
        # The fifth validator leaves the membership first. The final comparison of the chains must not find its pod.
        pair.wait("the fifth pod is gone", lambda: len(pair.validators()) == 4)
        after = pair.pod_identities()
    assert traffic.refused == []
    assert after == {name: pod for name, pod in before.items() if name in after}
