"""Progress deadlines for the states in which a World waits for something that should happen automatically.

A wait is a finding such as "validators are starting" or "a key is being rotated". If it makes no progress before its
deadline, the World becomes Degraded with the reason ProgressDeadlineExceeded.

Most waits are identified by the message of their condition. When the message changes, the World has made progress and
the deadline restarts. The deadline of a rollout restarts with each replaced pod. A wait for a user, such as for
signatures, has no deadline, because its condition already says who has to act.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import FALSE, TRUE, Condition, true
from agentworld_control.health_checks import STALLED_MS
from agentworld_control.observed import ObservedWorld
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.membership.parties import members_by_party
from agentworld_core.membership.rotation import Wait, is_idle
from agentworld_core.planning.rollout import PARTY_TURN_MS
from agentworld_util.clock import parse_time, timestamp
from agentworld_util.text import listing

# The maximum number of waits whose deadlines are stored in the status.
MAX_WAITS = 16

# The reasons that mean a wait, by type and status of the condition. Moving is a wait whenever it is False.
_WAIT_REASONS = {
    (reasons.INITIALIZED, FALSE): (reasons.STARTING, reasons.WAITING_FOR_GENESIS),
    (reasons.READY, FALSE): (reasons.STARTING,),
    (reasons.PROGRESSING, TRUE): (
        reasons.STARTING,
        reasons.JOINING,
        reasons.LEAVING,
        reasons.DIRECTORY_PENDING,
        reasons.ROTATION,
        reasons.ROLLING,
        reasons.LEADER_TRANSFER,
        reasons.UPGRADE_PENDING,
    ),
    (reasons.DIRECTORY_CONVERGED, FALSE): (reasons.NODES_PENDING,),
    (reasons.REVOCATIONS_CONVERGED, FALSE): (
        reasons.REVOCATION_PENDING,
        reasons.REPLACED_FIRST,
        reasons.NODES_PENDING,
        reasons.REVOCATION_STALLED,
        reasons.NODES_DIVERGED,
    ),
}


@dataclass(frozen=True, kw_only=True)
class Deadlines:
    """The result of checking whether the changes that a World waits for, such as a rollout, have stalled.

    ``waits`` has the ID and deadline of each awaited change, and is stored in the status for the next reconcile.
    ``overdue`` holds one Degraded condition if any deadline has passed, and is empty otherwise.
    """

    waits: tuple[dict[str, str], ...]
    overdue: tuple[Condition, ...]


def keep_deadline(stored: object, *, now_ms: int, timeout_ms: int = STALLED_MS) -> int:
    """Return a wait's deadline in Unix milliseconds: the ``stored`` timestamp, or ``timeout_ms`` from now if unset."""
    latest_ms = now_ms + timeout_ms
    # If the clock was set back, the stored deadline is too far away.
    return min(parse_time(str(stored)) or latest_ms, latest_ms)


def check_deadlines(
    observed: ObservedWorld,
    findings: Sequence[Condition],
    stored: Sequence[Mapping[str, Any]],
    *,
    other_waits: Sequence[Condition] = (),
) -> Deadlines:
    """Give a deadline to each change that a World waits for, such as a key rotation, and report the overdue ones.

    The waits are selected from ``findings``, the candidate conditions that the health checks have produced. ``stored``
    has the deadlines from the previous reconcile, which a wait keeps until it makes progress. ``other_waits`` always
    get a deadline, but appear in no condition until they are overdue.
    """
    stored_deadlines = {row.get("id"): row.get("deadline") for row in stored}
    waits = {_wait_id(observed, finding): finding for finding in (*_select_waits(observed, findings), *other_waits)}
    rows, overdue = [], []
    for wait_id, finding in list(waits.items())[:MAX_WAITS]:
        timeout_ms = _timeout_ms(observed, finding)
        deadline_ms = keep_deadline(stored_deadlines.get(wait_id), now_ms=observed.now_ms, timeout_ms=timeout_ms)
        rows.append({"id": wait_id, "condition": finding.type, "deadline": timestamp(deadline_ms)})
        if observed.now_ms >= deadline_ms:
            overdue.append(finding.message)
    if not overdue:
        return Deadlines(waits=tuple(rows), overdue=())
    message = f"no progress for {STALLED_MS // 60_000} minutes: {'; '.join(dict.fromkeys(overdue))}"
    if causes := [*_describe_nodes(observed), *_describe_rotations(observed)]:
        message += f". Waiting for {listing(causes)}"
    if plan := observed.membership.plan:
        message += advise_resuming(observed, [plan.members, *(rotation.step for rotation in plan.rotations.values())])
    return Deadlines(waits=tuple(rows), overdue=(true(reasons.DEGRADED, reasons.PROGRESS_DEADLINE_EXCEEDED, message),))


def _select_waits(observed: ObservedWorld, findings: Sequence[Condition]) -> list[Condition]:
    """Return the candidate conditions that need a deadline, because they report a state that should be temporary.

    Examples are starting validators and a key rotation. A state that only a user can end gets no deadline.
    """
    spec = observed.topology.world.spec
    faults = {finding.reason for finding in findings if finding.type == reasons.DEGRADED}
    quorum_reasons = {finding.reason for finding in findings if finding.type == reasons.QUORUM_AVAILABLE}
    if spec.hibernated or quorum_reasons & {reasons.QUORUM_LOST, reasons.BLOCKS_LOST}:
        return []  # nothing can make progress, and the cause is already reported
    if observed.is_regaining_blocks:
        return []  # a download from the bucket may take hours, and reports its own failures
    waits = [finding for finding in findings if finding.reason in _WAIT_REASONS.get((finding.type, finding.status), ())]
    if not observed.genesis_hash:
        # A joining party waits for its user until the spec names the genesis to fetch and the peers to ask.
        needs_invitation = spec.join is not None and not (spec.join.genesis_hash and spec.join.peers)
        if spec.paused or needs_invitation:
            return []
        return [wait for wait in waits if wait.type == reasons.INITIALIZED]
    stalls = [finding for finding in findings if (finding.type, finding.status) == (reasons.MOVING, FALSE)]
    if spec.paused:
        return stalls
    is_admitted = all(finding.reason != reasons.NOT_ADMITTED for finding in findings)
    if observed.unsigned or not is_admitted:
        # Changes of members and keys are blocked by a document that users have yet to sign, which may take days.
        unrelated = [reasons.ROLLING, reasons.LEADER_TRANSFER, reasons.NODES_PENDING, reasons.NODES_DIVERGED]
        if observed.topology.party and is_admitted:
            # The other parties co-sign these automatically, so another party's draft must not suspend their deadline.
            unrelated += [reasons.ROTATION, reasons.REPLACED_FIRST, reasons.REVOCATION_STALLED]
        waits = [wait for wait in waits if wait.type == reasons.READY or wait.reason in unrelated]
    if reasons.NODES_NOT_READY in faults:
        # These waits only repeat that a validator is unavailable.
        waits = [wait for wait in waits if wait.reason not in (reasons.STARTING, reasons.NODES_PENDING)]
    return [*stalls, *waits]


def _wait_id(observed: ObservedWorld, wait: Condition) -> str:
    """Return the ID under which the deadline of a temporary condition, such as a running rollout, is stored.

    The ID changes whenever the awaited change makes progress, which restarts the deadline.
    """
    if wait.type == reasons.MOVING:
        state = ""  # reason and message change from one failed round to the next
    elif wait.reason == reasons.ROLLING:
        # Only a replaced pod is progress. The message also changes whenever a failed canary is tried again.
        state = " ".join([*observed.outdated, *observed.followers])
    elif wait.type == reasons.REVOCATIONS_CONVERGED:
        state = wait.message.partition(";")[0]  # the remedy grows when NodesPending becomes RevocationStalled
    else:
        state = wait.message
    if wait.reason in (reasons.STARTING, reasons.JOINING, reasons.ROLLING, reasons.NODES_PENDING):
        state = " ".join([state, *sorted(observed.startups.values())])  # a long migration or rebuild is progress
    return content_id(f"{wait.type} {state}".encode())[:16]


def _timeout_ms(observed: ObservedWorld, wait: Condition) -> int:
    """Return how many milliseconds a wait may last without progress."""
    if wait.reason == reasons.ROLLING and observed.directory is not None:
        return STALLED_MS + PARTY_TURN_MS * len(
            members_by_party(observed.directory)
        )  # each party first waits for its turn
    return STALLED_MS


def _describe_nodes(observed: ObservedWorld) -> Iterator[str]:
    """Yield a description of each node that should be running but is unreachable or not in sync."""
    for name in observed.listeners if observed.genesis_hash else ():
        status = observed.statuses.get(name)
        if status is None:
            yield f"{name}: {observed.explain_silence(name)}"
        elif not status.in_sync:
            # Omit the number of blocks and the rate, which would change the condition on every reconcile.
            reason = re.sub(r"^\d+ blocks behind", "still fetching blocks", status.sync_reason)
            reason = reason.partition("; receiving about ")[0]
            yield f"{name}: {reason or 'not in sync'}"


def advise_resuming(observed: ObservedWorld, steps: Iterable[object]) -> str:
    """Return a sentence to append to a message if these steps wait for suspended validators, or an empty string."""
    awaited = [name for step in steps if isinstance(step, Wait) and not is_idle(step) for name in step.missing]
    suspended = [node.name for node in observed.validators if observed.is_suspended(node) and node.node_id in awaited]
    return f". Set spec.suspend to false for {listing(suspended)}" if suspended else ""


def _describe_rotations(observed: ObservedWorld) -> Iterator[str]:
    """Yield a description of each key rotation that is blocked, with the event that it is waiting for."""
    rotations = observed.membership.plan.rotations if observed.membership.plan else {}
    for name, rotation in rotations.items():
        if isinstance(rotation.step, Wait) and not is_idle(rotation.step):
            yield f"key {name}: {rotation.step.message(until='')}"
