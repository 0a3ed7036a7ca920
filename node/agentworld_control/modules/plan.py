"""Decide the next governance actions that bring a module to its target. Nothing here does I/O.

A proposal by any author is advanced, but only if its change set equals the one that was computed from the target.
Parties that build the same code compute the same change set, and all of them choose the oldest such proposal.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace

from agentworld_client.governance import SHADOW_FAILED
from agentworld_control import conditions
from agentworld_control.modules.checkpoint import Checkpoint
from agentworld_control.modules.ledger import LedgerView, Proposal, Target
from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.apply import Payload
from agentworld_core.world.modules.change_sets import parse_changes
from agentworld_core.world.modules.governance import (
    ARTIFACT_PUT,
    MAX_OPEN_PROPOSALS,
    PROPOSAL_APPLY,
    PROPOSAL_APPROVE,
    PROPOSAL_CREATE,
    PROPOSAL_REJECT,
    PROPOSAL_SHADOW,
)
from agentworld_core.world.modules.state_records import APPLIED, APPROVED, PROPOSED, REJECTED, ProposalRecord

SUPERSEDED = "superseded: the deployment no longer needs this proposal"
"""The reason of an automatic rejection. Any other reason is a person's decision, which stops the deployment."""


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
class Deployment:
    """The state of a deployment. ``version`` and ``since_height`` describe the active code, desired or not."""

    reason: str
    module_id: str
    is_deactivation: bool = False
    version: str = ""
    since_height: int = 0
    proposal: int = 0
    for_clients: tuple[str, ...] = ()
    missing_signatures: tuple[str, ...] = ()  #: the parties or key IDs that have not signed
    needed_signatures: int = 0
    commands: tuple[str, ...] = ()  #: the commands with which key holders continue
    needs_download: bool = False  #: whether these commands need the built module
    detail: str = ""  #: the cause of a refusal or rejection
    code: str = ""  #: the error code of that cause
    checkpoint: str = ""

    @property
    def is_done(self) -> bool:
        """Whether the module has reached its target."""
        return self.reason in (conditions.ACTIVE, conditions.INACTIVE)


@dataclass(frozen=True)
class Plan:
    """The current state of a deployment, the checkpoint to store, and the actions to submit after that."""

    deployment: Deployment
    checkpoint: Checkpoint
    actions: Sequence[Action] = ()


def plan_deployment(
    target: Target, view: LedgerView, *, checkpoint: Checkpoint, helpers: Sequence[Helper], prefix: str, manual: bool
) -> Plan:
    """Plan the actions for the next block. ``prefix`` starts the IDs of our helpers, including those of former keys."""
    helpers = [helper for helper in helpers if helper.key_id in view.governance.key_ids]
    if target.only_if_owned and not checkpoint.owns_module:
        # A user who deletes a resource to cancel its first proposal must not lose the rules that ran before it.
        view = replace(view, changes={})
    proposal = next((item for item in view.proposals if _reaches_target(item, view)), None)
    state = Deployment(
        reason=conditions.DEPLOYING,
        module_id=target.module_id,
        is_deactivation=target.module is None,
        version=view.active_version,
        since_height=view.switch_height,
    )
    followed = view.followed if view.followed and view.followed.tick == checkpoint.proposal_height else None
    if not view.changes:
        state = replace(state, reason=conditions.ACTIVE if view.active_version else conditions.INACTIVE)
        was_applied = followed is not None and followed.state == APPLIED
        active_since = view.switch_height if target.module else None
        checkpoint = replace(checkpoint, active_since=active_since, proposal=checkpoint.proposal if was_applied else 0)
    elif target.module and _has_drifted(view, checkpoint, followed):
        return Plan(replace(state, reason=conditions.DRIFTED), checkpoint)
    elif followed and followed.state == REJECTED and followed.reason != SUPERSEDED:
        return Plan(
            replace(state, reason=conditions.PROPOSAL_REJECTED, code=REJECTED, detail=followed.reason), checkpoint
        )
    elif proposal is None:
        checkpoint = replace(checkpoint, proposal=0)
    else:
        checkpoint = replace(checkpoint, proposal=proposal.number, proposal_height=proposal.record.tick)

    actions = [
        Action(helpers[0], PROPOSAL_REJECT, {"proposal": item.number, "reason": SUPERSEDED})
        for item in view.proposals
        if item is not proposal and _is_ours(item, view, helpers, prefix) and _changes_only(item, target.module_id)
    ]
    if view.changes:
        if proposal is None and view.open_count - len(actions) >= MAX_OPEN_PROPOSALS:
            detail = f"{view.open_count} proposals are open; close one with `agentworld proposal reject`"
            return Plan(
                replace(state, reason=conditions.DEPLOYMENT_REFUSED, code="invalid_state", detail=detail), checkpoint
            )
        actions += _next_actions(view, proposal, helpers, manual=manual)
    if actions and attempt_fingerprint(view, actions) != checkpoint.refused_attempt:
        return Plan(replace(state, reason=conditions.DEPLOYING), checkpoint, actions)
    if proposal is not None and (error := _dry_run_error(proposal.record)):
        state = replace(state, reason=conditions.DRY_RUN_FAILED, code=SHADOW_FAILED, detail=error)
    elif actions:
        state = replace(
            state, reason=conditions.DEPLOYMENT_REFUSED, code=checkpoint.refusal_code, detail=checkpoint.refusal
        )
    elif view.changes:
        reason = conditions.APPROVAL_PENDING if manual and helpers else conditions.SIGNATURES_MISSING
        state = _with_instructions(replace(state, reason=reason), target, view, proposal, can_apply=bool(helpers))
    return Plan(state, checkpoint)


def attempt_fingerprint(view: LedgerView, actions: Sequence[Action]) -> str:
    """Hash actions and the state that decides their outcome. Refused actions are retried only if this changes."""
    submitted = [[action.helper.agent_id, action.kind, action.payload] for action in actions]
    governance = [*view.governance.key_ids, view.governance.threshold]
    return content_id(encode_value([submitted, view.base, governance, view.preconditions]))


def _has_drifted(view: LedgerView, checkpoint: Checkpoint, followed: ProposalRecord | None) -> bool:
    """Return whether the desired code, which is not active, was replaced after its activation.

    After a restore to a height before the activation, the last switch is older, or the code is not even registered.
    """
    if list(view.changes) != ["activate"]:
        return False
    if checkpoint.active_since is not None:
        return view.switch_height > checkpoint.active_since
    # The control plane was down between the activation and the manual change.
    return followed is not None and followed.state == APPLIED


def _reaches_target(proposal: Proposal, view: LedgerView) -> bool:
    record = proposal.record
    if record.state == APPROVED and len(_valid_signatures(record, view)) < view.governance.threshold:
        return False  # Its keys were rotated, and an approved proposal accepts no more approvals.
    # Python considers True and 1 equal, so the encodings are compared.
    return record.base == view.base and encode_value(proposal.changes) == encode_value(view.changes)


def _valid_signatures(record: ProposalRecord, view: LedgerView) -> set[str]:
    return {record.key_id, *(str(item["key_id"]) for item in record.approvals)} & set(view.governance.key_ids)


def _is_ours(proposal: Proposal, view: LedgerView, helpers: Sequence[Helper], prefix: str) -> bool:
    """Return whether a deployment created the proposal with one of our keys, or with a key that has been retired."""
    if not helpers or not proposal.record.author.startswith(prefix):
        return False
    key_id = proposal.record.key_id
    return key_id not in view.governance.key_ids or any(helper.key_id == key_id for helper in helpers)


def _changes_only(proposal: Proposal, module_id: str) -> bool:
    changes = parse_changes(proposal.changes)
    activated = {item.module_id for item in changes.activate}
    return activated | {item.module_id for item in changes.deactivate} == {module_id}


def _next_actions(
    view: LedgerView, proposal: Proposal | None, helpers: Sequence[Helper], *, manual: bool
) -> list[Action]:
    if not helpers:
        return []
    author = helpers[0]
    actions = [Action(author, ARTIFACT_PUT, piece) for piece in view.missing_pieces]
    if proposal is None:
        return [*actions, Action(author, PROPOSAL_CREATE, {"base": view.base, "changes": view.changes})]
    if actions:
        return actions
    record = proposal.record
    payload: Payload = {"proposal": proposal.number}
    if record.state == APPROVED:
        return [Action(author, PROPOSAL_APPLY, payload)]
    if record.state == PROPOSED:
        actions.append(Action(author, PROPOSAL_SHADOW, payload))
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


def _dry_run_error(record: ProposalRecord) -> str:
    match record.report.get("errors"):
        case [{"code": str(code), "path": str(path), "message": str(message)}, *_]:
            return f"{code} {path}: {message}"
    return ""


def _with_instructions(
    state: Deployment, target: Target, view: LedgerView, proposal: Proposal | None, *, can_apply: bool
) -> Deployment:
    """Add the missing signers, and the commands that they have to run."""
    governance = view.governance
    signed = set() if proposal is None else _valid_signatures(proposal.record, view)
    needed = max(0, governance.threshold - len(signed))
    missing = [governance.parties.get(key_id, key_id) for key_id in governance.key_ids if key_id not in signed]
    commands = []
    if proposal is None and target.module:
        commands.append(f"module publish {target.module_id}.wasm --version {shlex.quote(view.desired_version)}")
    elif proposal is None:
        commands.append(f"module deactivate {target.module_id} --reason {shlex.quote(target.reason)}")
    else:
        if proposal.record.state == PROPOSED:
            commands.append(f"proposal dry-run {proposal.number}")
        if proposal.record.state != APPROVED:
            # A key holder who created the proposal must approve it as another agent.
            option = "" if needed or can_apply else f" --agent approver-{proposal.record.key_id[:12]}"
            commands.append(f"proposal approve {proposal.number}{option}")
        if not can_apply:
            commands.append(f"proposal apply {proposal.number}")
    return replace(
        state,
        missing_signatures=tuple(sorted(missing)) if needed else (),
        needed_signatures=needed,
        commands=tuple(f"agentworld {command}" for command in commands),
        needs_download=proposal is None and target.module is not None,
    )
