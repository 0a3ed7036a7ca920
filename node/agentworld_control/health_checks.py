"""The individual health checks of a world.

Each ``check_`` function yields findings, which are candidate conditions, with the most urgent one first. It normally
yields nothing if its part of the world is healthy. The ``find_`` functions yield (reason, message) pairs for the
Degraded condition. ``health.evaluate_health`` combines the results. Where a function takes ``before``, these are the
conditions that were last written.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Sequence

from agentworld_client.nodes import clock_skew
from agentworld_client.nodes.status import (
    NodeStatus,
    SyncKind,
    have_all,
    progress_of,
)
from agentworld_control import conditions as reasons
from agentworld_control.conditions import FALSE, TRUE, Condition, StoredConditions, false, true, unknown
from agentworld_control.genesis_mismatch import describe_mismatch
from agentworld_control.observed import ObservedWorld
from agentworld_control.party_links import check_party_links
from agentworld_core.consensus.status import CATCHING_UP, CLOCKS_DIFFER, STORAGE_FULL, STORAGE_LOCKED
from agentworld_core.membership.directory import is_quorum, quorum_weight, total_weight, usable_governance
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import key_names, members_by_party, party_of, risk_warnings
from agentworld_core.membership.rotation import RefusedChange, is_idle
from agentworld_core.messages import Directory, Genesis, Revocation, split_modules
from agentworld_core.planning.immutable_fields import (
    GOVERNED_FIELDS,
    fields_overridden_by_genesis,
    ineffective_fields,
    modules_differ_from_genesis,
)
from agentworld_core.planning.member_changes import TOO_MANY_LEAVING
from agentworld_core.planning.membership import FORCE_REMOVE, OLDER_NODES
from agentworld_core.planning.topology import Topology
from agentworld_core.world.modules.capacity import size_warning
from agentworld_core.world.modules.state_records import APPROVED, PROPOSED
from agentworld_util.clock import parse_time, timestamp
from agentworld_util.text import listing

STALLED_MS = 300_000
"""The time without progress after which a wait is reported, such as the wait for a node to confirm a revocation."""


_HAD_QUORUM_REASONS = (
    reasons.AS_EXPECTED,
    reasons.RESTARTING,
    reasons.QUORUM_LOST,
    reasons.BLOCKS_LOST,
    # These are set by health.mark_unobserved, which replaces only conditions that were True.
    reasons.INVALID_SPEC,
    reasons.SUPERVISOR_FAILED,
    reasons.RECONCILE_FAILED,
)
"""The reasons of QuorumAvailable that imply that the world has had a quorum at some point."""


def check_manifests(topology: Topology, genesis: Genesis | None) -> Iterator[Condition]:
    """Yield the findings that follow from the manifests and the genesis alone, without any node status.

    They report an invalid spec, a paused World, a lack of fault tolerance, and fields that have no effect.
    """
    world = topology.world
    if topology.problems:
        yield false(
            reasons.READY, reasons.INVALID_SPEC, f"{_joined(topology.problems)}. Running nodes are left unchanged"
        )
    if world.spec.paused:
        yield true(
            reasons.PAUSED,
            reasons.PAUSED,
            "no changes are applied until spec.paused is set to false. The nodes keep running",
        )
    if topology.warnings:
        yield false(reasons.FAULT_TOLERANT, reasons.NO_FAULT_TOLERATED, _joined(topology.warnings))
    fixed_by_genesis = fields_overridden_by_genesis(world, genesis.parameters) if genesis else []
    if genesis and not topology.party:
        if modules_differ_from_genesis(world.spec.genesis, genesis.modules):
            fixed_by_genesis.append("spec.genesis.modules")
        has_initial_state = bool(split_modules(genesis.modules)[1])
        if bool(world.spec.genesis.state) != has_initial_state:
            fixed_by_genesis.append("spec.genesis.state")
    ineffective = ineffective_fields(world)
    ineffective += [
        f"Validator {item.name} {path}" for item in topology.validators for path in ineffective_fields(item)
    ]
    overruled = listing(topology.overridden_fields, limit=20)
    messages = [
        f"{initial} applies only to a new world (set {current} to change the limit)"
        for initial, current in GOVERNED_FIELDS.items()
        if initial in fixed_by_genesis
    ]
    fixed_by_genesis = [path for path in fixed_by_genesis if path not in GOVERNED_FIELDS]
    if fixed_by_genesis:
        messages.append(
            "these fields are fixed by the genesis, and changing them requires a new World:"
            f" {listing(fixed_by_genesis, limit=20)}"
        )
    if ineffective:
        messages.append(f"these fields are accepted, but have no effect yet: {listing(ineffective, limit=20)}")
    if topology.overridden_fields:
        messages.append(f"these fields are overridden by spec.validators.template of the World: {overruled}")
    if messages:
        yield false(
            reasons.FIELDS_EFFECTIVE,
            reasons.NOT_YET_EFFECTIVE,
            f"{_joined(messages)}. Remove the fields that have no effect",
        )


def check_genesis(observed: ObservedWorld, findings: Sequence[Condition]) -> Iterator[Condition]:
    """Yield Initialized as True if the genesis exists, or otherwise the reason why it does not exist yet.

    Nothing else can proceed without a genesis, so that reason is reported in Initialized, Ready and Progressing. It is
    taken from the first Initialized or Degraded finding in ``findings``, and defaults to Starting.
    """
    if observed.genesis_hash:
        yield true(reasons.INITIALIZED, message=f"genesis {observed.genesis_hash}")
        return
    starting = true(reasons.PROGRESSING, reasons.STARTING, "creating the keys and the genesis")
    cause = next((item for item in findings if item.type in (reasons.INITIALIZED, reasons.DEGRADED)), starting)
    yield from (false(kind, cause.reason, cause.message) for kind in (reasons.READY, reasons.INITIALIZED))
    is_starting = cause.reason == reasons.STARTING
    yield dataclasses.replace(cause, type=reasons.PROGRESSING, status=TRUE if is_starting else FALSE)


def find_faults(observed: ObservedWorld, before: StoredConditions) -> Iterator[tuple[str, str]]:
    """Yield the reason and message of each fault that makes the world Degraded.

    The faults are:

    - nodes with different geneses;
    - another living instance of this party;
    - lost blocks;
    - a data directory that is full or locked;
    - a bucket from which the world cannot be restored;
    - missing or invalid keys;
    - a node whose engine cannot run modules;
    - a postponed beat (the periodic event that advances the world's time);
    - a world state that is close to its size limit;
    - a refused change of members;
    - a validator that has signed conflicting votes.
    """
    if mismatch := describe_mismatch(observed.statuses.values(), is_party=bool(observed.topology.party)):
        yield reasons.GENESIS_MISMATCH, mismatch
    duplicates = {item.sync_reason for item in observed.statuses.values() if item.is_out_of_sync(SyncKind.DUPLICATE)}
    yield from ((reasons.DUPLICATE_PARTY, text) for text in sorted(duplicates, reverse=True))
    if not _is_being_restored(observed, before) and (lost := _describe_lost_blocks(observed)):
        yield reasons.BLOCKS_LOST, lost
    yield from _find_storage_faults(observed)
    problems = [
        str(problem) if str(problem).startswith(f"{name} ") else f"{name}: {problem}"
        for name, problem in sorted(observed.wrong_keys.items())
    ]
    problems += [
        f"{name}: {problem}" for name, item in sorted(observed.statuses.items()) for problem in item.key_problems
    ]
    if problems:
        yield reasons.INVALID_KEY, _joined(problems)
    engine_problems = [
        f"{name}: {item.engine_problem}" for name, item in sorted(observed.statuses.items()) if item.engine_problem
    ]
    if engine_problems:
        yield reasons.ENGINE_FAILED, _joined(engine_problems)
    if beat_problems := sorted({item.beat_problem for item in observed.statuses.values() if item.beat_problem}):
        yield (
            reasons.BEAT_POSTPONED,
            f"{beat_problems[0]}. World time does not advance, but actions are still committed",
        )
    newest = max(observed.statuses.values(), key=lambda status: status.head.height, default=None)
    if newest is not None and (warning := size_warning(newest.state_bytes, newest.state_limit_bytes)):
        yield reasons.STATE_NEARLY_FULL, warning
    if observed.refusal is not None and observed.refusal.reason != OLDER_NODES:
        message = f"{listing(observed.refusal.names)} {observed.refusal.what}: {observed.refusal.message}"
        reason = reasons.REMOVAL_REFUSED if observed.refusal.is_removal else reasons.CHANGE_REFUSED
        if _can_continue_without(observed, observed.refusal):
            message += (
                f". To force the removal, annotate the World, or every Validator that is leaving, with {FORCE_REMOVE}:"
                ' "true"'
            )
        yield reason, message
    members = observed.directory.members if observed.directory is not None else ()
    # Evidence is kept forever, so report it only while the directory still trusts the key. After that it is harmless.
    trusted_keys = [(member.member_id, party_of(member), key.key_id) for member in members for key in member.keys]
    for validator, party, key_id in trusted_keys:
        if (validator, key_id) in observed.double_votes:
            message = f"{validator} has signed conflicting votes with key {key_id}, which is still trusted"
            remedy = "Revoke the key in spec.revoked of its MembershipKey, and find out who else has access to it"
            if validator in observed.membership.elsewhere:
                remove = f"agentworld governance prepare remove {party or validator}"
                remedy = f"Ask the party that runs this validator to revoke the key, or remove it with `{remove}`"
            yield reasons.EQUIVOCATION, f"{message}. {remedy}. Run `agentworld evidence list` to see the evidence"


def _find_storage_faults(observed: ObservedWorld) -> Iterator[tuple[str, str]]:
    stopped: dict[tuple[str, str], list[str]] = {}
    for name, item in sorted(observed.statuses.items()):
        if fault := find_storage_fault(item):
            stopped.setdefault(fault, []).append(name)
    yield from ((reason, f"{listing(names)}: {message}") for (reason, message), names in stopped.items())
    if bucket_problem := observed.storage.bucket_problem:
        yield reasons.NOT_BACKED_UP, bucket_problem


def find_storage_fault(status: NodeStatus | None) -> tuple[str, str] | None:
    """Return the reason and message if a node has stopped because its data directory is full or locked."""
    if status is None or not status.is_out_of_sync(SyncKind.CANNOT_STORE):
        return None
    reason = {"full": STORAGE_FULL, "locked": STORAGE_LOCKED}.get(status.storage_state)
    return None if reason is None else (reason, status.sync_reason)


def _can_continue_without(observed: ObservedWorld, refusal: RefusedChange) -> bool:
    """Return whether the user could safely force a removal of validators that was refused for being too large.

    It is safe if the remaining members form a quorum that can vote now, and one of them stores all blocks. The result
    is False if ``refusal`` has any other reason.
    """
    if observed.directory is None or refusal.reason != TOO_MANY_LEAVING:
        return False
    staying = tuple(member for member in observed.directory.members if member.member_id not in refusal.names)
    statuses = [observed.statuses[node.name] for node in observed.topology.members if node.name in observed.statuses]
    return have_all(dataclasses.replace(observed.directory, members=staying), statuses)


def find_unavailable_validators(observed: ObservedWorld, before: StoredConditions) -> Iterator[tuple[str, str]]:
    """Yield a NodesNotReady fault that names the local validators that cannot vote, if there are any.

    Nothing is reported before the world has had its first quorum. A planned restart is not a fault, but it does not
    clear a fault that is already reported.
    """
    had_quorum = before.get(reasons.QUORUM_AVAILABLE, {}).get("reason") in _HAD_QUORUM_REASONS
    # While no node responds, the directory is unknown, so every validator is assumed to be a member.
    members = [node for node in observed.topology.members if observed.directory is None or observed.is_member(node)]
    available = observed.available
    unavailable = [node for node in members if node.node_id not in available and not observed.is_suspended(node)]
    was_reported = before.get(reasons.DEGRADED, {}).get("reason") == reasons.NODES_NOT_READY
    is_fault = was_reported or any(not observed.is_away_by_plan(node.name) for node in unavailable)
    if had_quorum and unavailable and is_fault:
        names = [
            node.name if node.name in observed.statuses else observed.describe_silent(node) for node in unavailable
        ]
        yield (
            reasons.NODES_NOT_READY,
            f"these validators cannot vote: {listing(names)}. See the status of each Validator for details",
        )


def check_quorum(observed: ObservedWorld, before: StoredConditions) -> Iterator[Condition]:
    """Yield QuorumAvailable as False if the world cannot commit blocks, with the cause and the missing validators."""
    kind = reasons.QUORUM_AVAILABLE
    if observed.topology.world.spec.hibernated:
        yield _hibernated(kind)
        return
    reason = _no_quorum_reason(observed, str(before.get(kind, {}).get("reason")))
    if observed.directory is None:
        yield false(kind, reason, f"no node is responding; {_SEE_VALIDATORS}")
        return
    if _is_being_restored(observed, before):
        progress = f"height {observed.best_height} of at least {observed.reached}"
        yield false(kind, reasons.STARTING, f"the nodes are restoring the world's blocks from the bucket ({progress})")
        return
    if lost := _describe_lost_blocks(observed):
        yield false(kind, reasons.BLOCKS_LOST, lost)
        return
    available = observed.available
    weight = sum(member.weight for member in observed.directory.members if member.member_id in available)
    needed, total = quorum_weight(observed.directory), total_weight(observed.directory)
    if weight < needed:
        answering = [status.node_id for status in observed.statuses.values()]
        connected = [item for status in observed.statuses.values() for item in status.members if item.connected]
        answering += [item.node_id for item in connected if item.node_id in observed.membership.elsewhere]
        unavailable = [member.member_id for member in observed.directory.members if member.member_id not in available]
        away = [name for name in unavailable if name not in answering]
        # A reachable validator may only be waiting for the missing ones, so the message lists it separately.
        parts = {"unreachable": away, "not able to vote yet": [name for name in unavailable if name not in away]}
        details = "; ".join(f"{label}: {listing(names)}" for label, names in parts.items() if names)
        message = f"{weight} of {total} votes are available, but a quorum needs {needed}; {details}"
        yield false(
            kind, reason, f"{message}. No blocks are committed until there is a quorum. {_describe_losses(observed)}"
        )


def check_remote_members(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield FaultTolerant as False if members that other parties run are unavailable, or pose a risk to the world.

    The risks, such as one party that can stop the world alone, follow from the membership directory. The status of
    remote nodes is not known here.
    """
    if observed.membership.in_force is None:
        return
    missing_links = list(check_party_links(observed.statuses.values(), observed.membership.elsewhere))
    if away := observed.others_away:
        message = (
            f"these validators of other parties are unreachable or behind: {listing(away)}. Ask their administrators"
            " to bring them back online"
        )
        # Only the first finding is shown, and a missing link matters most while another party is away.
        message = ". Also, ".join([message, *(link.message for link in missing_links)])
        yield false(reasons.FAULT_TOLERANT, reasons.OTHERS_AWAY, message)
    yield from missing_links
    if risk_message := _joined(risk_warnings(observed.membership.in_force)):
        yield false(reasons.FAULT_TOLERANT, reasons.NO_FAULT_TOLERATED, risk_message)


def check_fault_tolerance(observed: ObservedWorld, quorum: Sequence[Condition]) -> Iterator[Condition]:
    """Yield FaultTolerant as False if there is no quorum, or if validators are down and one more failure would end it.

    ``quorum`` are the findings of ``check_quorum``. A validator in a planned restart counts as available.
    """
    if observed.directory is None or observed.topology.world.spec.hibernated:
        return
    if quorum:
        yield dataclasses.replace(quorum[0], type=reasons.FAULT_TOLERANT)
        return
    counted = observed.present_or_restarting
    away = [member.member_id for member in observed.directory.members if member.member_id not in counted]
    weights = [member.weight for member in observed.directory.members if member.member_id in counted]
    if away and sum(weights) - max(weights, default=0) < quorum_weight(observed.directory):
        message = f"without {listing(away)}, the world stops if one more validator fails"
        yield false(reasons.FAULT_TOLERANT, reasons.NO_FAULT_TOLERATED, message)


def check_clocks(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield findings for the nodes whose clocks are skewed.

    A skewed local node makes the World Degraded. A skewed node of another party only sets FaultTolerant to False,
    because this World's administrator cannot fix it.
    """
    skews: dict[str, clock_skew.ClockSkew] = {}
    for _, status in sorted(observed.statuses.items()):
        for skew in status.clock_skews:
            if skew.node_id not in skews or skew.node_id == status.node_id:
                skews[skew.node_id] = skew
    remote_members = observed.membership.elsewhere
    local_messages = [
        observed.describe_own_skew(skew) for name, skew in sorted(skews.items()) if name not in remote_members
    ]
    remote_messages = [skew.describe() for name, skew in sorted(skews.items()) if name in remote_members]
    if local_messages:
        yield true(reasons.DEGRADED, CLOCKS_DIFFER, _joined([*dict.fromkeys(local_messages), clock_skew.REMEDY]))
    if remote_messages:
        yield false(reasons.FAULT_TOLERANT, CLOCKS_DIFFER, _joined([*remote_messages, clock_skew.REMEDY]))


def check_proposals(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield a finding that lists the open governance proposals of a shared world, each with its next step.

    This is the only notification of a proposal that a party gets.
    """
    newest = max(observed.statuses.values(), key=lambda status: status.head.height, default=None)
    if not observed.topology.party or newest is None or observed.directory is None:
        return
    party_of_key = key_names(observed.directory)
    governing = {key.key_id: party_of_key.get(key.key_id, key.key_id) for key in usable_governance(observed.directory)}
    sentences = []
    for proposal in newest.open_proposals:
        number = proposal.number
        missing = sorted(party for key_id, party in governing.items() if key_id not in proposal.key_ids)
        if proposal.state == PROPOSED:
            step = f"has not had a dry run yet. Next: `{observed.how_to_govern('dry-run', number)}`"
        elif proposal.state == APPROVED:
            step = f"is approved. Next: `{observed.how_to_govern('apply', number)}`"
        elif observed.topology.party in missing:
            commands = f"`agentworld proposal show {number}`, then `{observed.how_to_govern('approve', number)}`"
            step = f"is waiting for the approval of this party. Next: {commands}"
        else:
            needed = max(1, observed.directory.governance_threshold - (len(governing) - len(missing)))
            step = (
                f"is waiting for the approval of {needed} of these parties: {listing(missing)}. This party has signed"
                " it"
            )
        sentences.append(f"proposal {number} {step}")
    if sentences and observed.topology.party in governing.values():
        yield false(reasons.PROGRESSING, reasons.PROPOSAL_OPEN, _joined(sentences))


def check_reachability(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield Unknown for the revocation, alert and fault tolerance conditions if no validator responds.

    These conditions would otherwise be True merely because no validator reports a fault.
    """
    if any(node.name in observed.statuses for node in observed.validators) and observed.directory is not None:
        if observed.topology.world.spec.hibernated and observed.membership.statements:
            # Nodes that are being stopped are not awaited, so all of them may lack a revocation.
            yield dataclasses.replace(_hibernated(reasons.REVOCATIONS_CONVERGED), status=reasons.UNKNOWN)
        return
    for kind in (reasons.REVOCATIONS_CONVERGED, reasons.ALERTS_DELIVERED, reasons.FAULT_TOLERANT):
        if observed.topology.world.spec.hibernated:
            yield dataclasses.replace(_hibernated(kind), status=reasons.UNKNOWN)
        else:
            yield unknown(kind, reasons.NODES_UNREACHABLE, f"no validator is responding; {_SEE_VALIDATORS}")


def _no_quorum_reason(observed: ObservedWorld, previous_reason: str) -> str:
    """Return the reason to report for a missing quorum: Starting, Restarting or QuorumLost.

    ``previous_reason`` is the last written reason of QuorumAvailable. A world with few validators loses its quorum
    during every planned restart, which is reported as Restarting.
    """
    if previous_reason not in _HAD_QUORUM_REASONS:
        return reasons.STARTING
    away = [
        node.name for node in observed.topology.members if not (observed.can_vote(node) or observed.is_suspended(node))
    ]
    away += [name for name in observed.others_away if name not in observed.available]
    is_planned = previous_reason in (reasons.AS_EXPECTED, reasons.RESTARTING) and all(
        map(observed.is_away_by_plan, away)
    )
    return reasons.RESTARTING if is_planned else reasons.QUORUM_LOST


def _describe_losses(observed: ObservedWorld) -> str:
    """Return the part of a stalled world's message that says what to bring back, or that nothing is lost.

    A stall itself loses no data. But if the keys of the missing validators are lost, it lasts until they are restored.
    """
    directory, planned = observed.directory, {node.node_id: node for node in observed.validators}
    members = [item for item in directory.members if item.member_id not in observed.available] if directory else []
    nodes = [planned[member.member_id] for member in members if member.member_id in planned]
    removed = [item for item in members if item.member_id not in (*planned, *observed.membership.elsewhere)]
    with_key = [item.member_id for item in removed if any(key.key_id in observed.kept_key_ids for key in item.keys)]
    deleted = [item.member_id for item in removed if item.member_id not in with_key]
    lost = [node for node in nodes if node.key in observed.membership.lost]
    sentences = []
    if lost:
        names = listing([node.name for node in lost])
        sentences.append(f"Restore the lost keys of {names}, as described under {reasons.INVALID_KEY}")
    if deleted:
        sentences.append(f"The validators {listing(deleted)} were removed with their keys, but are still members")
    keyless = [*deleted, *(node.node_id for node in lost)]
    if directory and keyless and not is_quorum(directory, {item.member_id for item in directory.members} - {*keyless}):
        sentences.append(
            "Without these keys, only a restore with new keys can resume the world. See 'Replace lost validator keys'"
            " in docs/operations/disaster-recovery.md"
        )
    if with_key:
        sentences.append(
            f"Add {listing(with_key)} to the manifests again, or raise spec.validators.replicas if they were replicas."
            " They were removed before they had left the membership directory"
        )
    if suspended := [node.name for node in nodes if observed.is_suspended(node)]:
        sentences.append(f"Set spec.suspend to false for {listing(suspended)}")
    if not keyless:
        sentences.append("The nodes lack the newest blocks" if _describe_lost_blocks(observed) else "No data is lost")
    return ". ".join(sentences)


def _is_being_restored(observed: ObservedWorld, before: StoredConditions) -> bool:
    """Return whether a world that has not run here yet is fetching its blocks from the bucket, so it has lost none."""
    had_quorum = before.get(reasons.QUORUM_AVAILABLE, {}).get("reason") in _HAD_QUORUM_REASONS
    return observed.is_regaining_blocks and not had_quorum


def _describe_lost_blocks(observed: ObservedWorld) -> str:
    """Return a message with recovery steps if the nodes have lost blocks that the world is known to have committed.

    Return an empty string if a node still has these blocks, or if too few nodes respond to tell.
    """
    best_height = observed.best_height
    if best_height >= observed.reached or observed.directory is None:
        return ""
    answering = [status.node_id for status in observed.statuses.values()]
    responding_members = [member for member in observed.directory.members if member.member_id in answering]
    if not is_quorum(observed.directory, answering):
        return ""  # these nodes cannot commit blocks, and the others may only be starting
    if best_height:
        lost_range = f"the blocks from height {best_height + 1} to {observed.reached}"
    else:
        lost_range = f"all of their blocks, up to at least height {observed.reached}"
    message = f"have lost {lost_range}, and will not commit new blocks in their place"
    if observed.is_regaining_blocks:
        progress = f"The blocks are being restored from the bucket (up to height {best_height} so far)"
        return f"all nodes {message}. {progress}, so no action is needed"
    away = [node.name for node in observed.validators if node.name not in observed.statuses]
    if away:
        affected = listing([member.member_id for member in responding_members])
        steps = [
            f"Bring {listing(away)} back online, where the blocks may still exist",
            f"Otherwise, {observed.how_to_restore()}",
        ]
    else:
        affected = "all nodes"
        steps = [f"To recover, {observed.how_to_restore()}"]
        if best_height:
            instructions = observed.how_to_continue(best_height)
            steps.append(
                f"Alternatively, resume from block {best_height} and lose everything that was committed after it:"
                f" {instructions}"
            )
    if bucket_problems := [status.bucket_problem for status in observed.statuses.values() if status.bucket_problem]:
        steps.insert(0, f"The bucket may have the blocks, but reports a problem: {bucket_problems[0]}")
    return f"{affected} {message}. {'. '.join(steps)}"


def check_ready(observed: ObservedWorld, quorum: Iterable[Condition]) -> Iterator[Condition]:
    """Yield Ready as False if clients cannot use the world, because it has no quorum or no gateway is ready.

    ``quorum`` are the findings of ``check_quorum``.
    """
    yield from (dataclasses.replace(item, type=reasons.READY) for item in quorum)
    if observed.topology.world.spec.gateway.replicas and not observed.serves_clients:
        yield false(reasons.READY, reasons.STARTING, "no gateway is ready yet, so clients cannot reach the world")


def is_awaiting_admission(observed: ObservedWorld) -> bool:
    """Return whether this is a party of a shared world whose membership directory does not list it."""
    directory, party = observed.directory, observed.topology.party
    return directory is not None and bool(party) and party not in members_by_party(directory)


def check_progressing(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield a Progressing finding for each change of members, keys or nodes that is in progress.

    A change that waits for signatures is reported with the status False, because a key holder has to act.
    """
    kind = reasons.PROGRESSING
    pending = observed.membership.pending
    yield from _check_drafts(observed, kind, observed.unsigned)
    if pending is not None:
        yield true(kind, reasons.DIRECTORY_PENDING, _describe_pending_directory(pending))
    elif observed.membership.has_unknown_successor and not observed.topology.party:
        # A revocation withdraws a pending directory that trusts the key, but the nodes may have committed it already.
        yield true(kind, reasons.DIRECTORY_PENDING, "the nodes have scheduled another membership directory")
    if observed.refusal is not None and observed.refusal.reason == OLDER_NODES:
        yield true(kind, reasons.UPGRADE_PENDING, observed.refusal.message)
    leaving = [node.name for node in observed.validators if node.leaving and observed.is_member(node)]
    if leaving and observed.refusal is None:
        yield true(
            kind,
            reasons.LEAVING,
            f"these validators are leaving the membership directory, and will then be stopped: {listing(leaving)}",
        )
    joining = [node.name for node in observed.topology.members if observed.directory and not observed.is_member(node)]
    if is_awaiting_admission(observed):
        message = (
            "this party follows the world, and will vote after the other parties have admitted it. Send its card to"
            " another party"
        )
        if any(key_id in observed.membership.history.owners for key_id in observed.membership.active.values()):
            message = "the other parties have removed this party. To rejoin, send its card to another party"
        yield true(kind, reasons.NOT_ADMITTED, f"{message}, which then runs `agentworld governance prepare admit`")
    elif joining:
        yield true(kind, reasons.JOINING, f"these validators are syncing before they can vote: {listing(joining)}")
    starting = [
        node.name
        for node in observed.topology.members
        if not observed.is_suspended(node) and not observed.is_ready(node)
    ]
    if starting:
        yield true(kind, reasons.STARTING, f"these validators are not ready yet: {listing(starting)}")
    rotations = observed.membership.plan.rotations if observed.membership.plan else {}
    # Skip rotations that need no action, such as one that only waits for the end of its overlap period.
    rotating = [name for name, rotation in rotations.items() if not is_idle(rotation.step)]
    if rotating:
        yield true(kind, reasons.ROTATION, f"key rotation is in progress for {listing(rotating)}")


def check_moving(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield the condition Moving, which reports whether consensus makes progress, unless it is healthy.

    It is False if consensus has stalled or the World is hibernated (all nodes are stopped on purpose). It is Unknown if
    no validator responds or has caught up.
    """
    kind = reasons.MOVING
    progress = progress_of(observed.statuses.values(), observed.directory)
    if observed.topology.world.spec.hibernated:
        yield _hibernated(kind)
    elif progress is None:
        yield unknown(kind, reasons.NODES_UNREACHABLE, f"no validator is responding; {_SEE_VALIDATORS}")
    elif progress.stalled:
        # Report only stalls. Whether the world is idle or busy changes with every action, too often for a condition.
        remedy = f"Run `{observed.how_to_ask_for_votes()}` for details. {_describe_losses(observed)}"
        yield false(kind, progress.state, f"{progress.message}. {remedy}")
    elif progress.state in (reasons.STARTING, CATCHING_UP):
        yield unknown(kind, reasons.STARTING, "no validator is in sync, so it is unknown whether a block is due")


def check_directory(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield DirectoryConverged findings that explain why not all nodes use the latest membership directory."""
    kind = reasons.DIRECTORY_CONVERGED
    pending = observed.membership.pending
    if observed.directory is None:
        yield unknown(kind, reasons.NODES_UNREACHABLE, f"no node is responding; {_SEE_VALIDATORS}")
        return
    refused = observed.membership.refused_directory
    if refused is not None:
        problem = (
            f"all nodes reject the next membership directory: {refused.node}"
            if refused.node
            else "the next membership directory cannot be signed"
        )
        yield false(kind, reasons.DIRECTORY_REFUSED, f"{problem}: {refused.error}")
    yield from _check_drafts(observed, kind, [draft for draft in observed.unsigned if draft.document == pending])
    if pending is not None:
        yield false(kind, reasons.DIRECTORY_PENDING, _describe_pending_directory(pending))
    behind = observed.behind_directory()
    if behind:
        message = (
            f"the latest membership directory (epoch {observed.directory.epoch}) has not reached {listing(behind)} yet"
        )
        yield false(kind, reasons.NODES_PENDING, f"{message}; nodes fetch it automatically")


def check_revocations(observed: ObservedWorld, before: StoredConditions) -> Iterator[Condition]:
    """Yield RevocationsConverged findings that explain why a key revocation is not yet active on all nodes.

    Revoked key IDs that match no key of the world are reported too, but leave the condition True.
    """
    kind = reasons.REVOCATIONS_CONVERGED
    plan = observed.membership.revocations
    if plan.refused:
        message = _joined(f"key {key_id} cannot be revoked: {error}" for key_id, error in plan.refused.items())
        yield false(kind, reasons.REVOCATION_REFUSED, message)
    if plan.replace_first:
        cause = "to preserve the quorum"
        if is_awaiting_admission(observed):
            cause = "because this party can sign no revocation until it is admitted"
        message = f"these keys are replaced before they are revoked, {cause}: {listing(plan.replace_first)}"
        yield false(kind, reasons.REPLACED_FIRST, message)
    refusals = sorted((key_id, item.node, str(item.error)) for key_id, item in observed.membership.refused_revocations)
    if refusals:
        message = _joined(f"{node} rejects the revocation of key {key_id}: {error}" for key_id, node, error in refusals)
        yield false(kind, reasons.KEY_REFUSED, message)
    waiting = [draft for draft in observed.unsigned if isinstance(draft.document, Revocation)]
    if waiting:
        yield false(kind, reasons.SIGNATURES_MISSING, _describe_drafts(observed, waiting))
    else:
        yield from _check_unsigned_revocations(observed)
    mismatches = observed.differing()
    differing = {name: f"{name} ({item.state} since {timestamp(item.since_ms)})" for name, item in mismatches.items()}
    pending = dict.fromkeys(name for key_id in observed.membership.statements for name in observed.unconfirmed(key_id))
    if pending:
        names = listing([differing.get(name, name) for name in pending])
        message = (
            f"revocations have not been confirmed by {names}; a node applies the revocations that it missed before it"
            " participates again"
        )
        previous = before.get(kind, {})
        since = parse_time(str(previous.get("lastTransitionTime"))) if previous.get("status") == FALSE else None
        if since is not None and observed.now_ms - since >= STALLED_MS:
            yield false(kind, reasons.REVOCATION_STALLED, f"{message}. Bring these nodes back online, or remove them")
        else:
            yield false(kind, reasons.NODES_PENDING, message)
    # Skip unresponsive nodes. Other conditions report them, and a revocation that they missed is reported above.
    diverged = [differing[name] for name, item in mismatches.items() if item.state != "silent"]
    if diverged:
        message = f"the set of revoked keys differs on {listing(diverged)}"
        remedy = "Nodes fetch missing revocations automatically. If this persists, check their logs"
        yield false(kind, reasons.NODES_DIVERGED, f"{message}. {remedy}")
    if plan.unknown:
        yield true(kind, reasons.UNKNOWN_KEY, describe_unknown_keys(plan.unknown))


def _check_unsigned_revocations(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield RevocationsConverged as False if a key in ``spec.revoked`` has no signed revocation yet.

    The nodes learn of a revocation only after the governance keys have signed it.
    """
    plan, spec = observed.membership.revocations, observed.topology.world.spec
    listed = [entry.key_id for entry in observed.directory.revoked] if observed.directory else []
    handled = {*observed.membership.statements, *listed, *plan.refused, *plan.replace_first, *plan.unknown}
    requested = [entry.key_id for key in observed.topology.keys for entry in key.spec.revoked]
    key_ids = [key_id for key_id in requested if key_id not in handled and not observed.membership.is_revoked(key_id)]
    if not key_ids:
        return
    if spec.paused or spec.hibernated:
        cause = f"spec.{'paused' if spec.paused else 'hibernated'} is set"
    elif observed.membership.in_force is None:
        cause = "no node is in sync"
    else:
        cause = "the revocation has not been signed. If this persists, see the Degraded condition"
    message = f"these keys are not revoked yet: {listing(key_ids)}, because {cause}"
    yield false(reasons.REVOCATIONS_CONVERGED, reasons.REVOCATION_PENDING, message)


def describe_unknown_keys(key_ids: Sequence[str]) -> str:
    """Return the warning for key IDs in ``spec.revoked`` that match no key of the world."""
    message = (
        f"these IDs in spec.revoked match no validator or governance key, so they revoke nothing: {listing(key_ids)}"
    )
    agents = "An agent's key cannot be revoked here: replace it or ban the agent with an AgentKey"
    return f"{message}. Run `agentworld keys list` to see the key IDs. {agents}"


def check_alerts(observed: ObservedWorld) -> Iterator[Condition]:
    """Yield AlertsDelivered as False if the validators cannot deliver alerts to a receiver, such as a webhook.

    Either a secret that the receiver needs is missing, or deliveries have failed and the alerts are kept as dead
    letters.
    """
    if observed.missing_secrets:
        message = f"{_joined(observed.missing_secrets)}. Alerts are queued, and are delivered when the entry exists"
        yield false(reasons.ALERTS_DELIVERED, reasons.SINK_SECRET_MISSING, message)
    affected = [name for name, dead in observed.dead_letters.items() if dead]
    if affected:
        # Name the sinks but do not quote their errors, which may change with every retry and so change the condition.
        refusing = sorted({name for item in observed.statuses.values() for name in item.alerts.refusing})
        to_sinks = f" to {listing(refusing)}" if refusing else ""
        message = f"alerts from {listing(affected)} could not be delivered{to_sinks}, and are kept as dead letters"
        remedy = "run `agentworld alerts list` and `agentworld dead-letters list` for details"
        yield false(reasons.ALERTS_DELIVERED, reasons.DEAD_LETTERS_GROWING, f"{message}; {remedy}")


# Message fragments that several checks share.

_SEE_VALIDATORS = "see the status of each Validator for details"


def _joined(parts: Iterable[object]) -> str:
    return "; ".join(str(part) for part in parts)


def _hibernated(kind: str) -> Condition:
    message = "all nodes are stopped and their data is kept; set spec.hibernated to false to resume the world"
    return false(kind, reasons.HIBERNATED, message)


def _describe_pending_directory(pending: Directory) -> str:
    return (
        f"the next membership directory (epoch {pending.epoch}: {pending.reason}) is signed, and becomes active in a"
        " few blocks"
    )


def _check_drafts(observed: ObservedWorld, kind: str, drafts: Sequence[Draft]) -> Iterator[Condition]:
    """Yield a finding with the remedy for each outdated draft, and one that asks to sign the others."""
    unwanted = observed.membership.unwanted_changes
    outdated = [draft for draft in drafts if draft.file_name in unwanted]
    for draft in outdated:
        remedy = (
            "This party cannot withdraw its signature, so ask the other parties not to sign it. It expires 14 days"
            " after its creation, and the validators that it adds keep running until then"
            if draft.is_shared
            else "Do not sign it. Delete it, and a new one is prepared if a change is left:"
            f" {observed.how_to_discard(draft)}"
        )
        changes = listing(unwanted[draft.file_name])
        yield false(
            kind,
            reasons.DRAFT_OUTDATED,
            f"{draft.file_name} no longer matches the manifests, because it {changes}. {remedy}",
        )
    if others := [draft for draft in drafts if draft not in outdated]:
        yield false(kind, reasons.SIGNATURES_MISSING, _describe_drafts(observed, others))


def _describe_drafts(observed: ObservedWorld, drafts: Sequence[Draft]) -> str:
    """Return a message that lists the drafts that need signatures, the missing signers, and the command to sign."""
    messages = [f"{draft.title} is waiting for signatures: {draft.missing()}" for draft in drafts]
    if not drafts[0].is_shared:  # every draft must be signed, and the command is too long to repeat
        return f"{_joined(messages)}. Next: {observed.how_to_sign(drafts[0])}"
    own_key_ids = observed.membership.active.values()
    for index, draft in enumerate(drafts):
        is_signed = any(item.key_id in own_key_ids for item in draft.document.signatures)
        messages[index] += ". This party has signed it" if is_signed else f". Next: {observed.how_to_sign(draft)}"
    return _joined(messages)
