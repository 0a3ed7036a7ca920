"""Tests that a failing namespace or World is reported and does not affect the others."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import kopf
import pytest

from agentworld_operator import controller
from agentworld_operator.controller import Controller, WorldKey
from agentworld_operator.errors import KubernetesError
from agentworld_operator.leadership import LEASE
from agentworld_operator.reconcile.world import Outcome
from agentworld_operator.resources.objects import MANAGER, WORLD_UID
from agentworld_operator.settings import Settings
from agentworld_operator.watches import watch_settings
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.harness import Harness, running
from tests.waiting import eventually

KEY = WorldKey("default", "aurora")


def create_controller(harness: Harness, **settings: Any) -> Controller:
    context = dataclasses.replace(harness.context, settings=Settings(**settings))
    return Controller(context)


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


@asynccontextmanager
async def started(operator: Controller) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(operator.run())
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def leading_controller(harness: Harness) -> Controller:
    """Return a controller on the harness's clock that holds the Lease and has reconciled the World once."""
    operator = Controller(harness.context, clock=lambda: harness.now_ms / 1000)
    await operator._reconcile(KEY)
    await operator.leadership.sync_lease("default")
    await operator._reconcile(KEY)
    return operator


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
async def test_an_unreadable_namespace_is_skipped_until_it_returns(
    namespaces: tuple[str, ...], error: Exception, reconciled: list[str]
) -> None:
    harness, errors = Harness(), {"alpha": error}
    create_world(harness, "alpha", "pond")
    create_world(harness, "default", "aurora")
    fail_requests(harness, errors)
    operator = create_controller(harness, namespaces=namespaces, relist_seconds=0.01)
    async with started(operator):
        await eventually(
            lambda: "aurora" in reconciled and operator.readiness_error() is None, what="the other namespace"
        )
        await eventually(lambda: operator.unavailable_namespaces == ["alpha"], what="the report")
        assert operator.liveness_error() is None
        errors.clear()
        await eventually(lambda: "pond" in reconciled, what="the namespace that returned")
        await eventually(lambda: not operator.unavailable_namespaces, what="the end of the report")


async def test_a_namespace_that_is_deleted_later_leaves_nothing_behind() -> None:
    harness, errors = await running(1), {}
    fail_requests(harness, errors)
    operator = await leading_controller(harness)
    await operator.relist()
    errors["default"] = errors[None] = KubernetesError("forbidden", status=403)
    await operator.relist()
    assert await operator.leadership.sync_lease("default") is None, "the Lease is not requested again"
    assert (operator.worlds, operator.leadership.held, operator.liveness_error()) == (0, 0, None)


async def test_the_operator_is_not_ready_while_it_can_list_no_namespace() -> None:
    harness = Harness()
    fail_requests(harness, {"alpha": KubernetesError("worlds is forbidden", status=403)})
    operator = create_controller(harness, namespaces=("alpha",))
    await operator.relist("alpha")
    assert "worlds is forbidden" in str(operator.readiness_error())


async def test_a_watch_that_misses_changes_is_restarted_without_failing_the_liveness_probe() -> None:
    harness = Harness()
    create_world(harness, "alpha", "pond")
    operator = create_controller(harness, namespaces=("alpha", "default"), relist_seconds=0)
    for _ in range(2):
        await operator.relist("alpha")
        await operator.relist("default")
    assert {name: scope.restart_watches.is_set() for name, scope in operator.scopes.items()} == {
        "alpha": True,
        "default": False,
    }
    assert (operator.deaf_kinds, operator.liveness_error()) == ({"World"}, None)


async def test_quick_retry_of_a_list_does_not_mark_a_watch_as_broken() -> None:
    harness = Harness()
    create_world(harness, "default", "aurora")
    operator = Controller(harness.context, clock=lambda: 0.0)
    for _ in range(3):
        await operator.relist()
    assert not operator.deaf_kinds


def test_a_malformed_annotation_does_not_hide_an_object_from_the_watch() -> None:
    body = kopf.Body({"metadata": {"annotations": {"agentworld.dev/last-handled-configuration": "{"}}})
    assert watch_settings().persistence.diffbase_storage.fetch(body=body) is None


async def test_hanging_worlds_do_not_occupy_all_workers(reconciled: list[str]) -> None:
    harness = Harness()
    for number in range(8):
        create_world(harness, "alpha", f"hangs-{number}")
    create_world(harness, "alpha", "neighbour")
    operator = create_controller(harness, detach_seconds=0.01)
    async with started(operator):
        await eventually(lambda: "neighbour" in reconciled, what="the World behind the hanging ones")


async def test_a_hanging_reconcile_is_cancelled(reconciled: list[str]) -> None:
    harness = Harness()
    create_world(harness, "alpha", "hangs")
    operator = create_controller(harness, reconcile_timeout_seconds=0.01)
    async with started(operator):
        await eventually(lambda: operator.queue.failed > 0, what="the timeout")
    assert "hangs" in reconciled


@pytest.mark.parametrize("failure", ["raises", "hangs"])
async def test_polling_one_world_does_not_stop_the_polling_of_others(
    failure: str, reconciled: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    harness, polled = Harness(), []
    create_world(harness, "alpha", "pond")
    create_world(harness, "default", "aurora")
    operator = create_controller(harness, poll_seconds=0.001)

    async def has_news(context: Any, _outcome: Outcome, **_: Any) -> bool:
        if context is operator._contexts.get(KEY):
            polled.append("pond" in reconciled)
            return False
        if failure == "hangs":
            await asyncio.Event().wait()
        raise TypeError("a node sent a malformed status")

    monkeypatch.setattr(controller, "needs_reconcile", has_news)
    async with started(operator) as task:
        await eventually(lambda: polled.count(True) > 5 or task.done(), what="more polls")
        assert not task.done()


async def test_a_world_that_cannot_be_reconciled_does_not_stay_ready() -> None:
    harness = await running(1)
    operator, find = await leading_controller(harness), harness.kube.find
    resources = [("World", "aurora"), ("Validator", "aurora-0"), ("MembershipKey", "aurora-0")]

    async def find_without_secrets(kind: str, *arguments: Any, **options: Any) -> Any:
        if kind == "Secret":
            raise KubernetesError("secrets is forbidden", status=403)
        return await find(kind, *arguments, **options)

    async def fail_for(seconds: int) -> None:
        for _ in range(seconds // 4):
            harness.now_ms += 4000
            await operator.leadership.sync_lease("default")
            with pytest.raises(KubernetesError, match="secrets is forbidden"):
                await operator._reconcile(KEY)

    harness.kube.find = find_without_secrets
    await fail_for(56)
    assert harness.condition("World", "aurora", "Ready")[0] == "True"
    await fail_for(16)
    assert {harness.condition(*resource, "Ready") for resource in resources} == {("Unknown", "ReconcileFailed")}
    assert "secrets is forbidden" in harness.message("World", "aurora", "Degraded")
    assert (harness.world["phase"], operator.degraded_reasons) == ("Degraded", {"default/aurora": "ReconcileFailed"})
    assert len(harness.events("ReconcileFailed")) == 1
    harness.kube.find = find
    await operator._reconcile(KEY)
    assert {harness.condition(*resource, "Ready")[0] for resource in resources} == {"True"}
    assert operator.degraded_reasons == {}


async def test_rejected_cleanup_of_a_deleted_world_does_not_block_other_worlds() -> None:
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


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["Validator", "MembershipKey", "annotation"])
async def test_a_failure_after_the_status_write_does_not_make_the_status_alternate(refused: str) -> None:
    harness = await running(1)
    operator, patch_status, patch = await leading_controller(harness), harness.kube.patch_status, harness.kube.patch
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

    async def fail(times: int) -> None:
        for _ in range(times):
            harness.now_ms += 4000
            await operator.leadership.sync_lease("default")
            with pytest.raises(KubernetesError, match="denied by a webhook"):
                await operator._reconcile(KEY)

    harness.nodes.unreachable = ["aurora-0"]  # This changes all statuses and the annotation.
    harness.kube.patch_status, harness.kube.patch = refuse_status, refuse_annotation
    await fail(17)
    written.clear()
    await fail(2)
    assert (written, len(harness.events("ReconcileFailed"))) == ([], 1)
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ReconcileFailed")
    harness.nodes.unreachable = []
    harness.kube.patch_status, harness.kube.patch = patch_status, patch
    await operator._reconcile(KEY)
    assert harness.condition("World", "aurora", "Ready")[0] == "True"


async def test_a_timeout_inside_a_reconcile_is_not_blamed_on_its_time_limit() -> None:
    harness = await running(1)
    operator = await leading_controller(harness)
    fail_requests(harness, {"default": TimeoutError("of one request")})
    with pytest.raises(TimeoutError, match="of one request"):
        await operator._reconcile(KEY)


async def test_a_namespace_whose_lease_cannot_be_taken_is_reported() -> None:
    harness = await running(1)
    harness.kube.forbidden, harness.kube.why_forbidden = [f"create Lease {LEASE}"], ": exceeded quota: tight"
    operator = Controller(harness.context, clock=lambda: harness.now_ms / 1000)
    await operator._reconcile(KEY)

    async def fail_for(seconds: int) -> None:
        for _ in range(seconds // 4):
            harness.now_ms += 4000
            with pytest.raises(KubernetesError, match="exceeded quota"):
                await operator.leadership.sync_lease("default")

    await fail_for(56)
    assert (operator.unavailable_namespaces, harness.events("ReconcileFailed")) == ([], [])
    await fail_for(24)
    assert operator.unavailable_namespaces == ["default"]
    (event,) = harness.events("ReconcileFailed")
    assert "exceeded quota" in event
    harness.kube.forbidden = []
    await operator.leadership.sync_lease("default")
    assert operator.unavailable_namespaces == []
