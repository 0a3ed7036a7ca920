"""Alert rules: turn the problems that a node observes (*findings*) into deduplicated alerts.

A new finding raises an alert immediately. While the problem lasts, the alert repeats at doubling intervals. Once the
finding has been absent for the configured time window, a final alert reports that the problem is resolved.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.manifests.delivery_spec import AlertsSpec

WARN, CRITICAL = "warn", "critical"
_SEVERITY_ORDER = (WARN, CRITICAL)
MAX_REPEAT_INTERVAL_MS = 4 * 3_600_000
"""The maximum interval between repetitions of an alert, unless the configured window is longer."""

EVENT_ALERT_LIFETIME_MS = 7 * 24 * 3_600_000
"""A one-time event has no observable end, so its alert is considered active for this long."""

Subject = tuple[str, str]
"""The key by which alerts are deduplicated: the id of the affected node or world, and the alert code."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A problem that a node currently observes. ``found_ms`` changes each time the problem is detected again.

    ``found_ms`` is 0 for a one-time event, such as evidence of double signing, whose alert is neither repeated nor
    resolved. ``quiet`` means that another node reports this problem. This node then raises no alert, but still resolves
    one that it raised earlier.
    """

    node_id: str
    code: str
    severity: str
    message: str
    found_ms: int
    quiet: bool = False


@dataclass(frozen=True, kw_only=True)
class Alert:
    """A notification about a problem or, if ``resolved`` is set, about its end."""

    world_id: str
    node_id: str
    code: str
    severity: str
    message: str
    started_ms: int
    raised_ms: int
    resolved: bool = False
    suppressed: int = 0
    """The number of times that the problem was detected without an alert since the previous alert."""
    until_ms: int = 0
    """When the problem was last seen or, for a one-time event, when its alert expires. 0 if not yet known."""

    @property
    def subject(self) -> Subject:
        """The deduplication key. A newer alert supersedes an older one with the same subject."""
        return self.node_id, self.code

    @property
    def alert_id(self) -> str:
        """An id that is the same for every delivery of this alert, so that receivers can detect duplicates."""
        same = [self.world_id, self.node_id, self.code, self.severity, self.started_ms, self.raised_ms, self.resolved]
        return content_id(encode_value(same))


@dataclass(frozen=True, kw_only=True)
class OpenAlert:
    """The state of an unresolved problem: the last alert sent, and how many detections since then raised no alert.

    ``found_ms`` is when the problem was last detected, or 0 for a one-time event. ``seen_ms`` is when the node last
    listed it among its current problems. ``quiet`` means that another node reports the problem.
    """

    alert: Alert
    found_ms: int
    seen_ms: int
    suppressed: int = 0
    quiet: bool = False


def raise_alerts(
    findings: Iterable[Finding], open_alerts: Mapping[Subject, OpenAlert], *, world_id: str, now_ms: int, window_ms: int
) -> tuple[list[Alert], dict[Subject, OpenAlert]]:
    """Compare the current findings with the open alerts, and return the alerts to send and the new open alerts.

    ``window_ms`` is both the minimum interval between repetitions, and the time for which a problem must be absent
    before it is resolved.
    """
    alerts: list[Alert] = []
    still_open: dict[Subject, OpenAlert] = {}

    def emit(finding: Finding, *, started_ms: int = now_ms, suppressed: int = 0) -> OpenAlert:
        alert = Alert(
            world_id=world_id,
            node_id=finding.node_id,
            code=finding.code,
            severity=finding.severity,
            message=finding.message,
            started_ms=started_ms,
            raised_ms=now_ms,
            suppressed=suppressed,
            until_ms=0 if finding.found_ms else started_ms + EVENT_ALERT_LIFETIME_MS,
        )
        alerts.append(alert)
        return OpenAlert(alert=alert, found_ms=finding.found_ms, seen_ms=now_ms)

    for finding in findings:
        subject = (finding.node_id, finding.code)
        previous = open_alerts.get(subject)
        if finding.quiet:
            if previous is not None:
                still_open[subject] = dataclasses.replace(previous, seen_ms=now_ms, quiet=True)
            continue
        if previous is None:
            # 1. Report a new problem immediately.
            still_open[subject] = emit(finding)
            continue
        is_worse = _SEVERITY_ORDER.index(finding.severity) > _SEVERITY_ORDER.index(previous.alert.severity)
        found_again = finding.found_ms != previous.found_ms
        lasted_ms = min(previous.alert.raised_ms - previous.alert.started_ms, MAX_REPEAT_INTERVAL_MS)
        interval_ms = max(window_ms, lasted_ms) if window_ms else 0
        has_unreported = found_again or previous.suppressed
        if is_worse or (has_unreported and _has_elapsed(previous.alert.raised_ms, now_ms, interval_ms)):
            # 2. Report a higher severity immediately. Repeat an alert after one window, then at doubling intervals.
            still_open[subject] = emit(finding, started_ms=previous.alert.started_ms, suppressed=previous.suppressed)
        else:
            # 3. Otherwise only count the detection.
            suppressed = previous.suppressed + 1 if found_again else previous.suppressed
            still_open[subject] = dataclasses.replace(
                previous, found_ms=finding.found_ms, seen_ms=now_ms, suppressed=suppressed, quiet=False
            )
    for subject, open_alert in open_alerts.items():
        if subject in still_open:
            continue
        if not open_alert.found_ms or not _has_elapsed(open_alert.seen_ms, now_ms, window_ms):
            # 4. Resolve a problem only after a whole window without it, so that a flapping one stays open.
            still_open[subject] = open_alert
        else:
            resolution = dataclasses.replace(
                open_alert.alert,
                raised_ms=now_ms,
                resolved=True,
                suppressed=open_alert.suppressed,
                until_ms=open_alert.seen_ms,
            )
            alerts.append(resolution)
    return alerts, still_open


def _has_elapsed(since_ms: int, now_ms: int, window_ms: int) -> bool:
    # If the clock was set back, treat the window as elapsed. Otherwise alerts would be muted until it caught up.
    return not 0 <= now_ms - since_ms < window_ms


def comparison_findings(
    node_id: str,
    compared_ms: int,
    spec: AlertsSpec,
    *,
    rejected: Sequence[str],
    diverged: Sequence[str],
    silent: Sequence[str] = (),
) -> list[Finding]:
    """Return the problems that a node found when it compared its revoked keys with those of other members.

    Members exchange *checkpoints*, which are signed summaries of the revoked keys that they know. ``rejected`` are the
    members whose checkpoints had invalid signatures. ``diverged`` members know a different set of revoked keys, and
    ``silent`` ones did not respond. The first two groups are reported only if their size reaches its threshold in
    ``spec``.
    """
    groups = []
    if len(rejected) >= spec.critical_rejected:
        template = "revocation checkpoints that claim to be from {} were rejected: their signatures are not valid"
        groups.append(("reconcile_rejected", CRITICAL, template, rejected))
    if len(diverged) >= spec.warn_diverged:
        groups.append(
            ("reconcile_diverged", WARN, f"{{}} had a different set of revoked keys than {node_id}", diverged)
        )
    groups.append(("reconcile_silent", WARN, "{} did not respond to the comparison of revoked keys", silent))
    return [
        Finding(node_id=name, code=code, severity=severity, message=template.format(name), found_ms=compared_ms)
        for code, severity, template, names in groups
        for name in names
    ]
