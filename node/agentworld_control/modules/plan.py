"""Decide the next governance actions that bring a module to its target. Nothing here does I/O.

A proposal by any author is advanced, but only if its change set equals the one that was computed from the target.
Parties that build the same code compute the same change set, and all of them choose the oldest such proposal.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace

from agentworld_client.governance.client import SHADOW_FAILED
from agentworld_control import conditions
from agentworld_control.modules.checkpoint import Checkpoint
from agentworld_control.modules.ledger import LedgerView, Target
from agentworld_control.proposals.ledger import Proposal
from agentworld_control.proposals.plan import (
    Action,
    Helper,
    Instructions,
    advance,
    attempt_fingerprint,
    build_instructions,
    can_be_applied,
    describe_open_limit,
    dry_run_errors,
    is_ours,
    is_vetoed,
    supersede,
)
from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.world.modules.change_sets import parse_changes
from agentworld_core.world.modules.governance import ARTIFACT_PUT, MAX_OPEN_PROPOSALS, PROPOSAL_CREATE
from agentworld_core.world.modules.state_records import APPLIED, REJECTED, ProposalRecord


@dataclass(frozen=True, kw_only=True)
class Deployment(Instructions):
    """The state of a deployment. ``version``, ``since_height`` and ``built_by`` describe the active code."""

    reason: str
    module_id: str
    is_deactivation: bool = False
    version: str = ""
    since_height: int = 0
    built_by: str = ""
    proposal: int = 0
    for_clients: tuple[str, ...] = ()
    build_warnings: tuple[str, ...] = ()  #: about the desired source, which may not be active yet
    needs_download: bool = False  #: whether the commands need the built module
    detail: str = ""  #: the cause of a refusal or rejection
    code: str = ""  #: the error code of that cause
    checkpoint: str = ""

    @property
    def is_done(self) -> bool:
        """Whether the module has reached its target."""
        return self.reason in (conditions.ACTIVE, conditions.INACTIVE)

    @property
    def done_height(self) -> int | None:
        """The height at which the module has reached its target, or None if it has not."""
        return self.since_height if self.is_done else None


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
    elif followed and is_vetoed(followed):
        return Plan(
            replace(state, reason=conditions.PROPOSAL_REJECTED, code=REJECTED, detail=followed.reason), checkpoint
        )
    elif proposal is None:
        checkpoint = replace(checkpoint, proposal=0)
    else:
        checkpoint = replace(checkpoint, proposal=proposal.number, proposal_height=proposal.record.tick)

    actions = [
        supersede(item, helpers[0])
        for item in view.proposals
        if item is not proposal
        and is_ours(item, view, helpers=helpers, prefix=prefix)
        and _changes_only(item, target.module_id)
    ]
    if view.changes:
        if proposal is None and view.open_count - len(actions) >= MAX_OPEN_PROPOSALS:
            detail = describe_open_limit(view)
            return Plan(
                replace(state, reason=conditions.DEPLOYMENT_REFUSED, code="invalid_state", detail=detail), checkpoint
            )
        actions += _next_actions(view, proposal, helpers, manual=manual)
    if actions and attempt_fingerprint(view, actions, view.preconditions) != checkpoint.refused_attempt:
        return Plan(replace(state, reason=conditions.DEPLOYING), checkpoint, actions)
    if proposal is not None and (errors := dry_run_errors(proposal.record)):
        state = replace(state, reason=conditions.DRY_RUN_FAILED, code=SHADOW_FAILED, detail=next(iter(errors.values())))
    elif actions:
        state = replace(
            state, reason=conditions.DEPLOYMENT_REFUSED, code=checkpoint.refusal_code, detail=checkpoint.refusal
        )
    elif view.changes:
        reason = conditions.APPROVAL_PENDING if manual and helpers else conditions.SIGNATURES_MISSING
        state = _with_instructions(replace(state, reason=reason), target, view, proposal, can_apply=bool(helpers))
    return Plan(state, checkpoint)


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
    # Python considers True and 1 equal, so the encodings are compared.
    return can_be_applied(proposal, view) and encode_value(proposal.changes) == encode_value(view.changes)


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
    return actions or advance(proposal, view, helpers=helpers, manual=manual)


def _with_instructions(
    state: Deployment, target: Target, view: LedgerView, proposal: Proposal | None, *, can_apply: bool
) -> Deployment:
    """Add the missing signers, and the commands that they have to run."""
    if target.module:
        command = f"module publish {target.module_id}.wasm --version {shlex.quote(view.desired_version)}"
    else:
        command = f"module deactivate {target.module_id} --reason {shlex.quote(target.reason)}"
    instructions = build_instructions(proposal, view, create_command=command, can_apply=can_apply)
    return replace(state, **vars(instructions), needs_download=proposal is None and target.module is not None)
