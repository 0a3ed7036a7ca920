"""HTTP endpoints of the operator: liveness and readiness probes, and Prometheus metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from aiohttp import web
from prometheus_client import generate_latest
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.metrics_core import Metric

from agentworld_control.conditions import RECONCILE_FAILED, UNKNOWN
from agentworld_control.health import mark_unobserved
from agentworld_operator.controller import Controller
from agentworld_operator.resources.objects import is_deleting
from agentworld_operator.resources.status import conditions_of, milliseconds_of

# The samples of a metric that has labels, as (labels, value) pairs.
Series = list[tuple[dict[str, str], float]]


def _is_leader(controller: Controller) -> bool:
    """Return whether this replica is elected and has tried to list the Worlds of every watched namespace.

    The alerting rules take a World that the leader does not report for deleted, so the lists must come first.
    """
    has_listed = all(scope.kinds or scope.error for scope in controller.scopes.values())
    return controller.leadership.election.term is not None and has_listed and controller.caches.has_listed.is_set()


def _world_conditions(controller: Controller) -> Series:
    """Return a sample for each stored condition of each World, or nothing on a standby.

    A new leader reports all Worlds at once, long before it has reconciled the last one. Until then, a stored status may
    still say Ready for a World that failed together with the previous leader, so its healthy conditions are Unknown.
    """
    if not _is_leader(controller):
        return []
    failing = {name for name, reason in controller.degraded_reasons.items() if reason == RECONCILE_FAILED}
    checked = controller.outcomes.keys() - failing
    series: Series = []
    for name, world in sorted(controller.cached_worlds.items()):
        stored = {} if is_deleting(world) else conditions_of(world)
        unchecked = set() if name in checked else {condition.type for condition in mark_unobserved(stored, "")}
        for kind, row in stored.items():
            status = UNKNOWN if kind in unchecked else str(row.get("status"))
            series.append(({"world": name, "condition": kind, "status": status, "reason": str(row.get("reason"))}, 1))
    return series


def _terminations(controller: Controller) -> Series:
    # Prometheus uses the label "pod" for the operator's own pod.
    return [
        ({"world": world, "world_pod": row["pod"], "reason": row["reason"]}, milliseconds_of(row["time"]) / 1000)
        for world, outcome in sorted(controller.outcomes.items())
        for row in outcome.terminations
    ]


METRICS: dict[str, tuple[str, str, Callable[[Controller], float | Series] | None]] = {
    "agentworld_operator_worlds": (
        "gauge",
        "Number of Worlds that this operator manages",
        lambda controller: len(controller.outcomes),
    ),
    "agentworld_operator_leader": (
        "gauge",
        "1 if this replica is the elected leader and has listed the Worlds, otherwise 0",
        lambda controller: int(_is_leader(controller)),
    ),
    "agentworld_operator_world_condition": (
        "gauge",
        (
            "1 for each condition of each World, by world, condition, status and reason. Only the leader reports it. "
            "A condition that depends on the nodes is Unknown instead of True until this leader has checked them"
        ),
        _world_conditions,
    ),
    "agentworld_operator_degraded": (
        "gauge",
        "1 for each World that is invalid or has the condition Degraded, by world and reason",
        lambda controller: [
            ({"world": world, "reason": reason}, 1) for world, reason in sorted(controller.degraded_reasons.items())
        ],
    ),
    "agentworld_operator_revocations_unconfirmed": (
        "gauge",
        "Number of key revocations that at least one node has not confirmed",
        lambda controller: sum(outcome.unconfirmed for outcome in controller.outcomes.values()),
    ),
    "agentworld_operator_outdated": (
        "gauge",
        "Number of validators and of gateway and observer Deployments that are waiting for a rolling update, by world",
        lambda controller: [
            ({"world": world}, outcome.outdated)
            for world, outcome in sorted(controller.outcomes.items())
            if outcome.outdated
        ],
    ),
    "agentworld_operator_restarts": (
        "gauge",
        "Number of restarts of the nodes in a World's current pods, by world. Absent until the World is reconciled",
        lambda controller: [
            ({"world": world}, outcome.restarts)
            for world, outcome in sorted(controller.outcomes.items())
            if outcome.restarts is not None
        ],
    ),
    "agentworld_operator_termination_timestamp_seconds": (
        "gauge",
        (
            "Time of each entry in status.terminations, in seconds since the Unix epoch, by world, world_pod and "
            "reason (OutOfMemory, NodeExited, PodEvicted or PodDisrupted)"
        ),
        _terminations,
    ),
    "agentworld_operator_events_total": (
        "counter",
        "Kubernetes Events emitted for Worlds, by reason (such as ValidatorReplaced, KeyRotated or KeyRevoked)",
        lambda controller: [({"reason": reason}, count) for reason, count in sorted(controller.event_counts.items())],
    ),
    "agentworld_operator_namespaces": (
        "gauge",
        "Number of namespaces that this operator manages",
        lambda controller: controller.leadership.held,
    ),
    "agentworld_operator_namespaces_left": (
        "gauge",
        "Number of namespaces that this operator watches, but that another operator manages",
        lambda controller: controller.leadership.held_by_others,
    ),
    "agentworld_operator_namespace_unavailable": (
        "gauge",
        "1 for each namespace in which the operator cannot list resources or acquire its Lease, by watched_namespace",
        lambda controller: [({"watched_namespace": namespace}, 1) for namespace in controller.unavailable_namespaces],
    ),
    "agentworld_operator_queue_depth": (
        "gauge",
        "Number of Worlds that are waiting for a reconcile or being reconciled",
        lambda controller: controller.queue.depth(),
    ),
    "agentworld_operator_queue_age_seconds": (
        "gauge",
        "Delay of the most overdue reconcile, in seconds",
        lambda controller: controller.queue.age(),
    ),
    "agentworld_operator_reconciles_total": (
        "counter",
        "Successful reconciles",
        lambda controller: controller.queue.done,
    ),
    "agentworld_operator_reconcile_failures_total": (
        "counter",
        "Failed reconciles",
        lambda controller: controller.queue.failed,
    ),
    "agentworld_operator_watch_events_total": (
        "counter",
        "Watch events received",
        lambda controller: controller.watch_events,
    ),
    "agentworld_operator_deaf_watches": (
        "gauge",
        "Number of resource kinds whose watch has missed changes",
        lambda controller: len(controller.deaf_kinds),
    ),
    "agentworld_operator_node_polls_total": (
        "counter",
        "Polls in which the operator requested the status of all nodes of one World",
        lambda controller: controller.poller.polls,
    ),
    "agentworld_operator_api_requests_total": ("counter", "Requests to the Kubernetes API server, by verb", None),
}
"""The type, help text and reader function of each metric, by metric name.

The API request counter has no reader function, because its values come from the Kubernetes client.
"""


def build_app(controller: Controller, requests: Counter[str]) -> web.Application:
    """Build the HTTP application that serves ``/livez``, ``/readyz`` and ``/metrics``.

    ``/livez`` returns 503 with the reason if the operator needs a restart. ``/readyz`` also returns 503 until the
    operator has listed its resources. ``requests`` counts the API server requests by HTTP method.
    """

    async def livez(_request: web.Request) -> web.Response:
        return _probe_response(controller.liveness_error())

    async def readyz(_request: web.Request) -> web.Response:
        return _probe_response(controller.liveness_error() or controller.readiness_error())

    async def metrics(_request: web.Request) -> web.Response:
        page = generate_latest(OperatorMetrics(controller, requests))
        return web.Response(body=page, headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4})

    app = web.Application()
    app.add_routes([web.get("/livez", livez), web.get("/readyz", readyz), web.get("/metrics", metrics)])
    return app


class OperatorMetrics:
    """Prometheus collector that reads the operator's current metric values on every scrape."""

    def __init__(self, controller: Controller, requests: Counter[str]):
        self._controller = controller
        self._requests = requests

    def collect(self) -> Iterator[Metric]:
        """Yield every metric in ``METRICS`` with its current samples."""
        for name, (kind, help_text, read) in METRICS.items():
            metric = Metric(name.removesuffix("_total"), help_text, kind)
            if read is None:
                for verb, count in sorted(self._requests.items()):
                    metric.add_sample(name, {"verb": verb}, count)
            else:
                reading = read(self._controller)
                series: Series = reading if isinstance(reading, list) else [({}, reading)]
                for labels, value in series:
                    metric.add_sample(name, labels, value)
            yield metric


def _probe_response(problem: str | None) -> web.Response:
    """Return a 503 response with the problem as its text, or a 200 response if there is no problem."""
    return web.Response(text=f"{problem or 'ok'}\n", status=503 if problem else 200)
