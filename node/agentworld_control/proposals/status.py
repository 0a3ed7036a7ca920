"""The parts that the statuses of WorldModules and AgentKeys have in common."""

from __future__ import annotations

from agentworld_control import conditions
from agentworld_control.conditions import RECONCILING, STALLED, TRUE, Condition, false, kstatus_conditions
from agentworld_control.proposals.plan import Instructions
from agentworld_core.dataclass import dataclass

SUSPENDED_REASONS = (conditions.HIBERNATED, conditions.PAUSED)
"""The states without a Ready condition. The ledger cannot be read, but deployment tools would wait for it forever."""

WARNING_CONDITIONS = (conditions.SECURITY_FIX_MISSING, conditions.KEY_REUSED)
"""The conditions that are present only while they are True, and that do not affect Ready."""


@dataclass(frozen=True)
class Blocked:
    """The reason why a change cannot start. It is ``stalled`` if only an edit can help."""

    reason: str
    message: str
    stalled: bool = False


def local_conditions(ready: Condition, *, is_stopped: bool, is_stalled: bool) -> list[Condition]:
    """Return Ready, Reconciling and Stalled in a local world. A fault gets no grace period, because a user waits."""
    if ready.status == TRUE:
        return [ready, *kstatus_conditions()]
    if is_stopped:
        return [false(RECONCILING, ready.reason, ready.message), false(STALLED)]
    is_stalled = is_stalled or ready.reason == conditions.PROGRESS_DEADLINE_EXCEEDED
    return [ready, *kstatus_conditions(reconciling=ready, stalled=ready if is_stalled else None)]


def describe_commands(instructions: Instructions, *, download: str = "") -> str:
    """Return the command line for a key holder. ``download`` is a command that runs first."""
    commands = [f"{command} --key KEY.pem" for command in instructions.commands]
    if download:
        commands.insert(0, download)
    return f"with AGENTWORLD_GATEWAY set to the world's gateway: {' && '.join(commands)}"


def describe_wait(subject: str, instructions: Instructions, *, download: str = "") -> str:
    """Describe the signatures for which a change is waiting, and how to give them."""
    run = describe_commands(instructions, download=download)
    if not instructions.needed_signatures:
        return f"{subject} waits for a holder of a governance key, who runs {run}"
    signers = f"{instructions.needed_signatures} of {', '.join(instructions.missing_signatures)}"
    return f"{subject} still needs the signatures of {signers}; a key holder runs {run}"
