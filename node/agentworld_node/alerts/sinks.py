"""Alert sinks: the log, Kubernetes Events, webhooks and Alertmanager."""

from __future__ import annotations

import asyncio
import base64
import datetime
import functools
import hmac
import json
import logging
import re
import urllib.parse
import urllib.request
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import aiohttp

from agentworld_client.errors import retry_after_header_ms, unreachable
from agentworld_core.alerts.rules import WARN, Alert
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable
from agentworld_core.hashing import content_id
from agentworld_core.manifests.delivery_spec import DeliverySpec, LocalSink, SecretEntry, SinkSpec, WebSink
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_node.util.proxies import host_and_port, proxy_for
from agentworld_util.ca_bundle import create_tls_context, read_ca_bundle
from agentworld_util.clock import unix_ms
from agentworld_util.connector import AbortingConnector

log = logging.getLogger(__name__)

MAX_RESPONSE_BYTES = 1024
ALERT_REJECTED_STATUSES = (400, 413, 422)
"""HTTP statuses that reject one particular alert. Any other failure means that the whole sink is unavailable."""
MAX_RETRY_AFTER_MS = 24 * 3_600_000
"""The cap on a receiver's Retry-After delay. Without it, a receiver could silence alerts indefinitely."""
MIN_SECRET_LENGTH = 8
"""The minimum length of a URL part or header value that is redacted from error messages.

Shorter parts are ordinary words, such as ``alerts``, that any response may contain.
"""
SIGNATURE_HEADER = "Agentworld-Signature"
ALERTMANAGER_TTL_MS = 300_000
"""How long Alertmanager considers an alert active unless it is sent again."""


@dataclass(frozen=True, kw_only=True)
class Sink:
    """A destination for alerts. ``send`` returns once the receiver has accepted the alert, or raises SinkFailed.

    ``address`` identifies the receiver. For a web sink it is a hash, because a URL can contain secrets.
    ``expires_alerts`` means that the receiver resolves an alert automatically unless it is resent periodically.
    """

    send: Callable[[Alert], Awaitable[None]]
    address: str = ""
    expires_alerts: bool = False


class SinkFailed(NotAvailable):
    """A sink did not accept an alert. ``sink_unavailable`` means that other alerts would currently fail too."""

    code = "sink_failed"

    def __init__(self, message: str, *, sink_unavailable: bool = True, retry_after_ms: int = 0):
        super().__init__(message, retry_after_ms=retry_after_ms)
        self.sink_unavailable = sink_unavailable


def create_sinks(spec: DeliverySpec, *, secrets: Path, lease: LeaseConfig) -> dict[str, Sink]:
    """Create the alert sinks that a World configures, or a log sink if it configures none.

    Each key is the sink's kind and its position within that kind: ``webhook``, ``webhook-2`` and so on. ``secrets`` is
    the directory with the sinks' secret files.

    A sink for Kubernetes Events finds the World as the owner of the Lease object in ``lease``. It writes to the log
    instead if ``lease`` has no namespace. The web sinks add that namespace to each alert, because Worlds in different
    namespaces can have the same name.
    """
    origin = {"namespace": lease.namespace} if lease.namespace else {}
    sinks: dict[str, Sink] = {}
    kind_counts: Counter[str] = Counter()
    for sink in spec.sinks or (SinkSpec(log=LocalSink()),):
        kind, config = next((kind, config) for kind, config in vars(sink).items() if config is not None)
        kind_counts[kind] += 1
        name = kind if kind_counts[kind] == 1 else f"{kind}-{kind_counts[kind]}"
        if isinstance(config, WebSink):
            send = {"webhook": _send_webhook, "alertmanager": _send_alertmanager}[kind]
            sinks[name] = Sink(
                send=functools.partial(send, config, secrets, spec.timeout_ms, origin),
                address=content_id(f"{kind} {config.url}".encode()),
                expires_alerts=kind == "alertmanager",
            )
        else:
            in_cluster = kind == "event" and bool(lease.namespace)
            sinks[name] = Sink(send=functools.partial(_send_event, lease) if in_cluster else _send_log, address=kind)
    return sinks


def alert_to_json(alert: Alert) -> dict[str, Any]:
    """Return the JSON form of an alert, as it is sent to webhooks and shown by commands."""
    return {"alert_id": alert.alert_id, **vars(alert)}


async def _send_log(alert: Alert) -> None:
    if alert.resolved:
        level = logging.INFO
    elif alert.severity == WARN:
        level = logging.WARNING
    else:
        level = logging.ERROR
    state = "resolved" if alert.resolved else alert.severity
    log.log(level, "alert %s for %s (%s): %s", alert.code, alert.node_id, state, alert.message)


async def _send_event(lease: LeaseConfig, alert: Alert) -> None:
    """Post an alert as a Kubernetes Event."""
    # Import lazily, because only nodes in Kubernetes need this module.
    from agentworld_node.lease.kubernetes import KubernetesLeases, post_event

    reason = "".join(word.capitalize() for word in alert.code.split("_")) + ("Resolved" if alert.resolved else "")
    try:
        await post_event(
            KubernetesLeases(lease.namespace),
            lease.name,
            suffix=alert.alert_id[:16],
            reason=reason,
            message=f"{alert.node_id}: {alert.message}",
            warning=not alert.resolved,
        )
    except NotAvailable as error:
        raise SinkFailed(str(error)) from error


async def _send_webhook(web: WebSink, secrets: Path, timeout_ms: int, origin: Mapping[str, str], alert: Alert) -> None:
    """POST an alert as JSON, with an HMAC-SHA256 signature if the sink has a secret."""
    body = json.dumps({**alert_to_json(alert), **origin}).encode()
    headers = {"Idempotency-Key": alert.alert_id}
    if web.secret_ref:
        # The signature covers the time, so that receivers can reject the replay of an old request.
        now = unix_ms()
        digest = hmac.new(_read_secret(web.secret_ref, secrets), b"%d." % now + body, "sha256").hexdigest()
        headers[SIGNATURE_HEADER] = f"t={now},v1={digest}"
    await _post(web.url, body, headers, timeout_ms, secrets=secrets)


async def _send_alertmanager(
    web: WebSink, secrets: Path, timeout_ms: int, origin: Mapping[str, str], alert: Alert
) -> None:
    """POST an alert to the Alertmanager v2 API, with the sink's secret as a bearer token if it has one."""
    # Always set an end time. Otherwise Alertmanager would treat a late delivery of an old alert as currently firing. It
    # rejects an end time that is earlier than the start time.
    if alert.until_ms:
        until_ms = alert.until_ms
    elif alert.resolved:
        until_ms = alert.raised_ms
    else:
        until_ms = alert.raised_ms + ALERTMANAGER_TTL_MS
    document = {
        "labels": {
            "alertname": alert.code,
            "world": alert.world_id,
            "node": alert.node_id,
            "severity": alert.severity,
            **origin,
        },
        "annotations": {"summary": alert.message},
        "startsAt": _format_time(alert.started_ms),
        "endsAt": _format_time(max(until_ms, alert.started_ms)),
    }
    token = _read_secret(web.secret_ref, secrets).decode(errors="replace") if web.secret_ref else ""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    await _post(
        f"{web.url.rstrip('/')}/api/v2/alerts", json.dumps([document]).encode(), headers, timeout_ms, secrets=secrets
    )


def _read_secret(secret: SecretEntry, secrets: Path) -> bytes:
    """Read a sink's secret from its file, or raise SinkFailed. It is not cached, so a rotation applies immediately."""
    try:
        return (secrets / secret.file_name).read_bytes().strip()
    except OSError as error:
        raise SinkFailed(
            f"the key {secret.key} of the Secret {secret.name} is missing, or this node cannot read it"
        ) from error


def _format_time(milliseconds: int) -> str:
    return datetime.datetime.fromtimestamp(milliseconds / 1000, datetime.UTC).isoformat(timespec="milliseconds")


async def _post(url: str, body: bytes, headers: Mapping[str, str], timeout_ms: int, *, secrets: Path) -> None:
    """POST a JSON body, and raise SinkFailed unless the response has a 2xx status and is not an HTML page."""
    server, proxy = host_and_port(url), await proxy_for(url)
    target = server if proxy is None else f"{server} via the proxy {host_and_port(proxy)}"
    timeout = aiohttp.ClientTimeout(total=timeout_ms / 1000)
    try:
        tls = await asyncio.to_thread(create_tls_context, read_ca_bundle(secrets))
        async with (
            aiohttp.ClientSession(connector=AbortingConnector(), timeout=timeout) as session,
            session.post(
                url,
                data=body,
                headers={"Content-Type": "application/json", **headers},
                allow_redirects=False,
                proxy=proxy,
                ssl=tls,
            ) as response,
        ):
            response_body = await response.content.read(MAX_RESPONSE_BYTES)
    except NotAvailable as error:
        raise SinkFailed(str(error)) from error
    except aiohttp.ClientConnectorCertificateError as error:
        remedy = f"check its host name and expiry, and add a private CA to {CA_BUNDLE_FIELD}"
        raise SinkFailed(f"the TLS certificate of {target} is not trusted; {remedy}") from error
    except aiohttp.ClientHttpProxyError as error:
        raise SinkFailed(f"no response from {target}: the proxy returned HTTP {error.status}") from error
    except (aiohttp.ClientError, TimeoutError, ValueError) as error:
        raise SinkFailed(unreachable(target, error).message) from error
    status, text = response.status, " ".join(response_body.decode(errors="replace").split())
    is_html = text[:9].lower().startswith(("<!doctype", "<html"))
    if 200 <= status < 300 and not is_html:
        return
    wait_ms = min(retry_after_header_ms(response.headers), MAX_RETRY_AFTER_MS)
    # An HTML page comes from a proxy or a login form. Even with a 2xx status, the alert has not reached its receiver.
    detail = (
        "an HTML page, probably from a proxy or a login form"
        if is_html
        else _redact_secrets(text or response.reason or "no details", url, headers)
    )
    raise SinkFailed(
        f"{target} returned HTTP {status}: {detail[:200]}",
        sink_unavailable=status not in ALERT_REJECTED_STATUSES or wait_ms > 0,
        retry_after_ms=wait_ms,
    )


# Error messages appear in the node's status, which any client of a gateway can read. They must therefore contain only
# the host and port of a URL.


def _redact_secrets(text: str, url: str, headers: Mapping[str, str]) -> str:
    """Redact the parts of the request's URL and header values that a server has echoed in ``text``.

    Credentials, paths, queries and headers can all contain secrets.
    """
    before, _, after = url.partition(host_and_port(url))
    basic_auth = base64.b64encode(urllib.parse.unquote(before.partition("://")[2].rstrip("@")).encode()).decode()
    candidates = [
        *re.split("[/?#&=@:]+", before + after),
        basic_auth,
        *(text.rpartition(" ")[2] for text in headers.values()),
    ]
    parts = {
        form for part in candidates for form in (part, urllib.parse.unquote(part)) if len(part) >= MIN_SECRET_LENGTH
    }
    for part in sorted(parts, key=len, reverse=True):
        text = text.replace(part, "…")
    return text
