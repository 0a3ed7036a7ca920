"""Extend ``agentworld_control.known_problems`` with the problems of volumes and of other Kubernetes objects.

The operator finds these while it applies the objects, so it cannot find them while the World is paused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from agentworld_client.nodes.status import BACKUP_DAMAGED
from agentworld_control import conditions as reasons
from agentworld_control import known_problems
from agentworld_control.conditions import Condition
from agentworld_control.known_problems import Problem, parse_problems, recall
from agentworld_core.consensus.status import STORAGE_FULL
from agentworld_operator.status.facts import WorldFacts

_VOLUME, _OBJECTS = "volume", "objects"
_VALIDATOR_REASONS = (STORAGE_FULL, reasons.ENGINE_FAILED)
_OBJECT_REASONS = (reasons.ROUTE_FAILED, reasons.AGENT_KEYS_MISSING, reasons.OBJECTS_REFUSED, reasons.FOREIGN_OBJECT)


def read_problems(status: Mapping[str, Any]) -> Sequence[Mapping[str, str]]:
    """Return the rows of the problems that the stored status of a World has recorded."""
    bucket_problem = str((status.get("storage") or {}).get("bucketProblem") or "")
    if "knownProblems" not in status and BACKUP_DAMAGED in bucket_problem:  # 0.6.0 has recorded only this
        return [{"reason": reasons.NOT_BACKED_UP, "message": bucket_problem}]
    return status.get("knownProblems") or ()


def list_problems(facts: WorldFacts, findings: Sequence[Condition]) -> Iterator[Problem]:
    """Yield the problems among the findings that a later reconcile may be unable to check."""
    for problem in known_problems.list_problems(facts, findings):
        if problem.message != facts.credentials_problem:  # every reconcile reads that Secret
            yield problem
    for name, (reason, message) in facts.volume_problems.items():
        yield Problem(reason=reason, message=message, node=name, subject=_VOLUME)
    for name, error in facts.lost_keys.items():
        if name.startswith("Validator "):
            yield Problem(reason=reasons.INVALID_KEY, message=f"{name}: {error}", subject=name)
    for finding in findings:
        is_overruled = finding.reason == reasons.NOT_YET_EFFECTIVE and facts.topology.overridden_fields
        if finding.reason in _OBJECT_REASONS or is_overruled:
            yield Problem(reason=finding.reason, message=finding.message, subject=_OBJECTS)


def find_unchecked(facts: WorldFacts) -> list[Problem]:
    """Return the recorded problems that this reconcile could not check."""
    return [problem for problem in parse_problems(facts.known_problems) if not _is_checked(facts, problem)]


def _is_checked(facts: WorldFacts, problem: Problem) -> bool:
    if problem.subject == _OBJECTS or problem.subject.startswith("Validator "):
        return facts.is_applied or not facts.genesis_hash
    if problem.subject != _VOLUME:
        return known_problems.is_checked(facts, problem)
    if known_problems.has_left(facts, problem.node):
        return True
    status = facts.statuses.get(problem.node)
    if status is not None and problem.reason != reasons.VOLUME_STUCK and not status.nearly_full:
        return True
    is_reconciled = facts.is_applied and problem.node in facts.listeners
    return is_reconciled and (status is not None or problem.reason == reasons.VOLUME_STUCK)


def recall_for_validator(facts: WorldFacts, name: str) -> Condition | None:
    """Return the Degraded condition for an unchecked problem of a validator's volume or engine, if it has one."""
    for problem in find_unchecked(facts):
        if problem.node == name and (problem.subject == _VOLUME or problem.reason in _VALIDATOR_REASONS):
            return recall(facts, problem)
    return None
