"""Facts from which the statuses of one world are made."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from agentworld_client.status import CONTINUE_AT, Head, NodeStatus, StorageSummary, have_all, reached_height
from agentworld_control import conditions as reasons
from agentworld_control.observed import ObservedWorld
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.pod_template import ValidatorTemplate
from agentworld_core.manifests.resources import API_VERSION, MembershipKey, Metadata, Validator
from agentworld_core.membership.directory import is_quorum, is_shared
from agentworld_core.membership.drafts import Draft
from agentworld_core.messages import Directory, Equivocation
from agentworld_core.planning.rollout import RollStep
from agentworld_core.planning.topology import IMPLIED_LABEL, NodePlan
from agentworld_operator.plan.keys import StoredKeys
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.resources import objects as names
from agentworld_operator.resources.objects import Object, metadata
from agentworld_operator.resources.status import milliseconds_of

LEASE_ABANDONED_MS = 300_000
"""A Lease that was not renewed for so long has no holder, however different the clocks are."""

WORLD_WAITS = "the World waits, and its conditions say for what; whatever runs is left alone"


@dataclass(frozen=True, kw_only=True)
class WorldFacts(ObservedWorld):
    """What one reconcile knows at its end: besides the situation, pods and Leases."""

    pods: Mapping[str, PodState] = dataclasses.field(default_factory=dict)
    gateways: Mapping[str, PodState] = dataclasses.field(default_factory=dict)
    observers: Mapping[str, PodState] = dataclasses.field(default_factory=dict)
    observer_address: str = ""
    """Where nodes from outside of the cluster reach the observers."""
    strangers: tuple[str, ...] = ()
    """Pods that speak under an identity that is over: nothing that they say counts."""
    stored_keys: Mapping[str, StoredKeys] = dataclasses.field(default_factory=dict)
    blocker: tuple[str, str] | None = None
    """Reason and message of what has to be decided, or to go, before anything is made."""
    ignored: str = ""
    """What was restored for the World and is not taken up, in a sentence."""
    wrong_modules: tuple[InvalidField, ...] = ()
    """What keeps the genesis from being made."""
    foreign: tuple[str, ...] = ()
    """Objects that have names which the World needs."""
    refused: tuple[str, ...] = ()
    """What the API server refuses, each in a sentence."""
    volume_problems: Mapping[str, tuple[str, str]] = dataclasses.field(default_factory=dict)
    """The reason and message for each validator whose volume is nearly full or stuck."""
    deployments: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """What the Deployments of gateways and observers do about a change, empty without one."""
    roll: RollStep | None = None
    """The next step for the outdated pods."""
    pending_load_balancers: tuple[str, ...] = ()
    """The Services that wait for an address from a load balancer."""
    lease: Mapping[str, Any] | None = None
    last_writer: LeaseHolder = ("", 0)
    """The writer that the stored status names."""
    redelivery_holders: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Who holds the replay Lease of each validator."""
    transfer: str = ""
    """What a hand-over of the lease that was asked for still waits for."""
    evidence: Mapping[str, Equivocation] = dataclasses.field(default_factory=dict)
    """Proofs that validators voted twice, checked, by their content ids."""
    saved: int | None = None
    """How far the bucket is, where no node is left that says it."""
    card: str = ""
    """Who a party is, for the others."""
    next_step: str = ""
    """What a party without a genesis waits for, and what a person does about it."""

    @property
    def present_elsewhere(self) -> list[str]:
        """The members of other parties that can vote."""
        return [name for name in self.present if name in self.membership.elsewhere]

    @property
    def is_kept_elsewhere(self) -> bool:
        """True when a member of another party is in step that keeps all blocks."""
        members = self.directory.members if self.directory is not None else ()
        return any("storage" in member.roles and member.member_id in self.present_elsewhere for member in members)

    def have_all(self, statuses: Sequence[NodeStatus]) -> bool:
        """True when these nodes, with the other parties, are enough to vote, and one of them holds all blocks."""
        directory = self.membership.in_force
        able = [*self.present_elsewhere, *(item.node_id for item in statuses if item.in_sync and item.voting)]
        with_others = directory is not None and self.is_kept_elsewhere and is_quorum(directory, able)
        return with_others or have_all(directory, statuses)

    @property
    def storage(self) -> StorageSummary:
        found = super().storage
        if self.saved is None:
            return found
        lacks = self.saved < self.reached
        says = (
            f"the blocks after {self.saved} are on the volumes of the validators alone: before you give those up, set"
            " spec.hibernated to false until storage.bucketHeight says that the bucket has them"
        )
        problem = says if lacks else ""
        return dataclasses.replace(found, bucket_complete=not lacks, bucket_height=self.saved, bucket_problem=problem)

    def pod(self, name: str) -> PodState:
        """Returns the facts of a validator's pod."""
        return self.pods.get(name, PodState(name=name))

    def find_refusal(self, name: str) -> str:
        """Return the API server's refusal of an object that is named after a Validator or MembershipKey, if any."""
        for text in self.refused:
            object_name = text.partition(":")[0].partition(" ")[2]
            if object_name == name or object_name.startswith(f"{name}-"):
                return text
        return ""

    def is_silent(self, node: NodePlan) -> bool:
        """True when the node has answered before and does not now: its machine, network or process is in trouble."""
        return self.pod(node.name).started and node.name not in self.statuses and node.name not in self.startups

    def describe_silent(self, node: NodePlan) -> str:
        if node.name in self.startups:
            return super().describe_silent(node)
        place = self.pod(node.name).kube_node or "a machine"
        return f"{node.name} (does not answer, on {place})" if self.is_silent(node) else node.name

    def explain_silence(self, name: str) -> str:
        pod = {**self.pods, **self.gateways, **self.observers}.get(name)
        if name in self.startups or (pod is not None and pod.started):
            return super().explain_silence(name)
        return f"has not started (see `kubectl -n {self.topology.world.metadata.namespace} describe pod {name}`)"

    def how_to_govern(self, step: str, proposal: int) -> str:
        return f"{super().how_to_govern(step, proposal)} --key KEY"

    def can_vote(self, node: NodePlan) -> bool:
        # What a node says of itself right after its start is not enough: it has yet to meet the others.
        return super().can_vote(node) and self.pod(node.name).was_ready

    def is_ready(self, node: NodePlan) -> bool:
        return self.pod(node.name).ready and self.can_vote(node)

    def how_to_sign(self, draft: Draft) -> str:
        world, file = self.topology.world.metadata, draft.file_name
        if self.topology.party:
            return f"kubectl agentworld sign {world.name} -n {world.namespace} --document {file}"
        place, entry = f"configmap {names.unsigned_config(world.name)}", file.replace(".", r"\.")
        return (
            f"kubectl -n {world.namespace} get {place} -o jsonpath='{{.binaryData.{entry}}}' | base64 -d > {file};"
            # Not as an argument of kubectl: that may have 128 KiB, and a genesis with modules has more.
            f""" {super().how_to_sign(draft)}; then put it back: printf '{{"binaryData":{{"{file}":"%s"}}}}'"""
            f' "$(base64 -w0 {file})" | kubectl -n {world.namespace} patch {place} --type merge --patch-file /dev/stdin'
        )

    def how_to_restore(self) -> str:
        return (
            "restore a volume of one validator from a backup; the other nodes take the blocks from there."
            ' docs/kubernetes.md, "All volumes are lost", says how, and how to begin a new world'
        )

    def how_to_continue(self, height: int) -> str:
        world = self.topology.world.metadata
        return f"kubectl -n {world.namespace} annotate --overwrite aw/{world.name} {CONTINUE_AT}={height}"

    def how_to_ask_for_votes(self) -> str:
        return f"kubectl -n {self.topology.world.metadata.namespace} exec {self._to_ask} -- agentworld consensus status"

    @property
    def head(self) -> Head | None:
        """The highest head that a quorum of the members has reached, None while too few answer. One alone may lie."""
        height = head_height(self.statuses.values(), self.directory)
        return next((status.head for status in self.statuses.values() if status.head.height == height), None)

    @property
    def writer(self) -> LeaseHolder:
        """Who holds the Lease and in which term, as the API server has it."""
        return holder_of(self.lease)

    def find_lease_problem(self) -> tuple[str, str] | None:
        """Returns reason and message of what somebody has done to the Lease, or nobody does; None when all is well."""
        if self.directory is None or self.topology.party:
            return None
        (holder, term), (last, last_term) = self.writer, self.last_writer
        # A validator that has just left may hold the Lease for a moment.
        known = [*(node.node_id for node in self.validators), *(item.member_id for item in self.directory.members)]
        name = names.sequencer_lease(self.topology.world.name)
        if holder and holder != last and holder not in known:
            return reasons.UNKNOWN_WRITER, (
                f"Lease {name} names {holder}, which is no validator of this world: it was edited by hand. A validator"
                " takes it once it has expired; until then no block is made, and nothing is lost"
            )
        if 0 < term < last_term:
            return reasons.LEASE_EDITED, (
                f"Lease {name} says term {term} after it was in term {last_term}: it was edited by hand. Nodes ignore"
                " a lower term; a validator takes the lease in a term above all that were used"
            )
        if self._is_lease_abandoned(self.directory):
            return reasons.NO_WRITER, (
                f"enough validators can vote, but none of them renews Lease {name}, so no block can be made. Do they"
                " reach the API server? Check networkPolicy.apiServerPorts of the chart, and their logs"
            )
        return None

    def _is_lease_abandoned(self, directory: Directory) -> bool:
        """True when nobody has renewed the Lease for minutes, while all that time enough could have.

        No node misses the writer of an idle world.
        """
        able = [self.statuses[node.name] for node in self.validators if self.can_vote(node)]
        renewed_ms = milliseconds_of(((self.lease or {}).get("spec") or {}).get("renewTime"))
        since_ms = max([renewed_ms, *(self.now_ms - status.uptime_ms for status in able)])
        return is_quorum(directory, [status.node_id for status in able]) and self.now_ms - since_ms > LEASE_ABANDONED_MS


def head_height(statuses: Iterable[NodeStatus], directory: Directory | None) -> int:
    """Returns the height that a world has reached; a party is no quorum, and has only its own nodes to believe."""
    if directory is not None and is_shared(directory):
        return max((status.head.height for status in statuses), default=0)
    return reached_height(statuses, directory)


# Validators and MembershipKeys implied by a World.
#
# What a person may edit on them (``suspend``, ``drain``, ``generation``, ``revoked``, ``rotation``) is left out, so
# that applying them again never takes such an edit back.


def implied_manifest(world: Metadata, resource: Validator | MembershipKey) -> Object:
    """Returns the manifest of an implied resource, owned by the World."""
    if isinstance(resource, Validator):
        kind, component = "Validator", "validator"
        spec: dict[str, Any] = {"world": world.name, **as_manifest(resource.spec, ValidatorTemplate)}
        validator = resource.name
    else:
        kind, component = "MembershipKey", "membership-key"
        spec = {"world": world.name, "purpose": resource.spec.purpose}
        if resource.spec.generation > 1:
            spec["generation"] = resource.spec.generation
        validator = resource.spec.validator
        if validator:
            spec["validator"] = validator
    meta = metadata(world, resource.name, component=component, validator=validator)
    meta["labels"][IMPLIED_LABEL] = "true"
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": meta, "spec": spec}


# Writer Lease as stored.

LeaseHolder = tuple[str, int]
"""The holder of the Lease, empty for none, and its term; 0 before the first holder."""


def holder_of(lease: Mapping[str, Any] | None) -> LeaseHolder:
    """Returns who a Lease names, and its term."""
    spec = (lease or {}).get("spec") or {}
    transitions = spec.get("leaseTransitions")
    return str(spec.get("holderIdentity") or ""), 0 if transitions is None else int(transitions) + 1
