"""Parsing, updating and watching Kubernetes Lease objects, without a real API server."""

import asyncio
import queue
import threading
from collections.abc import Iterator
from typing import Any, cast
from unittest.mock import Mock

import pykube
import pytest
import requests
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_core.ordering.lease import LeaseWrite, parse_lease_record
from agentworld_node.lease import kubernetes
from agentworld_node.lease.kubernetes import KubernetesLeases, KubernetesLeaseStore, LeaseWatch, lease_body
from tests.waiting import eventually

pytestmark = [pytest.mark.quick, pytest.mark.real_time]

NOW = "2026-01-01T00:00:00.000000Z"


def lease(**spec: Any) -> dict[str, Any]:
    return {
        "metadata": {"name": "l", "resourceVersion": "7", "managedFields": [1], "labels": {"a": "b"}},
        "spec": spec,
    }


@pytest.mark.parametrize(
    ("spec", "holder", "term", "duration_ms"),
    [
        ({}, None, 0, 0),
        ({"holderIdentity": ""}, None, 0, 0),
        ({"holderIdentity": "v0", "leaseTransitions": 0, "leaseDurationSeconds": 15}, "v0", 1, 15_000),
        ({"holderIdentity": "", "leaseTransitions": 4, "leaseDurationSeconds": 1}, None, 5, 1000),
    ],
)
def test_a_lease_object_is_parsed_into_a_record(spec, holder, term, duration_ms):
    record = parse_lease_record(lease(**spec))
    assert (record.holder, record.term, record.duration_ms, record.version) == (holder, term, duration_ms, "7")
    assert parse_lease_record({**lease(), "spec": None}).term == 0


@pytest.mark.parametrize("duration_ms", [1, 999, 1000, 1001, 15_000])
def test_a_written_lease_round_trips_and_its_duration_is_rounded_up(duration_ms):
    wanted = LeaseWrite(holder="v0", term=3, duration_ms=duration_ms, expected_version="9")
    body = lease_body(lease(strategy="kept"), wanted, now=NOW)
    record = parse_lease_record(body)
    assert (record.holder, record.term, record.version) == ("v0", 3, "9")
    assert record.duration_ms >= duration_ms
    assert body["spec"]["strategy"] == "kept"
    assert body["metadata"]["labels"] == {"a": "b"}
    assert "managedFields" not in body["metadata"]


def test_acquire_time_changes_only_with_the_term():
    held = lease(holderIdentity="v0", leaseTransitions=2, acquireTime="before", renewTime="before")
    same = LeaseWrite(holder="v0", term=3, duration_ms=1000, expected_version="7")
    renewed = lease_body(held, same, now=NOW)["spec"]
    assert (renewed["acquireTime"], renewed["renewTime"]) == ("before", NOW)
    other = LeaseWrite(holder="v1", term=4, duration_ms=1000, expected_version="7")
    assert lease_body(held, other, now=NOW)["spec"]["acquireTime"] == NOW
    assert held["spec"]["acquireTime"] == "before", "what was read is not changed"
    released = LeaseWrite(holder=None, term=3, duration_ms=1000, expected_version="7")
    assert lease_body(held, released, now=NOW)["spec"]["holderIdentity"] == ""


async def test_requests_to_the_api_server_ignore_http_proxy(monkeypatch):
    async def answer(request: web.Request) -> web.Response:
        return web.json_response({"type": "ADDED", "object": lease()} if "watch" in request.query else lease())

    app = web.Application()
    app.router.add_get("/{path:.*}", answer)
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    async with TestServer(app) as server:
        config = pykube.KubeConfig.from_url(str(server.make_url("")))
        leases = KubernetesLeases("default", configure=lambda: config)
        assert await asyncio.to_thread(leases.get, "l") == lease()
        assert await asyncio.to_thread(lambda: list(leases.watch("l"))) == [lease()]


class Api:
    """A scripted API server. Each watch yields a given number of events, and then ends or raises an error."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *answers: tuple[int, Exception | None]):
        monkeypatch.setattr(kubernetes, "REQUEST_TIMEOUT_SECONDS", 0.01)
        self._answers = list(answers)
        self.asked = 0
        self.silent = threading.Event()

    def watch(self, name: str) -> Iterator[None]:
        assert name == "l"
        self.asked += 1
        if not self._answers:
            self.silent.wait()
            return
        events, error = self._answers.pop(0)
        yield from [None] * events
        if error is not None:
            raise error


@pytest.mark.parametrize(
    "error", [None, requests.ConnectionError("Read timed out."), pykube.exceptions.HTTPError(410, "too old")]
)
async def test_a_watch_that_ends_is_restarted_without_logging(monkeypatch, caplog, error):
    caplog.set_level("INFO")
    api = Api(monkeypatch, (1, error), (2, error), (1, None))
    watch = LeaseWatch("l", api.watch)
    await eventually(lambda: api.asked == 4, what="the fourth watch")
    await watch.next()
    watch.stop()
    api.silent.set()
    assert caplog.text == ""


@pytest.mark.parametrize(
    "error",
    [
        pykube.exceptions.HTTPError(403, "forbidden"),
        requests.ConnectionError("refused"),
        TypeError("an error body that is a list"),
        AttributeError("a line that is no object"),
        NotImplementedError("a way to authenticate that pykube does not know"),
    ],
)
async def test_a_failing_watch_is_retried_and_logged_once_per_outage(monkeypatch, caplog, error):
    caplog.set_level("INFO")
    api = Api(monkeypatch, (0, error), (0, error), (1, None), (0, error))
    watch = LeaseWatch("l", api.watch)
    await watch.next()
    await eventually(lambda: api.asked == 5, what="the fifth watch")
    watch.stop()
    api.silent.set()
    assert [record.args[:2] for record in caplog.records if record.name.endswith("lease.kubernetes")] == [
        ("l", error)
    ] * 2


@pytest.mark.slow
async def test_a_stopped_watch_neither_notifies_nor_logs(caplog):
    caplog.set_level("INFO")
    more = threading.Event()
    ended = threading.Event()

    def watch(_name: str) -> Iterator[None]:
        try:
            yield
            more.wait()
            yield
            raise requests.ConnectionError("Read timed out.")
        finally:
            ended.set()

    following = LeaseWatch("l", watch)
    await following.next()
    following.stop()
    more.set()
    await eventually(ended.is_set, what="the end of the thread's watch")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await following.next()
    assert caplog.text == ""


class ScriptedLeases:
    """A client whose reads return version 7, and whose watch yields the queued events. An exception ends it."""

    def __init__(self) -> None:
        self.events: queue.Queue[dict[str, Any] | Exception | None] = queue.Queue()

    def get(self, _name: str) -> dict[str, Any]:
        return lease()

    def watch(self, _name: str) -> Iterator[dict[str, Any] | None]:
        while not isinstance(event := self.events.get(), Exception):
            yield event
        raise event


async def test_a_watched_record_is_used_only_while_the_watch_runs_and_does_not_lag():
    leases = ScriptedLeases()
    store = KubernetesLeaseStore(cast("KubernetesLeases", leases), "l")

    async def watched_after(version: str | None) -> str | None:
        leases.events.put(None if version is None else {"metadata": {"resourceVersion": version}})
        await store.changed()
        record = store.watched()
        return None if record is None else record.version

    await store.read()
    for version, expected in [("6", None), ("7", "7"), ("10", "10"), ("opaque", None), (None, None), ("11", "11")]:
        assert await watched_after(version) == expected
    leases.events.put(requests.ConnectionError("closed"))
    await eventually(lambda: store.watched() is None, what="the end of the watch")
    waiting = asyncio.create_task(store.changed())
    await asyncio.sleep(0)
    waiting.cancel()  # this stops the thread
    await asyncio.wait([waiting])


async def test_credentials_are_read_again_after_five_minutes(monkeypatch):
    async def answer(_request: web.Request) -> web.Response:
        return web.json_response(lease())

    def read_repeatedly() -> None:
        leases = KubernetesLeases("default", configure=configure)
        for seconds, loads in ((0, 1), (299, 1), (301, 2)):
            clock.monotonic.return_value = seconds
            assert (leases.get("l"), configure.call_count) == (lease(), loads)

    app, clock = web.Application(), Mock()
    app.router.add_get("/{path:.*}", answer)
    monkeypatch.setattr(kubernetes, "time", clock)
    async with TestServer(app) as server:
        configure = Mock(return_value=pykube.KubeConfig.from_url(str(server.make_url(""))))
        await asyncio.to_thread(read_repeatedly)
