"""Cut the power of the Kubernetes node that holds a World, while a real Prometheus evaluates the chart's rules."""

from __future__ import annotations

import time
from pathlib import Path

from tests.e2e.kube import SYSTEM, TIMEOUT_SECONDS, Body, Cluster, RunningWorld
from tests.e2e.prometheus import Prometheus, running_prometheus

TAINT = "agentworld-test/edge"


def prepare_second_node(cluster: Cluster) -> Body:
    """Start a second node, and return the pod template that runs on it. A taint keeps all other pods away."""
    cluster.tool("up", "--nodes", "2")
    cluster.kubectl("taint", "node", "node2", f"{TAINT}=yes:NoSchedule", "--overwrite")
    return {"nodeSelector": {"kubernetes.io/hostname": "node2"}, "tolerations": [{"key": TAINT, "operator": "Exists"}]}


def assert_power_loss_raises_a_lasting_alert(running: RunningWorld, folder: Path) -> None:
    """Check the alerts of a World on the second node, from a power loss to the recovery. The cluster is left whole."""
    cluster, world = running.namespace.cluster, f'namespace="{running.namespace.name}"'
    critical = f'{world}, severity="critical", alertstate="firing"'
    alert = f'ALERTS{{alertname="WorldUnavailable", {critical}}}'
    with running_prometheus(cluster, folder, namespace=running.namespace.name) as prometheus:

        def is_healthy() -> bool:
            is_seen = prometheus.query(f"agentworld:world_ready{{{world}}} == 1 and agentworld:world_pods_up == 1")
            return bool(is_seen) and not prometheus.query(f"ALERTS{{{critical}}}")

        running.wait("Prometheus sees a healthy World", is_healthy, pause=1)
        try:
            cluster.tool("fault", "kill", "node2")
            running.wait("the alert fires", lambda: bool(prometheus.query(alert)), seconds=2 * TIMEOUT_SECONDS, pause=1)
            fired = int(time.time()) + 1
            _replace_operator_leader(running, prometheus)
            end = int(time.time())
            ((_, values),) = prometheus.history(alert, start=fired, end=end, step=1)
            assert [*values] == [*range(fired, end + 1)], "the alert was interrupted"
        finally:
            cluster.tool("up", "--nodes", "2")
        running.wait_ready()
        running.wait("the alert resolves", is_healthy, pause=1)
    cluster.wait_operator()


def _replace_operator_leader(running: RunningWorld, prometheus: Prometheus) -> None:
    """Delete the operator's leader, and wait until the rules have been evaluated on the metrics of its successor."""
    leaders: list[str] = []

    def has_leader() -> bool:
        leaders[:] = [labels["pod"] for labels in prometheus.query("agentworld_operator_leader == 1")]
        return bool(leaders)

    running.wait("the operator has a leader", has_leader, pause=1)
    running.namespace.cluster.kubectl("-n", SYSTEM, "delete", "pod", *leaders, "--wait=false")
    name = f"{running.namespace.name}/{running.name}"
    ready = f'agentworld_operator_world_condition{{world="{name}", condition="Ready", pod!~"{"|".join(leaders)}"}}'
    running.wait("the next leader has reported", lambda: bool(prometheus.query(f"{ready} offset 10s")), pause=1)
