"""Record the metrics of real outages into tests/chart/outages, for the tests of the alerting rules.

Usage: python -m tests.e2e.record_outages CLUSTER

The argument names a local cluster that has the operator installed, and that serves no other purpose: the script cuts
the power of its second node, and moves its operator. It takes about 25 minutes.

Run it with PYTHONPATH=hack/cluster.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.e2e.kube import REPOSITORY, SYSTEM, Body, Cluster, Namespace, RunningWorld, wait_until, world
from tests.e2e.prometheus import Prometheus, running_prometheus
from tests.e2e.test_restore import PORT, bucket_spec
from tests.e2e.test_world import act
from tests.integration.buckets import RECIPIENT, SECRET, serving

RECORDINGS = REPOSITORY / "tests/chart/outages"
STEP_SECONDS = 15
SELECTORS = (
    "up",
    '{__name__=~"agentworld_(stalled|spare_votes|operator_(worlds|leader|degraded))"}',
    '{__name__=~"agentworld_(bucket_age_seconds|bucket_height|head_height)",agentworld_dev_world="backup"}',
    'agentworld_operator_world_condition{condition=~"Ready|Initialized|QuorumAvailable|Degraded|Moving|FaultTolerant"}',
)
TARGET_LABELS = ("job", "namespace", "agentworld_dev_world", "pod", "instance")
NODE1, NODE2 = ({"nodeSelector": {"kubernetes.io/hostname": name}} for name in ("node1", "node2"))


class Timeline:
    """The events of one recording, in seconds since its start."""

    def __init__(self) -> None:
        self.start = int(time.time())
        self.events: dict[str, int] = {}

    def wait_for(self, second: int, event: str) -> None:
        """Sleep until a second of the recording, and note the event that follows."""
        time.sleep(max(0, self.start + second - time.time()))
        self.events[event] = int(time.time()) - self.start
        print(f"{self.events[event]} s: {event}", flush=True)


@contextmanager
def recording(prometheus: Prometheus, name: str) -> Iterator[Timeline]:
    """Write the series that Prometheus has scraped during the block to a file."""
    timeline = Timeline()
    yield timeline
    end, series = int(time.time()), []
    seconds = range(timeline.start, end + 1, STEP_SECONDS)
    for selector in SELECTORS:
        for labels, values in prometheus.history(selector, start=timeline.start, end=end, step=STEP_SECONDS):
            series.append((labels, encode([values.get(second) for second in seconds])))
    write_recording(name, timeline.events, series)


def write_recording(name: str, events: dict[str, int], series: list[tuple[Body, str]]) -> None:
    """Write series to a file. They are grouped by target and metric, so that common labels are not repeated."""
    targets: Body = {}
    for labels, values in series:
        pairs = {label: f'{label}="{value}"' for label, value in sorted(labels.items()) if label != "__name__"}
        target = ",".join(pairs.pop(label) for label in TARGET_LABELS if label in pairs)
        targets.setdefault(target, {}).setdefault(labels["__name__"], {})[",".join(pairs.values())] = values
    text = yaml.safe_dump({"events": events, "interval": STEP_SECONDS, "targets": targets}, width=1000)
    RECORDINGS.mkdir(exist_ok=True)
    (RECORDINGS / f"{name}.yaml").write_text(f"# Recorded by tests/e2e/record_outages.py. Do not edit.\n{text}")


def encode(samples: list[str | None]) -> str:
    """Return samples in promtool's notation. A gap starts with the marker that Prometheus writes for a lost series."""
    words: list[str] = []
    for value, run in itertools.groupby(None if sample is None else round(float(sample)) for sample in samples):
        count = len([*run])
        if value is not None:
            words.append(f"{value}+0x{count - 1}" if count > 1 else str(value))
        elif words:
            words += ["stale", f"_x{count - 1}"] if count > 1 else ["stale"]
        else:
            words.append(f"_x{count}")
    return " ".join(words)


def placed(name: str, *, validator: Body, gateway: Body, **spec: object) -> Body:
    """Return a World with one validator and one gateway, on the given Kubernetes nodes."""
    validators, gateways = {"replicas": 1, "template": validator}, {"replicas": 1, "template": gateway}
    return world(name, validators=validators, gateway=gateways, **spec)


def move_operator(cluster: Cluster, node: Body) -> None:
    patch = json.dumps({"spec": {"replicas": 2, "template": {"spec": node}}})
    cluster.kubectl("-n", SYSTEM, "patch", "deployment/agent-world", "--type=merge", "-p", patch)
    cluster.wait_operator()


def wait_ready(namespace: Namespace, *names: str) -> None:
    for name in names:
        RunningWorld(namespace, name).wait_ready()


def record_power_loss(namespace: Namespace, prometheus: Prometheus, folder: Path) -> None:
    """The second node and an object store fail. The operator runs on the first node, and is killed in between."""
    cluster = namespace.cluster
    host = cluster.host_address()
    far = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "Validator", "spec": {"world": "quorum", **NODE2}}
    with serving(folder, PORT, host=host):
        namespace.apply(
            SECRET,
            placed(
                "backup",
                validator=NODE1,
                gateway=NODE1,
                storage={"objectStore": bucket_spec(host)},
                backup={"recoveryPoint": "2s", "recipients": [RECIPIENT]},
            ),
            placed("hibernated", validator=NODE2, gateway=NODE2),
            placed("deleted", validator=NODE2, gateway=NODE2),
            *({**far, "metadata": {"name": name}} for name in ("far-a", "far-b")),
            world("quorum", validators={"replicas": 2, "template": NODE1}, gateway={"replicas": 1, "template": NODE1}),
        )
        wait_ready(namespace, "whole", "validator", "gateway", "backup", "hibernated", "deleted", "quorum")
        asyncio.run(act(RunningWorld(namespace, "backup").gateway_url(), 3))
        time.sleep(STEP_SECONDS)
    with recording(prometheus, "power_loss") as timeline:
        namespace.patch("aw", "hibernated", {"hibernated": True})
        timeline.wait_for(30, "failure")
        cluster.tool("fault", "kill", "node2")
        namespace.kubectl("delete", "aw", "deleted", "--wait=false")
        timeline.wait_for(90, "restart of the validator of backup")
        namespace.kubectl("delete", "pod", "backup-0", "--wait=false")
        timeline.wait_for(240, "operator killed")
        cluster.kill_operator()
        timeline.wait_for(330, "repair")
        cluster.tool("up", "--nodes", "2")
        wait_ready(namespace, "whole", "validator", "gateway", "quorum")
        timeline.wait_for(0, "recovery")
        time.sleep(2 * STEP_SECONDS)
    namespace.kubectl("delete", "aw", "backup", "quorum")
    namespace.kubectl("delete", "awv", "far-a", "far-b", "--ignore-not-found")


def record_power_loss_with_operator(namespace: Namespace, prometheus: Prometheus) -> None:
    """The second node fails with both replicas of the operator, which returns before the node does."""
    cluster = namespace.cluster
    move_operator(cluster, NODE2)
    with recording(prometheus, "power_loss_with_operator") as timeline:
        timeline.wait_for(45, "failure")
        cluster.tool("fault", "kill", "node2")
        timeline.wait_for(240, "operator started")
        patch = json.dumps({"spec": {"template": {"spec": NODE1}}})
        cluster.kubectl("-n", SYSTEM, "patch", "deployment/agent-world", "--type=merge", "-p", patch)
        timeline.wait_for(315, "repair")
        cluster.tool("up", "--nodes", "2")
        wait_ready(namespace, "whole", "validator", "gateway")
        timeline.wait_for(0, "recovery")
        time.sleep(2 * STEP_SECONDS)


def record_drain_without_operator(namespace: Namespace, prometheus: Prometheus) -> None:
    """The pods on the second node are evicted while no operator runs, so Prometheus has no target for them."""
    cluster = namespace.cluster
    with recording(prometheus, "drain_without_operator") as timeline:
        timeline.wait_for(30, "operator stopped")
        cluster.kubectl("-n", SYSTEM, "scale", "deployment/agent-world", "--replicas=0")
        wait_until("no operator", lambda: not cluster.operator_pods())
        timeline.wait_for(0, "failure")
        cluster.kubectl("drain", "node2", "--force", "--disable-eviction", "--delete-emptydir-data")
        timeline.wait_for(240, "operator started")
        move_operator(cluster, NODE1)
        timeline.wait_for(300, "repair")
        cluster.kubectl("uncordon", "node2")
        wait_ready(namespace, "whole", "validator", "gateway")
        timeline.wait_for(0, "recovery")
        time.sleep(2 * STEP_SECONDS)


def main(name: str) -> None:
    cluster = Cluster(name)
    cluster.tool("up", "--nodes", "2")
    move_operator(cluster, NODE1)
    namespace = Namespace(cluster, "a")
    namespace.create()
    # Each World is named after the part of it that fails.
    namespace.apply(
        placed("whole", validator=NODE2, gateway=NODE2),
        placed("validator", validator=NODE2, gateway=NODE1),
        placed("gateway", validator=NODE1, gateway=NODE2),
        placed("nothing", validator=NODE1, gateway=NODE1),
    )
    with (
        tempfile.TemporaryDirectory() as folder,
        running_prometheus(cluster, Path(folder), namespace=namespace.name) as prometheus,
    ):
        record_power_loss(namespace, prometheus, Path(folder))
        record_power_loss_with_operator(namespace, prometheus)
        record_drain_without_operator(namespace, prometheus)
    cluster.kubectl("delete", "namespace", namespace.name)


if __name__ == "__main__":
    main(*sys.argv[1:])
