"""Restore drills beside a world under load, without NetworkPolicies, followed by a real recovery."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pyrage
import pytest

from agentworld_client.nodes.status import NodeStatus
from tests.e2e.copies import restore_objects, wait_until_pods_are_held_back
from tests.e2e.kube import TIMEOUT_SECONDS, Body, Cluster, Namespace, RunningWorld, world
from tests.e2e.test_restore import PORT, bucket_spec
from tests.e2e.test_world import act, height_at
from tests.e2e.traffic import Traffic, assert_each_once, count_in_ledger
from tests.integration.buckets import SECRET, serving

pytestmark = pytest.mark.long

NAMESPACES = ("drill-production", "drill-copied", "drill-restored")
KINDS = "pvc,sa,secrets,cm,pods,replicasets,endpointslices,services,deployments,leases,roles,rolebindings,pdb,ing"


@pytest.fixture
def manifests(cluster: Cluster, tmp_path: Path) -> Iterator[list[Body]]:
    """The manifests for the first start, the drills and the recovery, whose bucket is served meanwhile."""
    identity, host = pyrage.x25519.Identity.generate(), cluster.host_address()
    key = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "stringData": {"key.txt": str(identity)}}
    harbor = world(
        "harbor",
        validators={"replicas": 4},
        gateway={"ingress": {"host": "harbor.example"}},
        network={"networkPolicy": False},
        storage={"objectStore": bucket_spec(host)},
        backup={"recipients": [str(identity.to_public())]},
        restore={"ifMissing": "Create", "identityRef": {"name": "key"}},
    )
    with serving(tmp_path, PORT, host=host):
        yield [SECRET, key, harbor]
        cluster.kubectl("delete", "namespace", *NAMESPACES, "--ignore-not-found", "--wait=false")


def start(running: RunningWorld, manifests: list[Body]) -> None:
    running.namespace.create()
    running.namespace.apply(*manifests)
    running.wait_ready()


def destroy(running: RunningWorld) -> None:
    running.namespace.cluster.kubectl("delete", "namespace", running.namespace.name, f"--timeout={TIMEOUT_SECONDS}s")


def wait_for_backup(running: RunningWorld) -> None:
    height = asyncio.run(height_at(running.gateway_url()))

    def is_backed_up() -> bool:
        storage = running.status["storage"]
        return bool(storage["bucketHeight"] >= height and storage["bucketComplete"])

    running.wait(f"block {height} is backed up", is_backed_up, seconds=2 * TIMEOUT_SECONDS, pause=1)


def wait_for_objection(copy: RunningWorld) -> None:
    copy.wait("the copy knows", lambda: "original world is alive" in copy.status["storage"]["bucketProblem"], pause=1)
    assert not copy.status["storage"]["bucketComplete"]
    assert copy.namespace.is_true("aw", copy.name, "Degraded")
    assert copy.namespace.find("ing") == []


def assert_untouched(production: RunningWorld, *, own: list[str], foreign: list[str]) -> None:
    url = production.gateway_url()
    assert_each_once(url, own)
    assert production.namespace.find("ing")
    assert asyncio.run(count_in_ledger(url)).keys().isdisjoint(foreign)
    assert [NodeStatus.from_json(node).proofs for node in production.nodes().values()] == [()] * 4


def test_drills_leave_production_and_its_recovery_untouched(cluster, manifests):
    production, copied, restored = (RunningWorld(Namespace(cluster, name), "harbor") for name in NAMESPACES)
    start(production, manifests)
    own, pods = asyncio.run(act(production.gateway_url())), production.pod_identities()
    with Traffic(production.gateway_url()) as traffic:
        wait_for_backup(production)
        copied.namespace.create()
        restore_objects(production.namespace.find(KINDS), copied.namespace)
        wait_until_pods_are_held_back(copied.namespace)
        restore_objects(production.namespace.find("awk,awv,aw"), copied.namespace)
        copied.wait_ready()
        foreign = asyncio.run(act(copied.gateway_url()))

        start(restored, manifests)
        foreign += asyncio.run(act(restored.gateway_url()))
        wait_for_objection(copied)
        destroy(copied)
        wait_for_objection(restored)
    own += traffic.committed
    assert traffic.refused == []
    assert production.pod_identities() == pods
    assert_untouched(production, own=own, foreign=foreign)
    wait_for_backup(production)

    destroy(production)
    foreign += asyncio.run(act(restored.gateway_url()))
    start(production, manifests)
    own += asyncio.run(act(production.gateway_url()))
    wait_for_backup(production)
    production.wait("it is healthy", lambda: not production.namespace.is_true("aw", "harbor", "Degraded"))
    assert_untouched(production, own=own, foreign=foreign)
    wait_for_objection(restored)
