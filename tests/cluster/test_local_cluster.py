"""Real local clusters: pods run, volumes bind, clusters are isolated from each other, and `down` cleans up."""

import json
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from localcluster.commands import DEFAULT_TIMEOUT_SECONDS, wait_until
from localcluster.settings import BUSYBOX_IMAGE
from tests.cluster.conftest import Tool
from tests.cluster.remains import Remains

pytestmark = pytest.mark.usefixtures("local_provider")

LOCAL = {"CLUSTER_PROVIDER": "local"}
POD = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: box}
spec:
  securityContext:
    {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: box
      image: localhost/agent-world/busybox:1
      command: [sh, -c, "echo started >>/data/log; exec sleep 3600"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
"""
DENY_INGRESS = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {matchLabels: {run: server}}, policyTypes: [Ingress]}
"""


@pytest.fixture
def tool() -> Iterator[Tool]:
    """The tool with a unique cluster name. The cluster is purged after the test."""
    one = Tool(f"test-a-{os.getpid()}", LOCAL)
    one.run("build")
    yield one
    one.run("down", "--purge")


@pytest.fixture
def other() -> Iterator[Tool]:
    two = Tool(f"test-b-{os.getpid()}", LOCAL)
    yield two
    two.run("down", "--purge")


def run_box(tool: Tool, folder: Path) -> None:
    manifest = folder / "box.yaml"
    manifest.write_text(POD)
    tool.run("kubectl", "apply", "--filename", str(manifest))
    tool.run("kubectl", "wait", "--for=condition=Ready", "pod/box", f"--timeout={DEFAULT_TIMEOUT_SECONDS}s")


def run_busybox(tool: Tool, name: str, *, node: str, script: str) -> str:
    """Start a pod on a node, and return its address."""
    placement = json.dumps({"spec": {"nodeName": node}})
    tool.run("kubectl", "run", name, f"--image={BUSYBOX_IMAGE}", f"--overrides={placement}", "--", "sh", "-c", script)
    tool.run("kubectl", "wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={DEFAULT_TIMEOUT_SECONDS}s")
    return tool.run("kubectl", "get", "pod", name, "--output=jsonpath={.status.podIP}")


def assert_policies_are_enforced(tool: Tool, folder: Path) -> None:
    """Check that a policy blocks the pod ``box`` on the server's node and a pod on another node, but not the host."""
    server = run_busybox(tool, "server", node="node1", script="exec httpd -f -p 8000 -h /")
    run_busybox(tool, "remote", node="node2", script="exec sleep 3600")

    def exit_codes() -> list[int]:
        connect = ("nc", "-w", "2", server, "8000", "-e", "true")
        return [tool.try_run("kubectl", "exec", client, "--", *connect).returncode for client in ("box", "remote")]

    wait_until(lambda: exit_codes() == [0, 0], what="connections without a policy")
    (folder / "deny.yaml").write_text(DENY_INGRESS)
    tool.run("kubectl", "apply", "--filename", str(folder / "deny.yaml"))
    wait_until(lambda: exit_codes() == [1, 1], what="the policy to block both clients")
    socket.create_connection((server, 8000), timeout=DEFAULT_TIMEOUT_SECONDS).close()


def assert_host_reaches_a_protected_service_on_the_second_node(tool: Tool) -> None:
    """Check that the policy of ``assert_policies_are_enforced`` does not block what the first node forwards."""
    pod_ip = run_busybox(tool, "far", node="node2", script="exec httpd -f -p 8000 -h /")
    tool.run("kubectl", "label", "--overwrite", "pod", "far", "run=server", "place=far")
    service_ip = tool.run("kubectl", "expose", "pod", "far", "--port=8000", "--output=jsonpath={.spec.clusterIP}")
    connect = ("kubectl", "exec", "box", "--", "nc", "-w", "2", pod_ip, "8000", "-e", "true")
    wait_until(lambda: tool.try_run(*connect).returncode == 1, what="the policy to block a pod")

    def is_reachable() -> bool:
        with socket.socket() as client:
            client.settimeout(2)
            return client.connect_ex((service_ip, 8000)) == 0

    wait_until(is_reachable, what="a connection from the host to the Service")


@pytest.mark.long
def test_cluster_runs_pods_volumes_and_dns_and_is_purged_without_affecting_another(tool, other, tmp_path):
    assert tool.run("provider") == "local\n"
    tool.run("up")
    other.run("up")
    mine, others = Remains(tool.name), Remains(other.name)
    assert not set(mine.processes) & set(others.processes)

    assert "already up" in tool.try_run("up").stderr
    assert "node1" in tool.run("status")
    run_box(tool, tmp_path)
    run_box(other, tmp_path)
    assert tool.run("kubectl", "exec", "box", "--", "cat", "/data/log") == "started\n"
    assert tool.run("kubectl", "get", "pvc", "data", "--output=jsonpath={.status.phase}") == "Bound"

    def resolves() -> bool:
        done = tool.try_run("kubectl", "exec", "box", "--", "nslookup", "kubernetes.default.svc.cluster.local")
        return done.returncode == 0 and mine.addresses.kubernetes_ip in done.stdout

    wait_until(resolves, what="the address of a name")

    mine = Remains(tool.name)
    assert mine.of_mounts(), "a running pod has mounts; the search must find them"
    tool.run("down", "--purge")
    assert mine.all() == {}
    assert not mine.folders.state.exists()
    assert tool.try_run("status").returncode == 3
    assert "already down" in tool.try_run("down").stderr

    assert other.try_run("status").returncode == 0
    assert other.run("kubectl", "exec", "box", "--", "cat", "/data/log") == "started\n"


@pytest.mark.long
def test_restarted_cluster_keeps_its_objects_and_volumes_and_enforces_policies_on_added_nodes(tool, tmp_path):
    tool.run("up")
    run_box(tool, tmp_path)
    before = Remains(tool.name)
    tool.run("down")
    assert before.all() == {}
    assert before.folders.state.exists()

    tool.run("up", "--nodes", "2")
    assert len(tool.run("kubectl", "get", "nodes", "--output=name").split()) == 2

    def started_again() -> bool:
        # The pod's status may be stale from before the restart, and its container may need several starts.
        return tool.try_run("kubectl", "exec", "box", "--", "cat", "/data/log").stdout.startswith("started\n" * 2)

    wait_until(started_again, what="the pod, with its volume")
    assert_policies_are_enforced(tool, tmp_path)
    assert_host_reaches_a_protected_service_on_the_second_node(tool)


@pytest.mark.long
def test_up_restarts_only_the_dead_processes(tool):
    tool.run("up", "--nodes", "2")
    pids = Remains(tool.name).folders.pids
    before = {path.name: path.read_text() for path in pids.iterdir()}
    tool.run("fault", "freeze", "kube-apiserver")
    assert tool.try_run("kubectl", "get", "nodes", "--request-timeout=1s").returncode != 0
    tool.run("fault", "thaw", "kube-apiserver")
    tool.run("kubectl", "get", "nodes", "--request-timeout=60s")
    for name in ("kube-scheduler", "node2"):
        tool.run("fault", "kill", name)
    assert tool.try_run("status").returncode == 3
    tool.run("up")
    after = {path.name: path.read_text() for path in pids.iterdir()}
    of_node = {name for name in before if name.startswith("node2")}
    assert {name for name in before if before[name] != after[name]} == {"kube-scheduler", *of_node}
    assert tool.try_run("status").returncode == 0


@pytest.mark.parametrize("step", ["certificates", "1 node", "API server"])
@pytest.mark.long
def test_interrupted_up_stops_the_processes_that_it_started(tool, step):
    with tool.start("up") as process:
        assert process.stderr is not None
        for line in process.stderr:
            if f"✓ {step}" in line:
                break
        process.send_signal(signal.SIGTERM)
        errors = process.stderr.read()
    assert process.returncode == 130, errors
    assert Remains(tool.name).all() == {}


@pytest.mark.parametrize("step", ["certificates", "1 node", "API server"])
@pytest.mark.long
def test_down_cleans_up_after_a_killed_up(tool, step):
    with tool.start("up") as process:
        assert process.stderr is not None
        for line in process.stderr:
            if f"✓ {step}" in line:
                break
        process.kill()
    remains = Remains(tool.name)
    assert remains.processes
    tool.run("down")
    # A child command of the killed `up`, such as kubectl, exits on its own.
    wait_until(lambda: remains.all() == {}, what="the end of all that was started")
