"""HTTP endpoints of the operator: liveness and readiness probes, and Prometheus metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from aiohttp import web
from prometheus_client import generate_latest
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.metrics_core import Metric

from agentworld_operator.controller import Controller

# The samples of a metric that has labels, as (labels, value) pairs.
Series = list[tuple[dict[str, str], float]]

METRICS: dict[str, tuple[str, str, Callable[[Controller], float | Series] | None]] = {
    "agentworld_operator_worlds": (
        "gauge",
        "Number of Worlds that this operator manages",
        lambda controller: len(controller.outcomes),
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
