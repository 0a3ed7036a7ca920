"""Express the state of a WorldModule or an AgentKey as progress for kstatus."""

from __future__ import annotations

from agentworld_control import conditions as reasons
from agentworld_control.conditions import Condition
from agentworld_control.proposals.status import SUSPENDED_REASONS
from agentworld_operator.status.kstatus import Progress

_WORK_REASONS = (
    reasons.BUILDING,
    reasons.DEPLOYING,
    reasons.WORLD_NOT_READY,
    reasons.APPROVAL_PENDING,
    reasons.SIGNATURES_MISSING,
    *SUSPENDED_REASONS,
)
"""The reasons for which a resource may be unready for any length of time. Every other one is a fault."""


def progress_of(ready: Condition, *, is_stopped: bool, is_stalled: bool) -> Progress:
    """Return the progress that belongs to a condition Ready. With ``is_stalled``, a fault gets no grace period."""
    if is_stopped:
        return Progress(idle_reason=ready.reason, is_stopped=True)
    if ready.status == reasons.TRUE or ready.reason in _WORK_REASONS:
        return Progress()
    # A failed dry run or a refusal can end with another change of the same commit, such as the removal of a module.
    return Progress(
        faults=[ready], needs_edit=is_stalled or ready.reason in (reasons.DRIFTED, reasons.PROPOSAL_REJECTED)
    )
