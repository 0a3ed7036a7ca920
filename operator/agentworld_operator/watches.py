"""Watch the custom resources with kopf, and forward every event to the controller.

kopf provides only these watches and their authentication. Its change handlers, its state in annotations, its finalizers
and its Events are not used. One kopf instance serves all watched namespaces. It runs in its own thread and event loop,
and is restarted with backoff whenever it exits. Its requests pass through ``watch_requests``, which starts each watch
from the cache's list, and keeps one bad object or kind from stopping the others.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import functools
import itertools
import logging
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any

import aiohttp
import kopf

from agentworld_core.backoff import Backoff
from agentworld_core.manifests.resources import GROUP
from agentworld_operator.controller import Controller
from agentworld_operator.kube import KINDS, OWN_KINDS, WATCH_SILENCE_SECONDS, in_cluster, server_address
from agentworld_operator.watch_requests import PrepareWatch, WatchRequests
from agentworld_util.ca_bundle import apply_trust_policy

log = logging.getLogger(__name__)

MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 1.0, 30.0
"""The backoff before kopf is restarted. The delay doubles with each restart, up to the maximum."""
STOP_SECONDS = 5.0
"""The time for kopf's orderly stop. Its remaining tasks are then cancelled."""

OnEvent = Callable[[str, str, dict[str, Any]], object]
"""Callback for a watch event. It receives the object's kind, the event type (such as ``DELETED``) and the object."""


async def watch_forever(controller: Controller) -> None:
    """Run kopf until cancelled, and restart it whenever it exits, for example because its token was rejected."""
    caches, namespaces = controller.caches, [namespace for namespace in controller.scopes if namespace]
    loop = asyncio.get_running_loop()
    backoff = Backoff(initial=MIN_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)

    def on_event(kind: str, event: str, obj: dict[str, Any]) -> None:
        loop.call_soon_threadsafe(controller.on_event, kind, event, obj)

    async def prepare_watch(kind: str, namespace: str | None) -> str:
        work = controller.scopes[namespace].prepare_watch(kind)
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))

    while True:
        # Wait for a successful list. If the CRDs are not installed when kopf starts, it never watches them.
        await caches.has_listed.wait()
        caches.restart_watches.clear()
        started_at = loop.time()
        # An optional kind that no scope may list is left out, because kopf would request it again and again.
        kinds = [
            kind for kind in OWN_KINDS if not all(scope.rejection_of(kind) for scope in controller.scopes.values())
        ]
        run_kopf = functools.partial(_run_kopf, watch_registry(on_event, prepare_watch, kinds), namespaces)
        try:
            await _run_until_set(caches.restart_watches, _run_in_thread(run_kopf))
        except Exception as error:  # noqa: BLE001 - the watches must restart after any error
            log.warning("the watches of the custom resources failed: %s: %s", type(error).__name__, error)
        if loop.time() - started_at > 2 * MAX_BACKOFF_SECONDS:
            backoff.reset()
        log.info("restarting the watches of the custom resources in %.0f s", backoff.delay)
        await asyncio.sleep(backoff.delay)
        backoff.increase()


async def _run_until_set(event: asyncio.Event, work: Coroutine[Any, Any, None]) -> None:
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


async def _run_kopf(registry: kopf.OperatorRegistry, namespaces: Sequence[str]) -> None:
    """Run kopf on these namespaces, or else on the whole cluster, until the first of its tasks exits.

    ``kopf.operator`` is not used because it would then wait for the remaining tasks, which may never finish.
    """
    tasks = await kopf.spawn_tasks(
        registry=registry,
        settings=watch_settings(),
        standalone=True,
        clusterwide=not namespaces,
        namespaces=namespaces,
    )
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        # These tasks end kopf's workers and close its session. If the workers were cancelled first, it would stay open.
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=STOP_SECONDS)
    for task in done:
        task.result()


async def _run_in_thread(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run a coroutine in a new thread with its own event loop, and cancel all tasks that it leaves behind.

    Cancelling the caller cancels the coroutine and waits for the thread to finish.
    """
    canceller: concurrent.futures.Future[Callable[[], object]] = concurrent.futures.Future()

    async def run() -> None:
        task, loop = asyncio.ensure_future(work()), asyncio.get_running_loop()
        # kopf has already logged the exceptions of its own tasks.
        loop.set_exception_handler(lambda _, context: log.debug("watches: %s", context.get("message")))
        canceller.set_result(lambda: loop.call_soon_threadsafe(task.cancel))
        await asyncio.wait([task])
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            for other in others:
                other.cancel()
            # Some tasks ignore the first cancellation, so cancel them again after a second.
            await asyncio.wait(others, timeout=1)
        if not task.cancelled():
            task.result()

    # The default executor has only a few threads, which the lookup of host names needs.
    executor = concurrent.futures.ThreadPoolExecutor(max_workers=1, thread_name_prefix="watches")
    finished = asyncio.get_running_loop().run_in_executor(executor, asyncio.run, run())
    executor.shutdown(wait=False)
    try:
        await asyncio.shield(finished)
    except asyncio.CancelledError:
        (await asyncio.wrap_future(canceller))()
        await asyncio.wait([finished])
        raise


def watch_registry(
    on_event: OnEvent, prepare_watch: PrepareWatch, own_kinds: Sequence[str] = OWN_KINDS
) -> kopf.OperatorRegistry:
    """Build a kopf registry with a login handler, and one handler per watched kind that calls ``on_event``."""
    registry = kopf.OperatorRegistry()

    def watch(kind: str) -> None:
        group, _, version = KINDS[kind].api_version.rpartition("/")

        @kopf.on.event(group, version, KINDS[kind].plural, registry=registry, id=f"event-{kind}")
        async def forward_event(event: Any, **_: Any) -> None:
            on_event(kind, event["type"], {"kind": kind, **event["object"]})

    for kind in own_kinds:
        watch(kind)

    previous: kopf.ConnectionInfo | None = None

    @kopf.on.login(registry=registry)
    async def login(**arguments: Any) -> kopf.AiohttpSession | None:
        nonlocal previous
        connection = _load_credentials(**arguments)
        # kopf logs in again after each 401. With the same credentials, it would repeat that without a pause.
        if connection is None or connection == previous:
            return None
        previous = connection
        session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=apply_trust_policy(connection.as_ssl_context())),
            headers=connection.as_http_headers(),
            proxy=connection.proxy_url,
            trust_env=connection.trust_env,
            middlewares=[WatchRequests(prepare_watch)],
        )
        return kopf.AiohttpSession(server=connection.server, aiohttp_session=session)

    return registry


def _load_credentials(**arguments: Any) -> kopf.ConnectionInfo | None:
    if in_cluster():
        connection = kopf.login_with_service_account(**arguments)
        # Connect by IP address, like the operator's API client, so that the watches do not depend on DNS.
        return connection and dataclasses.replace(connection, server=server_address())
    return kopf.login_with_kubeconfig(**arguments)


class _NoDiffBase(kopf.DiffBaseStorage):
    """A kopf diff base storage that stores no previous state of objects.

    kopf's default parses an annotation as JSON before every event. If a user put other text there, kopf would drop all
    events of that object.
    """

    def build(self, *, body: kopf.Body, extra_fields: object = None) -> kopf.BodyEssence:  # noqa: ARG002
        """Return no current state. kopf would make a deep copy of the object for every event."""
        return {}

    def fetch(self, *, body: kopf.Body) -> None:
        """Return no previous state."""

    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        """Store nothing."""


class _RetryForever:
    """The delays between the attempts of a request that is forbidden or gets no response.

    kopf stops all its watches when one of them runs out of attempts. A deleted namespace must not stop the others.
    """

    def __iter__(self) -> Iterator[float]:
        return itertools.chain((1, 1, 2, 3), itertools.repeat(5))


def watch_settings() -> kopf.OperatorSettings:
    """Build settings under which kopf only watches, and writes no Events, annotations or finalizers.

    Watch requests have timeouts, so that a connection that silently stops delivering events is reopened.
    """
    settings = kopf.OperatorSettings()
    settings.posting.enabled = False
    settings.persistence.finalizer = f"{GROUP}/unused"
    settings.persistence.progress_storage = kopf.AnnotationsProgressStorage(prefix=GROUP)
    settings.persistence.diffbase_storage = _NoDiffBase()
    settings.watching.server_timeout = 3_600
    settings.watching.inactivity_timeout = WATCH_SILENCE_SECONDS
    # kopf then sends no lists. ``watch_requests`` answers its request for the initial events.
    settings.watching.initial_streaming = True
    # A worker keeps its last event in memory until it ends.
    settings.queueing.idle_timeout = 0.1
    settings.networking.error_backoffs = _RetryForever()
    settings.networking.request_timeout = 20
    # Leave worker_limit unset. kopf starts one worker per changed object, and an object that gets no worker slot
    # delivers no events.
    settings.execution.max_workers = 2
    # After this timeout kopf would kill the whole process, although only one watch thread is stopping.
    settings.process.ultimate_exiting_timeout = None
    # The CRDs exist before the watches start, and the operator has no permission to read them.
    settings.scanning.disabled = True
    return settings
