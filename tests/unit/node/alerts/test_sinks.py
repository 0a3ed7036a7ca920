"""Alert sinks: request formats, secrets, proxies, and the handling of error responses."""

import asyncio
import dataclasses
import hmac
import json
import logging
import re
import socket
from email.utils import formatdate
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.alerts.rules import Alert
from agentworld_core.manifests.delivery_spec import DeliverySpec, LocalSink, SecretEntry, SinkSpec, WebSink
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_node.alerts import sinks as module
from agentworld_node.alerts.sinks import SIGNATURE_HEADER, SinkFailed, create_sinks
from agentworld_node.util import proxies

ALERT = Alert(
    world_id="aurora",
    node_id="v0",
    code="disk_full",
    severity="critical",
    message="the data folder is full",
    started_ms=1_000_000,
    raised_ms=1_060_000,
)
REF = SecretEntry(name="pager")


async def send(
    kind: str,
    url: str,
    *,
    secrets: Path = Path("none"),
    alert: Alert = ALERT,
    timeout_ms: int = 120_000,  # a heavily loaded test machine may answer late
    **web_sink: Any,
) -> None:
    spec = DeliverySpec(sinks=(SinkSpec(**{kind: WebSink(url=url, **web_sink)}),), timeout_ms=timeout_ms)
    await create_sinks(spec, secrets=secrets, lease=LeaseConfig())[kind].send(alert)


async def refusal(url: str, kind: str = "webhook", **options: Any) -> SinkFailed:
    with pytest.raises(SinkFailed) as caught:
        await send(kind, url, **options)
    return caught.value


def test_sinks_are_named_by_kind_and_number():
    hook = SinkSpec(webhook=WebSink(url="http://127.0.0.1:1"))
    local = (SinkSpec(log=LocalSink()), SinkSpec(event=LocalSink()))
    names = list(create_sinks(DeliverySpec(sinks=(hook, *local, hook)), secrets=Path(), lease=LeaseConfig()))
    assert names == ["webhook", "log", "event", "webhook-2"]
    assert list(create_sinks(DeliverySpec(), secrets=Path(), lease=LeaseConfig())) == ["log"]


@pytest.mark.parametrize(
    ("lease", "namespace"),
    [
        pytest.param(LeaseConfig(kind="kubernetes", namespace="staging", name="lease"), "staging", id="cluster"),
        pytest.param(LeaseConfig(kind="none", namespace="staging", name="lease"), "staging", id="party"),
        pytest.param(LeaseConfig(), None, id="local"),
    ],
)
async def test_web_sinks_name_the_namespace(receiver, lease, namespace):
    target = WebSink(url=receiver.url)
    spec = DeliverySpec(sinks=(SinkSpec(webhook=target), SinkSpec(alertmanager=target)), timeout_ms=120_000)
    for sink in create_sinks(spec, secrets=Path("none"), lease=lease).values():
        await sink.send(ALERT)
    payload, (document,) = (json.loads(body) for _, _, body in receiver.requests)
    assert payload.get("namespace") == document["labels"].get("namespace") == namespace


async def test_log_sink_and_event_sink_without_kubernetes_write_log_lines(caplog):
    caplog.set_level(logging.INFO)
    spec = DeliverySpec(sinks=(SinkSpec(log=LocalSink()), SinkSpec(event=LocalSink())))
    for sink in create_sinks(spec, secrets=Path(), lease=LeaseConfig()).values():
        await sink.send(ALERT)
        await sink.send(dataclasses.replace(ALERT, resolved=True))
    assert [record.levelname for record in caplog.records] == ["ERROR", "INFO"] * 2
    assert any("disk_full" in message and "v0" in message for message in caplog.messages)


async def test_event_sink_posts_kubernetes_events_in_a_leaseless_world(monkeypatch):
    posted = []

    async def post(lease: LeaseConfig, alert: Alert) -> None:
        posted.append((lease.name, alert))

    monkeypatch.setattr(module, "_send_event", post)
    lease = LeaseConfig(kind="none", namespace="default", name="aurora-sequencer")
    await create_sinks(DeliverySpec(sinks=(SinkSpec(event=LocalSink()),)), secrets=Path(), lease=lease)["event"].send(
        ALERT
    )
    assert posted == [("aurora-sequencer", ALERT)]


async def test_webhook_request_has_a_timestamped_hmac_signature(receiver, tmp_path):
    (tmp_path / "pager_token").write_text("first\n")
    await send("webhook", receiver.url + "/hook", secrets=tmp_path, secret_ref=REF)
    ((path, headers, body),) = receiver.requests
    assert path == "/hook"
    assert json.loads(body) == {"alert_id": ALERT.alert_id, **dataclasses.asdict(ALERT)}
    assert headers["Idempotency-Key"] == ALERT.alert_id
    moment, digest = (part.split("=")[1] for part in headers[SIGNATURE_HEADER].split(","))
    assert digest == hmac.new(b"first", f"{moment}.".encode() + body, "sha256").hexdigest()
    assert "first" not in str(headers)


async def test_changed_secret_is_used_immediately_and_a_missing_one_is_reported(receiver, tmp_path, text_snapshot):
    for secret in ("first", "second"):
        (tmp_path / "pager_token").write_text(secret)
        await send("alertmanager", receiver.url, secrets=tmp_path, secret_ref=REF)
        assert receiver.requests[-1][1]["Authorization"] == f"Bearer {secret}"
    (tmp_path / "pager_token").unlink()
    error = await refusal(receiver.url, secrets=tmp_path, secret_ref=REF)
    assert ("pager" in error.message, "token" in error.message) == (True, True)
    assert error.message == text_snapshot
    assert error.sink_unavailable


async def test_alertmanager_receives_firing_and_resolved_alerts(receiver):
    await send("alertmanager", receiver.url + "/")
    await send("alertmanager", receiver.url, alert=dataclasses.replace(ALERT, resolved=True, until_ms=1_050_000))
    await send("alertmanager", receiver.url, alert=dataclasses.replace(ALERT, resolved=True, raised_ms=5))
    (path, _, first), (_, _, second), (_, _, third) = receiver.requests
    assert path == "/api/v2/alerts"
    (raised,), (resolved,) = json.loads(first), json.loads(second)
    assert raised["labels"] == {"alertname": "disk_full", "world": "aurora", "node": "v0", "severity": "critical"}
    assert raised["startsAt"] == resolved["startsAt"] == "1970-01-01T00:16:40.000+00:00"
    assert raised["endsAt"] == "1970-01-01T00:22:40.000+00:00", "what arrives much later is over"
    assert resolved["endsAt"] == "1970-01-01T00:17:30.000+00:00"
    # After the clock is set back, an end before the start would make Alertmanager reject the alert on every attempt.
    assert json.loads(third)[0]["endsAt"] == raised["startsAt"]


@pytest.mark.parametrize(
    ("answer", "closed"),
    [
        pytest.param({"status": 400, "text": "no such field"}, False, id="400"),
        pytest.param({"status": 401, "text": "who are you"}, True, id="401"),
        pytest.param({"status": 500}, True, id="500"),
        pytest.param({"status": 307, "headers": {"Location": "http://127.0.0.1:1"}}, True, id="307"),
        pytest.param({"text": " <!DOCTYPE html><html>Log in", "content_type": "text/html"}, True, id="html"),
    ],
)
async def test_error_response_is_attributed_to_the_alert_or_to_the_sink(receiver, answer, closed, text_snapshot):
    receiver.answer = answer
    error = await refusal(receiver.url + "/a-secret-path")
    assert error.sink_unavailable == closed
    assert f" {answer.get('status', 200)}" in error.message
    assert error.message == text_snapshot
    assert "a-secret-path" not in error.message
    assert len(receiver.requests) == 1


@pytest.mark.parametrize(
    ("headers", "wait_ms"),
    [
        ({"Retry-After": "120"}, 120_000),
        # The date is relative to the server's clock, which may differ greatly from ours.
        ({"Retry-After": formatdate(1_000_090, usegmt=True), "Date": formatdate(1_000_000, usegmt=True)}, 90_000),
        ({"Retry-After": "999999999"}, 86_400_000),
        ({"Retry-After": "soon"}, 0),
        ({"Retry-After": f"{10**20} Jan 2026 00:00:00 GMT", "Date": formatdate(1_000_000, usegmt=True)}, 0),
        ({}, 0),
    ],
)
async def test_retry_after_header_is_parsed_and_capped(receiver, headers, wait_ms):
    receiver.answer = {"status": 429, "headers": headers}
    error = await refusal(receiver.url)
    assert (error.sink_unavailable, error.retry_after_ms) == (True, wait_ms)


async def test_timeout_closed_and_refused_connections_mark_the_sink_unavailable(text_snapshot):
    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async def close(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    for behaviour, timeout_ms, says in ((hang, 1000, "timed out"), (close, 120_000, "closed")):
        server = await asyncio.start_server(behaviour, "127.0.0.1", 0)
        async with server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
            error = await refusal(url, timeout_ms=timeout_ms)
            assert error.sink_unavailable
            assert says in error.message
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert (await refusal(f"http://127.0.0.1:{unused.getsockname()[1]}/")).message == text_snapshot


async def test_dns_failure_marks_the_sink_unavailable(monkeypatch, text_snapshot):
    async def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", unknown)
    error = await refusal("http://pager.invalid/hook")
    assert "pager.invalid" in error.message
    assert error.message == text_snapshot
    assert error.sink_unavailable


async def test_malformed_url_marks_the_sink_unavailable():
    assert (await refusal("http://[::1")).sink_unavailable


@pytest.mark.parametrize(("secret", "is_sent"), [(b"\xff\xfe", True), (b"two\nlines", False)])
async def test_malformed_secret_is_reported_as_a_sink_failure(receiver, tmp_path, secret, is_sent):
    (tmp_path / "pager_token").write_bytes(secret)
    receiver.answer = {"status": 401}
    error = await refusal(receiver.url, "alertmanager", secrets=tmp_path, secret_ref=REF)
    assert (bool(receiver.requests), " 401" in error.message) == (is_sent, is_sent), error.message


SECRET_URLS = (
    "{url}/services/T0001/GEHEIM-1234",
    "{url}?token=GEHEIM-1234",
    "{url}/%47EHEIM-1234",
    "http://user:GEHEIM-1234@{server}/hook",
)


@pytest.mark.parametrize("url", SECRET_URLS)
async def test_secrets_in_urls_and_headers_are_redacted_from_errors(receiver, tmp_path, url):
    receiver.repeats = True
    address = url.format(url=receiver.url, server=receiver.url.removeprefix("http://"))
    assert "Not Found" in (await refusal(address)).message
    said = (await refusal(address)).message
    assert not {"GEHEIM", "dXNlcjpHRUhFSU0tMTIzNA"} & set(re.findall("GEHEIM|dXNlcjpHRUhFSU0tMTIzNA", said))
    if "@" not in url:
        (tmp_path / "pager_token").write_text("GEHEIM-5678")
        error = await refusal(receiver.url, "alertmanager", secrets=tmp_path, secret_ref=REF)
        assert "GEHEIM-5678" not in error.message
    # An invalid port in the URL must not leak the secret either.
    broken = await refusal(address.replace(receiver.url, f"{receiver.url}:99999"))
    assert "GEHEIM" not in broken.message


@pytest.fixture
async def names(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace DNS with a stub that knows a public host, a private host, and a Service with a public-looking address."""
    known = {"hooks.example.com": "93.184.215.14", "alertmanager.monitoring.svc": "34.118.224.7"}
    known |= {"alertmanager.monitoring": "34.118.224.7", "pager.corp.example": "10.1.2.3"}

    async def look_up(name: str, *_: object, **__: object) -> list[Any]:
        if name.startswith("nobody-answers"):
            await asyncio.Event().wait()
        if name not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (known[name], 0))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)


@pytest.mark.parametrize(
    ("host", "is_asked"),
    [
        ("hooks.example.com", True),
        ("only-the-proxy-knows.example", True),
        ("nobody-answers.example", True),
        ("not-by-proxy.example", False),
        ("alertmanager", False),
        ("alertmanager.monitoring", False),
        ("alertmanager.monitoring.svc", False),
        ("alertmanager.monitoring.svc.cluster.local.", False),
        ("pager.corp.example", False),
    ],
)
async def test_proxy_is_used_only_for_external_hosts(names, monkeypatch, host, is_asked):
    monkeypatch.setenv("http_proxy", "proxy.example:3128")
    monkeypatch.setenv("no_proxy", "not-by-proxy.example")
    monkeypatch.setattr(proxies, "DNS_TIMEOUT_SECONDS", 0.1)
    assert await proxies.proxy_for(f"http://{host}:9093/hook") == ("http://proxy.example:3128" if is_asked else None)


async def test_alerts_are_sent_through_the_proxy_and_its_password_is_redacted(receiver, monkeypatch, text_snapshot):
    monkeypatch.setenv("http_proxy", receiver.url.replace("//", "//us:GEHEIM@"))
    monkeypatch.setattr(proxies, "_is_internal_host", lambda _host: asyncio.sleep(0, result=False))
    await send("webhook", "http://hooks.invalid/hook")
    ((_, headers, _),) = receiver.requests
    assert (headers["Host"], "Proxy-Authorization" in headers) == ("hooks.invalid", True)
    receiver.answer = {"status": 502}
    assert (await refusal("http://hooks.invalid/hook")).message == text_snapshot
    assert "GEHEIM" not in (await refusal("http://hooks.invalid/hook")).message


async def test_loopback_address_bypasses_the_proxy(receiver, monkeypatch):
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    await send("alertmanager", receiver.url)
    assert len(receiver.requests) == 1
