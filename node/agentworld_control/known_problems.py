"""Keep a problem in the status until something shows that it has ended.

The health checks see only what the nodes report now. A problem would therefore vanish with the node that reported it,
as in a hibernation. So each status records the problems that outlast their nodes. If a later reconcile does not find
one of them, ``is_checked`` decides whether it could have. If not, the problem is reported again as the last known
state.

The problems of a pod or a process, such as a crash or a missing quorum, end with it and are not recorded.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from agentworld_client.nodes.status import BACKUP_DAMAGED, ISSUER_PENDING, NO_KEYS, StorageSummary
from agentworld_control import conditions as reasons
from agentworld_control.conditions import FALSE, TRUE, Condition
from agentworld_control.health_checks import find_storage_fault
from agentworld_control.last_known import as_last_known
from agentworld_control.observed import ObservedWorld
from agentworld_core.consensus.status import CLOCKS_DIFFER, STORAGE_FULL
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.manifests.statuses import MAX_KNOWN_PROBLEMS, MAX_PROBLEM_LENGTH
from agentworld_core.membership.directory import trusted_key_ids
from agentworld_core.planning.topology import is_same_backup
from agentworld_util.text import listing

_CONDITIONS = {
    reasons.NODES_DIVERGED: (reasons.REVOCATIONS_CONVERGED, FALSE),
    reasons.DEAD_LETTERS_GROWING: (reasons.ALERTS_DELIVERED, FALSE),
    reasons.NOT_YET_EFFECTIVE: (reasons.FIELDS_EFFECTIVE, FALSE),
}
"""The type and status of the condition for each reason that Degraded does not report."""

_SEEN_IN_SYNC = (
    reasons.GENESIS_MISMATCH,
    reasons.DUPLICATE_PARTY,
    reasons.BEAT_POSTPONED,
    reasons.STATE_NEARLY_FULL,
)
"""The problems of the whole world that have ended if a validator is in sync and no node reports them."""

_REFUSALS = (reasons.REMOVAL_REFUSED, reasons.CHANGE_REFUSED)


@dataclass(frozen=True, kw_only=True)
class Problem:
    """A problem of the world, or of one ``node``. ``subject`` identifies the key, bucket or edit that it concerns."""

    reason: str
    message: str
    node: str = ""
    subject: str = ""

    @property
    def identity(self) -> tuple[str, str, str]:
        """The key under which a new problem replaces a recorded one. A world has only one bucket at a time."""
        return self.reason, self.node, "" if self.reason == reasons.NOT_BACKED_UP else self.subject


def parse_problems(rows: Iterable[Mapping[str, Any]]) -> tuple[Problem, ...]:
    """Parse the rows that ``record_problems`` has returned."""
    names = [field.name for field in dataclasses.fields(Problem)]
    return tuple(Problem(**{name: str(row.get(name, "")) for name in names}) for row in rows)


def record_problems(found: Iterable[Problem], unchecked: Iterable[Problem]) -> list[dict[str, str]]:
    """Return the rows to store. If there are too many, each reason keeps its first rows."""
    by_reason: dict[str, dict[object, Problem]] = {}
    for problem in (*found, *unchecked):
        by_reason.setdefault(problem.reason, {}).setdefault(problem.identity, problem)
    ranked = [
        (rank, problem.identity, problem)
        for group in by_reason.values()
        for rank, problem in enumerate(sorted(group.values(), key=lambda item: item.identity))
    ]
    rows = []
    for _, _, problem in sorted(ranked, key=lambda item: item[:2])[:MAX_KNOWN_PROBLEMS]:
        row = {**vars(problem), "message": problem.message[:MAX_PROBLEM_LENGTH]}
        rows.append({name: value for name, value in row.items() if value})
    return rows


def list_problems(observed: ObservedWorld, findings: Sequence[Condition]) -> Iterator[Problem]:
    """Yield the problems among the findings that can outlast the nodes which report them."""
    for finding in findings:
        reason, message = finding.reason, finding.message
        if reason in (*_SEEN_IN_SYNC, reasons.BLOCKS_LOST, reasons.ISSUER_UNAVAILABLE):
            yield Problem(reason=reason, message=message)
        elif reason in _REFUSALS:
            yield Problem(reason=reason, message=message, subject=_identify_members(observed))
        elif reason == reasons.EQUIVOCATION:
            key_ids = [key_id for _, key_id in observed.double_votes if key_id in message]
            yield from (Problem(reason=reason, message=message, subject=key_id) for key_id in key_ids)
        elif reason == reasons.NOT_BACKED_UP:
            yield from _list_bucket_problems(observed, message)
        elif reason != reasons.AS_EXPECTED:
            by_node = _split_by_node(observed, finding)
            yield from (Problem(reason=reason, message=text, node=name) for name, text in by_node.items() if text)
    for name, error in observed.membership.wrong_keys:
        if name in observed.membership.lost:
            subject = f"MembershipKey {name}"
            yield Problem(reason=reasons.INVALID_KEY, message=f"{subject}: {error}", subject=subject)


def _list_bucket_problems(observed: ObservedWorld, message: str) -> list[Problem]:
    # Each node reads other parts of the bucket, so only the node that has found damage can tell that it is gone.
    finders = [name for name, status in observed.backup_reports.items() if BACKUP_DAMAGED in status.bucket_problem]
    subject = _identify_bucket(observed)
    return [
        Problem(reason=reasons.NOT_BACKED_UP, message=message, node=name, subject=subject) for name in finders or [""]
    ]


def _split_by_node(observed: ObservedWorld, finding: Condition) -> dict[str, str]:
    """Return a message for each node that a finding concerns."""
    statuses = observed.statuses.items()
    match finding.reason:
        case reasons.ENGINE_FAILED:
            return {name: f"{name}: {item.engine_problem}" for name, item in statuses if item.engine_problem}
        case reasons.INVALID_KEY:
            return {name: f"{name}: {'; '.join(item.key_problems)}" for name, item in statuses if item.key_problems}
        case reasons.DEAD_LETTERS_GROWING:
            return {name: finding.message for name, count in observed.dead_letters.items() if count}
        case reasons.NODES_DIVERGED:
            return {name: finding.message for name, item in observed.differing().items() if item.state != "silent"}
    if finding.reason == STORAGE_FULL:
        faults = {name: find_storage_fault(item) for name, item in statuses}
        return {name: f"{name}: {fault[1]}" for name, fault in faults.items() if fault and fault[0] == STORAGE_FULL}
    if finding.reason == CLOCKS_DIFFER:
        skewed = {skew.node_id for _, item in statuses for skew in item.clock_skews}
        return {node.name: finding.message for node in observed.validators if node.node_id in skewed}
    return {}


def _identify_bucket(observed: ObservedWorld) -> str:
    store = observed.topology.world.spec.storage.object_store
    return _digest(store and (store.endpoint, store.bucket, store.prefix))


def _identify_members(observed: ObservedWorld) -> str:
    members = [(node.node_id, node.weight) for node in observed.topology.members]
    return _digest((members, observed.topology.world.spec.consensus.fault_model))


def _digest(value: object) -> str:
    return content_id(repr(value).encode())[:16]


def find_unchecked(observed: ObservedWorld) -> list[Problem]:
    """Return the recorded problems that this reconcile could not check."""
    return [problem for problem in parse_problems(observed.known_problems) if not is_checked(observed, problem)]


def is_checked(observed: ObservedWorld, problem: Problem) -> bool:
    """Return whether this reconcile would have found a recorded problem, so that it has ended if it was not found."""
    if problem.node and has_left(observed, problem.node):
        return True
    if problem.reason == reasons.NOT_BACKED_UP:
        return _is_bucket_checked(observed, problem)
    return _is_node_checked(observed, problem) if problem.node else _is_world_checked(observed, problem)


def _is_world_checked(observed: ObservedWorld, problem: Problem) -> bool:
    spec, in_force = observed.topology.world.spec, observed.membership.in_force
    if problem.reason in _REFUSALS:
        return observed.membership.plan is not None or problem.subject != _identify_members(observed)
    match problem.reason:
        case reasons.BLOCKS_LOST:
            return observed.best_height >= observed.reached
        case reasons.EQUIVOCATION:
            return in_force is not None and problem.subject not in trusted_key_ids(in_force)
        case reasons.INVALID_KEY:  # a paused World does not look for lost keys
            is_planned = any(problem.subject == f"MembershipKey {key.name}" for key in observed.topology.keys)
            return not is_planned or (in_force is not None and not spec.paused)
        case reasons.ISSUER_UNAVAILABLE:
            is_serving = observed.serves_clients if spec.gateway.replicas else bool(observed.statuses)
            has_tried = all(status.issuer_problem != ISSUER_PENDING for status in observed.statuses.values())
            return not spec.gateway.issuer_urls or (is_serving and has_tried)
    return any(status.in_sync for node in observed.validators if (status := observed.statuses.get(node.name)))


def has_left(observed: ObservedWorld, name: str) -> bool:
    """Return whether a node is no longer part of the world, which ends its problems."""
    node = next((node for node in observed.validators if node.name == name), None)
    if node is None:
        return name not in observed.followers
    return node.leaving and observed.membership.in_force is not None and not observed.is_member(node)


def _is_node_checked(observed: ObservedWorld, problem: Problem) -> bool:
    status = observed.statuses.get(problem.node)
    if status is None:
        return False
    if problem.reason == reasons.NODES_DIVERGED:
        if observed.comparison is not None:
            return problem.node not in observed.differing()
        has_witness = len(observed.statuses) > 1 or len(observed.validators) == 1
        return has_witness and all(
            item.revoked_set_hash == status.revoked_set_hash for item in observed.statuses.values()
        )
    # A node notices its clock and its engine only while it takes part.
    return status.in_sync or problem.reason not in (CLOCKS_DIFFER, reasons.ENGINE_FAILED)


def _is_bucket_checked(observed: ObservedWorld, problem: Problem) -> bool:
    """Return whether the backup has been found complete. A node that has just started reports no problem either."""
    spec, is_same_bucket = observed.topology.world.spec, problem.subject == _identify_bucket(observed)
    if spec.storage.object_store is None:
        return True
    if problem.node:
        report = observed.backup_reports.get(problem.node)
        return not is_same_bucket or (report is not None and (report.bucket_complete or "storage" not in report.roles))
    if not is_same_bucket:
        revision = observed.topology.settings_revision
        if any(is_same_backup(status.settings_revision, revision) for status in observed.statuses.values()):
            return True
    # Without nodes, only the end of the bucket is read, which shows neither of these.
    needs_node = problem.message == NO_KEYS or BACKUP_DAMAGED in problem.message
    return observed.storage.bucket_complete and bool(observed.statuses or not needs_node)


def recall(observed: ObservedWorld, problem: Problem) -> Condition:
    """Return the condition that reports an unchecked problem, and says why it is not checked."""
    spec = observed.topology.world.spec
    suspended = [node.name for node in observed.validators if observed.is_suspended(node)]
    suspended = [name for name in suspended if problem.node in (name, "")]
    if spec.hibernated:
        cause = "because the World is hibernated"
    elif spec.paused:
        cause = "because the World is paused"
    elif suspended:
        cause = f"while spec.suspend stops {listing(suspended)}"
    else:
        cause = f"until {problem.node or 'a node'} has checked it again"
    kind, status = _CONDITIONS.get(problem.reason, (reasons.DEGRADED, TRUE))
    message = as_last_known(problem.message, cause)
    return Condition(type=kind, status=status, reason=problem.reason, message=message)


def recall_missing(observed: ObservedWorld, unchecked: Sequence[Problem], found: Sequence[Problem]) -> list[Condition]:
    """Return a finding for each unchecked problem that was not found again."""
    identities = {problem.identity for problem in found}
    missing = {(item.reason, item.message): item for item in reversed(unchecked) if item.identity not in identities}
    return [recall(observed, problem) for problem in reversed(missing.values())]


def with_recalled(findings: Sequence[Condition], recalled: Sequence[Condition]) -> list[Condition]:
    """Add recalled findings after the new faults, and in place of the findings that call them healthy or unknown."""
    statuses = {item.type: item.status for item in recalled}
    return [*(item for item in findings if statuses.get(item.type, item.status) == item.status), *recalled]


def summarize_storage(observed: ObservedWorld, unchecked: Iterable[Problem]) -> StorageSummary:
    """Return the summary of the storage, with an unchecked problem of the bucket. Damage is the most urgent one."""
    summary = observed.storage
    messages = [problem.message for problem in unchecked if problem.reason == reasons.NOT_BACKED_UP]
    if not messages:
        return summary
    message = max(filter(None, [summary.bucket_problem, *messages]), key=lambda text: BACKUP_DAMAGED in text)
    is_complete = summary.bucket_complete and message == NO_KEYS
    return dataclasses.replace(summary, bucket_problem=message, bucket_complete=is_complete)
