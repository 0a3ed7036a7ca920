"""The node's Lease store on a real API server: compare-and-swap, increasing terms, watches and minimal RBAC."""

import asyncio
import functools
import itertools
from contextlib import suppress

import pykube
import pytest

from agentworld_core.errors import NotAvailable
from agentworld_core.ordering.lease import LeaseWrite
from agentworld_node.lease.kubernetes import KubernetesLeases, KubernetesLeaseStore, post_event
from agentworld_node.lease.loop import LeaseLoop
from tests import waiting
from tests.integration.kube.conftest import LEASES, NAMESPACE, Kubernetes
from tests.unit.node.lease import contract
from tests.unit.node.lease.contract import LeaseLocation

TIMINGS = contract.TIMINGS
eventually = functools.partial(waiting.eventually, seconds=90)
_names = itertools.count()


@pytest.fixture
def name(kubernetes: Kubernetes) -> str:
    """The name of a new Lease that has never been held."""
    made = f"aurora-sequencer-{next(_names)}"
    kubernetes.make_lease(made)
    return made


def leases(kubernetes: Kubernetes, token: str = "") -> KubernetesLeases:
    return KubernetesLeases(NAMESPACE, configure=lambda: kubernetes.config(token))


def store(kubernetes: Kubernetes, name: str) -> KubernetesLeaseStore:
    return KubernetesLeaseStore(leases(kubernetes), name)


def unreachable(kubernetes: Kubernetes) -> pykube.KubeConfig:
    config = kubernetes.config()
    config.doc["clusters"][0]["cluster"]["server"] = "https://127.0.0.1:1"
    return config


def wanted(holder: str | None, term: int, version: str | None) -> LeaseWrite:
    return LeaseWrite(holder=holder, term=term, duration_ms=15_000, expected_version=version)


async def test_record_round_trips_and_fills_the_standard_lease_fields(kubernetes, name):
    ours = store(kubernetes, name)
    empty = await ours.read()
    assert empty is not None
    assert (empty.holder, empty.term) == (None, 0)
    first = await ours.write(wanted("v0", 1, empty.version))
    assert first is not None
    assert (first.holder, first.term, first.duration_ms) == ("v0", 1, 15_000)
    assert await store(kubernetes, name).read() == first
    body = kubernetes.lease(name)
    spec = body["spec"]
    assert (spec["holderIdentity"], spec["leaseTransitions"], spec["leaseDurationSeconds"]) == ("v0", 0, 15)
    assert spec["acquireTime"]
    assert spec["renewTime"]
    assert body["metadata"]["labels"] == {"agentworld.dev/world": "aurora"}, "what is not ours stays as it is"
    renewed = await ours.write(wanted("v0", 1, first.version))
    assert renewed is not None
    again = kubernetes.lease(name)["spec"]
    assert again["acquireTime"] == spec["acquireTime"]
    released = await ours.write(wanted(None, 1, renewed.version))
    assert released is not None
    assert (released.holder, released.term) == (None, 1)
    taken = await ours.write(wanted("v1", 2, released.version))
    assert taken is not None
    assert kubernetes.lease(name)["spec"]["leaseTransitions"] == 1


@pytest.mark.parametrize("check", contract.COMMON_CHECKS + contract.OUTAGE_CHECKS, ids=lambda check: check.__name__)
async def test_kubernetes_store_satisfies_the_lease_store_contract(kubernetes, name, monkeypatch, check):
    # Make every call read the configuration.
    monkeypatch.setattr("agentworld_node.lease.kubernetes.CLIENT_LIFETIME_SECONDS", 0.0)
    gone: list[str] = []

    def configure() -> pykube.KubeConfig:
        return unreachable(kubernetes) if gone else kubernetes.config()

    await check(
        LeaseLocation(
            lambda: KubernetesLeaseStore(KubernetesLeases(NAMESPACE, configure=configure), name),
            cut_off=lambda: gone.append("the API server"),
        )
    )


async def test_node_role_allows_get_watch_and_update_on_its_own_lease_only(kubernetes, name):
    kubernetes.make_lease("somebody-elses")
    mine = leases(kubernetes, kubernetes.token_for("aurora-0", leases=[name]))
    record = await KubernetesLeaseStore(mine, name).read()
    assert record is not None
    writer = KubernetesLeaseStore(mine, name)
    await writer.read()
    assert await writer.write(wanted("aurora-0", 1, record.version)) is not None
    with pytest.raises(NotAvailable, match="forbidden"):
        await KubernetesLeaseStore(mine, "somebody-elses").read()
    await asyncio.to_thread(next, mine.watch(name))
    for other in ("somebody-elses", ""):
        with pytest.raises(pykube.exceptions.HTTPError, match="forbidden"):
            await asyncio.to_thread(next, mine.watch(other))


async def test_watch_reports_writes_by_other_nodes(kubernetes, name):
    ours, watching = store(kubernetes, name), store(kubernetes, name)
    record = await ours.read()
    await watching.read()
    await watching.changed()  # the watch first reports the current state
    for term in range(1, 4):
        assert record is not None
        told = asyncio.create_task(watching.changed())
        record = await ours.write(wanted("v0", term, record.version))
        await told
        assert watching.watched() == record
        assert await watching.read() == record
    assert record is not None
    assert await ours.write(wanted("v0", 3, record.version)) is not None
    assert await watching.write(wanted("v1", 4, record.version)) is None
    await watching.changed()
    assert (latest := watching.watched()) is not None
    assert await watching.write(wanted("v1", 4, latest.version)) is not None, "a write needs no read before it"
    await watching.changed()
    assert kubernetes.api.call("DELETE", f"{LEASES}/{name}").code == 200
    await watching.changed()
    assert watching.watched() is None
    told = asyncio.create_task(watching.changed())
    await asyncio.sleep(0)
    told.cancel()
    with pytest.raises(asyncio.CancelledError):
        await told


async def test_lease_is_renewed_without_permission_to_watch(kubernetes, name, caplog):
    caplog.set_level("INFO")
    token = kubernetes.token_for("older-role", leases=[name], verbs=["get", "update"])
    loop = LeaseLoop(
        node_id="v0",
        store=KubernetesLeaseStore(leases(kubernetes, token), name),
        timings=TIMINGS,
        wanted=lambda: True,
        term_floor=lambda: 0,
    )
    running = asyncio.create_task(loop.run())
    try:
        await eventually(lambda: f"watch Lease {name}" in caplog.text, what="the message")
        # The API server stores a write before the loop receives the response, so we wait for both.
        await eventually(lambda: loop.is_held, what="the lease")
        version = kubernetes.lease(name)["metadata"]["resourceVersion"]
        await eventually(lambda: kubernetes.lease(name)["metadata"]["resourceVersion"] != version, what="a renewal")
        await eventually(lambda: loop.is_held, what="the lease after the renewal")
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def test_missing_lease_or_configuration_raises_not_available(kubernetes, name):
    def configure() -> pykube.KubeConfig:
        raise FileNotFoundError("token")

    with pytest.raises(NotAvailable, match="does not exist"):
        await store(kubernetes, "none").read()
    with pytest.raises(NotAvailable):
        await KubernetesLeaseStore(KubernetesLeases(NAMESPACE, configure=configure), name).read()


async def test_token_is_reloaded_after_an_authentication_failure(kubernetes, name):
    tokens: list[str] = ["expired", ""]

    def configure() -> pykube.KubeConfig:
        return kubernetes.config(tokens.pop(0) if len(tokens) > 1 else tokens[0])

    ours = KubernetesLeaseStore(KubernetesLeases(NAMESPACE, configure=configure), name)
    with pytest.raises(NotAvailable):
        await ours.read()
    assert await ours.read() is not None


async def test_repeated_alert_creates_one_event_on_the_world(kubernetes):
    owner = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "name": "aurora", "uid": "u-1"}
    body = {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "owned", "ownerReferences": [owner]},
    }
    assert kubernetes.api.call("POST", LEASES, body).code == 201
    ours = leases(kubernetes)
    for _ in range(2):
        await post_event(ours, "owned", suffix="abc", reason="DiskFull", message="v0: it is full", warning=True)
    found = kubernetes.api.call("GET", f"/api/v1/namespaces/{NAMESPACE}/events").body["items"]
    (event,) = [item for item in found if item["involvedObject"]["kind"] == "World"]
    assert (event["metadata"]["name"], event["reason"], event["type"]) == ("aurora.abc", "DiskFull", "Warning")
    assert event["involvedObject"]["uid"] == "u-1"
    kubernetes.make_lease("ownerless")
    with pytest.raises(NotAvailable, match="not owned"):
        await post_event(ours, "ownerless", suffix="x", reason="DiskFull", message="", warning=True)
