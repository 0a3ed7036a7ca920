"""Operator process: settings, kopf watches, probes and metrics.

kopf gives watches and authentication. Nothing of its change handlers, its state in annotations, its finalizers or its
own events is used, and it is begun again whenever it ends.
"""

from __future__ import annotations

import argparse
import asyncio
import concurrent.futures
import dataclasses
import functools
import logging
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from importlib import metadata
from typing import Any

import aiohttp
import kopf
from aiohttp import web
from prometheus_client import generate_latest
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.metrics_core import Metric

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.resources import GROUP
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_core.terminal import visible
from agentworld_operator.controller import Controller, Scope
from agentworld_operator.errors import KubernetesError
from agentworld_operator.fence import fence_requests
from agentworld_operator.kube import KINDS, OWN_KINDS, connect, in_cluster, server_address
from agentworld_operator.reconcile.context import Context, node_client
from agentworld_operator.settings import Settings, settings_from

log = logging.getLogger(__name__)

FAILED, USAGE = 1, 2
FIRST_PAUSE, LONGEST_PAUSE = 1.0, 30.0
"""Seconds before watches that have ended begin again; each time twice as long."""

OnEvent = Callable[[str, str, dict[str, Any]], object]
"""Takes in one event: the kind, what happened, and the object."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs one subcommand and exits with its code."""
    given = _parser().parse_args(arguments)
    try:
        settings = settings_from(os.environ)
    except AgentWorldError as error:
        sys.stderr.write(f"error: {visible(str(error))}\n")
        sys.exit(USAGE)
    handler = logging.StreamHandler()
    handler.setFormatter(_LogFormatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s"))
    handler.addFilter(_in_a_sentence)
    logging.basicConfig(level=settings.log_level.upper(), handlers=[handler])
    # One line for every event that is handed on says nothing.
    logging.getLogger("kopf.objects").setLevel(logging.WARNING)
    # It warns that it does not listen to signals: we do.
    logging.getLogger("kopf._core.reactor.running").setLevel(logging.ERROR)
    try:
        sys.exit(asyncio.run(_until_told(_check(settings) if given.command == "check" else _run(settings))))
    except AgentWorldError as error:
        sys.stderr.write(f"error: {visible(str(error))}\n")
        sys.exit(FAILED)


class _LogFormatter(logging.Formatter):
    """Writes out the control characters of what nodes and the API server say."""

    def format(self, record: logging.LogRecord) -> str:
        """Returns the lines of a record."""
        return visible(super().format(record))


def _in_a_sentence(record: logging.LogRecord) -> bool:
    """Takes the traceback from what kopf says of every trouble of the API server; its sentence is enough."""
    if record.name.startswith("kopf"):
        record.exc_info = None
    return True


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="agentworld-operator",
        description="Looks after World, Validator and MembershipKey resources.",
        epilog="Environment: POD_NAMESPACE, WATCH_NAMESPACES (commas; empty: all), NODE_IMAGE, NODE_IMAGE_PULL_POLICY,"
        " NODE_USER_ID (10001; any: the cluster chooses),"
        " API_SERVER_PORTS (443,6443) and NODE_READERS (a JSON list of peers) for NetworkPolicies,"
        " LOG_LEVEL, HTTP_PORT (8080), WORKERS (4), KUBECONFIG outside of a pod."
        " Exit codes: 0 ended as asked, 1 failed, 2 wrong usage.",
    )
    parser.add_argument("--version", action="version", version=metadata.version("agent-world"))
    parser.add_argument(
        "command",
        nargs="?",
        choices=("run", "check"),
        default="run",
        help="run (the default), or check that the API server knows our resources and lets us read them",
    )
    return parser


async def _until_told(work: Coroutine[Any, Any, int]) -> int:
    """Does the work, and ends it in order at SIGTERM or SIGINT, however far it is; returns the exit code."""
    task = asyncio.ensure_future(work)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        log.info("ended as asked")
        return 0


async def _check(settings: Settings) -> int:
    """Says for each kind and namespace whether it can be read; 0 when all can."""
    kube = await connect()
    failures = 0
    try:
        for kind in OWN_KINDS:
            for namespace in settings.namespaces or (None,):
                where = f"in namespace {namespace}" if namespace else "in all namespaces"
                try:
                    found = await kube.find(kind, namespace)
                except KubernetesError as error:
                    failures += 1
                    _say(f"{kind}: cannot be read {where}: {_advice(error)}")
                else:
                    _say(f"{kind}: {len(found)} {where}")
    finally:
        await kube.close()
    _say("ok" if not failures else f"{failures} of the checks failed")
    return FAILED if failures else 0


def _say(text: str) -> None:
    sys.stdout.write(f"{visible(text)}\n")


def _advice(error: KubernetesError) -> str:
    if error.status == 404:
        return "the API server does not know it; install the custom resource definitions (crds.enabled of the chart)"
    if error.status in (401, 403):
        return f"{error.message}; see rbac.create and watchNamespaces of the chart"
    return error.message


async def _run(settings: Settings) -> int:
    """Works until cancelled."""
    kube = await connect()
    try:
        # With a shared limit, one World's unreachable nodes could take all connections, and the nodes of other Worlds
        # would time out. The number of pods bounds the connections.
        connector = aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(connector=connector, trace_configs=[fence_requests()]) as session:
            context = Context(kube=kube, nodes=functools.partial(node_client, session), settings=settings)
            await _serve(Controller(context), kube.requests, settings)
    finally:
        await kube.close()
    return 0


async def _serve(controller: Controller, requests: Counter[str], settings: Settings) -> None:
    """Runs watches, workers and the HTTP server side by side; the end of one ends all."""
    app = build_app(controller, requests)
    # The library would keep the connection of a client that has gone quiet for an hour.
    runner = web.AppRunner(app, access_log=None, keepalive_timeout=75)
    await runner.setup()
    try:
        await web.TCPSite(runner, port=settings.http_port).start()
    except OSError as error:
        says = f"cannot be listened on: {error.strerror}"
        raise InvalidField(says, field="HTTP_PORT", value=settings.http_port, remedy="use another port") from error
    tasks = [
        *(asyncio.create_task(_watch(controller, scope), name="watches") for scope in controller.scopes.values()),
        asyncio.create_task(controller.run(), name="controller"),
    ]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await runner.cleanup()


async def _watch(controller: Controller, scope: Scope) -> None:
    """Run kopf for one scope until cancelled, and restart it whenever it ends.

    kopf ends all its watches when one of them fails, for example with a lasting error of the API server or a rejected
    token. Each watched namespace therefore has its own kopf.
    """
    loop = asyncio.get_running_loop()
    pause = FIRST_PAUSE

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
            pause = FIRST_PAUSE
        log.info("the watches of %s begin again in %.0f s", scope, pause)
        await asyncio.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE)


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


# Probes and metrics.

Series = list[tuple[dict[str, str], float]]

METRICS: dict[str, tuple[str, str, Callable[[Controller], float | Series] | None]] = {
    "agentworld_operator_worlds": ("gauge", "Worlds that this operator manages", lambda it: it.worlds),
    "agentworld_operator_degraded": (
        "gauge",
        "1 for each World that is invalid or has the condition Degraded, by world and reason",
        lambda it: [({"world": world, "reason": reason}, 1) for world, reason in sorted(it.troubles.items())],
    ),
    "agentworld_operator_revocations_unconfirmed": (
        "gauge",
        "Revoked keys that some node has not confirmed",
        lambda it: it.unconfirmed,
    ),
    "agentworld_operator_outdated": (
        "gauge",
        "Validators, and Deployments of gateways and observers, that have yet to follow a change, by world",
        lambda it: [({"world": world}, count) for world, count in sorted(it.outdated.items())],
    ),
    "agentworld_operator_events_total": (
        "counter",
        "Events of Worlds, by reason: ValidatorReplaced, KeyRotated, KeyRevoked and others",
        lambda it: [({"reason": reason}, count) for reason, count in sorted(it.happened.items())],
    ),
    "agentworld_operator_namespaces": ("gauge", "Namespaces that this operator manages", lambda it: it.leadership.held),
    "agentworld_operator_namespaces_left": (
        "gauge",
        "Namespaces that another operator manages although this one watches them too",
        lambda it: it.leadership.left,
    ),
    "agentworld_operator_namespace_unavailable": (
        "gauge",
        "1 for each namespace that the operator cannot list or take the Lease of, by watched_namespace",
        lambda it: [({"watched_namespace": namespace}, 1) for namespace in it.unavailable_namespaces],
    ),
    "agentworld_operator_queue_depth": (
        "gauge",
        "Worlds that wait for a reconcile or are in one",
        lambda it: it.queue.depth(),
    ),
    "agentworld_operator_queue_age_seconds": (
        "gauge",
        "Delay of the reconcile that is most overdue",
        lambda it: it.queue.age(),
    ),
    "agentworld_operator_reconciles_total": ("counter", "Reconciles that succeeded", lambda it: it.queue.done),
    "agentworld_operator_reconcile_failures_total": ("counter", "Reconciles that failed", lambda it: it.queue.failed),
    "agentworld_operator_watch_events_total": ("counter", "Watch events received", lambda it: it.watch_events),
    "agentworld_operator_deaf_watches": (
        "gauge",
        "Kinds of resources whose watch has missed changes",
        lambda it: len(it.deaf_kinds),
    ),
    "agentworld_operator_node_polls_total": (
        "counter",
        "Rounds in which all nodes were asked for their status",
        lambda it: it.polls,
    ),
    "agentworld_operator_api_requests_total": ("counter", "Requests to the API server, by verb", None),
}
"""Type, help text and source of every metric; the one without a source is counted by the client of the API server."""


def build_app(controller: Controller, requests: Counter[str]) -> web.Application:
    """Returns the application that serves probes and metrics.

    ``/livez`` answers 503 with the reason when only a restart helps, ``/readyz`` until the operator does its work.
    """

    async def livez(_request: web.Request) -> web.Response:
        return _verdict(controller.failure())

    async def readyz(_request: web.Request) -> web.Response:
        return _verdict(controller.failure() or controller.not_ready())

    async def metrics(_request: web.Request) -> web.Response:
        page = generate_latest(OperatorMetrics(controller, requests))
        return web.Response(body=page, headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4})

    app = web.Application()
    app.add_routes([web.get("/livez", livez), web.get("/readyz", readyz), web.get("/metrics", metrics)])
    return app


class OperatorMetrics:
    """Prometheus collector of the operator, which reads everything when it is scraped."""

    def __init__(self, controller: Controller, requests: Counter[str]):
        self._controller = controller
        self._requests = requests

    def collect(self) -> Iterator[Metric]:
        """Yields every metric, in the order of the table."""
        for name, (kind, text, read) in METRICS.items():
            metric = Metric(name.removesuffix("_total"), text, kind)
            if read is None:
                for verb, count in sorted(self._requests.items()):
                    metric.add_sample(name, {"verb": verb}, count)
            else:
                found = read(self._controller)
                for labels, value in found if isinstance(found, list) else [({}, found)]:
                    metric.add_sample(name, labels, value)
            yield metric


def _verdict(problem: str | None) -> web.Response:
    return web.Response(text=f"{problem or 'ok'}\n", status=503 if problem else 200)
