"""The ``spec.revocation`` and ``spec.replay`` sections of a World: revocation checks, alerts and dead letters."""

from __future__ import annotations

from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import (
    NoServerDefault,
    Rule,
    check_web_url,
    duration,
    entry_name,
    format_duration,
    integer,
    items,
    object_name,
    redacted,
    section,
    text,
)


@dataclass(frozen=True, kw_only=True)
class LocalSink:
    """An alert sink that has no settings, written as ``{}`` in a manifest."""


@dataclass(frozen=True, kw_only=True)
class SecretName:
    """A reference to a Secret in the namespace of the World."""

    #: Name of the Secret, in the namespace of this resource.
    name: Annotated[str, object_name]


@dataclass(frozen=True, kw_only=True)
class SecretEntry(SecretName):
    """A reference to one key of a Secret in the namespace of the World."""

    KIND: ClassVar[str] = "Secret"

    #: Key of the entry in the Secret that holds the value. Defaults to token.
    key: Annotated[str, entry_name] = "token"

    @property
    def file_name(self) -> str:
        """The name of the file from which a node reads this entry.

        It is unique, as Secret names have no underscores.
        """
        return f"{self.name}_{self.key}"


@dataclass(frozen=True, kw_only=True)
class WebSink:
    """An HTTP endpoint that receives alerts."""

    #: HTTP or HTTPS URL to which alerts are sent. It must not contain credentials; use secretRef for those.
    url: Annotated[
        str,
        text(2048, check_web_url),
        Rule(
            r"self.matches(r'^(?i:https?)://[^/@\s]+(/\S*)?$')",
            "must be an http or https URL without credentials; put the credentials in secretRef",
        ),
    ]
    #: Secret entry that holds the key for authenticating requests. If omitted, requests are not authenticated.
    secret_ref: SecretEntry | None = None


@dataclass(frozen=True, kw_only=True)
class SinkSpec:
    """A destination for alerts. Exactly one of log, event, webhook and alertmanager must be set."""

    RULES: ClassVar = (
        Rule(
            "[has(self.log), has(self.event), has(self.webhook), has(self.alertmanager)].filter(x, x).size() == 1",
            "a sink must set exactly one of `log: {}`, `event: {}`, webhook and alertmanager",
        ),
    )

    log: LocalSink | None = None  #: Write alerts to the node's log. Takes no settings.
    #: Record alerts as Kubernetes Events of the World. Outside Kubernetes, they are written to the node's log. Takes no
    #: settings.
    event: LocalSink | None = None
    #: Send each alert to a web server as a JSON document. The key in secretRef signs each request with HMAC-SHA256, and
    #: is never sent itself.
    webhook: WebSink | None = None
    #: Send alerts to a Prometheus Alertmanager through its API v2. Give the base URL, without /api/v2/alerts. The key
    #: in secretRef is sent as a bearer token.
    alertmanager: WebSink | None = None

    def __post_init__(self) -> None:
        kinds = [kind for kind, sink in vars(self).items() if sink is not None]
        if len(kinds) != 1:
            found = " and ".join(kinds) or "none"
            raise InvalidField(
                f"must set exactly one sink type, but sets {found}",
                remedy="use `log: {}`, `event: {}`, `webhook: {url: …}` or `alertmanager: {url: …}`",
            )


@dataclass(frozen=True, kw_only=True)
class AlertsSpec:
    """The thresholds for alerts about differing revocation lists, and the suppression of repeated alerts."""

    #: Number of validators that must disagree about the revoked keys before a warning is raised.
    warn_diverged: Annotated[int, integer(1, 256)] = 1
    #: Number of validators whose revocation checkpoints must fail signature verification, which suggests impersonation,
    #: before a critical alert is raised.
    critical_rejected: Annotated[int, integer(1, 4096)] = 1
    #: Initial time during which an alert with the same node and code is not repeated. While the problem persists, the
    #: interval doubles with each repetition, up to 4h. 0s disables the suppression.
    suppress_window_ms: Annotated[int, duration("0s", "24h")] = 60_000


@dataclass(frozen=True, kw_only=True)
class DeliverySpec:
    """The size limit, retry policy and sinks of a node's alert queue."""

    RULES: ClassVar = (
        Rule("duration(self.backoff) <= duration(self.maxBackoff)", "backoff must not be longer than maxBackoff"),
    )

    #: Maximum number of alerts that are queued for one sink. Alerts that do not fit become dead letters.
    max_pending: Annotated[int, integer(1, 65_536)] = 256
    #: Number of delivery attempts after which an alert becomes a dead letter. The alerts for an unavailable sink share
    #: their attempts.
    max_attempts: Annotated[int, integer(1, 100)] = 5
    #: Upper bound of the delay after the first failed attempt. The bound doubles with each further failure, and the
    #: actual delay is chosen at random below it.
    backoff_ms: Annotated[int, duration("100ms", "1h")] = 5_000
    #: Maximum delay between two delivery attempts. Must not be shorter than backoff.
    max_backoff_ms: Annotated[int, duration("100ms", "24h")] = 300_000
    #: Timeout for a sink to respond to one attempt. Defaults to 10s.
    timeout_ms: Annotated[int, duration("1s", "5m"), NoServerDefault()] = 10_000
    #: Destinations to which alerts are delivered. If the list is empty, each node writes its alerts to its log.
    sinks: Annotated[tuple[SinkSpec, ...], items(redacted(section(SinkSpec)), 16)] = ()

    def __post_init__(self) -> None:
        if self.max_backoff_ms < self.backoff_ms:
            raise InvalidField(
                "must not be shorter than backoff",
                field="maxBackoff",
                value=format_duration(self.max_backoff_ms),
                remedy="increase maxBackoff or decrease backoff; the defaults are 5m and 5s",
            )

    @property
    def web_sinks(self) -> tuple[WebSink, ...]:
        """The HTTP endpoints of the webhook and Alertmanager sinks."""
        return tuple(web for sink in self.sinks if (web := sink.webhook or sink.alertmanager) is not None)

    @property
    def secrets(self) -> tuple[SecretEntry, ...]:
        """The Secret entries that the sinks refer to, without duplicates."""
        return tuple(dict.fromkeys(web.secret_ref for web in self.web_sinks if web.secret_ref is not None))


@dataclass(frozen=True, kw_only=True)
class RevocationSpec:
    """How often nodes compare their lists of revoked keys, and how the resulting alerts are raised and delivered."""

    #: Interval at which each node sends its peers a checkpoint, which is a checksum of the revoked keys that it knows.
    checkpoint_interval_ms: Annotated[int, duration("1s", "24h")] = 30_000
    #: Interval at which the nodes' lists of revoked keys are compared.
    reconcile_interval_ms: Annotated[int, duration("1s", "24h")] = 60_000
    #: Thresholds at which differences between the nodes raise an alert, and how often alerts are repeated.
    alerts: AlertsSpec = AlertsSpec()
    #: Delivery of alerts to their receivers (sinks). An alert that cannot be delivered is kept as a dead letter.
    delivery: DeliverySpec = DeliverySpec()


@dataclass(frozen=True, kw_only=True)
class RedeliverySpec:
    """The schedule and batch size for replaying dead letters, which are alerts that could not be delivered."""

    #: Interval between two replay runs for the dead letters of a node.
    interval_ms: Annotated[int, duration("1s", "24h")] = 60_000
    #: Maximum number of dead letters of one node that are replayed in one run.
    max_per_run: Annotated[int, integer(1, 65_536)] = 64
    #: Number of consecutive dead letters that exhausted their delivery attempts after which a run takes one that was
    #: evicted from a full queue. This keeps either kind from starving the other.
    max_retry_limit_exceeded_streak: Annotated[int, integer(1, 1_000)] = 3
    suspend: bool = False  #: Suspend the scheduled replay of dead letters.
    #: Let each node tune maxPerRun and maxRetryLimitExceededStreak according to its backlog and delivery results. The
    #: configured values are the starting point.
    adaptive: bool = False
