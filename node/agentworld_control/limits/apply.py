"""Bring the limits that a World declares into effect: propose, dry-run, approve and apply.

Like the deployment of a module, this is level-based, and can be cancelled at any point. Each limit has its own
proposal, with the same change set as its command. A proposal by a key holder or another party is advanced too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_client.governance.world_limits import STATE, Limit
from agentworld_control import conditions as reasons
from agentworld_control.conditions import LIMITS_APPLIED, TRUE, Condition, false, true
from agentworld_control.limits.status import STALLED_REASONS, LimitsStatus, Progress, declared_limits, fingerprint
from agentworld_control.proposals.ledger import GovernanceView, Proposal, read_governance
from agentworld_control.proposals.plan import (
    Action,
    Helper,
    advance,
    attempt_fingerprint,
    build_instructions,
    can_be_applied,
    describe_open_limit,
    has_our_signature,
    is_vetoed,
    supersede,
)
from agentworld_control.proposals.status import describe_wait
from agentworld_control.proposals.submit import Submitter
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.manifests.resources import World
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.governance import MAX_OPEN_PROPOSALS, MAX_REASON, PROPOSAL_CREATE
from agentworld_core.world.modules.state_records import APPLIED, ManifestRecord, ProposalRecord
from agentworld_core.world.state import RulesRecord

HELPER_PREFIX = "limits-"
"""Starts the IDs of our helpers, which must not share a nonce with those for modules and keys."""
MAX_ROUNDS = 6
_REAPPLY = f"set the World's annotation {REAPPLY_ANNOTATION} to a new value"


async def apply_limits(
    client: GatewayClient, last: LimitsStatus, *, world: World, signers: Sequence[Ed25519Signer]
) -> LimitsStatus:
    """Change the limits as far as ``signers`` can. Errors of the gateway are raised, and refusals are in the result."""
    submitter = Submitter(client, signers, prefix=HELPER_PREFIX)
    progress, findings = {}, []
    for limit, value in declared_limits(world).items():
        previous = last.progress.get(limit.command)
        if value is None and previous is None:
            continue
        request = fingerprint(world, value)
        if previous is None or previous.request != request:
            previous = Progress(request=request)
        change = _Change(limit, value, world=world, progress=previous)
        finding = await change.run(client, submitter)
        if value is not None:
            findings.append(finding)
        if value is not None or finding.reason == reasons.DEPLOYING:
            progress[limit.command] = change.progress
    return replace(last.for_spec(world), progress=progress, condition=_merge(findings))


def _merge(findings: Sequence[Condition]) -> Condition | None:
    """Join the limits' findings. Unfinished work gives the reason, because a stalled status is not followed up."""
    shown = [item for item in findings if item.status != TRUE] or [*findings]
    shown.sort(key=lambda item: (item.reason in STALLED_REASONS, item.reason != reasons.DEPLOYING))
    return replace(shown[0], message=". Also, ".join(item.message for item in shown)) if shown else None


class _Change:
    """The change of one limit. Without a ``value``, it only withdraws our proposals."""

    def __init__(self, limit: Limit, value: int | None, *, world: World, progress: Progress):
        self._limit, self._value, self._world = limit, value, world
        self._changes = limit.build_changes(value or 0)
        self.progress = progress

    async def run(self, client: GatewayClient, submitter: Submitter) -> Condition:
        """Read the ledger and submit actions until our keys can do nothing more, and return the state of the change."""
        attempts: list[str] = []
        for _ in range(MAX_ROUNDS):
            view = await read_governance(client)
            current = await self._limit.read(client)
            rules = (await read_record(client, RulesRecord) or RulesRecord()).number
            followed = await self._read_followed(client)
            manifest = await read_record(client, ManifestRecord) or ManifestRecord()
            if manifest.hash != view.base:
                continue  # a proposal was applied between the reads
            helpers = [helper for helper in submitter.helpers if helper.key_id in view.governance.key_ids]
            outcome = self._find_outcome(current, followed, rules=rules, manifest_version=manifest.version)
            wanted = self._follow(view) if outcome is None else []
            actions = self._withdraw(view, helpers, kept=wanted)
            if outcome is None and not actions:
                actions = self._advance(view, helpers, wanted)
            if not actions:
                return outcome or self._describe_wait(view, wanted, can_apply=bool(helpers))
            attempt = attempt_fingerprint(view, actions, [rules])
            if attempt == self.progress.refused_attempt:
                message = f"the world refused the change: {self.progress.refusal}; to retry, {_REAPPLY}"
                return self._unapplied(reasons.DEPLOYMENT_REFUSED, message)
            if attempt in attempts:
                break  # the node that answered has not yet seen the block with these actions
            attempts.append(attempt)
            if refusal := await submitter.submit(actions, world_id=view.world_id):
                self.progress = replace(self.progress, refused_attempt=attempt, refusal=str(refusal)[:MAX_REASON])
        return self._unapplied(reasons.DEPLOYING, "the change is in progress")

    async def _read_followed(self, client: GatewayClient) -> ProposalRecord | None:
        record = await read_record(client, ProposalRecord, self.progress.proposal) if self.progress.proposal else None
        return record if record is not None and record.tick == self.progress.proposal_height else None

    def _find_outcome(
        self, current: int, followed: ProposalRecord | None, *, rules: int, manifest_version: int
    ) -> Condition | None:
        """Return the state of a change that needs no proposal now, and None otherwise. Record a reached value."""
        limit, reached = self._limit, self.progress.reached
        # An older world has a fixed fuel limit, but no state limit at all.
        is_enforced = rules >= limit.version or limit is not STATE
        if self._value is None or (current == self._value and is_enforced):
            if reached is None or reached > manifest_version:
                self.progress = Progress(request=self.progress.request, reached=manifest_version)
            return true(LIMITS_APPLIED, message=f"the {limit.name} is {current}")
        if rules < limit.version:
            return self._wait_for_upgrade(rules)
        # After a restore to a height before the change, the manifest has an earlier version.
        is_overridden = reached is not None and reached < manifest_version
        if is_overridden or (followed is not None and followed.state == APPLIED):
            message = f"a later proposal has set {current}; update or remove the field. To override it, {_REAPPLY}"
            return self._unapplied(reasons.DRIFTED, message)
        if followed is not None and is_vetoed(followed):
            message = f"proposal {self.progress.proposal} was rejected ({followed.reason})"
            return self._unapplied(reasons.PROPOSAL_REJECTED, f"{message}; to propose again, {_REAPPLY}")
        self.progress = replace(self.progress, reached=None)
        return None

    def _wait_for_upgrade(self, rules: int) -> Condition:
        problem, needed = self._limit.describe_too_old(rules), self._limit.version
        if (self._world.spec.governance.rules or 0) >= needed:
            return self._unapplied(reasons.WORLD_NOT_READY, f"{problem}. Waiting for its upgrade; see its conditions")
        remedy = f"To upgrade it, set spec.governance.rules to {needed}"
        return self._unapplied(reasons.PROTOCOL_TOO_OLD, f"{problem}. {remedy}")

    def _follow(self, view: GovernanceView) -> list[Proposal]:
        """Return the open proposals for the value, and record the first one, which has the most approvals."""
        wanted = [item for item in view.proposals if item.changes == self._changes and can_be_applied(item, view)]
        wanted.sort(key=lambda item: -len(item.record.approvals))
        if wanted:
            self.progress = replace(self.progress, proposal=wanted[0].number, proposal_height=wanted[0].record.tick)
        return wanted

    def _withdraw(self, view: GovernanceView, helpers: Sequence[Helper], *, kept: Sequence[Proposal]) -> list[Action]:
        """Return the rejections of our other proposals for this limit, for which our signature would still count."""
        others = [item for item in view.proposals if item.changes.keys() == self._changes.keys() and item not in kept]
        ours = [item for item in others if has_our_signature(item, view, helpers=helpers, prefix=HELPER_PREFIX)]
        return [supersede(item, helpers[0]) for item in ours]

    def _advance(self, view: GovernanceView, helpers: Sequence[Helper], wanted: Sequence[Proposal]) -> list[Action]:
        if helpers and not wanted and view.open_count < MAX_OPEN_PROPOSALS:
            return [Action(helpers[0], PROPOSAL_CREATE, {"base": view.base, "changes": self._changes})]
        return next(filter(None, (advance(item, view, helpers=helpers) for item in wanted)), [])

    def _describe_wait(self, view: GovernanceView, wanted: Sequence[Proposal], *, can_apply: bool) -> Condition:
        proposal = wanted[0] if wanted else None
        if proposal is None and view.open_count >= MAX_OPEN_PROPOSALS:
            return self._unapplied(reasons.DEPLOYMENT_REFUSED, describe_open_limit(view))
        command = f"proposal {self._limit.command} {self._value}"
        instructions = build_instructions(proposal, view, create_command=command, can_apply=can_apply)
        subject = "the change" if proposal is None else f"proposal {proposal.number}"
        return self._unapplied(reasons.SIGNATURES_MISSING, describe_wait(subject, instructions))

    def _unapplied(self, reason: str, message: str) -> Condition:
        return false(LIMITS_APPLIED, reason, f"{self._limit.field}: {message}")
