"""Watch the API server with kopf, and forward every event to the controller.

kopf provides only the watches and authentication. Its change handlers, its state in annotations, its finalizers and its
Events are not used. Each scope (a watched namespace, or the whole cluster) has its own kopf instance, which runs in its
own thread and event loop and is restarted with backoff whenever it exits.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import functools
import logging
from collections.abc import Callable, Coroutine
from typing import Any

import kopf

from agentworld_core.backoff import Backoff
from agentworld_core.manifests.resources import GROUP
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_operator.controller import Controller, Scope
from agentworld_operator.kube import KINDS, OWN_KINDS, in_cluster, server_address

log = logging.getLogger(__name__)

FIRST_PAUSE, LONGEST_PAUSE = 1.0, 30.0
"""Seconds before watches that have ended begin again; each time twice as long."""

OnEvent = Callable[[str, str, dict[str, Any]], object]
"""Takes in one event: the kind, what happened, and the object."""


async def watch_forever(controller: Controller, scope: Scope) -> None:
    """Run kopf for one scope until cancelled, and restart it whenever it ends.

    kopf ends all its watches when one of them fails, for example with a lasting error of the API server or a rejected
    token. Each watched namespace therefore has its own kopf.
    """
    loop = asyncio.get_running_loop()
    backoff = Backoff(initial=FIRST_PAUSE, maximum=LONGEST_PAUSE)

    def on_event(kind: str, event: str, obj: dict[str, Any]) -> None:
        loop.call_soon_threadsafe(controller.on_event, kind, event, obj)

    while True:
        # Watches on kinds that the API server does not know yet would never begin.
        await scope.readable.wait()
        scope.restart_watches.clear()
        began = loop.time()
        try:
            await _until_set(scope.restart_watches, _in_thread(functools.partial(_kopf, on_event, scope.namespace)))
        except Exception as error:  # noqa: BLE001 - whatever ended the watches, they have to begin again
            log.warning("the watches of %s have ended: %s: %s", scope, type(error).__name__, error)
        if loop.time() - began > 2 * LONGEST_PAUSE:
            backoff.reset()
        log.info("the watches of %s begin again in %.0f s", scope, backoff.delay)
        await asyncio.sleep(backoff.delay)
        backoff.increase()


async def _until_set(event: asyncio.Event, work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine, and cancel it when the event is set."""
    task, waiter = asyncio.create_task(work), asyncio.create_task(event.wait())
    try:
        await asyncio.wait([task, waiter], return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiter.cancel()
        task.cancel()
        await asyncio.wait([task, waiter])
    if not task.cancelled():
        task.result()


async def _kopf(on_event: OnEvent, namespace: str | None) -> None:
    """Runs kopf until its first task ends; ``kopf.operator`` would then wait for the others, which may be for ever."""
    tasks = await kopf.spawn_tasks(
        registry=watch_registry(on_event),
        settings=watch_settings(),
        standalone=True,
        clusterwide=namespace is None,
        namespaces=[namespace] if namespace else [],
    )
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()


async def _in_thread(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Runs a coroutine in a thread and an event loop of its own, at whose end no task of it is left."""
    begun: concurrent.futures.Future[Callable[[], object]] = concurrent.futures.Future()

    async def run() -> None:
        task, loop = asyncio.ensure_future(work()), asyncio.get_running_loop()
        # What kopf's own tasks end with it has logged.
        loop.set_exception_handler(lambda _, context: log.debug("watches: %s", context.get("message")))
        begun.set_result(lambda: loop.call_soon_threadsafe(task.cancel))
        await asyncio.wait([task])
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            for other in others:
                other.cancel()
            # Some go on after they were cancelled once.
            await asyncio.wait(others, timeout=1)
        if not task.cancelled():
            task.result()

    # The default executor has only a few threads, and there is one kopf for each watched namespace.
    executor = concurrent.futures.ThreadPoolExecutor(max_workers=1, thread_name_prefix="watches")
    ended = asyncio.get_running_loop().run_in_executor(executor, asyncio.run, run())
    executor.shutdown(wait=False)
    try:
        await asyncio.shield(ended)
    except asyncio.CancelledError:
        (await asyncio.wrap_future(begun))()
        await asyncio.wait([ended])
        raise


WATCHED_CHILDREN = ("Pod", "Lease", "Secret", "ConfigMap", "Deployment", "Service", "PersistentVolumeClaim")
"""What is made for a world and matters at once when it changes or is gone; all else waits for the next look."""


def watch_registry(on_event: OnEvent) -> kopf.OperatorRegistry:
    """Returns kopf's registry with one handler a kind, which only hands the event on."""
    registry = kopf.OperatorRegistry()

    def watch(kind: str, **filters: Any) -> None:
        group, _, version = KINDS[kind].api_version.rpartition("/")

        @kopf.on.event(group, version, KINDS[kind].plural, registry=registry, id=f"event-{kind}", **filters)
        async def hand_on(event: Any, **_: Any) -> None:
            on_event(kind, str(event.get("type") or ""), {"kind": kind, **event["object"]})

    for kind in OWN_KINDS:
        watch(kind)
    for kind in WATCHED_CHILDREN:
        watch(kind, labels={WORLD_LABEL: kopf.PRESENT})

    @kopf.on.login(registry=registry)
    def login(**arguments: Any) -> kopf.ConnectionInfo | None:
        if in_cluster():
            found = kopf.login_with_service_account(**arguments)
            # By its address, as everything else reaches it: the watches must not need names to work.
            return found and dataclasses.replace(found, server=server_address())
        return kopf.login_with_kubeconfig(**arguments)

    return registry


class _NoDiffBase(kopf.DiffBaseStorage):
    """Stores no previous state of objects.

    kopf's default parses an annotation as JSON before every event. If a user put other text there, kopf would drop all
    events of that object.
    """

    def fetch(self, *, body: kopf.Body) -> None:
        """Return no previous state."""

    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        """Store nothing."""


def watch_settings() -> kopf.OperatorSettings:
    """Returns kopf's settings: no events, annotations and finalizers of its own; watches that do not stay deaf."""
    settings = kopf.OperatorSettings()
    settings.posting.enabled = False
    settings.persistence.finalizer = f"{GROUP}/unused"
    settings.persistence.progress_storage = kopf.AnnotationsProgressStorage(prefix=GROUP)
    settings.persistence.diffbase_storage = _NoDiffBase()
    settings.watching.server_timeout = 600
    settings.watching.client_timeout = 660
    settings.networking.request_timeout = 20
    # No worker_limit: there is a worker for each object that changes, and one that finds no place tells nothing.
    settings.execution.max_workers = 2
    # It would kill the whole process, whose end is not the thread's matter.
    settings.process.ultimate_exiting_timeout = None
    # Our kinds are there before the watches begin, and we have no right to read the definitions.
    settings.scanning.disabled = True
    for kind in WATCHED_CHILDREN:
        settings.watching.label_selectors[KINDS[kind].plural] = WORLD_LABEL
    return settings
