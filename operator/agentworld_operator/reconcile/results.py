"""Collect the results of a reconcile's steps, and assemble the input of the status from them."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from agentworld_control.conditions import Condition
from agentworld_core.consensus.equivocation import offender_of
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.messages import Equivocation
from agentworld_operator.plan.observation import ClusterObservation, NodeObservation
from agentworld_operator.plan.own_backup import OwnBackup
from agentworld_operator.plan.readiness import serves_clients
from agentworld_operator.plan.sinks import Sinks
from agentworld_operator.reconcile.access import AccessResult
from agentworld_operator.reconcile.adoption import AdoptionResult
from agentworld_operator.reconcile.declaration import check_declaration
from agentworld_operator.reconcile.genesis import GenesisResult
from agentworld_operator.reconcile.implied import find_unstored
from agentworld_operator.reconcile.membership import kept_key_ids
from agentworld_operator.reconcile.redelivery import RedeliveryResult
from agentworld_operator.reconcile.releases import ReleaseHold
from agentworld_operator.reconcile.rollout import RolloutResult
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.reconcile.transfer import TransferResult
from agentworld_operator.reconcile.workloads import WorkloadResult
from agentworld_operator.status.alerts import dead_letter_counts, redelivery_rows
from agentworld_operator.status.facts import WorldFacts
from agentworld_operator.status.known_problems import read_problems
from agentworld_operator.status.world import read_lacking_nodes


@dataclass(frozen=True, kw_only=True)
class AppliedChanges:
    """The results of the steps that run only if the World has a genesis and the operator may change it."""

    identity_errors: Mapping[str, InvalidField]
    """The network identities that are lost or unusable, by resource, such as ``Validator aurora-0``."""
    workloads: WorkloadResult
    transfer: TransferResult
    redelivery: RedeliveryResult


@dataclass(frozen=True, kw_only=True)
class StepResults:
    """The results of the steps of one reconcile.

    None means that a step was skipped. A step that ran and found nothing has an empty result.
    """

    adoption: AdoptionResult
    overruled_fields: tuple[str, ...] | None
    """The fields that a user has edited on Validators generated from the World. These edits have no effect."""
    key_errors: Mapping[str, InvalidField]
    """The keys and identities that cannot be read or created, by resource, such as ``MembershipKey root``."""
    missing_inputs: tuple[str, ...]
    sinks: Sinks
    access: AccessResult
    genesis: GenesisResult
    changed_artifacts: tuple[str, ...] | None
    """The files in the ConfigMaps of ``spec.genesis`` that differ from the existing genesis."""
    card: str | None
    """The signed list of a party's public keys and validators, which the other parties need to admit it.

    It is None if the World is not a party of a shared world, or if the list cannot be built yet.
    """
    changes: AppliedChanges | None
    evidence: Mapping[str, Equivocation] | None
    """The verified proofs that a validator voted twice, by content id."""
    own_backup: OwnBackup | None
    """The last block in the bucket of a hibernated World. It is also None if the bucket cannot be read."""
    former_worlds: tuple[Condition, ...]
    """The finding that a new world's bucket holds a former world, or has not been checked for one."""
    rollout: RolloutResult | None
    release_hold: ReleaseHold | None
    """It is None unless a pod runs a release that is unsupported or unknown."""

    @property
    def due_ms(self) -> list[int]:
        """The times at which the steps have asked for another reconcile, in Unix milliseconds."""
        due_ms = [*self.access.due_ms]
        if self.changes is not None:
            due_ms += [*self.changes.workloads.due_ms, *self.changes.redelivery.due_ms]
        if self.rollout is not None and self.rollout.step is not None and self.rollout.step.until_ms:
            due_ms.append(self.rollout.step.until_ms)
        return due_ms


def assemble_facts(
    scope: WorldScope, nodes: NodeObservation, cluster: ClusterObservation, results: StepResults
) -> WorldFacts:
    """Combine the observations and step results of a reconcile into the input of all statuses.

    A skipped step has nothing to report. This is the only place that turns its None into empty values.
    """
    changes, rollout = results.changes, results.rollout
    identity_errors = changes.identity_errors if changes is not None else {}
    # A node that has just replayed its dead letters has reported newer alert counters.
    statuses = changes.redelivery.statuses if changes is not None else nodes.statuses
    evidence = results.evidence or {}
    replay_rows = redelivery_rows(
        scope.topology,
        statuses,
        scope.stored_status.get("replay") or [],
        lease_holders=cluster.redelivery_holders,
        now_ms=scope.now_ms,
    )
    may_lack_records = scope.applier.refused or scope.applier.foreign or results.adoption.blocker
    return WorldFacts(
        topology=dataclasses.replace(scope.topology, overridden_fields=results.overruled_fields or ()),
        now_ms=scope.now_ms,
        last_leader=scope.last_leader,
        known_problems=read_problems(scope.stored_status),
        limits=scope.context.last_limits(scope.snapshot.raw_world).for_spec(scope.world),
        refused_edits=scope.snapshot.refused,
        # Adoption and genesis
        blocker=results.adoption.blocker,
        ignored_restore=results.adoption.ignored,
        restore_findings=(*check_declaration(scope, nodes.genesis_hash), *results.former_worlds),
        genesis=nodes.genesis,
        genesis_hash=nodes.genesis_hash,
        module_errors=results.genesis.module_errors,
        changed_artifacts=results.changed_artifacts or (),
        next_step=results.genesis.next_step,
        card=results.card or "",
        # Keys and members
        stored_keys=scope.backend.stored_keys,
        unstored_edits=find_unstored(scope, nodes.membership) if may_lack_records else {},
        peer_ids=scope.backend.peer_ids,
        lost_keys={**results.key_errors, **results.genesis.config_map_errors, **identity_errors},
        kept_key_ids=kept_key_ids(scope),
        membership=nodes.membership,
        lacked_before=read_lacking_nodes(scope.stored_status, nodes.membership.statements),
        unsigned=(*results.genesis.unsigned, *nodes.membership.unsigned),
        evidence=evidence,
        double_votes=[(offender_of(proof), proof.first.key_id) for proof in evidence.values()],
        # Nodes and blocks
        statuses=statuses,
        startups=nodes.startups,
        reached=nodes.reached,
        own_backup=results.own_backup,
        credentials_problem=results.sinks.bucket_problem,
        transfer_wait=changes.transfer.waiting_for if changes is not None else "",
        # Pods and volumes
        cluster=cluster,
        is_applied=changes is not None,
        unusable_references=(*results.sinks.bundle_problems, *results.missing_inputs),
        followers=cluster.running_followers,
        serves_clients=serves_clients(cluster.gateways, statuses),
        comparer=cluster.comparer,
        restarting=cluster.restarting,
        volume_problems=changes.workloads.volume_problems if changes is not None else {},
        agent_seed_problems=changes.workloads.agent_seed_problems if changes is not None else (),
        route_problems=changes.workloads.route_problems if changes is not None else (),
        outdated=rollout.outdated if rollout is not None else (),
        rollout_step=rollout.step if rollout is not None else None,
        hibernation_advice=results.release_hold.advice if results.release_hold is not None else "",
        # Access control
        access_conditions=results.access.conditions,
        access_status=results.access.status,
        # Alerts
        missing_secrets=results.sinks.missing,
        replay_rows=replay_rows,
        dead_letters=dead_letter_counts(replay_rows),
    )
