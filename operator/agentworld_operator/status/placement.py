"""Check whether a world that tolerates the loss of any one validator also tolerates that of a machine or a zone.

The result is the reason and message of the condition FaultTolerant while it is True. Three things can be lost together:
a quorum of the votes, all gateways, and all copies of the history. Only pods that serve now count. The validators of
other parties are assumed to run elsewhere.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE, Condition, StoredConditions, true
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import quorum_weight
from agentworld_core.messages import Directory
from agentworld_operator.plan.kube_nodes import ZONE_LABEL
from agentworld_operator.status.facts import WorldFacts
from agentworld_util.text import listing

_GUIDE = "docs/operations/scaling.md"


@dataclass(frozen=True, kw_only=True)
class _Level:
    """A kind of place that can fail as a whole. ``places`` has the place of each pod for which it is known."""

    reason: str
    noun: str
    places: Mapping[str, str]
    cordon_prefix: str = ""


@dataclass(frozen=True, kw_only=True)
class _Votes:
    """The weight of each local validator that can vote, and how much weight the world can lose at this moment."""

    weights: Mapping[str, int]
    spare: int


def check_placement(facts: WorldFacts, stored: StoredConditions) -> Iterator[Condition]:
    """Yield FaultTolerant as True, with the Kubernetes node or zone whose loss would stop the world.

    Yield nothing if there is no such place. The finding must come after those that set the condition to False.
    """
    if facts.directory is None or facts.topology.world.spec.hibernated:
        return
    votes, before = _count_votes(facts, facts.directory), stored.get(reasons.FAULT_TOLERANT, {})
    if before.get("status") == TRUE and any(name in facts.restarting for name in votes.weights):
        # A restarting validator has no place for a moment. Each step of a rollout would otherwise end an alert.
        yield true(reasons.FAULT_TOLERANT, str(before["reason"]), str(before.get("message") or ""))
        return
    machines, zones = _list_levels(facts)
    risks: dict[str, tuple[str, str]] = {}
    for level in (machines, zones):
        for subject, message in _find_risks(facts, votes, level):
            risks.setdefault(subject, (level.reason, message))  # a shared machine implies a shared zone
    if risks:
        causes, messages = zip(*risks.values(), strict=True)
        yield true(reasons.FAULT_TOLERANT, causes[0], f"{'. Also, '.join(messages)}. See {_GUIDE}")
    else:
        yield from _check_unknown_places(facts, votes, machines=machines, zones=zones)


def _count_votes(facts: WorldFacts, directory: Directory) -> _Votes:
    counted = facts.present_or_restarting
    by_id = {member.member_id: member.weight for member in directory.members if member.member_id in counted}
    weights = {node.name: by_id[node.node_id] for node in facts.validators if node.node_id in by_id}
    return _Votes(weights=weights, spare=sum(by_id.values()) - quorum_weight(directory))


def _list_levels(facts: WorldFacts) -> tuple[_Level, _Level]:
    cluster = facts.cluster
    machines = {
        name: pod.kube_node for name, pod in {**cluster.validators, **cluster.gateways}.items() if pod.kube_node
    }
    known = {name: cluster.kube_nodes[machine] for name, machine in machines.items() if machine in cluster.kube_nodes}
    zones = {name: node.zone for name, node in known.items() if node.zone}
    return (
        _Level(reason=reasons.SHARED_NODE, noun="Kubernetes node", places=machines),
        _Level(reason=reasons.SHARED_ZONE, noun="zone", places=zones, cordon_prefix=f"-l {ZONE_LABEL}="),
    )


def _find_risks(facts: WorldFacts, votes: _Votes, level: _Level) -> Iterator[tuple[str, str]]:
    """Yield a subject and a message for each of the votes, the gateways and the history that one place endangers."""
    if message := _describe_shared_votes(facts, votes, level):
        yield "votes", message
        return  # the remedy moves validators, so the advice on the others would be outdated
    gateways = sorted(name for name, pod in facts.cluster.gateways.items() if pod.ready)
    if place := _common_place(gateways, level):
        message = (
            f"all gateways run in {level.noun} {place}, so its loss would cut off all clients until they are replaced."
            f" {_describe_move(facts, gateways[-1], level)}"
        )
        yield "gateways", message
    holders = sorted(
        name for name in facts.cluster.validators if name in facts.statuses and facts.statuses[name].is_holder
    )
    if (place := _common_place(holders, level)) and not _has_remote_history(facts):
        message = (
            f"the only validators with all blocks ({listing(holders)}) run in {level.noun} {place}, so its loss could"
            " destroy the history. Back up the World, or give the role storage to a validator elsewhere"
        )
        yield "history", message


def _common_place(pods: list[str], level: _Level) -> str:
    """Return the place that all of several pods share, or an empty string. One pod promises no redundancy."""
    places = {level.places.get(name, "") for name in pods}
    return places.pop() if len(pods) > 1 and len(places) == 1 else ""


def _has_remote_history(facts: WorldFacts) -> bool:
    """Return whether a bucket or another party keeps the blocks. Degraded reports a backup that fails."""
    members = facts.directory.members if facts.directory is not None else ()
    has_party = any("storage" in member.roles and member.member_id in facts.membership.elsewhere for member in members)
    return has_party or facts.topology.world.spec.storage.object_store is not None


def _group_voters(votes: _Votes, level: _Level) -> dict[str, list[str]]:
    """Return the local voters by place, both in the order of their names."""
    groups: dict[str, list[str]] = {}
    for place, name in sorted((level.places[name], name) for name in votes.weights if name in level.places):
        groups.setdefault(place, []).append(name)
    return groups


def _weight_of(names: list[str], votes: _Votes) -> int:
    return sum(votes.weights[name] for name in names)


def _describe_shared_votes(facts: WorldFacts, votes: _Votes, level: _Level) -> str:
    groups = _group_voters(votes, level)
    critical = {place: names for place, names in groups.items() if _weight_of(names, votes) > votes.spare}
    if not critical:
        return ""
    places = " or ".join(f"{place} ({listing(names)})" for place, names in list(critical.items())[:3])
    message = f"the loss of {level.noun} {places} would stop the world"
    if max(votes.weights.values()) > votes.spare:
        # This happens while validators join, or while their weights change.
        return f"{message}, which needs more voting validators before it can tolerate that"
    needed = math.ceil(sum(votes.weights.values()) / votes.spare)
    crowded = max(critical.values(), key=lambda names: _weight_of(names, votes))
    return (
        f"{message}. It can spare {votes.spare} {'vote' if votes.spare == 1 else 'votes'}, so these validators need at"
        f" least {needed} {level.noun}s. {_describe_move(facts, crowded[-1], level)}. If its volume cannot follow, the"
        " validator gets an empty one after five minutes, provided that the others have all blocks"
    )


def _describe_move(facts: WorldFacts, pod: str, level: _Level) -> str:
    """Return the commands that move a pod. Without the cordon, it would return to its volume or to the same place."""
    target, namespace = level.cordon_prefix + level.places[pod], facts.topology.world.metadata.namespace
    return (
        f"If another {level.noun} has room and the pod template allows it, run `kubectl cordon {target}` and `kubectl"
        f" -n {namespace} delete pod {pod}`, and uncordon when the new pod runs"
    )


def _check_unknown_places(facts: WorldFacts, votes: _Votes, *, machines: _Level, zones: _Level) -> Iterator[Condition]:
    """Yield a finding if the validators whose place is unknown could share one with too many others."""
    kind = reasons.FAULT_TOLERANT
    if unscheduled := [name for name in votes.weights if name in facts.restarting and name not in machines.places]:
        yield true(kind, reasons.PLACEMENT_UNKNOWN, f"these validators are not scheduled yet: {listing(unscheduled)}")
        return
    zoneless = [name for name in votes.weights if name in machines.places and name not in zones.places]
    heaviest = max((_weight_of(names, votes) for names in _group_voters(votes, zones).values()), default=0)
    if not zoneless or heaviest + _weight_of(zoneless, votes) <= votes.spare:
        return
    names = sorted({machines.places[name] for name in zoneless})
    summary = "the world tolerates the loss of any one Kubernetes node"
    if unread := [name for name in names if name not in facts.cluster.kube_nodes]:
        cause = f"the operator cannot read the Nodes {listing(unread)}. Grant it that permission, as in {_GUIDE}"
        yield true(kind, reasons.PLACEMENT_UNKNOWN, f"{summary}, but the zones are unknown, because {cause}")
    elif zones.places:
        cause = f"the label {ZONE_LABEL} is missing on {listing(names)}. Add it"
        yield true(kind, reasons.PLACEMENT_UNKNOWN, f"{summary}, but some zones are unknown, because {cause}")
    else:
        yield true(kind, message=f"{summary}. Zones are not checked, because the nodes have no label {ZONE_LABEL}")
