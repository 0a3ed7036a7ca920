"""Alerts on Kubernetes: delivery to a real Alertmanager, and redelivery to a webhook after an outage."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from agentworld_util.clock import unix_ms
from tests.e2e.alertmanager import ALERTMANAGER, alertmanager_command, load_alertmanager
from tests.e2e.kube import IMAGES, SYSTEM, TIMEOUT_SECONDS, Body, Cluster, Namespace, RunningWorld, wait_until, world

pytestmark = pytest.mark.long

HOOK = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Hook(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response(204)
        self.end_headers()

HTTPServer(("", 9093), Hook).serve_forever()
"""
REVOCATION = {
    "checkpointInterval": "2s",
    "reconcileInterval": "2s",
    "alerts": {"suppressWindow": "5s"},
    "delivery": {
        "sinks": [{"alertmanager": {"url": "http://alertmanager:9093"}}, {"webhook": {"url": "http://hook:9093"}}],
    },
}


def service(name: str) -> Body:
    """Return the manifest of a Service for the pod of the same name."""
    spec = {"selector": {"app": name}, "ports": [{"port": 9093}]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


def receiver(name: str, image: str, command: list[str]) -> Body:
    """Return the manifest of a pod that receives alerts on port 9093."""
    security = {
        "runAsNonRoot": True,
        "runAsUser": 65534,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {
        "name": name,
        "image": image,
        "command": command,
        "securityContext": security,
        "readinessProbe": {"tcpSocket": {"port": 9093}},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    spec = {"containers": [container], "volumes": [{"name": "data", "emptyDir": {}}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec}


@pytest.fixture(scope="module")
def ward(cluster: Cluster) -> Iterator[RunningWorld]:
    """A world with two alert sinks: a running Alertmanager, and a webhook that has no pod yet."""
    load_alertmanager(cluster)
    namespace = Namespace(cluster, "ward")
    namespace.create()
    command = alertmanager_command(":9093")
    namespace.apply(service("alertmanager"), service("hook"), receiver("alertmanager", ALERTMANAGER, command))
    namespace.apply(world("ward", validators={"replicas": 4}, revocation=REVOCATION, replay={"interval": "1h"}))
    namespace.kubectl("wait", "--for=condition=Ready", "pod/alertmanager", f"--timeout={TIMEOUT_SECONDS}s")
    running = RunningWorld(namespace, "ward")
    running.wait_ready()
    yield running
    cluster.kubectl("delete", "namespace", "ward", "--wait=false")


@contextmanager
def without_operator(cluster: Cluster) -> Iterator[None]:
    """Scale the operator to zero, and back to two on exit."""
    scale = ("-n", SYSTEM, "scale", "deployment/agent-world")
    cluster.kubectl(*scale, "--replicas=0")
    try:
        wait_until("no operator", lambda: not cluster.operator_pods())
        yield
    finally:
        cluster.kubectl(*scale, "--replicas=2")
        cluster.wait_operator()


def firing_alerts(ward: RunningWorld) -> set[str]:
    """Return the codes of the alerts that the Alertmanager lists as unresolved."""
    path = f"/api/v1/namespaces/{ward.namespace.name}/services/alertmanager:9093/proxy/api/v2/alerts"
    return {alert["labels"]["alertname"] for alert in ward.namespace.cluster.api.read(path)}


def test_alertmanager_receives_and_resolves_the_alert_for_an_unresponsive_validator(ward):
    with ward.frozen("ward-3"):
        ward.wait("an alert", lambda: "reconcile_silent" in firing_alerts(ward))
    ward.wait("its end", lambda: "reconcile_silent" not in firing_alerts(ward))


def next_redeliveries(ward: RunningWorld) -> dict[str, str]:
    """Return the next redelivery time of each validator with dead letters, from the World's status."""
    rows = ward.status.get("replay", [])
    return {row["targetNode"]: row["nextReplayTime"] for row in rows if row["deadLetters"] and "nextReplayTime" in row}


def test_dead_letters_are_redelivered_at_the_configured_interval_even_without_the_operator(ward):
    namespace = ward.namespace
    redeliveries: dict[str, str] = {}

    def has_dead_letters() -> bool:
        redeliveries.update(next_redeliveries(ward))
        return bool(redeliveries)

    with ward.frozen("ward-3"):
        ward.wait("dead letters with a next replay", has_dead_letters)
    (pod, in_an_hour), *_ = redeliveries.items()
    namespace.patch("aw", "ward", {"replay": {"interval": "30m"}})
    ward.wait("an earlier replay", lambda: next_redeliveries(ward).get(pod, in_an_hour) < in_an_hour)

    def alerts(*names: str) -> list[int]:
        """Return these fields of the node's alert status from a single request, with -1 for a missing one."""
        alert_status = ward.node(pod).get("alerts", {})
        return [int({**alert_status, **alert_status.get("replay", {})}.get(name, -1)) for name in names]

    def has_interval(milliseconds: int) -> bool:
        last_ms, next_ms = alerts("last_ms", "next_ms")
        return next_ms - last_ms == milliseconds

    namespace.patch("aw", "ward", {"replay": {"interval": "5s"}})
    ward.wait("the new interval", lambda: has_interval(5_000))
    with without_operator(namespace.cluster):
        now_ms = unix_ms()
        ward.wait("a replay", lambda: alerts("last_ms") > [now_ms])
        namespace.apply(receiver("hook", IMAGES["node"], ["/opt/agent-world/bin/python", "-c", HOOK]))
        ward.wait("all arrive", lambda: alerts("dead", "pending") == [0, 0])
        ward.wait("the hook has them", lambda: "reconcile_silent" in namespace.kubectl("logs", "hook", "-c", "hook"))
    ward.wait("the World says so", lambda: ward.status["deadLetters"] == 0)
