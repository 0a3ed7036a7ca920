"""Build the status of a local world from the result of a reconcile.

The health checks that the supervisor shares with the operator produce findings. Each finding becomes part of a
condition, and most also become a line of text: a problem if the user must act, and otherwise a note.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path

from agentworld_client.nodes.startup import Startup
from agentworld_client.nodes.status import SYNCING, NodeStatus, progress_of
from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE, Condition, serialize_conditions, true
from agentworld_control.deadlines import check_deadlines
from agentworld_control.health import evaluate_health, mark_unobserved, merge_findings
from agentworld_control.known_problems import (
    find_unchecked,
    list_problems,
    recall_missing,
    record_problems,
    summarize_storage,
    with_recalled,
)
from agentworld_core.consensus.status import CLOCKS_DIFFER, NO_QUORUM, STORAGE_FULL, STORAGE_LOCKED
from agentworld_core.membership.parties import address_of, party_of
from agentworld_core.membership.rotation import Done, Rotation, Wait, is_idle
from agentworld_core.planning.topology import NodePlan
from agentworld_supervisor.fleet import Fleet
from agentworld_supervisor.processes import NodeProcess
from agentworld_supervisor.reconciler import Fault, ObservedLocalWorld, ReconcileResult, has_left
from agentworld_supervisor.status import (
    STOPPING_PHASE,
    MembershipKeyState,
    MemberState,
    NodeState,
    RevocationState,
    WorldState,
)
from agentworld_supervisor.status_poller import StatusPoller
from agentworld_supervisor.world_dir import ORIGINAL_BUCKET_FILE, WorldDir
from agentworld_util.clock import format_utc, unix_ms

# The node phases in which a world can count as settled.
_STEADY_PHASES = ("Voting", "Serving", "Suspended", "Stopped")
_REASONS_WITHOUT_NOTE = (
    reasons.AS_EXPECTED,
    reasons.STARTING,
    reasons.NODES_UNREACHABLE,
    reasons.NODES_PENDING,
    reasons.ROTATION,
)
"""The condition reasons that are not shown to the user as notes.

They change constantly during a start or a key rotation, and the tables of nodes and keys already show them.
"""

# These reasons of the Degraded condition become notes and not problems, because commands that wait for the world to
# settle fail on a problem. Unreachable or slow validators may recover automatically. A world with a wrong clock, a
# nearly full state or a postponed beat must still start, because only a running world can get a higher limit or
# corrected rules. The same holds for a full or locked data directory, whose node resumes by itself. A rehearsal with a
# copy must not make the commands of its original fail, and a failing backup blocks no change to the world.
_WARNING_REASONS = (
    reasons.NODES_NOT_READY,
    reasons.QUORUM_LOST,
    reasons.PROGRESS_DEADLINE_EXCEEDED,
    CLOCKS_DIFFER,
    STORAGE_FULL,
    STORAGE_LOCKED,
    reasons.STATE_NEARLY_FULL,
    reasons.BEAT_POSTPONED,
    reasons.WORLD_COPIED,
    reasons.NOT_BACKED_UP,
)
_ACCESS_WARNING_REASONS = (reasons.ACCESS_PENDING, reasons.NODES_UNREACHABLE, reasons.CERTIFICATE_EXPIRING_SOON)


def build_status(
    result: ReconcileResult, fleet: Fleet, poller: StatusPoller, *, base: WorldState, other_faults: Sequence[Fault] = ()
) -> WorldState:
    """Build the status of the world after a reconcile.

    ``base`` is the previous status. ``other_faults`` are faults that the caller has detected outside the reconcile.
    """
    observed = result.observed
    spec, directory, pending = observed.topology.world.spec, observed.directory, observed.membership.pending
    nodes = tuple(_node_state(node, observed, fleet, poller) for node in observed.topology.nodes)
    crash_faults = [(reasons.NODE_CRASHING, f"{node.node_id} {node.message}") for node in nodes if node.stuck]
    faults = (*result.faults, *other_faults, *crash_faults)
    state = with_findings(base, observed, faults=faults, access=result.access_conditions)
    newest = max(observed.statuses.values(), key=lambda status: status.head.height, default=NodeStatus())
    revocations = tuple(_revocation_states(observed))
    storage = summarize_storage(observed, find_unchecked(observed))
    # The nodes share one disk. A gateway can stop first, and the validators then see no more growth.
    if any(status.storage_seconds_left == 0 for status in observed.statuses.values()):
        storage = dataclasses.replace(storage, seconds_left=0)
    restart_notes = tuple(_restart_notes(observed, fleet))
    progress = None if spec.hibernated else progress_of(observed.statuses.values(), directory)
    plan = observed.membership.plan
    if plan:
        keys = tuple(_key_state(name, rotation, observed) for name, rotation in plan.rotations.items())
    else:
        # While no node is in sync there is no plan. No key changes then either, so the previous rows still apply.
        keys = base.keys
    return dataclasses.replace(
        state,
        gateway=fleet.gateway_url,
        phase=_world_phase(observed, state),
        height=newest.head.height,
        block_hash=newest.head.block_hash,
        state_root=newest.head.state_root,
        writer=newest.leader,
        term=newest.leader_term,
        epoch=0 if directory is None else directory.epoch,
        pending_epoch=0 if pending is None else pending.epoch,
        voting=len(observed.available),
        members=0 if directory is None else len(directory.members),
        tolerates=observed.tolerates,
        party=observed.topology.party,
        others=tuple(_remote_members(observed)),
        nodes=nodes,
        keys=keys,
        revocations=revocations,
        notes=(*state.notes, *_wait_notes(observed), *restart_notes, *_backup_notes(observed)),
        settled=_is_settled(result, nodes, revocations) and not state.problems and not restart_notes,
        stalled=progress is not None and progress.stalled,
        progress="" if progress is None else progress.message,
        storage=storage,
        access=result.access,
    )


def build_stopping_status(base: WorldState, fleet: Fleet) -> WorldState:
    """Build the status of a world that has begun to stop, from its previous status ``base``.

    The nodes no longer vote or answer, and a stop can take minutes. Only their processes are still observed.
    """
    previous = {row["type"]: row for row in base.conditions}
    unobserved = mark_unobserved(previous, reasons.NODES_UNREACHABLE, message="the world is stopping")
    return dataclasses.replace(
        with_conditions(base, unobserved),
        phase=STOPPING_PHASE,
        settled=False,
        writer="",
        voting=0,
        tolerates=0,
        progress="",
        nodes=tuple(_stopping_node_state(node, fleet.process(node.node_id)) for node in base.nodes),
        others=(),
    )


def with_last_blocks(base: WorldState, poller: StatusPoller) -> WorldState:
    """Return the status ``base`` with the blocks that the nodes have reported since its reconcile."""
    heads = {status.node_id: status.head for status in poller.reachable()}
    nodes = tuple(
        dataclasses.replace(node, height=head.height, state_root=head.state_root)
        if (head := heads.get(node.node_id))
        else node
        for node in base.nodes
    )
    newest = max(heads.values(), key=lambda head: head.height, default=None)
    if newest is None or newest.height <= base.height:
        return dataclasses.replace(base, nodes=nodes)
    return dataclasses.replace(
        base, nodes=nodes, height=newest.height, block_hash=newest.block_hash, state_root=newest.state_root
    )


def _stopping_node_state(node: NodeState, process: NodeProcess | None) -> NodeState:
    if node.phase in ("Failed", "Suspended"):
        return node
    pid = None if process is None else process.pid
    phase = "Stopped" if pid is None else STOPPING_PHASE
    return dataclasses.replace(node, phase=phase, pid=pid, message="", is_loading=False, regaining=False)


def with_conditions(base: WorldState, conditions: Sequence[Condition]) -> WorldState:
    """Return the status ``base`` with these conditions in place of those of the same types."""
    previous = {row["type"]: row for row in base.conditions}
    changed = {row["type"]: row for row in serialize_conditions(conditions, previous, now_ms=unix_ms())}
    return dataclasses.replace(base, conditions=tuple((previous | changed).values()))


def with_findings(
    base: WorldState, observed: ObservedLocalWorld, *, faults: Sequence[Fault] = (), access: Sequence[Condition] = ()
) -> WorldState:
    """Run the health checks, and return the status ``base`` updated with their findings.

    This replaces its conditions, its deadlines for pending operations, and its problems and notes for the user.
    ``faults`` are additional (reason, message) pairs for the Degraded condition. ``access`` are the conditions of the
    certificate and the tokens.
    """
    previous = {row["type"]: row for row in base.conditions}
    findings = evaluate_health(observed, previous, found=[true(reasons.DEGRADED, *fault) for fault in faults])
    deadlines = check_deadlines(observed, findings, base.waits)
    findings += deadlines.overdue
    problems = [item for item in findings if item.type == reasons.DEGRADED and item.reason not in _WARNING_REASONS]
    # A last known state is only a note. It must not fail the command that starts the nodes which can check it.
    found, unchecked = [*list_problems(observed, findings)], find_unchecked(observed)
    findings = with_recalled(findings, recall_missing(observed, unchecked, found))
    conditions = [*merge_findings(findings), *access]
    findings += [item for item in access if item.status != TRUE]
    problems += [item for item in access if item.status != TRUE and item.reason not in _ACCESS_WARNING_REASONS]
    without_note = [*_REASONS_WITHOUT_NOTE, *(item.reason for item in problems)]
    if any(item.reason == reasons.QUORUM_LOST for item in findings):
        without_note += [NO_QUORUM, reasons.OTHERS_AWAY]  # they would name the same validators again
    return dataclasses.replace(
        base,
        conditions=tuple(serialize_conditions(conditions, previous, now_ms=observed.now_ms)),
        waits=deadlines.waits,
        known_problems=tuple(record_problems(found, unchecked)),
        problems=tuple(f"{item.reason}: {item.message}" for item in problems),
        notes=tuple(
            dict.fromkeys(f"{item.reason}: {item.message}" for item in findings if item.reason not in without_note)
        ),
    )


def _world_phase(observed: ObservedLocalWorld, state: WorldState) -> str:
    """Return the phase of the world. ``state`` must already have the conditions of this reconcile."""
    spec = observed.topology.world.spec
    if spec.hibernated:
        return "Hibernated"
    if spec.paused:
        return "Paused"
    if observed.directory is None:
        return "Starting"
    has_quorum = any(row["type"] == reasons.QUORUM_AVAILABLE and row["status"] == TRUE for row in state.conditions)
    return "Running" if has_quorum else "NoQuorum"


def _node_state(node: NodePlan, observed: ObservedLocalWorld, fleet: Fleet, poller: StatusPoller) -> NodeState:
    status = poller.reports.get(node.node_id) or NodeStatus(node_id=node.node_id)
    process = fleet.process(node.node_id)
    phase, message = _node_phase(node, observed, fleet, status, startup=poller.startups.get(node.node_id))
    return NodeState(
        name=node.name,
        node_id=node.node_id,
        kind=node.kind,
        phase=phase,
        pid=None if process is None else process.pid,
        restarts=0 if process is None else max(0, process.starts - 1),
        url=fleet.client_url(node.node_id),
        height=status.head.height,
        lag=status.lag,
        state_root=status.head.state_root,
        epoch=status.directory.epoch,
        active_key_id=status.active_key_id,
        message=message,
        stuck=phase == "Failed" and process is not None and process.is_stuck,
        is_loading=phase == "Starting" and node.node_id in poller.startups,
        regaining=node.name in observed.statuses and status.regaining,
        engine=status.engine,
    )


def _remote_members(observed: ObservedLocalWorld) -> Iterator[MemberState]:
    """Yield the status of each member that another party runs, as the local nodes see it."""
    if observed.directory is None:
        return
    phases = dict.fromkeys(observed.available, "Waiting") | dict.fromkeys(observed.present, "Voting")
    for member in observed.directory.members:
        views = [
            view for status in observed.statuses.values() for view in status.members if view.node_id == member.member_id
        ]
        absent_phase = "Lagging" if any(view.connected for view in views) else "Away"
        if member.member_id in observed.membership.elsewhere:
            yield MemberState(
                node_id=member.member_id,
                party=party_of(member),
                weight=member.weight,
                address=address_of(member),
                phase=phases.get(member.member_id, absent_phase),
                height=max((view.height for view in views), default=0),
            )


def _node_phase(
    node: NodePlan, observed: ObservedLocalWorld, fleet: Fleet, status: NodeStatus, *, startup: Startup | None
) -> tuple[str, str]:
    """Return the phase of a node, and a message that explains it (possibly empty)."""
    process = fleet.process(node.node_id)
    if observed.is_suspended(node):
        return "Stopped" if observed.topology.world.spec.hibernated else "Suspended", ""
    if process is None or has_left(node, observed):
        return "Stopped", ""
    if startup is not None:
        if startup.is_stalled:
            return "Failed", f"{startup.description}; see {fleet.log_file(node.node_id)}"
        return "Starting", startup.description
    if node.name not in observed.statuses:
        return _unresponsive_phase(process, fleet.log_file(node.node_id))
    if node.leaving:
        return "Draining", ""
    if node.votes:
        return _validator_phase(node, observed, status)
    return ("Serving", "") if status.in_sync else ("Syncing", status.sync_reason)


def _unresponsive_phase(process: NodeProcess, log_file: Path) -> tuple[str, str]:
    """Return the phase and message of a node that should be running but has not responded to the latest poll."""
    if process.started_recently and not process.last_error:
        return "Starting", ""
    cause = process.last_error or "not responding"
    return "Failed", f"{cause}; see {log_file}"


def _validator_phase(node: NodePlan, observed: ObservedLocalWorld, status: NodeStatus) -> tuple[str, str]:
    """Return the phase and message of a voting validator that has responded to the latest poll."""
    if not observed.is_member(node):
        return (
            "Syncing",
            "will vote once it is admitted" if observed.topology.party else "will join once it has caught up",
        )
    if status.voting and status.in_sync:
        return "Voting", ""
    if node.node_id in observed.available:
        return "Waiting", "too few validators are connected"
    if status.sync_state == SYNCING:
        return "Syncing", status.sync_reason
    return "Lagging", status.sync_reason or "; ".join(
        status.key_problems
    ) or "it has no valid signing key (missing, revoked, or not in the membership directory)"


def _key_state(name: str, rotation: Rotation, observed: ObservedLocalWorld) -> MembershipKeyState:
    key = observed.topology.key(name)
    active = next((item.key_id for item, state in rotation.keys if state.value == "Active"), "")
    return MembershipKeyState(
        name=name,
        purpose=key.spec.purpose,
        validator=key.spec.validator,
        active_key_id=active,
        generations=tuple(
            {"key_id": item.key_id, "generation": item.generation, "state": state.value}
            for item, state in rotation.keys
        ),
        waits_for=_wait_text(rotation.step) if isinstance(rotation.step, Wait) else "",
    )


def _revocation_states(observed: ObservedLocalWorld) -> Iterator[RevocationState]:
    node_ids = {node.name: node.node_id for node in observed.topology.nodes}
    for key_id, statement in observed.membership.statements.items():
        pending = tuple(node_ids.get(name, name) for name in observed.unconfirmed(key_id))
        confirmed = len(observed.listeners) - len(pending)
        yield RevocationState(key_id, statement.reason, applied_by=confirmed, pending_nodes=pending)


def _wait_notes(observed: ObservedLocalWorld) -> Iterator[str]:
    """Yield a note for each key rotation that is waiting, and for each node that is fetching missing blocks or blobs.

    The notes contain no counts, which would make them change on every reconcile.
    """
    plan = observed.membership.plan
    rotations = plan.rotations if plan else {}
    for name, rotation in rotations.items():
        if isinstance(rotation.step, Wait) and rotation.step.reason not in ("NotAMember", "AnotherChangePending"):
            yield f"rotation of {name}: {_wait_text(rotation.step)}"
    for name, status in observed.statuses.items():
        if status.storage_missing:
            yield f"{name} is fetching blocks or blobs that are missing from its disk"


def _restart_notes(observed: ObservedLocalWorld, fleet: Fleet) -> Iterator[str]:
    """Yield a note for each node with a changed configuration whose restart is waiting for other parties."""
    for node in observed.topology.nodes:
        if fleet.is_outdated(node.node_id) and (blocker := observed.restart_blocker(node)):
            yield f"{reasons.ROLLOUT_PENDING}: the restart of {node.name} is postponed: {blocker}"


def _backup_notes(observed: ObservedLocalWorld) -> Iterator[str]:
    """Yield a note if the bucket is that of another world, of which this directory has held a copy."""
    if WorldDir(observed.folder).is_original_bucket(observed.topology.world.spec.storage.object_store):
        yield (
            f"{reasons.NOT_BACKED_UP}: this directory held a copy of another world, whose backup is at the same"
            " location; set another spec.storage.objectStore.prefix. To share the location anyway, move"
            f" {ORIGINAL_BUCKET_FILE} out of the world directory"
        )


def _wait_text(wait: Wait) -> str:
    return wait.message(until="" if wait.until_ms is None else format_utc(wait.until_ms))


def _is_settled(result: ReconcileResult, nodes: Sequence[NodeState], revocations: Sequence[RevocationState]) -> bool:
    """Return whether the world has converged on its manifests, apart from waits that only need time to pass."""
    observed = result.observed
    if any(item.type == reasons.ACCESS_APPLIED and item.status != TRUE for item in result.access_conditions):
        return False
    if observed.topology.world.spec.paused or observed.topology.world.spec.hibernated:
        return all(node.phase in _STEADY_PHASES for node in nodes)
    plan, pending = observed.membership.plan, observed.membership.pending
    if plan is None or result.acted or pending is not None or not isinstance(plan.members, Done):
        return False
    if any(name in observed.statuses for name in observed.behind_directory()) or observed.behind_settings():
        return False
    if any(revocation.pending_nodes for revocation in revocations):
        return False
    rotations_idle = all(is_idle(rotation.step) for rotation in plan.rotations.values())
    return rotations_idle and all(node.phase in _STEADY_PHASES for node in nodes)
