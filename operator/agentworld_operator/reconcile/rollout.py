"""Roll of one world: pods are replaced one at a time until all run as the World says."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

from agentworld_client.util.text import listing
from agentworld_control import conditions as reasons
from agentworld_core.membership.directory import find_member, is_quorum
from agentworld_core.planning.rollout import RollNode, RollStep, hold_of, next_step, wait_for_others
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.plan.canary import COMPONENT as CANARY
from agentworld_operator.plan.facts import WorldFacts
from agentworld_operator.plan.pod_state import (
    IN_PLACE_STRATEGY,
    claim_of,
    is_rolling,
    is_status_current,
    read_pod_state,
    replaces_in_place,
)
from agentworld_operator.plan.pods import Image, follower_deployment, follower_hash, image_of, template_hash
from agentworld_operator.reconcile.canary import delete_canaries, explain_canary_failure, run_canary
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import (
    COMPONENT_LABEL,
    TEMPLATE_HASH,
    Object,
    annotation,
    is_deleting,
    label,
    name_of,
)
from agentworld_operator.resources.status import milliseconds_of

RECHECK_MS = 10_000
"""Until the next look, where nothing tells when a wait is over."""

TURN_RECHECK_MS = 60_000
"""The same for a World that waits for its turn, as a hundred of them may do for hours."""

CHANGED, KEPT, LATE = "changed", "kept from an edit", "kept from another default image"
"""What a pass has done about the Deployment of gateways or observers that is to change."""


def next_deployment(scope: WorldScope, kind: str) -> tuple[Object, str]:
    """Returns the Deployment of the gateways or observers, and what that does about a change, empty without one.

    An edit of the World is followed at once. Another default image, which comes with a new chart, waits for the World's
    turn, and what a new operator would write otherwise about a Deployment comes with the next of the two. While nothing
    may change, the pods stay as they are.
    """
    desired = follower_deployment(scope.topology, kind, scope.context.settings.image)
    live = scope.applier.get_owned("Deployment", name_of(desired))
    if live is not None and replaces_in_place(live):
        desired["spec"]["strategy"] = IN_PLACE_STRATEGY
    noted = annotation(live, TEMPLATE_HASH) if live else ""
    if live is None or noted == annotation(desired, TEMPLATE_HASH) or not live["spec"].get("replicas"):
        return desired, ""
    template = live["spec"]["template"]
    has_other_image = image_of(template) != image_of(desired["spec"]["template"])
    had = follower_hash(scope.topology, kind, Image(reference=image_of(template)))
    if not noted:
        # Older operators note nothing, and have followed each edit at once.
        if not has_other_image:
            return desired, ""
        noted = had
    is_edited = noted.partition(".")[0] != had
    is_late = has_other_image and not is_edited
    # One that is under way already, maybe to an image that is not there, goes on to the right one.
    may_follow = is_edited or (is_late and (scope.context.turns.has(_key(scope)) or is_rolling(live)))
    serves = bool((live.get("status") or {}).get("readyReplicas"))
    if may_follow and (_hold(scope) is None or not serves):
        return desired, CHANGED
    desired["spec"]["template"] = template
    desired["metadata"]["annotations"][TEMPLATE_HASH] = noted
    return desired, KEPT if is_edited else LATE if is_late else ""


async def advance_rollout(scope: WorldScope, facts: WorldFacts) -> WorldFacts:
    """Replaces the next validator, if one may be; returns the facts with what the roll is about, and waits for."""
    step = _next(scope, facts)
    is_under_way = step is not None and not step.held
    await delete_canaries(scope, but=facts.outdated if is_under_way else ())
    if step is not None and step.replace and (pod := scope.applier.get_owned("Pod", step.replace)):
        node = scope.validators[step.replace]
        data_format = facts.statuses[node.name].data_format if node.name in facts.statuses else 0
        waits = await run_canary(scope, node, pod, needed=_is_needed(facts, node), data_format=data_format)
        if waits:
            step = RollStep(waits=f"{node.name} {waits}", until_ms=scope.now_ms + RECHECK_MS)
        elif others := _wait_for_parties(facts, node):
            step = others
        elif _is_late(scope, node.name) and not scope.context.turns.resume(_key(scope), now_ms=scope.now_ms):
            step = RollStep(held=True, waits=_describe_turns(scope), until_ms=scope.now_ms + TURN_RECHECK_MS)
        else:
            await scope.applier.delete(pod)
            await delete_canaries(scope, but=[name for name in facts.outdated if name != node.name])
    outdated = (*_deployments(facts, KEPT), *_deployments(facts, LATE), *facts.outdated)
    if _hold(scope) is None:
        image_fails = _does_default_image_fail(scope, facts)
        scope.context.turns.observe(_key(scope), outdated=facts.outdated, image_fails=image_fails, now_ms=scope.now_ms)
    return dataclasses.replace(facts, roll=step, outdated=outdated)


def _wait_for_parties(facts: WorldFacts, node: NodePlan) -> RollStep | None:
    """Returns what the other parties ask of a validator that votes: that they can do without it, and its turn."""
    if not facts.topology.party or facts.directory is None or not facts.can_vote(node):
        return None
    return wait_for_others(facts.directory, node.node_id, present=facts.present, now_ms=facts.now_ms)


def _next(scope: WorldScope, facts: WorldFacts) -> RollStep | None:
    """Returns what may be done now: the next validator to replace, or what the roll waits for."""
    strategy, hold = scope.world.spec.update_strategy, _hold(scope)
    kept, others = _deployments(facts, KEPT), _deployments(facts, LATE)
    nodes = [_node(scope, facts, node) for node in facts.validators if not facts.is_suspended(node)]
    late = [node.name for node in nodes if node.outdated and not node.keep and _is_late(scope, node.name)]
    # Whatever only another default image has changed waits for the World's turn.
    turn = ""
    if hold is None and (others or (late and strategy.type == "RollingUpdate")):
        turn = _wait_for_turn(scope, nodes)
        if turn:
            nodes = [dataclasses.replace(node, outdated=node.outdated and node.name not in late) for node in nodes]
    followers = _rolling(scope, facts, coming=[*_deployments(facts, CHANGED), *([] if turn else others)])
    step = next_step(nodes, strategy, now_ms=scope.now_ms, followers=followers)
    if step is not None and step.replace and not any(node.name in facts.statuses for node in facts.validators):
        step = RollStep(waits="no validator answers")
    if step is None and hold is not None and (kept or others):
        step = hold
    if step is None and (turn or followers):
        later_ms = TURN_RECHECK_MS if turn else RECHECK_MS
        step = RollStep(held=bool(turn), waits=turn or followers, until_ms=scope.now_ms + later_ms)
    if step is None or (step.held and not followers):
        if not any(node.lacks for node in nodes):
            scope.context.turns.end(_key(scope))
        return step
    return step if step.replace else dataclasses.replace(step, until_ms=scope.now_ms + RECHECK_MS)


def _deployments(facts: WorldFacts, change: str) -> list[str]:
    return [name for name, found in facts.deployments.items() if found == change]


def _key(scope: WorldScope) -> str:
    """Returns what a World is called among those that take turns."""
    return f"{scope.world.metadata.namespace}/{scope.world.name}"


def _hold(scope: WorldScope) -> RollStep | None:
    return hold_of(scope.world.spec.update_strategy, now_ms=scope.now_ms)


def _wait_for_turn(scope: WorldScope, nodes: Sequence[RollNode]) -> str:
    """Takes a turn for another default image; returns what that waits for, empty once it is this World's turn."""
    turns, key = scope.context.turns, _key(scope)
    away = next((node for node in nodes if node.lacks and not node.outdated), None)
    if away is not None and not turns.has(key):
        return f"{away.name} {away.lacks}"
    if turns.take(key, now_ms=scope.now_ms):
        return ""
    return _describe_turns(scope)


def _describe_turns(scope: WorldScope) -> str:
    """Return which rollouts of other Worlds this World waits for, and which of them are stuck."""
    turns = scope.context.turns
    ahead = turns.ahead_of(_key(scope), now_ms=scope.now_ms)
    message = f"it is the turn of {listing(ahead)}: a new default image reaches a few Worlds at a time"
    if stuck := [world for world in ahead if turns.is_stuck(world, now_ms=scope.now_ms)]:
        message += (
            f". The rollouts of {listing(stuck)} are stuck, because pods with the new image do not get ready there."
            " Ask the cluster's administrator to check node.image of the chart and the conditions of these Worlds"
        )
    return message


def _does_default_image_fail(scope: WorldScope, facts: WorldFacts) -> bool:
    """Return whether a pod with the default image fails in a way that the image may have caused.

    A pod that was refused, or was never scheduled, says nothing about its image.
    """
    failing = {node.name for node in facts.validators if facts.pod(node.name).has_run and any(_lacks(facts, node))}
    for name, pod in {**facts.gateways, **facts.observers}.items():
        if pod.has_run and not (pod.ready or pod.finished):
            failing.add(name)
    for name, live in scope.applier.children.get("Pod", {}).items():
        is_failed_canary = (
            label(live, COMPONENT_LABEL) == CANARY and (live.get("status") or {}).get("phase") == "Failed"
        )
        does_not_start = read_pod_state(name, live).reason in (reasons.IMAGE_PULL_FAILED, reasons.NODE_CRASHING)
        fails = name in failing or is_failed_canary or does_not_start
        images = [container.get("image") for container in live["spec"]["containers"]]
        if fails and not is_deleting(live) and scope.context.settings.image.reference in images:
            return True
    return False


def _is_late(scope: WorldScope, name: str) -> bool:
    """True when nothing but the default image has changed since the pod of a validator was made."""
    pod, node = scope.applier.get_owned("Pod", name), scope.validators[name]
    if pod is None or annotation(pod, TEMPLATE_HASH) == template_hash(
        scope.topology, node, scope.context.settings.image
    ):
        return False
    return annotation(pod, TEMPLATE_HASH) == template_hash(scope.topology, node, Image(reference=image_of(pod)))


def _rolling(scope: WorldScope, facts: WorldFacts, *, coming: Sequence[str]) -> str:
    """Returns which followers are being replaced; that one finds no place says nothing about validators."""
    rolling = []
    for kind, pods in (("gateway", facts.gateways), ("observer", facts.observers)):
        name = objects.follower_name(scope.world.name, kind)
        live, troubles = (
            scope.applier.get_owned("Deployment", name),
            [pod.reason for pod in pods.values() if pod.reason],
        )
        if live is None or reasons.UNSCHEDULABLE in troubles:
            continue
        if name in coming or is_rolling(live) or (facts.outdated and not is_status_current(live)):
            rolling.append(f"{name} ({troubles[0]}, see Degraded)" if troubles else name)
    return f"being replaced: {listing(rolling)}" if rolling else ""


def _node(scope: WorldScope, facts: WorldFacts, node: NodePlan) -> RollNode:
    return RollNode(
        name=node.name,
        outdated=facts.pod(node.name).exists and node.name in facts.outdated and not node.leaving,
        writes=facts.writer[0] == node.node_id,
        lacks=next(_lacks(facts, node), ""),
        votes=facts.can_vote(node),
        keep=_why_to_keep(facts, node) or _what_goes_with(scope, facts, node) or explain_canary_failure(scope, node),
        strangers=_strangers(facts, node),
    )


def _what_goes_with(scope: WorldScope, facts: WorldFacts, node: NodePlan) -> str:
    """Returns what would be lost with a pod that alone keeps Kubernetes from deleting its volume."""
    pod = scope.applier.get_owned("Pod", node.name)
    claim = claim_of(pod) if pod is not None else ""
    live = scope.applier.get("PersistentVolumeClaim", claim)
    others = [facts.statuses.get(other.name) for other in facts.validators if other.name != node.name]
    # A claim that is younger than the pod was made in the place of the one that the pod has mounted.
    is_kept = live is not None and not is_deleting(live) and (pod is None or _made_ms(live) <= _made_ms(pod))
    is_kept = is_kept or facts.is_kept_elsewhere
    if not claim or is_kept or any(item and item.in_sync and item.is_holder for item in others):
        return ""
    says = f"would lose blocks that no other validator has: its volume {claim} is deleted once the pod ends"
    return f"{says}. Copy what is on it, then delete the pod"


def _made_ms(obj: Object) -> int:
    return milliseconds_of(obj["metadata"].get("creationTimestamp"))


def _lacks(facts: WorldFacts, node: NodePlan) -> Iterator[str]:
    """Yields what a validator lacks to do its part, by its own account, the most telling first."""
    pod, status, directory = facts.pod(node.name), facts.statuses.get(node.name), facts.directory
    member = find_member(directory, node.node_id) if directory is not None else None
    is_joining = directory is not None and member is None and node.votes
    if is_joining or node.leaving:
        # One that joins is waited for only where the world cannot lack another.
        if _decides_soon(facts, node) and (node.leaving or any(_is_needed(facts, one) for one in facts.validators)):
            yield "has yet to leave the list of members" if node.leaving else "has yet to catch up and get its vote"
        return
    if pod.reason:
        yield f"does not run ({pod.reason}, see Degraded); once that is put right, the roll goes on"
    if status is None:
        yield "does not answer yet" if pod.exists else "is being made again"
        return
    if not status.in_sync:
        yield "catches up with the others"
    if directory is not None and status.directory.epoch < directory.epoch:
        yield "has yet to apply the directory"
    # A node of an older release does not say its identity.
    if member is not None and member.peer_id and status.peer_id not in ("", member.peer_id):
        yield "has an identity that the others have yet to accept"
    if not set(facts.membership.statements) <= set(status.revoked):
        yield "has yet to hear which keys are revoked"
    if node.votes and not status.voting:
        yield "does not vote yet"
    if not (pod.ready and pod.was_ready):
        yield "is not ready yet"


def _decides_soon(facts: WorldFacts, node: NodePlan) -> bool:
    """True when a validator is about to join or leave, and nothing is in the way that a person has to mend."""
    if facts.refusal is not None or facts.unsigned:
        return False
    return facts.is_member(node) if node.leaving else not facts.pod(node.name).reason


def _is_needed(facts: WorldFacts, node: NodePlan) -> bool:
    """True when the world stands still without a validator."""
    others = [other.node_id for other in facts.validators if other.name != node.name and facts.can_vote(other)]
    others += facts.present_elsewhere
    return facts.directory is None or (facts.can_vote(node) and not is_quorum(facts.directory, others))


def _strangers(facts: WorldFacts, node: NodePlan) -> tuple[str, ...]:
    """Returns the validators with which one has no connection, though both are in touch with others."""
    status = facts.statuses.get(node.name)
    if status is None or not node.votes or not status.connected_peers:
        return ()
    voting = [(other.name, facts.statuses.get(other.name)) for other in facts.validators if other.votes]
    return tuple(
        name
        for name, other in voting
        if other is not None
        and other.connected_peers
        and other.peer_id not in (status.peer_id, *status.connected_peers)
        and status.peer_id not in other.connected_peers
    )


def _why_to_keep(facts: WorldFacts, node: NodePlan) -> str:
    """Returns why the pod of a validator could not be made again, or would not vote any more."""
    if facts.foreign:
        return f"could not be made again while others have the names that the World needs: {listing(facts.foreign)}"
    lost = node.key in facts.membership.lost or f"Validator {node.name}" in facts.lost_keys
    if lost or node.name not in facts.peer_ids:
        return f"would not vote any more: its key or identity is lost. See {reasons.INVALID_KEY} in Degraded"
    return _what_suspension_forbids(facts, node)


def _what_suspension_forbids(facts: WorldFacts, node: NodePlan) -> str:
    """Returns why a validator stays that the world could lack, if a person had not suspended others."""
    suspended = [other for other in facts.validators if facts.is_suspended(other) and facts.is_member(other)]
    if facts.directory is None or not suspended or not facts.can_vote(node):
        return ""
    everybody = [member.member_id for member in facts.directory.members]
    running = [name for name in everybody if name not in [other.node_id for other in suspended]]
    without, rest = ([name for name in group if name != node.node_id] for group in (everybody, running))
    if not is_quorum(facts.directory, without) or not is_quorum(facts.directory, running):
        return ""  # It stops the world for a moment in any case, or that stands still.
    if is_quorum(facts.directory, rest):
        return ""
    names = listing([other.name for other in suspended])
    return f"votes for the quorum while spec.suspend stops {names}: it is replaced once that is false"
