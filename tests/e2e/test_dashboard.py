"""Every query of the dashboard, on a real Prometheus that scrapes a World through its faults."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import pytest

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient, GatewayError
from agentworld_client.submit import Agent, submit_all
from agentworld_operator.resources.status import milliseconds_of
from tests.dashboard import HIBERNATED, NONE, UNKNOWN, build_queries
from tests.e2e.api_reader import CommandFailed
from tests.e2e.kube import RunningWorld, world
from tests.e2e.prometheus import Prometheus, running_prometheus
from tests.e2e.test_restore import PORT, bucket_spec
from tests.e2e.test_world import act
from tests.integration.buckets import RECIPIENT, SECRET, serving

pytestmark = pytest.mark.long

MIB = 2**20
LIMIT_MIB = 384
PER_POD = ("Volume usage", "Volume full in", "Memory")
EMPTY_WHILE_HEALTHY = {"Rejected and expired actions", "Rejected messages", "Outdated pods", "Failed rounds"}

# Each child is smaller than the node, so the kernel kills the node.
EXHAUST_MEMORY = """
import os, time
for _ in range(100):
    if os.fork() == 0:
        memory = b"x" * (10 * 2**20)
        time.sleep(60)
        os._exit(0)
    time.sleep(0.1)
"""
FILL_TMP = "import os; os.posix_fallocate(os.open('/tmp/large', os.O_CREAT | os.O_RDWR), 0, 2**29)"
DISK_USAGE = "import shutil; disk = shutil.disk_usage('/data'); print(disk.used / (disk.used + disk.free))"
# Process 1 is tini. The node is the largest process of its container.
NODE_MEMORY = """
import pathlib, re
statuses = "".join(path.read_text() for path in pathlib.Path("/proc").glob("[0-9]*/status"))
print(max(map(int, re.findall(r"RssAnon:\\s+(\\d+)", statuses))))
"""


@dataclass(frozen=True)
class Dashboard:
    """The dashboard with one namespace selected."""

    running: RunningWorld
    prometheus: Prometheus

    def table(self, title: str, *columns: str) -> dict[str, float]:
        """Return the values of a panel by the text in these columns."""
        (query,) = build_queries(namespace=self.running.namespace.name)[title]
        rows = self.prometheus.values(query)
        return {" ".join(labels.get(name, "") for name in columns).strip(): value for labels, value in rows}

    def wait(self, title: str, *columns: str, until: Callable[[dict[str, float]], object]) -> None:
        try:
            self.running.wait(f"panel {title}", lambda: bool(until(self.table(title, *columns))), pause=1)
        except AssertionError as error:
            error.add_note(f"the panel shows {self.table(title, *columns)}")
            raise

    def wait_alert(self, name: str, pod: str) -> None:
        labels = f'alertname="{name}", alertstate="firing", namespace="{self.running.namespace.name}", pod="{pod}"'
        self.running.wait(f"alert {name}", lambda: bool(self.prometheus.query(f"ALERTS{{{labels}}}")), pause=1)

    def run_python(self, pod: str, code: str) -> str:
        return self.running.namespace.kubectl("exec", pod, "--", "python", "-c", code)


def test_dashboard_and_alerts_follow_a_world_through_its_faults(namespace, tmp_path):
    host, running = namespace.cluster.host_address(), RunningWorld(namespace, "w")
    resources = {"requests": {"cpu": "10m"}, "limits": {"memory": f"{LIMIT_MIB}Mi"}}
    manifest = world(
        "w",
        validators={"replicas": 2, "template": {"resources": resources}},
        gateway={"replicas": 1},
        storage={"objectStore": bucket_spec(host), "maxBlobBytes": 2 * MIB},
        backup={"recipients": [RECIPIENT], "recoveryPoint": "2s"},
    )
    with running_prometheus(namespace.cluster, tmp_path, namespace=namespace.name) as prometheus:
        dashboard = Dashboard(running, prometheus)
        with serving(tmp_path, PORT, host=host):
            namespace.apply(SECRET, manifest)
            running.wait_ready()
            check_healthy_world(dashboard)
            check_oom_kill(dashboard)
            check_eviction(dashboard)
        check_lost_bucket(dashboard)
        with serving(tmp_path, PORT, host=host):
            check_full_volume(dashboard)
            namespace.patch("aw", "w", {"hibernated": True})
            for title in (*PER_POD, "Backup age"):
                dashboard.wait(title, "pod", until=lambda rows: rows == {"": HIBERNATED})
    assert namespace.reasons().count("OutOfMemory") == 1


def check_healthy_world(dashboard: Dashboard) -> None:
    running, prometheus = dashboard.running, dashboard.prometheus
    queries = build_queries(namespace=running.namespace.name)
    pods = {pod["metadata"]["name"] for pod in running.namespace.find("pods")}
    dashboard.wait("Volume full in", "pod", until=lambda rows: rows.keys() == pods and min(rows.values()) > 0)
    asyncio.run(act(running.gateway_url(), 3))
    dashboard.wait("Unwell Worlds", "reason", until=lambda rows: rows == {"": 0})

    def find_empty_panels() -> set[str]:
        return {title for title, texts in queries.items() if not all([*map(prometheus.query, texts)])}

    with suppress(AssertionError):  # the next line names the panels
        running.wait("all panels have data", lambda: find_empty_panels() <= EMPTY_WHILE_HEALTHY, pause=2)
    assert find_empty_panels() <= EMPTY_WHILE_HEALTHY
    assert dashboard.table("Restarts", "world") == {f"{running.namespace.name}/w": 0}
    assert dashboard.table("Kills and evictions", "pod") == {"": NONE}
    assert dashboard.table("Backup age")[""] >= 0
    dashboard.wait("Block height", until=lambda rows: rows == {"": running.node("w-0")["head"]["height"]})
    assert dashboard.table("Leader", "pod") == {running.leader()[0]: 1}
    used = float(dashboard.run_python("w-0", DISK_USAGE))
    assert dashboard.table("Volume usage", "pod")["w-0"] == pytest.approx(used, abs=0.02)
    share = int(dashboard.run_python("w-0", NODE_MEMORY)) / 1024 / LIMIT_MIB
    dashboard.wait("Memory", "pod", until=lambda rows: rows["w-0"] == pytest.approx(share, abs=0.05))
    other_world = build_queries(namespace=running.namespace.name, world="other")
    assert [title for title in ("Restarts", "Backup age", *PER_POD) if prometheus.query(other_world[title][0])] == []


def check_oom_kill(dashboard: Dashboard) -> None:
    running = dashboard.running
    with pytest.raises(CommandFailed):
        dashboard.run_python("w-1", EXHAUST_MEMORY)
    running.wait_reasons("OutOfMemory")
    running.namespace.cluster.kill_operator()
    dashboard.wait("Restarts", until=lambda rows: rows == {"": 1})
    dashboard.wait_alert("NodeOutOfMemory", "w-1")
    (row,) = running.status["terminations"]
    age = time.time() - milliseconds_of(row["time"]) / 1000
    dashboard.wait("Kills and evictions", "pod", "reason", until=lambda rows: rows.get("w-1 OutOfMemory", -1) >= age)
    running.wait_ready()


def check_eviction(dashboard: Dashboard) -> None:
    """Exceed the size limit of /tmp, for which the kubelet evicts the pod."""
    running = dashboard.running
    dashboard.run_python("w-1", FILL_TMP)
    running.wait_reasons("PodEvicted")
    dashboard.wait_alert("NodeEvicted", "w-1")
    expected = {"w-1 OutOfMemory", "w-1 PodEvicted"}
    dashboard.wait("Kills and evictions", "pod", "reason", until=lambda rows: rows.keys() == expected)
    running.wait_ready()


def check_lost_bucket(dashboard: Dashboard) -> None:
    stopped = time.time()
    asyncio.run(act(dashboard.running.gateway_url(), 3))
    dashboard.wait("Unwell Worlds", "condition", "reason", until=lambda rows: rows == {"Degraded NotBackedUp": 1})
    outage = time.time() - stopped
    assert dashboard.table("Backup age")[""] >= outage


def check_full_volume(dashboard: Dashboard) -> None:
    running = dashboard.running

    def find_full() -> list[str]:
        asyncio.run(submit_moves(running.urls()["w-0"]))
        return [name for name, status in running.nodes().items() if status["storage"]["state"] == "full"]

    running.wait("a data directory is full", lambda: bool(find_full()))
    pod = find_full()[0]
    running.wait_reasons("StorageFull")
    dashboard.wait("Unwell Worlds", "condition", "reason", until=lambda rows: rows.get("Degraded StorageFull") == 1)
    dashboard.wait("Volume usage", "pod", until=lambda rows: rows[pod] == 1)
    dashboard.wait("Volume full in", "pod", until=lambda rows: rows[pod] == 0)
    dashboard.wait("Full disks", "pod", until=lambda rows: rows[pod] == 1)
    dashboard.wait_alert("NodeStorageFull", pod)
    assert running.namespace.condition("awv", pod, "Ready")["reason"] == "StorageFull"
    with running.frozen(pod):
        for title in PER_POD:
            dashboard.wait(title, "pod", until=lambda rows: rows[pod] == UNKNOWN)


async def submit_moves(url: str) -> None:
    """Submit the actions of a new agent, without waiting for their blocks. A full node refuses them."""
    async with GatewayClient(url, patience=0) as client:
        signer = keys.generate()
        agent = Agent(signer, world_id=(await client.genesis()).world_id, actor_id=f"agent-{signer.key_id[:12]}")
        actions = [agent.act("agent.register", {"position": [0, 0]})]
        actions += [agent.act("agent.move", {"to": [step, step]}) for step in range(200)]
        try:
            await submit_all(client, actions, wait=False)
        except GatewayError as error:
            if not error.retryable:
                raise
