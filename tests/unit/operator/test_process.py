"""Tests of the operator process: settings, controller loop, probes, metrics, watches and command line."""

import asyncio
import gc
from collections import Counter
from unittest.mock import AsyncMock, Mock

import kopf
import pytest
from aiohttp.test_utils import TestClient, TestServer
from kubernetes.aio.client import Configuration

from agentworld_control.operator_lease import LEASE
from agentworld_core.errors import InvalidField
from agentworld_operator import app
from agentworld_operator.controller import Controller
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import OWN_KINDS, create_api
from agentworld_operator.monitoring import build_app
from agentworld_operator.plan.pods import Image
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.settings import Settings, settings_from
from agentworld_operator.watches import watch_registry, watch_settings
from tests.kube_server import KubeServer, write_kubeconfig
from tests.scraping import scraped
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.fake_kube import FakeKube
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import KEY, create_controller, operating, reconciled, time_passing
from tests.waiting import eventually

pytestmark = pytest.mark.quick


def test_settings_are_read_from_the_environment_and_have_defaults():
    assert settings_from({}) == Settings()
    settings = settings_from(
        {
            "WATCH_NAMESPACES": "a, b,,a",
            "POD_NAMESPACE": "system",
            "NODE_IMAGE": "n:1",
            "NODE_IMAGE_PULL_POLICY": "Never",
            "NODE_USER_ID": "any",
            "LOG_LEVEL": "DEBUG",
            "HTTP_PORT": "9000",
            "API_SERVER_PORTS": "8443, 16443",
            "NODE_READERS": '[{"podSelector": {}}]',
        }
    )
    assert settings.namespaces == ("a", "b")
    assert (settings.own_namespace, settings.image) == (
        "system",
        Image(reference="n:1", pull_policy="Never", user_id=None),
    )
    assert (settings.log_level, settings.http_port) == ("debug", 9000)
    assert (settings.api_server_ports, settings.node_readers) == ((8443, 16443), ({"podSelector": {}},))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("WATCH_NAMESPACES", "Not A Name"),
        ("LOG_LEVEL", "loud"),
        ("HTTP_PORT", "70000"),
        ("WORKERS", "none"),
        ("NODE_USER_ID", "0"),
        ("API_SERVER_PORTS", "https"),
        ("NODE_READERS", "{}"),
        ("LEASE_NAME", "Not A Name"),
    ],
)
def test_invalid_environment_variable_is_named_in_the_error(name, value):
    with pytest.raises(InvalidField) as caught:
        settings_from({name: value})
    assert caught.value.field == name


async def test_controller_brings_a_world_to_ready_from_watch_events_and_node_polls():
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 1})
    async with operating(harness, relist_seconds=3600) as operator, time_passing(harness):
        await eventually(lambda: harness.world.get("phase") == "Ready", pause=1)
        assert ([*operator.outcomes], operator.liveness_error()) == (["default/aurora"], None)


@pytest.mark.slow
@pytest.mark.real_time  # kopf runs in a thread
async def test_the_operator_notices_a_new_world_through_its_watches(tmp_path, monkeypatch):
    api = KubeServer(FakeKube())
    async with TestServer(api.app()) as server:
        url = str(server.make_url("")).rstrip("/")
        monkeypatch.setenv("KUBECONFIG", str(write_kubeconfig(url, tmp_path)))
        kube, settings = create_api(Configuration(host=url)), Settings(http_port=0)
        controller = Controller(kube, Context(kube=kube, nodes=Mock(), settings=settings))
        serving = asyncio.create_task(app._serve(controller, kube.requests, settings))
        try:
            await eventually(lambda: api.watches == len(OWN_KINDS), "the watches")
            api.kube.put(manifest("World", "aurora", {"paused": True}))
            await eventually(lambda: api.kube.read("World", "aurora").get("status"), "the status")
            for number in range(30):
                api.kube.put(manifest("World", f"late-{number}", {"paused": True}))
            await asyncio.sleep(0.003)  # kopf is now starting a worker for each
        finally:
            serving.cancel()
            await asyncio.wait([serving])
            await kube.close()
            await asyncio.sleep(0.05)  # the server would not close a connection that it is still accepting
    del serving, controller
    gc.collect()  # an unclosed session or an abandoned worker warns now, which fails the test


async def test_world_deleted_during_a_poll_is_skipped():
    harness = await running(1)
    async with operating(harness) as operator:
        await reconciled(operator)
        harness.nodes.commit()
        harness.kube.remove("World", "aurora")
        await operator.poller.poll(KEY)
        await reconciled(operator, 0)
        await operator.poller.poll(KEY)
        assert (operator.queue.failed, operator.poller.polls) == (0, 1)


async def test_controller_keeps_no_state_of_a_deleted_world():
    harness = await running(1, trust={"caBundle": {"configMapKeyRef": {"name": "ca"}}})
    async with operating(harness) as operator:
        await reconciled(operator)
        assert operator.caches.references._entries
        harness.kube.remove("World", "aurora")
        await asyncio.sleep(5)
        assert (operator._managed, operator._known, operator.leadership._claims) == ({}, {}, {})
        assert not operator.caches.references._entries
        assert harness.kube.read("Lease", LEASE)["spec"]["holderIdentity"] == ""


async def test_relist_queues_worlds_that_no_watch_event_announced():
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 1})
    harness.apply("Validator", "lost", world="elsewhere")
    operator = create_controller(harness)
    assert operator.readiness_error() is not None
    await operator.scopes[None].relist()
    await operator.scopes[None].stop_informers()
    assert (operator.readiness_error(), operator.queue.depth()) == (None, 2)


async def test_events_of_unwatched_namespaces_are_ignored():
    harness = Harness()
    harness.apply("World", "aurora")
    operator = create_controller(harness, namespaces=("mine",))
    operator.on_event("World", "ADDED", harness.kube.read("World", "aurora"))
    assert operator.queue.depth() == 0


async def test_probes_and_metrics_reflect_the_controller_state(monkeypatch, text_snapshot):
    driver = create_controller(Harness())
    requests = Counter({"GET": 7, "PATCH": 2})
    driver.scopes[None].watch_events = 12345678
    driver._context.event_counts["KeyRotated"] = 3
    outcome = Outcome(degraded_reason="RevocationStalled", unconfirmed=2, outdated=3)
    monkeypatch.setattr(Controller, "outcomes", {"agents/aurora": outcome})
    async with TestClient(TestServer(build_app(driver, requests))) as http:
        assert (await http.get("/livez")).status == 200
        answer = await http.get("/readyz")
        assert answer.status == 503
        assert await answer.text() == text_snapshot
        await driver.scopes[None].relist()
        assert (await http.get("/readyz")).status == 200
        driver.scopes[None].missed.deaf = ("World",)
        text = await (await http.get("/metrics")).text()
        monkeypatch.setattr(driver.queue, "stalled", lambda: 181)
        answer = await http.get("/livez")
        assert (answer.status, "181 s" in await answer.text()) == (503, True)
    types, values = scraped(text)
    gauges = (
        "worlds",
        "leader",
        "world_condition",
        "degraded",
        "revocations_unconfirmed",
        "outdated",
        "namespaces",
        "namespaces_left",
        "namespace_unavailable",
        "queue_depth",
        "queue_age_seconds",
        "deaf_watches",
        "restarts",
        "termination_timestamp_seconds",
    )
    counters = (
        "events_total",
        "reconciles_total",
        "reconcile_failures_total",
        "watch_events_total",
        "node_polls_total",
        "api_requests_total",
    )
    assert types == {f"agentworld_operator_{name}": "gauge" for name in gauges} | {
        f"agentworld_operator_{name}": "counter" for name in counters
    }
    labelled = (
        "api_requests_total",
        "degraded",
        "events_total",
        "outdated",
        "namespace_unavailable",
        "restarts",
        "termination_timestamp_seconds",
        "world_condition",
    )
    by_label = {f"agentworld_operator_{name}" for name in labelled}
    assert values == dict.fromkeys(types.keys() - by_label, 0) | {
        "agentworld_operator_worlds": 1,
        "agentworld_operator_revocations_unconfirmed": 2,
        'agentworld_operator_degraded{reason="RevocationStalled",world="agents/aurora"}': 1,
        'agentworld_operator_outdated{world="agents/aurora"}': 3,
        'agentworld_operator_events_total{reason="KeyRotated"}': 3,
        'agentworld_operator_api_requests_total{verb="GET"}': 7,
        'agentworld_operator_api_requests_total{verb="PATCH"}': 2,
        "agentworld_operator_deaf_watches": 1,
        "agentworld_operator_watch_events_total": 12345678,
    }


def test_kopf_is_used_only_for_watching():
    registry = watch_registry(create_controller(Harness()).on_event, AsyncMock())
    assert len(list(registry._watching.get_all_handlers())) == 5
    assert not list(registry._changing.get_all_handlers())
    assert not list(registry._spawning.get_all_handlers())
    settings = watch_settings()
    assert isinstance(settings, kopf.OperatorSettings)
    assert settings.posting.enabled is False
    assert settings.persistence.finalizer.startswith("agentworld.dev/")
    assert settings.queueing.worker_limit is None, "there is a worker for each object; one more would hear nothing"


class FakeApi:
    """A fake API client that raises the given error for a kind, and lists no objects otherwise."""

    def __init__(self, errors: dict[str, KubernetesError]):
        self._errors = errors

    async def find(self, kind: str, _namespace: str | None) -> list[object]:
        if kind in self._errors:
            raise self._errors[kind]
        return []

    async def close(self) -> None:
        return None


@pytest.mark.parametrize(
    ("errors", "code", "says"),
    [
        ({}, 0, "ok"),
        ({"World": KubernetesError("x", status=404)}, 1, "crds.enabled"),
        ({"Validator": KubernetesError("forbidden", status=403)}, 1, "rbac.create"),
    ],
)
def test_check_command_reports_missing_crds_and_permissions(errors, code, says, monkeypatch, capsys):
    async def connect() -> FakeApi:
        return FakeApi(errors)

    monkeypatch.setattr(app, "connect", connect)
    with pytest.raises(SystemExit) as caught:
        app.main(["check"])
    assert caught.value.code == code
    assert says in capsys.readouterr().out


def test_invalid_settings_and_missing_credentials_exit_with_an_error_message(monkeypatch, capsys):
    monkeypatch.setenv("LOG_LEVEL", "loud")
    with pytest.raises(SystemExit) as caught:
        app.main([])
    assert (caught.value.code, "LOG_LEVEL" in capsys.readouterr().err) == (2, True)
    monkeypatch.setenv("LOG_LEVEL", "error")
    # The library read KUBECONFIG at import time. Override the path so that the test cannot reach the developer's
    # cluster.
    monkeypatch.setattr("kubernetes.aio.config.kube_config.KUBE_CONFIG_DEFAULT_LOCATION", "/nonexistent")
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(SystemExit) as caught:
        app.main(["check"])
    assert (caught.value.code, "KUBECONFIG" in capsys.readouterr().err) == (1, True)
