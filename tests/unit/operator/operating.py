"""Run the real controller, with its caches and its leader election, against a ``Harness`` in virtual time."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from agentworld_operator.cache.changes import WorldKey
from agentworld_operator.controller import Controller
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import OWN_KINDS, Query
from agentworld_util.clock import timestamp
from tests.unit.operator.harness import Harness
from tests.waiting import eventually

KEY = WorldKey("default", "aurora")


def create_controller(harness: Harness, **settings: Any) -> Controller:
    """Return a newly started operator for the harness's cluster."""
    context = harness.context.with_empty_caches()
    settings = dataclasses.replace(context.settings, **{"own_name": "aw-1-a", **settings})
    return Controller(harness.kube, dataclasses.replace(context, settings=settings))


@asynccontextmanager
async def operating(
    harness: Harness, *, delivers: Callable[[], bool] = lambda: True, **settings: Any
) -> AsyncIterator[Controller]:
    """Run an operator until the context exits. ``delivers`` decides whether the event of a custom resource arrives."""
    operator, kube = create_controller(harness, **settings), harness.kube

    async def watch_like_kopf(kind: str, namespace: str | None) -> None:
        await operator.caches.has_listed.wait()
        version = ""
        while not version:
            try:
                version = await operator.scopes[namespace].prepare_watch(kind)
            except Exception:  # noqa: BLE001 - like kopf, retry after any failure of the list
                await asyncio.sleep(5)
        async for event, obj in kube.watch(Query(kind, namespace), version, seconds=None):
            if delivers():
                operator.on_event(kind, event, obj)

    watches = [watch_like_kopf(kind, namespace) for kind in OWN_KINDS for namespace in operator.scopes]
    async with _background(operator.run(), *watches):
        yield operator


@asynccontextmanager
async def time_passing(harness: Harness, *, blocks: bool = False) -> AsyncIterator[None]:
    """Advance the harness's clock and its nodes once a second. With ``blocks``, they commit and renew their Lease."""

    async def tick() -> None:
        while True:
            await asyncio.sleep(1)
            harness.now_ms += 1000
            harness.kube.time = timestamp(harness.now_ms)
            if blocks:
                harness.nodes.commit()
                harness.kube.merge("Lease", "aurora-sequencer", {"spec": {"renewTime": timestamp(harness.now_ms)}})
            else:
                harness.nodes.step()

    async with _background(tick()):
        yield


async def reconciled(operator: Controller, worlds: int = 1) -> None:
    """Wait until the operator has reconciled this many Worlds, and has nothing left to do."""
    await eventually(lambda: len(operator.outcomes) == worlds and not operator.queue.depth(), seconds=120, pause=0.1)


async def let_election_lapse(harness: Harness, operator: Controller) -> None:
    """Make the patches fail until the election's Lease is overdue. ``del harness.kube.patch`` ends that."""

    async def overloaded(*_: Any) -> Any:
        raise KubernetesError("too many requests", status=429)

    harness.kube.patch = overloaded
    await eventually(lambda: operator.leadership.election.term is None, pause=1)


@asynccontextmanager
async def _background(*work: Any) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(item) for item in work]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
