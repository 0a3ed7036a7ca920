"""The input from which the statuses of a World, its Validators and its MembershipKeys are computed."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_client.nodes.status import CONTINUE_AT, Head, StorageSummary
from agentworld_control import conditions as reasons
from agentworld_control.conditions import Condition
from agentworld_control.limits.status import LimitsStatus
from agentworld_control.observed import ObservedWorld
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.drafts import Draft
from agentworld_core.messages import Directory, Equivocation
from agentworld_core.planning.rollout import RolloutStep
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.plan.active_manifests import RefusedEdit
from agentworld_operator.plan.keys import StoredKeys
from agentworld_operator.plan.observation import ClusterObservation, LeaseHolder, can_vote, head_height
from agentworld_operator.plan.own_backup import OwnBackup
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.resources import objects as names
from agentworld_operator.resources.status import milliseconds_of

LEASE_ABANDONED_MS = 300_000
"""A Lease that has not been renewed for this long is abandoned. The margin is far larger than any clock skew."""

WORLD_WAITS = "the World is blocked; see its conditions for the cause. Running pods are left unchanged"


@dataclass(frozen=True, kw_only=True)
class WorldFacts(ObservedWorld):
    """The results of one reconcile, assembled once after all of its steps, as the input of the statuses.

    The base class is the input of the health checks that the operator shares with the supervisor. This class adds the
    state that exists only on Kubernetes, and overrides the methods that depend on pods or that suggest commands.
    """

    cluster: ClusterObservation
    stored_keys: Mapping[str, StoredKeys]
    """The generations of each MembershipKey, by name."""
    last_leader: LeaseHolder
    """The leader and its term according to the stored status."""
    blocker: tuple[str, str] | None
    """The reason and message if adoption or restore keeps the operator from creating anything."""
    ignored_restore: str
    """A message about a former world or restored data that was found too late to be used, or an empty string."""
    restore_findings: tuple[Condition, ...] = ()
    """The conditions for settings in ``spec.restore`` that the world contradicts, or that cannot have an effect."""
    unstored_edits: Mapping[tuple[str, str], str] = dataclasses.field(default_factory=dict)
    """The resources whose edits are not in their records, by kind and name, each with the refusal if there is one."""
    refused_edits: tuple[RefusedEdit, ...] = ()
    """The edits in place of which the last valid manifests are active."""
    module_errors: tuple[InvalidField, ...]
    """The errors in the modules or the initial state that keep the genesis from being created."""
    changed_artifacts: tuple[str, ...]
    """The files in the ConfigMaps of ``spec.genesis`` that differ from the existing genesis."""
    next_step: str
    """The instructions for the user while a party of a shared world has no genesis, or an empty string."""
    card: str
    """The signed card with which a party introduces itself to the other parties, or an empty string."""
    evidence: Mapping[str, Equivocation]
    """The verified proofs that a validator voted twice, by content id."""
    own_backup: OwnBackup | None
    """The last own block in the bucket if the operator has read it, which it does only while no validator runs."""
    credentials_problem: str = ""
    """A message if the Secret with the credentials of the bucket is missing or incomplete."""

    unusable_references: tuple[str, ...] = ()
    """A message for an unusable CA bundle, and for each missing ConfigMap or Secret of a pod template."""
    is_applied: bool = False
    """Whether this reconcile has applied the volumes, pods and routes, and would have found their problems."""
    transfer_wait: str
    """The reason why a requested transfer of the leader's Lease has not finished, or an empty string."""
    volume_problems: Mapping[str, tuple[str, str]]
    """The reason and message for each validator whose volume is nearly full or stuck."""
    agent_seed_problems: tuple[str, ...]
    """A message for each Secret of ``spec.agentKeySecrets`` that is missing or unusable."""
    undeclared_modules: Sequence[str] = ()
    """The ids of the active modules that no resource declares."""
    route_problems: tuple[str, ...] = ()
    """A message for each failure of the World's Ingress or HTTPRoute."""
    rollout_step: RolloutStep | None
    """The validator that the rollout is replacing, or its reason for waiting. None if no rollout is in progress."""
    hibernation_advice: str = ""
    """A message if pods run a release that cannot be upgraded by a rolling update. Their statuses are not used."""
    replay_rows: Sequence[Mapping[str, Any]]
    """The new ``status.replay``: the alert counters of each validator."""
    access_conditions: Sequence[Condition] = ()
    """AccessApplied and CertificateValid, if the World has them."""
    access_status: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The new ``status.access``."""
    limits: LimitsStatus = dataclasses.field(default_factory=LimitsStatus)

    @property
    def storage(self) -> StorageSummary:
        """A summary of which nodes store all blocks, and of how complete the backup in the bucket is.

        A hibernated World has no running nodes to report the backup's height, so the height that the operator has read
        from the bucket is used.
        """
        summary = super().storage
        if self.own_backup is None:
            return dataclasses.replace(summary, bucket_problem=summary.bucket_problem or self.credentials_problem)
        height = self.own_backup.height
        message = (
            f"the blocks after height {height} are not backed up, and exist only on the validators'"
            " volumes. Before you give up these volumes, set spec.hibernated to false until storage.bucketHeight shows"
            " that the bucket has the blocks"
        )
        problem = self.own_backup.problem or (message if height < self.reached else "")
        return dataclasses.replace(summary, bucket_complete=not problem, bucket_height=height, bucket_problem=problem)

    def pod(self, name: str) -> PodState:
        """Return the state of a validator's pod, which may not exist."""
        return self.cluster.pod(name)

    def find_refusal(self, name: str) -> str:
        """Return the API server's refusal of an object named after a Validator or MembershipKey, or an empty string."""
        for text in self.cluster.refused:
            object_name = text.partition(":")[0].partition(" ")[2]
            if object_name == name or object_name.startswith(f"{name}-"):
                return text
        return ""

    @property
    def unstopped_pods(self) -> tuple[str, ...]:
        """The pods that a hibernated World still has while the API server refuses a write, such as their deletion."""
        return tuple(self.cluster.live_pods) if self.topology.world.spec.hibernated and self.cluster.refused else ()

    def has_left(self, node: NodePlan) -> bool:
        """Return whether a validator that is leaving has left the membership directory, and its pod is gone."""
        has_pod = self.pod(node.name).exists or node.name in self.cluster.live_pods
        return node.leaving and not has_pod and not self.membership.needs_node(node.node_id, is_running=False)

    def is_silent(self, node: NodePlan) -> bool:
        """Return whether a validator's container has passed its startup probe, but its node does not answer now."""
        return self.pod(node.name).started and node.name not in self.statuses and node.name not in self.startups

    def describe_silent(self, node: NodePlan) -> str:
        if node.name in self.startups:
            return super().describe_silent(node)
        machine = self.pod(node.name).kube_node or "an unknown Kubernetes node"
        return f"{node.name} (not responding, on {machine})" if self.is_silent(node) else node.name

    def explain_silence(self, name: str) -> str:
        pod = {**self.cluster.validators, **self.cluster.followers}.get(name)
        if name in self.startups or (pod is not None and pod.started):
            return super().explain_silence(name)
        return f"has not started (see `kubectl -n {self.topology.world.metadata.namespace} describe pod {name}`)"

    def how_to_govern(self, step: str, proposal: int) -> str:
        return f"{super().how_to_govern(step, proposal)} --key KEY"

    def can_vote(self, node: NodePlan) -> bool:
        return can_vote(node, self.membership, self.statuses.get(node.name), self.pod(node.name))

    def is_ready(self, node: NodePlan) -> bool:
        return self.pod(node.name).ready and self.can_vote(node)

    def how_to_sign(self, draft: Draft) -> str:
        world, file = self.topology.world.metadata, draft.file_name
        if self.topology.party:
            return f"kubectl agentworld sign {world.name} -n {world.namespace} --document {file}"
        config_map, entry = f"configmap {names.unsigned_config(world.name)}", file.replace(".", r"\.")
        return (
            f"kubectl -n {world.namespace} get {config_map} -o jsonpath='{{.binaryData.{entry}}}' | base64 -d > {file};"
            # Pass the patch on stdin. An argument is limited to 128 KiB, and a genesis with modules is larger.
            f""" {super().how_to_sign(draft)}; then upload the file: printf '{{"binaryData":{{"{file}":"%s"}}}}'"""
            f' "$(base64 -w0 {file})" | kubectl -n {world.namespace} patch {config_map} --type merge'
            " --patch-file /dev/stdin"
        )

    def how_to_discard(self, draft: Draft) -> str:
        world = self.topology.world.metadata
        config_map, patch = names.unsigned_config(world.name), f'{{"binaryData":{{"{draft.file_name}":null}}}}'
        return f"kubectl -n {world.namespace} patch configmap {config_map} --type merge -p '{patch}'"

    def how_to_restore(self) -> str:
        return (
            "restore the volume of one validator from a backup, and the other nodes fetch the blocks from it. See"
            " docs/operations/disaster-recovery.md for the steps, and for how to start a new world instead"
        )

    def how_to_continue(self, height: int) -> str:
        world = self.topology.world.metadata
        return f"kubectl -n {world.namespace} annotate --overwrite aw/{world.name} {CONTINUE_AT}={height}"

    def how_to_ask_for_votes(self) -> str:
        return f"kubectl -n {self.topology.world.metadata.namespace} exec {self._to_ask} -- agentworld consensus status"

    @property
    def head(self) -> Head | None:
        """The newest block that a quorum of the members has reached, or None if too few of them answer.

        The report of a single node is not enough, because that node could be faulty.
        """
        height = head_height(self.statuses.values(), self.directory)
        return next((status.head for status in self.statuses.values() if status.head.height == height), None)

    def find_lease_problem(self) -> tuple[str, str] | None:
        """Return the reason and message if the leader's Lease was edited by hand or is abandoned, or else None."""
        if self.directory is None or self.topology.party:
            return None
        (holder, term), (last_holder, last_term) = self.cluster.leader, self.last_leader
        # Include former members, because a validator that has just left may still hold the Lease for a moment.
        known_ids = [
            *(node.node_id for node in self.validators),
            *(member.member_id for member in self.directory.members),
        ]
        name = names.leader_lease(self.topology.world.name)
        if holder and holder != last_holder and holder not in known_ids:
            return reasons.UNKNOWN_LEADER, (
                f"Lease {name} was edited manually: its holder {holder} is not a validator of this world. A"
                " validator acquires the Lease after it expires. Until then no blocks are committed, but no data"
                " is lost"
            )
        if 0 < term < last_term:
            return reasons.LEASE_EDITED, (
                f"Lease {name} was edited manually: its term was lowered from {last_term} to {term}. Nodes ignore"
                " a lower term, and a validator acquires the Lease with a term higher than all previous terms"
            )
        if self._is_lease_abandoned(self.directory):
            return reasons.NO_LEADER, (
                f"enough validators can vote, but none of them is renewing Lease {name}, so there is no leader and"
                " no blocks can be committed. Check that the validators can reach the API server: see their logs"
                " and the Helm value networkPolicy.apiServerPorts"
            )
        return None

    def _is_lease_abandoned(self, directory: Directory) -> bool:
        """Return whether the Lease has not been renewed for minutes, although a quorum was running all that time.

        The nodes do not report this themselves, because an idle world has no blocks that would be late.
        """
        voters = [self.statuses[node.name] for node in self.validators if self.can_vote(node)]
        renewed_ms = milliseconds_of(((self.cluster.leader_lease or {}).get("spec") or {}).get("renewTime"))
        since_ms = max([renewed_ms, *(self.now_ms - status.uptime_ms for status in voters)])
        return (
            is_quorum(directory, [status.node_id for status in voters]) and self.now_ms - since_ms > LEASE_ABANDONED_MS
        )
