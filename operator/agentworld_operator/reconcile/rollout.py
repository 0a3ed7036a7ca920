"""Rolling update of a World's validators, one pod at a time.

Validator pods belong to no StatefulSet, because Kubernetes does not know which of them the quorum needs. This module
describes each validator to ``next_step``, which picks the next pod to replace or says what the rollout waits for. The
chosen pod is deleted once it passes these checks, and a later reconcile creates its successor:

1. A canary pod has shown that the successor can start.
2. In a shared world, it is this party's turn and the quorum does not need the validator.
3. If only the default image has changed, the World has one of the operator's few rollout turns. A chart upgrade
   outdates all Worlds at once, and the turns keep a broken image from reaching all of them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Sequence
from functools import partial

from agentworld_control import conditions as reasons
from agentworld_core.dataclass import dataclass
from agentworld_core.membership.directory import find_member, is_quorum
from agentworld_core.planning.member_changes import is_heard
from agentworld_core.planning.rollout import RolloutNode, RolloutStep, next_step, wait_for_other_parties
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.plan.canary import COMPONENT as CANARY
from agentworld_operator.plan.observation import ClusterObservation, NodeObservation, can_vote
from agentworld_operator.plan.pod_state import claim_of, is_rolling, is_status_current, phase_of, read_pod_state
from agentworld_operator.plan.pods import template_hash
from agentworld_operator.plan.requested import has_only_former_defaults
from agentworld_operator.reconcile.canary import delete_canaries, explain_canary_failure, is_rejection, run_canary
from agentworld_operator.reconcile.events import post_world_event
from agentworld_operator.reconcile.followers import TemplateChange
from agentworld_operator.reconcile.last_run import forget_failure, record_failure
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.reconcile.workloads import WorkloadResult
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import (
    COMPONENT_LABEL,
    REQUESTED_IMAGE,
    TEMPLATE_HASH,
    Object,
    annotation,
    is_deleting,
    label,
)
from agentworld_operator.resources.status import milliseconds_of
from agentworld_util.text import listing

RECHECK_MS = 10_000
"""The delay until a waiting rollout is checked again, because no event may signal the end of its wait."""

TURN_RECHECK_MS = 60_000
"""The delay until a World asks for a rollout turn again. It is long because a hundred Worlds may wait for hours."""


@dataclass(frozen=True, kw_only=True)
class RolloutResult:
    """The state of a World's rollout after one reconcile."""

    step: RolloutStep | None
    """The validator that is being replaced, or the reason for waiting. None if no rollout is in progress."""
    outdated: tuple[str, ...]
    """The names of the Deployments and pods that still have an older template."""


async def advance_rollout(
    scope: WorldScope,
    nodes: NodeObservation,
    cluster: ClusterObservation,
    workloads: WorkloadResult,
    *,
    unusable_keys: Collection[str],
) -> RolloutResult:
    """Delete the next outdated validator pod if that is safe now, and return the state of the rollout.

    ``unusable_keys`` names the resources whose key or identity is lost or damaged, such as ``Validator aurora-0``.
    """
    return await _Rollout(scope, nodes, cluster, workloads, unusable_keys).advance()


class _Rollout:
    """The rollout decisions of one reconcile. The attributes are their inputs, and are never reassigned."""

    def __init__(
        self,
        scope: WorldScope,
        nodes: NodeObservation,
        cluster: ClusterObservation,
        workloads: WorkloadResult,
        unusable_keys: Collection[str],
    ):
        self._scope = scope
        self._nodes = nodes
        self._cluster = cluster
        self._unusable_keys = unusable_keys
        self._outdated_pods = workloads.outdated_pods
        self._template_changes = workloads.template_changes
        self._validators = list(scope.validators.values())
        self._membership = nodes.membership
        self._turns = scope.context.turns

    async def advance(self) -> RolloutResult:
        scope = self._scope
        step = self._plan_step()
        if self._outdated_pods and self._does_update_fail():
            await self._record_failure()
        is_in_progress = step is not None and not step.held
        await delete_canaries(scope, keep=self._outdated_pods if is_in_progress else ())
        if step is not None and step.replace and (pod := scope.applier.get_owned("Pod", step.replace)):
            wait = await self._replace(scope.validators[step.replace], pod)
            if wait is not None:
                step = wait
        if scope.rollout_hold is None and self._turns.has(scope.qualified_name):
            image_fails = self._does_default_image_fail()
            self._turns.observe(
                scope.qualified_name, outdated=self._outdated_pods, image_fails=image_fails, now_ms=scope.now_ms
            )
        if step is not None and step.replace:
            message = f"restarting {step.replace} to apply the current spec"
            await post_world_event(scope, reasons.VALIDATOR_REPLACED, message)
        deferred_edits = self._deployments_with(TemplateChange.EDIT_DEFERRED)
        deferred_images = self._deployments_with(TemplateChange.IMAGE_DEFERRED)
        return RolloutResult(step=step, outdated=(*deferred_edits, *deferred_images, *self._outdated_pods))

    def _plan_step(self) -> RolloutStep | None:
        """Return the next validator to replace or the reason for waiting, or None if there is nothing to roll out.

        Only a few Worlds may roll out a new default image at a time. As a side effect, this method takes one of these
        slots (a "turn") when the World needs it, and releases it afterwards.
        """
        scope = self._scope
        strategy, hold = scope.world.spec.update_strategy, scope.rollout_hold
        deferred_edits = self._deployments_with(TemplateChange.EDIT_DEFERRED)
        deferred_images = self._deployments_with(TemplateChange.IMAGE_DEFERRED)
        candidates = [self._describe(node) for node in self._validators if not scope.topology.is_suspended(node)]

        # Pods that are outdated only by the default image do not count as outdated until it is this World's turn.
        image_only = [
            node.name
            for node in candidates
            if node.outdated and not node.keep_reason and self._only_image_changed(node.name)
        ]
        turn_wait = ""
        if hold is None and (deferred_images or (image_only and strategy.type == "RollingUpdate")):
            turn_wait = self._take_turn(candidates)
        if turn_wait:
            candidates = [
                dataclasses.replace(node, outdated=node.outdated and node.name not in image_only) for node in candidates
            ]

        changing_deployments = self._deployments_with(TemplateChange.APPLIED)
        if not turn_wait:
            changing_deployments += deferred_images  # the next reconcile applies them, now that we have the turn
        follower_wait = self._describe_rolling_followers(changing_deployments)

        causes = self._causes_of_outage(candidates)
        step = next_step(causes or candidates, strategy, now_ms=scope.now_ms, followers=follower_wait)
        if step is not None:
            is_any_responding = causes or any(node.name in self._nodes.statuses for node in self._validators)
            if step.replace and not is_any_responding:
                step = RolloutStep(wait_reason="no validator is responding")
        elif hold is not None and (deferred_edits or deferred_images):
            step = hold
        elif turn_wait:
            step = RolloutStep(held=True, wait_reason=turn_wait, until_ms=scope.now_ms + TURN_RECHECK_MS)
        elif follower_wait:
            step = RolloutStep(wait_reason=follower_wait, until_ms=scope.now_ms + RECHECK_MS)

        if step is None or (step.held and not follower_wait):
            # Keep the turn until the last replaced validator is back, because it may still fail with the new image.
            if not any(node.problem for node in candidates):
                self._turns.end(scope.qualified_name)
            return step
        return step if step.replace else dataclasses.replace(step, until_ms=scope.now_ms + RECHECK_MS)

    def _causes_of_outage(self, candidates: Sequence[RolloutNode]) -> list[RolloutNode]:
        """Return the validators that run with a network identity which nobody accepts, if the world has no quorum.

        The others only wait for their votes, so a rollout that waited for the others would never end.
        """
        directory = self._membership.in_force
        if self._membership.has_quorum and any(node.votes for node in candidates):
            return []
        unheard = [*self._nodes.stale_pods]
        for name, status in self._nodes.statuses.items():
            if directory is not None and not is_heard(directory, status.node_id, status.peer_id):
                unheard.append(name)
        return [node for node in candidates if node.name in unheard and node.outdated and not node.keep_reason]

    async def _replace(self, node: NodePlan, pod: Object) -> RolloutStep | None:
        """Delete a validator's outdated pod and return None, or return a step that says why the deletion must wait.

        It waits until a test pod (the canary) has shown that the new pod can start. It may also wait for the other
        parties of a shared world, or for other Worlds that are rolling out a new default image.
        """
        scope, status = self._scope, self._nodes.statuses.get(node.name)
        data_format = status.data_format if status is not None else 0
        canary_wait = await run_canary(scope, node, pod, needed=self._quorum_needs(node), data_format=data_format)
        if is_rejection(canary_wait):
            await self._record_failure()
        if canary_wait:
            return RolloutStep(wait_reason=f"{node.name} {canary_wait}", until_ms=scope.now_ms + RECHECK_MS)
        if party_wait := self._wait_for_other_parties(node):
            return party_wait
        if self._only_image_changed(node.name) and not self._turns.resume(scope.qualified_name, now_ms=scope.now_ms):
            return RolloutStep(held=True, wait_reason=self._describe_turns(), until_ms=scope.now_ms + TURN_RECHECK_MS)
        if not await forget_failure(scope, node) or not await scope.applier.try_delete(pod):
            reason = f"{node.name} is not replaced, because the API server rejected {scope.applier.refused[-1]}"
            return RolloutStep(wait_reason=reason, until_ms=scope.now_ms + RECHECK_MS)
        await delete_canaries(scope, keep=[name for name in self._outdated_pods if name != node.name])
        return None

    def _wait_for_other_parties(self, node: NodePlan) -> RolloutStep | None:
        """Return a step that says why a validator of a shared world must not restart now, or None if it may.

        The parties take turns to restart their validators. A validator also waits while the quorum depends on it
        because other members are down.
        """
        directory = self._membership.directory
        if not self._scope.topology.party or directory is None or not self._can_vote(node):
            return None
        present = [*self._nodes.present_elsewhere, *(own.node_id for own in self._validators if self._can_vote(own))]
        return wait_for_other_parties(directory, node.node_id, present=present, now_ms=self._scope.now_ms)

    # Updates that fail

    def _does_update_fail(self) -> bool:
        """Return whether a canary fails, or one of the steps that come before it: a follower, or another World."""
        scope, turns = self._scope, self._turns
        if any(explain_canary_failure(scope, node, self._nodes.statuses.get(node.name)) for node in self._validators):
            return True
        if any(pod.is_own_failure for pod in self._cluster.followers.values()):
            return True
        ahead = [] if turns.has(scope.qualified_name) else turns.ahead_of(scope.qualified_name, now_ms=scope.now_ms)
        is_behind_stuck = any(turns.is_stuck(world, now_ms=scope.now_ms) for world in ahead)
        return is_behind_stuck and any(map(self._only_image_changed, self._outdated_pods))

    async def _record_failure(self) -> None:
        for node in self._validators:
            if node.name in self._outdated_pods:
                await record_failure(self._scope, node)

    # Followers

    def _deployments_with(self, change: TemplateChange) -> list[str]:
        return [name for name, template_change in self._template_changes.items() if template_change is change]

    def _describe_rolling_followers(self, changing_deployments: Sequence[str]) -> str:
        """Return a message that names the Deployments which are replacing their pods, or an empty string.

        A Deployment with an unschedulable pod is left out, because that says nothing about the validators' new pods.
        """
        rolling = []
        for kind, pods in (("gateway", self._cluster.gateways), ("observer", self._cluster.observers)):
            name = objects.follower_name(self._scope.world.name, kind)
            deployment = self._scope.applier.get_owned("Deployment", name)
            failures = [pod.reason for pod in pods.values() if pod.reason]
            if deployment is None or reasons.UNSCHEDULABLE in failures:
                continue
            may_be_rolling = bool(self._outdated_pods) and not is_status_current(deployment)
            if name in changing_deployments or is_rolling(deployment) or may_be_rolling:
                rolling.append(f"{name} ({failures[0]}, see Degraded)" if failures else name)
        return f"replacing the pods of {listing(rolling)}" if rolling else ""

    # Turns for a new default image

    def _only_image_changed(self, name: str) -> bool:
        """Return whether a validator's pod is outdated only by the default image, or by the lack of an access file."""
        scope = self._scope
        pod, node = scope.applier.get_owned("Pod", name), scope.validators[name]
        if pod is None:
            return False
        return has_only_former_defaults(
            pod,
            annotation(pod, TEMPLATE_HASH),
            default=scope.context.settings.image,
            compute_hash=partial(template_hash, scope.topology, node),
        )

    def _take_turn(self, candidates: Sequence[RolloutNode]) -> str:
        """Try to take one of the few slots that limit how many Worlds roll out a new default image at a time.

        Return an empty string if the World has a slot, and otherwise the reason for waiting.
        """
        world = self._scope.qualified_name
        # A World that cannot start its rollout anyway must not occupy a turn.
        unready = next((node for node in candidates if node.problem and not node.outdated), None)
        if unready is not None and not self._turns.has(world):
            return f"{unready.name} {unready.problem}"
        if self._turns.take(world, now_ms=self._scope.now_ms):
            return ""
        return self._describe_turns()

    def _describe_turns(self) -> str:
        """Return which rollouts of other Worlds this World waits for, and which of them are stuck."""
        now_ms = self._scope.now_ms
        ahead = self._turns.ahead_of(self._scope.qualified_name, now_ms=now_ms)
        message = (
            f"waiting for {listing(ahead)}, because a new default image is rolled out to only a few Worlds at a time"
        )
        if stuck := [world for world in ahead if self._turns.is_stuck(world, now_ms=now_ms)]:
            message += (
                f". The rollouts of {listing(stuck)} are stuck, because their pods do not become ready with the new"
                " image. Ask the cluster administrator to check the Helm value node.image and the conditions of these"
                " Worlds"
            )
        return message

    def _does_default_image_fail(self) -> bool:
        """Return whether a pod with the default image fails in a way that the image may have caused.

        A pod that was refused, or was never scheduled, says nothing about its image.
        """
        unhealthy = {
            node.name
            for node in self._validators
            if self._cluster.pod(node.name).has_run and any(self._unready_reasons(node))
        }
        for name, follower in self._cluster.followers.items():
            if follower.has_run and not (follower.ready or follower.finished):
                unhealthy.add(name)
        for name, pod in self._scope.applier.children.get("Pod", {}).items():
            state = read_pod_state(name, pod)
            is_failed_canary = label(pod, COMPONENT_LABEL) == CANARY and phase_of(pod) == "Failed" and not state.reason
            fails = name in unhealthy or is_failed_canary or state.is_own_failure
            image = annotation(pod, REQUESTED_IMAGE)
            if fails and not is_deleting(pod) and image == self._scope.context.settings.image.reference:
                return True
        return False

    # The state of one validator

    def _describe(self, node: NodePlan) -> RolloutNode:
        """Summarize a validator for the rollout planner: whether it is outdated, healthy, voting and safe to
        restart.
        """
        return RolloutNode(
            name=node.name,
            outdated=self._cluster.pod(node.name).exists and node.name in self._outdated_pods and not node.leaving,
            is_leader=self._cluster.leader.node_id == node.node_id,
            problem=next(self._unready_reasons(node), ""),
            votes=self._can_vote(node),
            keep_reason=self._reason_to_keep(node),
            unconnected_peers=self._unconnected_peers(node),
        )

    def _can_vote(self, node: NodePlan) -> bool:
        return can_vote(node, self._membership, self._nodes.statuses.get(node.name), self._cluster.pod(node.name))

    def _quorum_needs(self, node: NodePlan) -> bool:
        """Return whether the world would have no quorum without this validator. If members are unknown, assume so."""
        directory = self._membership.directory
        if directory is None:
            return True
        other_ids = [other.node_id for other in self._validators if other.name != node.name and self._can_vote(other)]
        return self._can_vote(node) and not is_quorum(directory, [*other_ids, *self._nodes.present_elsewhere])

    def _unready_reasons(self, node: NodePlan) -> Iterator[str]:
        """Yield the reasons why a validator is not fully in service, the most informative one first."""
        pod, status = self._cluster.pod(node.name), self._nodes.statuses.get(node.name)
        directory = self._membership.directory
        member = find_member(directory, node.node_id) if directory is not None else None
        is_joining = directory is not None and member is None and node.votes
        if is_joining or node.leaving:
            if wait := self._membership_change_wait(node):
                yield wait
            return
        if pod.reason:
            yield f"is not running ({pod.reason}, see Degraded); the rolling update continues after this is fixed"
        if status is None:
            yield "is not responding yet" if pod.exists else "is being recreated"
            return
        if not status.in_sync:
            yield "is catching up with the other validators"
        if directory is not None and status.directory.epoch < directory.epoch:
            yield "has not applied the latest membership directory yet"
        if member is not None and member.peer_id and status.peer_id != member.peer_id:
            yield "has a network identity that the other validators have not accepted yet"
        if not set(self._membership.statements) <= self._membership.confirmed_by(status):
            yield "has not received all key revocations yet"
        if node.votes and not status.voting:
            yield "is not voting yet"
        if not (pod.ready and pod.was_ready):
            yield "is not ready yet"

    def _membership_change_wait(self, node: NodePlan) -> str:
        """Return why the rollout waits for a validator that is joining or leaving, or else an empty string."""
        if self._membership.refused_change is not None or self._membership.unsigned:
            return ""  # the change waits for the user, which could hold up the rollout for days
        if node.leaving:
            return "has not left the membership directory yet" if self._membership.is_member(node) else ""
        if self._cluster.pod(node.name).reason:
            return ""  # the joining validator's pod does not run, so it will not vote soon
        # Its vote is worth waiting for only if the quorum cannot spare some current member.
        if any(self._quorum_needs(other) for other in self._validators):
            return "must first catch up and start voting"
        return ""

    def _unconnected_peers(self, node: NodePlan) -> tuple[str, ...]:
        """Return the names of the voting validators that have no network connection to this one.

        A pair counts only if both nodes are connected to some other peer, which excludes nodes that are still starting.
        """
        status = self._nodes.statuses.get(node.name)
        if status is None or not node.votes or not status.connected_peers:
            return ()
        voters = [(other.name, self._nodes.statuses.get(other.name)) for other in self._validators if other.votes]
        return tuple(
            name
            for name, other in voters
            if other is not None
            and other.connected_peers
            and other.peer_id not in (status.peer_id, *status.connected_peers)
            and status.peer_id not in other.connected_peers
        )

    def _reason_to_keep(self, node: NodePlan) -> str:
        """Return why deleting a validator's pod would do harm, or an empty string if no such reason is known."""
        if foreign := self._cluster.foreign:
            return (
                "is not replaced, because its pod could not be recreated while other objects use names that the World"
                f" needs: {listing(foreign)}"
            )
        secret = objects.access_secret(self._scope.world.name)
        if self._scope.applier.get_owned("Secret", secret) is None:
            return f"is not replaced, because its next pod could not start without Secret {secret}"
        is_key_lost = node.key in self._membership.lost or f"Validator {node.name}" in self._unusable_keys
        if is_key_lost or node.name not in self._scope.backend.peer_ids:
            return (
                "is not replaced, because its key or network identity is lost and it could not vote after a restart."
                f" See {reasons.INVALID_KEY} in the Degraded condition"
            )
        return (
            self._explain_suspension_conflict(node)
            or self._explain_block_loss(node)
            or explain_canary_failure(self._scope, node, self._nodes.statuses.get(node.name))
        )

    def _explain_suspension_conflict(self, node: NodePlan) -> str:
        """Return a message if the quorum needs this validator only because others are suspended, or else ``""``."""
        directory, topology = self._membership.directory, self._scope.topology
        suspended = [
            other for other in self._validators if topology.is_suspended(other) and self._membership.is_member(other)
        ]
        if directory is None or not suspended or not self._can_vote(node):
            return ""
        member_ids = {member.member_id for member in directory.members}
        running_ids = member_ids - {other.node_id for other in suspended}
        if not is_quorum(directory, member_ids - {node.node_id}):
            return ""  # this restart interrupts the world even if no validator is suspended
        if not is_quorum(directory, running_ids):
            return ""  # the world has no quorum anyway
        if is_quorum(directory, running_ids - {node.node_id}):
            return ""
        names = listing([other.name for other in suspended])
        return (
            f"is needed for the quorum while spec.suspend stops {names}. It will be replaced after spec.suspend is set"
            " to false"
        )

    def _explain_block_loss(self, node: NodePlan) -> str:
        """Return a message if deleting a validator's pod would destroy the only copy of some blocks, or else ``""``.

        This happens if its claim has been deleted, because Kubernetes keeps such a volume only until the pod ends.
        """
        pod = self._scope.applier.get_owned("Pod", node.name)
        if pod is None or not (claim_name := claim_of(pod)):
            return ""
        claim = self._scope.applier.get("PersistentVolumeClaim", claim_name)
        # A claim that is younger than the pod has replaced the claim that the pod mounted.
        if claim is not None and not is_deleting(claim) and _created_ms(claim) <= _created_ms(pod):
            return ""
        others = [self._nodes.statuses.get(other.name) for other in self._validators if other.name != node.name]
        has_other_copy = any(status is not None and status.in_sync and status.is_holder for status in others)
        if has_other_copy or self._nodes.is_stored_elsewhere:
            return ""
        message = (
            f"is not replaced, because it would lose blocks that no other validator has: its volume {claim_name} will"
            " be deleted when the pod terminates"
        )
        return f"{message}. Copy the data from the volume, then delete the pod"


def _created_ms(obj: Object) -> int:
    return milliseconds_of(obj["metadata"].get("creationTimestamp"))
