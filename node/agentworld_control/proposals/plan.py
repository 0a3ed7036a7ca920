"""Decide how a control plane's governance keys advance a proposal, and who else must sign. Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_control.proposals.ledger import GovernanceView, Proposal
from agentworld_core.codec import Value, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.apply import Payload
from agentworld_core.world.modules.governance import PROPOSAL_APPLY, PROPOSAL_APPROVE, PROPOSAL_REJECT, PROPOSAL_SHADOW
from agentworld_core.world.modules.state_records import APPROVED, PROPOSED, REJECTED, ProposalRecord

SUPERSEDED = "superseded: the deployment no longer needs this proposal"
"""The reason of an automatic rejection. Any other reason is a person's decision, which stops the change."""


@dataclass(frozen=True)
class Helper:
    """An agent that signs with a governance key."""

    agent_id: str
    key_id: str


@dataclass(frozen=True)
class Action:
    """A governance action that is not signed yet."""

    helper: Helper
    kind: str
    payload: Payload


@dataclass(frozen=True, kw_only=True)
class Instructions:
    """The work that is left for the holders of governance keys."""

    missing_signatures: tuple[str, ...] = ()  #: the parties or key IDs that have not signed
    needed_signatures: int = 0
    commands: tuple[str, ...] = ()


def attempt_fingerprint(view: GovernanceView, actions: Sequence[Action], preconditions: list[Value]) -> str:
    """Hash actions and the state that decides their outcome. Refused actions are retried only if this changes."""
    submitted = [[action.helper.agent_id, action.kind, action.payload] for action in actions]
    governance = [*view.governance.key_ids, view.governance.threshold]
    return content_id(encode_value([submitted, view.base, governance, preconditions]))


def can_be_applied(proposal: Proposal, view: GovernanceView) -> bool:
    """Return whether an open proposal can still succeed, or has to be made again."""
    record = proposal.record
    if record.state == APPROVED and len(_valid_signatures(record, view)) < view.governance.threshold:
        return False  # Its keys were rotated, and an approved proposal accepts no more approvals.
    return record.base == view.base


def is_vetoed(record: ProposalRecord) -> bool:
    """Return whether a person has rejected a proposal."""
    return record.state == REJECTED and record.reason != SUPERSEDED


def is_ours(proposal: Proposal, view: GovernanceView, *, helpers: Sequence[Helper], prefix: str) -> bool:
    """Return whether a helper created the proposal with one of our keys, or with a key that has been retired."""
    if not helpers or not proposal.record.author.startswith(prefix):
        return False
    key_id = proposal.record.key_id
    return key_id not in view.governance.key_ids or any(helper.key_id == key_id for helper in helpers)


def has_our_signature(proposal: Proposal, view: GovernanceView, *, helpers: Sequence[Helper], prefix: str) -> bool:
    """Return whether one of our helpers has created or approved a proposal."""
    approvers = [item["approver"] for item in proposal.record.approvals]
    has_approved = any(helper.agent_id in approvers for helper in helpers)
    return has_approved or is_ours(proposal, view, helpers=helpers, prefix=prefix)


def supersede(proposal: Proposal, helper: Helper) -> Action:
    """Return the action that closes a proposal which is no longer needed."""
    return Action(helper, PROPOSAL_REJECT, {"proposal": proposal.number, "reason": SUPERSEDED})


def advance(
    proposal: Proposal, view: GovernanceView, *, helpers: Sequence[Helper], manual: bool = False
) -> list[Action]:
    """Return the dry run, approvals and application that ``helpers`` can contribute. With ``manual``, never approve."""
    if not helpers:
        return []
    author, record = helpers[0], proposal.record
    payload: Payload = {"proposal": proposal.number}
    if record.state == APPROVED:
        return [Action(author, PROPOSAL_APPLY, payload)]
    actions = [Action(author, PROPOSAL_SHADOW, payload)] if record.state == PROPOSED else []
    if manual:
        return actions
    signed, threshold = _valid_signatures(record, view), view.governance.threshold
    used_agents = [record.author, *(item["approver"] for item in record.approvals)]
    for helper in helpers:
        # Even if the author's key alone reaches the threshold, a second agent must approve.
        if helper.agent_id not in used_agents and (helper.key_id not in signed or len(signed) >= threshold):
            actions.append(Action(helper, PROPOSAL_APPROVE, payload))
            signed.add(helper.key_id)
            if len(signed) >= threshold:
                return [*actions, Action(author, PROPOSAL_APPLY, payload)]
    return actions


def dry_run_errors(record: ProposalRecord) -> dict[str, str]:
    """Return the first error of a proposal's dry run for each path in its change set."""
    errors: dict[str, str] = {}
    listed = record.report.get("errors")
    for error in listed if isinstance(listed, list) else ():
        match error:
            case {"code": str(code), "path": str(path), "message": str(message)}:
                errors.setdefault(path, f"{code} {path}: {message}")
    return errors


def dry_run_warning(record: ProposalRecord, path: str) -> str:
    """Return the warning of a proposal's dry run about a path in its change set, or an empty string."""
    listed = record.report.get("warnings")
    for warning in listed if isinstance(listed, list) else ():
        if isinstance(warning, dict) and warning.get("path") == path:
            return str(warning.get("message"))
    return ""


def build_instructions(
    proposal: Proposal | None, view: GovernanceView, *, create_command: str, can_apply: bool
) -> Instructions:
    """Return the missing signers and the commands that they run. ``create_command`` creates a missing proposal."""
    governance = view.governance
    signed = set() if proposal is None else _valid_signatures(proposal.record, view)
    needed = max(0, governance.threshold - len(signed))
    missing = [governance.parties.get(key_id, key_id) for key_id in governance.key_ids if key_id not in signed]
    commands = []
    if proposal is None:
        commands.append(create_command)
    else:
        if proposal.record.state == PROPOSED:
            commands.append(f"proposal dry-run {proposal.number}")
        if proposal.record.state != APPROVED:
            # A key holder who created the proposal must approve it as another agent.
            option = "" if needed or can_apply else f" --agent approver-{proposal.record.key_id[:12]}"
            commands.append(f"proposal approve {proposal.number}{option}")
        if not can_apply:
            commands.append(f"proposal apply {proposal.number}")
    return Instructions(
        missing_signatures=tuple(sorted(missing)) if needed else (),
        needed_signatures=needed,
        commands=tuple(f"agentworld {command}" for command in commands),
    )


def describe_open_limit(view: GovernanceView) -> str:
    """Describe why no proposal can be created while the maximum number of them is open."""
    return f"{view.open_count} proposals are open; close one with `agentworld proposal reject`"


def _valid_signatures(record: ProposalRecord, view: GovernanceView) -> set[str]:
    return {record.key_id, *(str(item["key_id"]) for item in record.approvals)} & set(view.governance.key_ids)
