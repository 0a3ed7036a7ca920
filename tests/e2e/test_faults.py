"""Faults under traffic: the world keeps committing, or stops safely and recovers without intervention.

The tests share a world with a short lease on two Kubernetes nodes. Three validators run on the first node, and ``edge``
runs alone on the second, which tests may kill.

E2E_API_SERVER_SECONDS sets the minimum length of the API server outage (the requirement is 60). The outage also lasts
until the validators have committed blocks by rotating the proposer.
"""

import asyncio
import os
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import pytest

from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.errors import AgentWorldError
from tests.e2e.history import assert_one_history
from tests.e2e.kube import TIMEOUT_SECONDS, Cluster, Namespace, RunningWorld, in_sync, wait_until, world
from tests.e2e.test_world import verify, verify_status
from tests.e2e.traffic import BATCH, Traffic, block_gap_before_term

pytestmark = pytest.mark.long

API_SERVER_SECONDS = float(os.environ.get("E2E_API_SERVER_SECONDS", "60"))
LEASE_SECONDS = 8
"""Long enough for the holder to renew in time on a busy machine."""
LEADER = {"leaseDuration": f"{LEASE_SECONDS}s", "renewDeadline": "6s", "retryPeriod": "1s"}
NODE1, NODE2 = ({"kubernetes.io/hostname": name} for name in ("node1", "node2"))
TAINT = "agentworld-test/edge"
DRAIN = ("--ignore-daemonsets", "--delete-emptydir-data", f"--timeout={TIMEOUT_SECONDS}s")
EDGE = {
    "apiVersion": "agentworld.dev/v1alpha1",
    "kind": "Validator",
    "metadata": {"name": "edge"},
    "spec": {"world": "storm", "nodeSelector": NODE2, "tolerations": [{"key": TAINT, "operator": "Exists"}]},
}


@pytest.fixture(scope="module")
def storm(cluster: Cluster) -> Iterator[RunningWorld]:
    """The two-node world. A taint keeps the pods of other tests off the second node."""
    cluster.tool("up", "--nodes", "2")
    cluster.kubectl("taint", "node", "node2", f"{TAINT}=yes:NoSchedule", "--overwrite")
    namespace = Namespace(cluster, "storm")
    namespace.create()
    validators = {"replicas": 3, "template": {"nodeSelector": NODE1}}
    namespace.apply(EDGE, world("storm", validators=validators, sequencer=LEADER))
    running = RunningWorld(namespace, "storm")
    running.wait_ready()
    running.wait("four of four", lambda: running.status["validators"]["summary"] == "4/4")
    yield running
    cluster.kubectl("delete", "namespace", "storm", "--wait=false")


@contextmanager
def checked_traffic(storm: RunningWorld) -> Iterator[Traffic]:
    """Run traffic around the block, then check that all nodes have the same chain and that it replays."""
    url = storm.gateway_url()
    with Traffic(url) as traffic:
        wait_for_commit(storm, traffic)
        yield traffic
        wait_for_commit(storm, traffic)
    urls = [url, *storm.urls().values()]
    storm.wait("all are level", lambda: asyncio.run(have_same_head(urls)))
    assert_one_history(urls, traffic.committed)
    assert asyncio.run(verify(url)).height >= 1


def wait_for_commit(storm: RunningWorld, traffic: Traffic) -> float:
    """Wait until the traffic commits another action, and return the elapsed seconds."""
    seen = len(traffic.committed)
    return storm.wait("actions go on", lambda: len(traffic.committed) > seen)


def leader_is(storm: RunningWorld, *names: str, after: int = 0) -> bool:
    """Return whether one of ``names`` holds the leader Lease in a term greater than ``after``."""
    holder, term = storm.leader()
    return holder in names and term > after


def transfer_lease(storm: RunningWorld, target: str) -> None:
    """Transfer the Lease to ``target`` by annotation, and wait for the transfer and its Event.

    The request is repeated if it was refused because the target was a few blocks behind or slow to respond.
    """
    storm.transfer(target)

    def writes() -> bool:
        if "transfer-to" in world_annotations(storm):
            return False
        if leader_is(storm, target) and re.search(rf"to {target} |{target} is ", events(storm, "WriterTransferred")):
            return True
        storm.transfer(target)
        return False

    storm.wait(f"{target} writes", writes)


def others(storm: RunningWorld, name: str) -> list[str]:
    return [other for other in storm.validators() if other != name]


def events(storm: RunningWorld, reason: str) -> str:
    """Return the messages of all Events with this reason, one per line."""
    return "\n".join(event["message"] for event in storm.namespace.find("events") if event["reason"] == reason)


def world_annotations(storm: RunningWorld) -> str:
    """Return the World's annotations as text."""
    return str(storm.namespace.get("aw", storm.name)["metadata"].get("annotations"))


def test_killed_or_frozen_leader_causes_no_lost_actions_or_stale_blocks(storm, capsys):
    with checked_traffic(storm) as traffic:
        victim = storm.leader()[0]
        storm.kill(victim)
        killed = wait_for_commit(storm, traffic)
        # Inject one fault at a time: with two of four validators down there is no quorum.
        storm.wait("it is back", lambda: in_sync(storm.node(victim)))
        holder, term = storm.leader()
        with storm.frozen(holder):
            rest = others(storm, holder)
            storm.wait("another one writes", lambda: leader_is(storm, *rest, after=term))
            frozen = wait_for_commit(storm, traffic)
        storm.wait("it is back", lambda: in_sync(storm.node(holder)))
        assert storm.leader()[1] > term
    with capsys.disabled():
        print(f" goes on {killed:.1f} s after a kill, {frozen:.1f} s after a frozen writer's lease ", end="")


def test_leader_is_transferred_by_annotation_and_by_draining_its_node(storm, capsys):
    cluster = storm.namespace.cluster
    with checked_traffic(storm) as traffic:
        if storm.leader()[0] == "edge":  # an earlier test's fault may have made it the leader
            transfer_lease(storm, others(storm, "edge")[0])
        transfer_lease(storm, "edge")
        storm.transfer("nobody")
        refusal = re.compile(r"no Validator .*nobody")
        storm.wait("a refusal", lambda: bool(refusal.search(events(storm, "TransferRefused"))))
        storm.wait("the annotation goes", lambda: "transfer-to" not in world_annotations(storm))
        term = storm.leader()[1]
        rest = others(storm, "edge")
        cluster.kubectl("drain", "node2", "--pod-selector=agentworld.dev/world=storm", *DRAIN)
        storm.wait("another one writes", lambda: leader_is(storm, *rest, after=term))
        wait_for_commit(storm, traffic)
        cluster.kubectl("uncordon", "node2")
        storm.wait("it is back", lambda: in_sync(storm.node("edge")))
    url = storm.gateway_url()
    transferred, drained = (asyncio.run(block_gap_before_term(url, new)) for new in (term, term + 1))
    with capsys.disabled():
        print(f" {transferred:.1f} s without a block for the annotation, {drained:.1f} s for the drain ", end="")


def test_world_survives_a_power_loss_of_the_leaders_node(storm):
    cluster = storm.namespace.cluster
    with checked_traffic(storm) as traffic:
        transfer_lease(storm, "edge")
        _, term = storm.leader()
        cluster.tool("fault", "kill", "node2")
        rest = others(storm, "edge")
        storm.wait("another one writes", lambda: leader_is(storm, *rest, after=term))
        wait_for_commit(storm, traffic)
        storm.wait(
            "it says who is away",
            lambda: "edge" in storm.namespace.condition("aw", "storm", "Degraded").get("message", ""),
        )
        cluster.tool("up", "--nodes", "2")
        storm.wait("it is back", lambda: in_sync(storm.node("edge")))


def test_rollout_keeps_a_validator_on_a_cordoned_node_until_it_is_uncordoned(storm):
    namespace, before = storm.namespace, storm.pod_identities()

    def progress() -> dict[str, str]:
        return namespace.condition("aw", "storm", "Progressing")

    with checked_traffic(storm) as traffic:
        namespace.cluster.kubectl("cordon", "node2")
        namespace.kubectl("annotate", "--overwrite", "aw", "storm", "agentworld.dev/restarted-at=cordoned")
        storm.wait("it says who stays", lambda: "edge is not replaced," in progress().get("message", ""))
        wait_for_commit(storm, traffic)
        assert storm.pod_identities()["edge"] == before["edge"]
        namespace.cluster.kubectl("uncordon", "node2")
        storm.wait("all is done", lambda: progress().get("status") == "False", seconds=2 * TIMEOUT_SECONDS)
        assert storm.pod_identities()["edge"] != before["edge"]


def test_rollout_completes_after_a_node_is_drained_or_temporarily_lost(storm):
    cluster = storm.namespace.cluster

    def replaced_pods(before: dict[str, tuple[str, int]]) -> list[str]:
        return [name for name, (uid, _) in storm.pod_identities().items() if uid != before[name][0]]

    def restart(word: str) -> dict[str, tuple[str, int]]:
        before = storm.pod_identities()
        storm.namespace.kubectl("annotate", "--overwrite", "aw", "storm", f"agentworld.dev/restarted-at={word}")
        storm.wait("the first is replaced", lambda: bool(replaced_pods(before)))
        return before

    def is_over(before: dict[str, tuple[str, int]]) -> bool:
        is_rolling = storm.namespace.condition("aw", "storm", "Progressing").get("status") == "True"
        return len(replaced_pods(before)) == 4 and not is_rolling

    with checked_traffic(storm) as traffic:
        before = restart("drained")
        cluster.kubectl("drain", "node2", "--pod-selector=agentworld.dev/world=storm", *DRAIN)
        wait_for_commit(storm, traffic)
        cluster.kubectl("uncordon", "node2")
        storm.wait("all pods are replaced", lambda: is_over(before), seconds=2 * TIMEOUT_SECONDS)

        before = restart("lost")
        cluster.tool("fault", "kill", "node2")
        storm.wait(
            "it says who is away",
            lambda: "edge" in storm.namespace.condition("aw", "storm", "Degraded").get("message", ""),
        )
        wait_for_commit(storm, traffic)
        cluster.tool("up", "--nodes", "2")
        storm.wait("all pods are replaced", lambda: is_over(before), seconds=2 * TIMEOUT_SECONDS)


def test_manually_edited_or_deleted_lease_is_reported_and_repaired(storm):
    lease = f"{storm.name}-sequencer"

    def edit(**spec: object) -> None:
        storm.namespace.patch("lease", lease, spec)

    with checked_traffic(storm) as traffic:
        edit(renewTime="2099-01-01T00:00:00.000000Z", acquireTime="2099-01-01T00:00:00.000000Z")
        wait_for_commit(storm, traffic)
        term = storm.leader()[1]
        edit(leaseTransitions=0)
        storm.wait("a higher term", lambda: storm.leader()[1] > term)
        wait_for_commit(storm, traffic)
        term = storm.leader()[1]
        # Long enough for the operator to see the unknown holder. No validator waits longer than this for a lease.
        edit(holderIdentity="somebody", leaseDurationSeconds=4 * LEASE_SECONDS)
        storm.wait("a validator writes", lambda: leader_is(storm, *storm.validators(), after=term))
        wait_for_commit(storm, traffic)
        storm.wait("it says so", lambda: "somebody" in events(storm, "UnknownWriter"))
        term = storm.leader()[1]
        storm.namespace.kubectl("delete", "lease", lease)
        storm.wait("an event", lambda: bool(events(storm, "LeaseMadeAgain")))
        storm.wait("a higher term", lambda: leader_is(storm, *storm.validators(), after=term))
        wait_for_commit(storm, traffic)
    storm.wait("no complaint is left", lambda: not storm.namespace.is_true("aw", "storm", "Degraded"))


def test_validators_rotate_the_proposer_during_an_api_server_outage(storm, capsys):
    cluster, url = storm.namespace.cluster, storm.urls()[storm.leader()[0]]
    began = time.monotonic()

    def wait_elapsed(seconds: float) -> None:
        wait_until(f"{seconds:g} s", lambda: time.monotonic() - began > seconds, seconds=seconds + 5)

    with checked_traffic(storm) as traffic:
        with frozen_api_server(cluster):
            expected_state = "LeaseUnreachable"
            wait_until("the node says why", lambda: asyncio.run(consensus_state_at(url)) == expected_state)
            # The node reports the outage immediately, but holds the lease until its renew deadline.
            wait_elapsed(max(API_SERVER_SECONDS / 2, LEASE_SECONDS))
        try:
            ended = len(traffic.committed)
            # Require more actions than the block that was already in progress can hold.
            resumed_seconds = wait_until("blocks", lambda: len(traffic.committed) > ended + BATCH)
            wait_elapsed(API_SERVER_SECONDS)
        finally:
            cluster.tool("up", "--nodes", "2")
        back = wait_for_commit(storm, traffic)
        transfer_lease(storm, others(storm, storm.leader()[0])[0])
    storm.wait("it says that it moves", lambda: storm.namespace.is_true("aw", "storm", "Moving"))
    verify_status(storm, storm.gateway_url())
    with capsys.disabled():
        print(f" goes on without an API server {resumed_seconds:.0f} s later, {back:.1f} s after it is back ", end="")


@contextmanager
def frozen_api_server(cluster: Cluster) -> Iterator[None]:
    """Freeze the API server, and kill it on exit. A hang and a refused connection are different faults."""
    cluster.tool("fault", "freeze", "kube-apiserver")
    try:
        yield
    finally:
        cluster.tool("fault", "kill", "kube-apiserver")


async def have_same_head(urls: Iterable[str]) -> bool:
    """Return whether all these nodes respond and have the same head block.

    The sync state is not enough: a node that has not heard of the last block still reports that it is in sync.
    """
    heads = set()
    for url in urls:
        try:
            async with GatewayClient(url, patience=0, request_timeout=5) as client:
                heads.add(NodeStatus.from_json(await client.status()).head.block_hash)
        except AgentWorldError:
            return False
    return len(heads) == 1


async def consensus_state_at(url: str) -> str:
    """Return the ``consensus.state`` of a node's status, or "" if the node does not respond."""
    try:
        async with GatewayClient(url, patience=0, request_timeout=5) as client:
            return str((await client.status())["consensus"]["state"])
    except AgentWorldError:
        return ""
