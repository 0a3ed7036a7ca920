"""Tests that a failing namespace or World is reported and does not affect the others."""

import asyncio
from typing import Any

import kopf
import pytest

from agentworld_control.operator_lease import LEASE
from agentworld_operator import controller, poller
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import OWN_KINDS
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.resources.objects import MANAGER, WORLD_UID
from agentworld_operator.watches import watch_settings
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import create_controller, operating, time_passing
from tests.unit.operator.operating import reconciled as until_reconciled
from tests.waiting import eventually


def create_world(harness: Harness, namespace: str, name: str) -> None:
    harness.kube.put(manifest("World", name, {"validators": {"replicas": 1}}, namespace=namespace))


def fail_requests(harness: Harness, errors: dict[str, Exception]) -> None:
    """Make all reads in a namespace raise its error, for as long as it is in ``errors``."""

    def guard(read: Any) -> Any:
        async def guarded(kind: str, namespace: str, *arguments: Any, **options: Any) -> Any:
            if namespace in errors:
                raise errors[namespace]
            return await read(kind, namespace, *arguments, **options)

        return guarded

    harness.kube.find, harness.kube.get = guard(harness.kube.find), guard(harness.kube.get)


@pytest.fixture
def reconciled(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the reconciled Worlds. The reconcile of a World whose name starts with `hangs` never ends."""
    names: list[str] = []

    async def reconcile_world(context: Any, namespace: str, name: str) -> Outcome:
        await context.kube.get("World", namespace, name)
        names.append(name)
        if name.startswith("hangs"):
            await asyncio.Event().wait()
        return Outcome()

    monkeypatch.setattr(controller, "reconcile_world", reconcile_world)
    return names


@pytest.mark.parametrize("namespaces", [("alpha", "default"), ("default", "alpha")])
@pytest.mark.parametrize("error", [KubernetesError("forbidden", status=403), ValueError("not JSON")], ids=str)
async def test_an_unreadable_namespace_is_skipped_until_it_returns(namespaces, error, reconciled):
    harness, errors = Harness(), {"alpha": error}
    create_world(harness, "alpha", "pond")
    create_world(harness, "default", "aurora")
    fail_requests(harness, errors)
    async with operating(harness, namespaces=namespaces, delivers=lambda: False) as operator:
        await eventually(
            lambda: "aurora" in reconciled and operator.readiness_error() is None, what="the other namespace"
        )
        await eventually(lambda: operator.unavailable_namespaces == ["alpha"], what="the report")
        assert operator.liveness_error() is None
        errors.clear()
        await eventually(lambda: "pond" in reconciled, what="the namespace that returned")
        await eventually(lambda: not operator.unavailable_namespaces, what="the end of the report")


async def test_a_namespace_that_is_deleted_later_leaves_nothing_behind():
    harness, errors = await running(1), {}
    fail_requests(harness, errors)
    async with operating(harness, namespaces=("default",)) as operator:
        await until_reconciled(operator)
        watches = len(harness.kube.watches)
        errors["default"] = KubernetesError("forbidden", status=403)
        await operator.scopes["default"].relist()
        await asyncio.sleep(1)
        assert (operator.outcomes, operator.leadership.held, operator.liveness_error()) == ({}, 0, None)
        assert (watches > 20, len(harness.kube.watches)) == (True, 5), "only the watches of kopf remain"
        assert operator.caches.objects.get("Secret", "default", "aurora-0-g1") is None


async def test_the_operator_is_not_ready_while_it_can_list_no_namespace():
    harness = Harness()
    fail_requests(harness, {"alpha": KubernetesError("worlds is forbidden", status=403)})
    operator = create_controller(harness, namespaces=("alpha",))
    await operator.scopes["alpha"].relist()
    assert "worlds is forbidden" in str(operator.readiness_error())


@pytest.mark.parametrize("is_deaf", [True, False])
async def test_a_watch_that_misses_changes_is_restarted_without_failing_the_liveness_probe(is_deaf, reconciled):
    harness = Harness()
    async with operating(harness, namespaces=("alpha", "default"), delivers=lambda: not is_deaf) as operator:
        await asyncio.sleep(1)
        create_world(harness, "alpha", "pond")
        await asyncio.sleep(400)
        assert (operator.caches.restart_watches.is_set(), "pond" in reconciled) == (is_deaf, True)
        assert (operator.deaf_kinds, operator.liveness_error()) == ({"World"} if is_deaf else set(), None)


@pytest.mark.usefixtures("reconciled")
async def test_quick_retry_of_a_list_does_not_mark_a_watch_as_broken():
    harness = Harness()
    create_world(harness, "default", "aurora")
    harness.fail_lists(KubernetesError("overloaded", status=500), "MembershipKey")
    async with operating(harness, delivers=lambda: False) as operator:
        await asyncio.sleep(30)
        assert (harness.kube.reads["Validator"] > 3, operator.deaf_kinds) == (True, set())


@pytest.mark.parametrize("kind", ["WorldModule", "AgentKey"])
@pytest.mark.parametrize("error", [KubernetesError("cannot decode", status=500), ValueError("not JSON")], ids=str)
async def test_a_failed_list_of_an_optional_kind_blocks_no_other_kind(kind, error, reconciled):
    harness = Harness()
    create_world(harness, "default", "aurora")
    harness.fail_lists(error, kind)
    async with operating(harness) as operator:
        await eventually(lambda: "aurora" in reconciled and operator.readiness_error() is None)
        assert set(operator.scopes[None].kinds) == set(OWN_KINDS) - {kind}


async def test_a_watch_starts_from_the_last_list_and_the_next_one_finds_missed_deletions():
    harness = Harness()
    create_world(harness, "default", "aurora")
    operator, listed_version = create_controller(harness), str(harness.kube.version)
    scope = operator.scopes[None]
    await scope.relist()
    await scope.stop_informers()
    harness.kube.remove("World", "aurora")
    assert (await scope.prepare_watch("World"), harness.kube.reads["World"]) == (listed_version, 1)
    assert await scope.prepare_watch("World") == str(harness.kube.version)
    await scope.stop_informers()
    assert operator.caches.objects.get("World", "default", "aurora") is None


@pytest.mark.parametrize("kind", ["World", "AgentKey"])
@pytest.mark.parametrize(("status", "expected"), [(0, {"networkPolicy.apiServerPorts"}), (403, {"CRDs"}), (500, set())])
async def test_the_advice_for_a_failed_list_fits_its_cause(kind, status, expected, caplog):
    harness = Harness()
    harness.fail_lists(KubernetesError("failed", status=status), kind)
    await create_controller(harness).scopes[None].relist()
    assert "failed to list" in caplog.text
    assert {word for word in ("networkPolicy.apiServerPorts", "CRDs") if word in caplog.text} == expected


def test_a_malformed_annotation_does_not_hide_an_object_from_the_watch():
    body = kopf.Body({"metadata": {"annotations": {"agentworld.dev/last-handled-configuration": "{"}}})
    assert watch_settings().persistence.diffbase_storage.fetch(body=body) is None


async def test_hanging_worlds_do_not_occupy_all_workers(reconciled):
    harness = Harness()
    for number in range(8):
        create_world(harness, "alpha", f"hangs-{number}")
    create_world(harness, "alpha", "neighbour")
    async with operating(harness):
        await eventually(lambda: "neighbour" in reconciled, what="the World behind the hanging ones")


async def test_a_hanging_reconcile_is_cancelled(reconciled):
    harness = Harness()
    create_world(harness, "alpha", "hangs")
    async with operating(harness) as operator:
        await eventually(lambda: operator.queue.failed > 0, what="the timeout", seconds=160, pause=1)
    assert "hangs" in reconciled


@pytest.mark.parametrize("failure", ["raises", "hangs"])
async def test_polling_one_world_does_not_stop_the_polling_of_others(failure, monkeypatch):
    harness, polled = Harness(), []
    create_world(harness, "alpha", "pond")
    create_world(harness, "default", "aurora")

    async def reconcile_world(_context: Any, _namespace: str, name: str) -> Outcome:
        return Outcome(pods=(PodState(name=name),))

    async def poll_world(_context: Any, outcome: Outcome) -> Any:
        polled.append(outcome.pods[0].name)
        if outcome.pods[0].name == "aurora":
            return None
        if failure == "hangs":
            await asyncio.Event().wait()
        raise TypeError("a node sent a malformed status")

    monkeypatch.setattr(controller, "reconcile_world", reconcile_world)
    monkeypatch.setattr(poller, "poll_world", poll_world)
    async with operating(harness):
        await eventually(lambda: "pond" in polled and polled.count("aurora") > 5, what="more polls", pause=1)


async def test_a_world_that_cannot_be_reconciled_does_not_stay_ready():
    harness = await running(1)
    resources = [("World", "aurora"), ("Validator", "aurora-0"), ("MembershipKey", "aurora-0")]
    harness.fail_lists(KubernetesError("secrets is forbidden", status=403), "Secret")
    async with operating(harness) as operator, time_passing(harness):
        await asyncio.sleep(56)
        assert harness.condition("World", "aurora", "Ready")[0] == "True"
        await asyncio.sleep(16)
        assert {harness.condition(*resource, "Ready") for resource in resources} == {("Unknown", "ReconcileFailed")}
        assert "secrets is forbidden" in harness.message("World", "aurora", "Degraded")
        assert harness.world["phase"] == "Degraded"
        assert operator.degraded_reasons == {"default/aurora": "ReconcileFailed"}
        assert len(harness.events("ReconcileFailed")) == 1
        del harness.kube.find
        await asyncio.sleep(61)
        assert {harness.condition(*resource, "Ready")[0] for resource in resources} == {"True"}
        assert operator.degraded_reasons == {}


async def test_rejected_cleanup_of_a_deleted_world_does_not_block_other_worlds():
    harness = await running(1)
    metadata = {
        "name": "left-behind",
        "namespace": "default",
        "labels": {"app.kubernetes.io/managed-by": MANAGER},
        "annotations": {WORLD_UID: "deleted"},
    }
    harness.kube.put({"apiVersion": "v1", "kind": "Secret", "metadata": metadata})
    harness.context.pending_cleanups.add(("default", "deleted"))
    harness.kube.forbidden = ["delete Secret left-behind"]
    assert (await harness.once()).exists
    harness.kube.forbidden = []
    await harness.once()
    assert "left-behind" not in harness.kube.names("Secret")


@pytest.mark.parametrize("refused", ["Validator", "MembershipKey", "annotation"])
async def test_a_failure_after_the_status_write_does_not_make_the_status_alternate(refused):
    harness = await running(1)
    patch_status, patch = harness.kube.patch_status, harness.kube.patch
    written = []

    async def refuse_status(kind: str, *arguments: Any) -> Any:
        if kind == refused:
            raise KubernetesError("denied by a webhook", status=403)
        written.append(kind)
        return await patch_status(kind, *arguments)

    async def refuse_annotation(kind: str, *arguments: Any, **options: Any) -> Any:
        if (kind, refused) == ("World", "annotation"):
            raise KubernetesError("denied by a webhook", status=403)
        return await patch(kind, *arguments, **options)

    harness.nodes.unreachable = ["aurora-0"]  # This changes all statuses and the annotation.
    harness.kube.patch_status, harness.kube.patch = refuse_status, refuse_annotation
    async with operating(harness) as operator, time_passing(harness):
        await asyncio.sleep(130)
        written.clear()
        failures = operator.queue.failed
        await eventually(lambda: operator.queue.failed >= failures + 2, seconds=130, pause=1)
        assert (written, len(harness.events("ReconcileFailed"))) == ([], 1)
        assert harness.condition("World", "aurora", "Degraded") == ("True", "ReconcileFailed")
        harness.nodes.unreachable = []
        harness.kube.patch_status, harness.kube.patch = patch_status, patch
        await eventually(lambda: harness.condition("World", "aurora", "Ready")[0] == "True", seconds=61, pause=1)


async def test_a_timeout_inside_a_reconcile_is_not_blamed_on_its_time_limit(caplog):
    harness = await running(1)
    harness.fail_lists(TimeoutError("of one request"), "Secret")
    async with operating(harness) as operator:
        await eventually(lambda: operator.queue.failed)
    assert "failed to reconcile because of an unexpected error" in caplog.text
    assert "did not finish" not in caplog.text


async def test_a_namespace_whose_lease_cannot_be_taken_is_reported():
    harness = await running(1)
    harness.kube.forbidden, harness.kube.why_forbidden = [f"create Lease {LEASE}"], ": exceeded quota: tight"
    async with operating(harness) as operator:
        await asyncio.sleep(56)
        assert (operator.unavailable_namespaces, harness.events("ReconcileFailed")) == ([], [])
        await asyncio.sleep(24)
        assert operator.unavailable_namespaces == ["default"]
        (event,) = harness.events("ReconcileFailed")
        assert "exceeded quota" in event
        harness.kube.forbidden = []
        await until_reconciled(operator)
        assert operator.unavailable_namespaces == []
