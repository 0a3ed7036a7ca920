"""Detect the problems that raise alerts. A detected problem is called a *finding*.

Every node reports its own storage problems. To avoid duplicate alerts, only one node reports world-wide problems such
as a stall. This is normally the node that a lease (the "reconcile" lease) has elected. If several parties run the world
together, each party has one such node.

Each validator delivers its own alerts, so that they arrive even if the operator is down or the quorum is lost. Do not
lengthen the reconcile lease: nobody reports for the world between the failure of its holder and its expiry.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType

from agentworld_client.scripts.fuel_advice import RAISE_IN_WORLD, describe_high_use, is_near_limit
from agentworld_core.alerts.rules import CRITICAL, WARN, Finding, OpenAlert, Subject, comparison_findings
from agentworld_core.consensus.equivocation import offender_of
from agentworld_core.consensus.status import STORAGE_FULL, STORAGE_LOCKED
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.manifests.fields import format_duration
from agentworld_core.membership.directory import find_member, is_shared, quorum_weight
from agentworld_core.world.modules.capacity import size_warning, state_limit, state_size
from agentworld_core.world.modules.fuel import fuel_limit_of
from agentworld_node.access_file import AccessFile
from agentworld_node.config_files import SettingsFile
from agentworld_node.consensus.omissions import OmissionExchange
from agentworld_node.consensus.progress import Progress
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.membership.revocation_sync import RevocationComparer
from agentworld_util.certificates import EXPIRING_SOON
from agentworld_util.clock import unix_ms

MINUTE_MS = 60_000
# Extra time, beyond two intervals, before a comparison of revoked keys counts as overdue.
COMPARISON_GRACE_MS = 10_000
AT_RISK_SECONDS = 120
"""The time for which the quorum of a multi-party world must be at risk before we alert.

The delay avoids an alert while a party is just replacing a validator.
"""
_COMPARISON_CODE_PREFIX, _SILENT_CODE, _OVERDUE_CODE = "reconcile_", "reconcile_silent", "reconcile_overdue"
_QUORUM_CODE = "quorum_at_risk"


@dataclass(kw_only=True, eq=False)
class FaultFinder:
    """Inspects a node's components and returns the current problems (findings), from which alerts are raised."""

    node_id: str
    ledger: Ledger
    progress: Progress
    revocation_comparer: RevocationComparer
    settings: SettingsFile
    omissions: OmissionExchange
    voters: Callable[[], Sequence[str]]
    """Returns the ids of the validators that are currently able to vote."""
    access_file: AccessFile | None = None
    backup_damage: Callable[[], str] = str
    """Returns the damage that this node has found in the bucket. Other nodes may not have read the same objects."""
    disk_warning: Callable[[bool], str | None] = lambda _is_open: ""
    """See ``DiskMonitor.warning``."""
    _at_risk_since: float | None = None
    _comparison_wait: tuple[int, float] = (0, 0)
    """The state for detecting that the periodic comparison of the validators' revoked keys is overdue.

    It holds the configured comparison interval in ms, and the loop time since which this node has been expecting that
    interval. Both are reset to 0 while another node reports the world-wide problems.
    """

    def find(
        self, spec: RevocationSpec, open_alerts: Mapping[Subject, OpenAlert] = MappingProxyType({})
    ) -> list[Finding]:
        """Return the problems that this node currently observes. ``open_alerts`` are its unresolved alerts.

        Only one node reports world-wide problems, such as a stall. Any other node includes them only while it has
        unresolved alerts, and marks them as ``quiet``. A quiet finding raises no new alert, but lets the node resolve
        an earlier one when the problem ends.
        """
        findings = []
        if problem := self.ledger.write_problem:
            code = {STORAGE_FULL: "disk_full", STORAGE_LOCKED: "storage_locked"}[problem.state]
            findings.append(self._ongoing_finding(self.node_id, code, CRITICAL, str(problem)))
        filling = open_alerts.get((self.node_id, "disk_filling"))
        if warning := self.disk_warning(filling is not None):
            findings.append(self._ongoing_finding(self.node_id, "disk_filling", WARN, warning))
        elif warning is None and filling is not None:  # a restart does not resolve the alert
            findings.append(_unchanged_finding(filling))
        if damage := self.backup_damage():
            findings.append(self._ongoing_finding(self.node_id, "backup_damaged", CRITICAL, damage))
        self.revocation_comparer.has_open_alert = any(
            code.startswith(_COMPARISON_CODE_PREFIX) for _, code in open_alerts
        )
        at_risk = list(self._quorum_at_risk(open_alerts))
        if self.revocation_comparer.raises_world_alerts():
            return [*findings, *self._double_votes(), *at_risk, *self._world_findings(spec, open_alerts)]
        self._comparison_wait = (0, 0)
        world_findings = (*at_risk, *self._world_findings(spec, open_alerts)) if open_alerts else ()
        return [*findings, *(dataclasses.replace(finding, quiet=True) for finding in world_findings)]

    def _world_findings(self, spec: RevocationSpec, open_alerts: Mapping[Subject, OpenAlert]) -> Iterator[Finding]:
        """Yield the problems that affect the whole world rather than one node.

        These are a stall, a timer event or action that could not be executed, a nearly full world state, and problems
        with the TLS certificate or with the validators' lists of revoked keys.
        """
        world_id, verdict = self.ledger.genesis.world_id, self.progress.verdict()
        stalled = open_alerts.get((world_id, "world_stalled"))
        # If this node cannot write, it cannot tell whether the world has stalled, because the other validators may
        # continue without it. Leave an existing stall alert open, but raise no new one.
        if self.ledger.write_problem:
            if stalled is not None:
                yield _unchanged_finding(stalled)
        elif verdict.stalled:
            message = f"a block is due but has not been committed: {verdict.message}"
            yield self._ongoing_finding(world_id, "world_stalled", CRITICAL, message)
        if problem := self.omissions.beat_problem:
            yield self._ongoing_finding(world_id, "beat_postponed", CRITICAL, problem)
        if problem := self.omissions.action_problem:
            yield self._ongoing_finding(world_id, "action_set_aside", WARN, problem)
        tree = self.ledger.chain.tree
        if warning := size_warning(state_size(tree), state_limit(tree)):
            yield self._ongoing_finding(world_id, "state_nearly_full", WARN, warning)
        if high := [use for use in self.ledger.fuel_uses if is_near_limit(use.peak, use.limit)]:
            use = max(high, key=lambda use: use.peak / max(use.limit, 1))
            warning = describe_high_use(
                use.module_id, use.peak, limit=use.limit, world_limit=fuel_limit_of(tree), how_to_raise=RAISE_IN_WORLD
            )
            yield self._ongoing_finding(world_id, "fuel_use_high", WARN, warning)
        yield from self._certificate_findings()
        yield from self._comparison_findings(spec, open_alerts)

    def _certificate_findings(self) -> Iterator[Finding]:
        """Yield a finding if the gateways' certificate is unusable or expires soon. Validators have a copy of it."""
        problem = None if self.access_file is None else self.access_file.certificate_problem(unix_ms())
        if problem is None:
            return
        reason, message = problem
        if reason == EXPIRING_SOON:
            yield self._ongoing_finding(self.ledger.genesis.world_id, "certificate_expiring", WARN, message)
        else:
            yield self._ongoing_finding(self.ledger.genesis.world_id, "certificate_invalid", CRITICAL, message)

    def _comparison_findings(self, spec: RevocationSpec, open_alerts: Mapping[Subject, OpenAlert]) -> Iterator[Finding]:
        """Yield the problems that the last periodic comparison of the validators' revoked keys has found.

        A validator is reported if its keys differ, if it does not respond, or if an invalid message came in its name.
        If the last comparison is too old, its alerts stay unchanged, and the comparison is eventually reported as
        overdue.
        """
        world_id = self.ledger.genesis.world_id
        now, report = asyncio.get_running_loop().time(), self.revocation_comparer.report
        interval_ms, waiting_since = self._comparison_wait
        if interval_ms != spec.reconcile_interval_ms:
            waiting_since = now
            self._comparison_wait = (spec.reconcile_interval_ms, now)
        timeout_ms = 2 * spec.reconcile_interval_ms + COMPARISON_GRACE_MS
        if (now - self.revocation_comparer.reported_at) * 1000 > timeout_ms:
            # The last comparison is stale, so it can neither raise nor resolve alerts. Keep the open ones unchanged.
            is_overdue = (now - waiting_since) * 1000 > timeout_ms
            if is_overdue:
                message = (
                    f"the validators' lists of revoked keys have not been compared for {format_duration(timeout_ms)}"
                )
                yield self._ongoing_finding(world_id, _OVERDUE_CODE, WARN, message)
            for (_, code), item in open_alerts.items():
                if code.startswith(_COMPARISON_CODE_PREFIX) and not (is_overdue and code == _OVERDUE_CODE):
                    yield _unchanged_finding(item)
            return
        # Report a member only if it was unresponsive in two comparisons, so that a restart raises no alert.
        silent = {
            item.node_id
            for item in report.members
            if item.state == "silent"
            and (item.since_ms < report.compared_ms or (item.node_id, _SILENT_CODE) in open_alerts)
        }
        other_party = self.revocation_comparer.other_party
        findings = comparison_findings(
            self.node_id,
            report.compared_ms,
            spec.alerts,
            rejected=report.named("rejected"),
            diverged=report.named("diverged"),
            # Another party's unresponsive validator matters only through the quorum, which has its own alert.
            silent=[
                name for name in sorted(silent.difference(self.settings.content.suspended)) if not other_party(name)
            ],
        )
        for finding in findings:
            party = other_party(finding.node_id)
            yield dataclasses.replace(finding, message=f"{finding.message}; notify party {party}") if party else finding

    def _quorum_at_risk(self, open_alerts: Mapping[Subject, OpenAlert]) -> Iterator[Finding]:
        """Yield a finding if a multi-party world has lost its quorum, or would with one more validator failure.

        At least one validator must be unable to vote already, and the condition must have lasted for
        ``AT_RISK_SECONDS``.
        """
        directory, now = self.ledger.directory_at(self.ledger.height + 1), asyncio.get_running_loop().time()
        if not is_shared(directory):
            return
        voters, quorum = self.voters(), quorum_weight(directory)
        weights = [member.weight for member in directory.members if member.member_id in voters]
        missing = [member.member_id for member in directory.members if member.member_id not in voters]
        if not missing or sum(weights) - max(weights, default=0) >= quorum:
            self._at_risk_since = None
            return
        if self._at_risk_since is None:
            self._at_risk_since = now
        if now - self._at_risk_since >= AT_RISK_SECONDS or (directory.world_id, _QUORUM_CODE) in open_alerts:
            if sum(weights) < quorum:
                severity, consequence = CRITICAL, "the world cannot commit blocks"
            else:
                severity, consequence = WARN, "the world may stop if one more validator fails"
            remedies = []
            for name in missing:
                party = self.revocation_comparer.other_party(name)
                remedies.append(f"notify party {party}" if party else f"check validator {name}")
            votes = f"{sum(weights)} votes are in sync and {quorum} are required (missing: {', '.join(missing)})"
            message = f"{consequence}: {votes}; {', '.join(dict.fromkeys(remedies))}"
            yield self._ongoing_finding(directory.world_id, _QUORUM_CODE, severity, message)

    def _ongoing_finding(self, subject_id: str, code: str, severity: str, message: str) -> Finding:
        """Create the record (finding) of an ongoing problem. ``subject_id`` is the affected node or world.

        The detection time is rounded down to the minute. Frequent polling thus counts as only one detection per minute.
        """
        found_ms = unix_ms() // MINUTE_MS * MINUTE_MS
        return Finding(node_id=subject_id, code=code, severity=severity, message=message, found_ms=found_ms)

    def _double_votes(self) -> Iterator[Finding]:
        """Yield a finding for each validator that has signed two conflicting votes, according to stored evidence.

        The resulting alert is raised once, and is neither repeated nor resolved.
        """
        offenders = dict.fromkeys(offender_of(item) for _, item in self.ledger.evidence.items())
        for name in offenders:
            message = (
                f"{name} signed two conflicting votes. Its key may be stolen, or in use by two nodes. For details, "
                "run: agentworld evidence"
            )
            party = self.revocation_comparer.other_party(name)
            if party and find_member(self.ledger.chain.directories[-1].directory, name):
                message += (
                    f". Notify party {party}. To remove the validator, run: agentworld governance prepare remove {name}"
                )
            yield Finding(node_id=name, code="double_vote", severity=CRITICAL, message=message, found_ms=0)


def _unchanged_finding(open_alert: OpenAlert) -> Finding:
    """Recreate the problem record (finding) that caused an unresolved alert, with its last detection time.

    Reporting it keeps the alert from being resolved, but does not count as a new detection.
    """
    alert = open_alert.alert
    return Finding(
        node_id=alert.node_id,
        code=alert.code,
        severity=alert.severity,
        message=alert.message,
        found_ms=open_alert.found_ms,
    )
