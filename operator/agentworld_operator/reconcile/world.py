"""Reconcile of one World, from its manifest to its pods and its status.

A change reaches this module as follows:

- The watches keep ``cache`` up to date, which tells ``controller`` the World that each change concerns.
- ``controller`` adds that World to the work queue. It also adds a World when a periodic poll of its nodes shows a
  change other than new blocks (``progress``).
- ``queue`` merges duplicates and gives each World to one worker at a time. The worker calls ``reconcile_world``
  through ``runner``, which serves its reads from the cache, or from the API server if it changes anything.
- ``reconcile_world`` runs the eight numbered steps below. Step 5 creates the pods. The returned ``Outcome`` tells the
  queue when to run again. The World's WorldModules are reconciled afterwards, in a queue of their own.

The reconcile is level-triggered: it ignores the event and starts from the objects and the nodes. It never waits for
a change to take effect, but does what is possible now and leaves the rest to a later reconcile. Every step is
idempotent, so the operator may be killed between any two writes.

Each step returns its own immutable result, and the result of a skipped step is None. How far a reconcile goes depends
on the World:

- Deleted: the remaining Validators and MembershipKeys get the reason WorldMissing.
- With an invalid or contradictory edit: all steps run, with the last valid manifests. See ``plan.active_manifests``.
- Invalid, and without last valid manifests: only owner references, statuses and valid edits of the tokens and the
  certificate are written. The nodes are not polled.
- Paused, blocked by adoption or restore, or contradictory without last valid manifests: the nodes are polled and the
  status is written, but steps 3 to 7 change only the records of the user's edits and, unless it is paused, the access.
- No genesis yet: steps 5 and 7 are skipped, so no node starts.
- With nodes of an unsupported release: steps 5 and 7 are skipped until the World is hibernated. See ``releases``.
- A step raises: the reconcile ends there, and the queue retries it with backoff. If the failure lasts, the controller
  reports it in the status.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from agentworld_control import conditions as reasons
from agentworld_core.planning.topology import with_former_governance
from agentworld_operator.plan.defaults import with_defaults
from agentworld_operator.plan.edits import plan_with_records, read_records
from agentworld_operator.plan.gateway_scale import declares_gateway_count, with_gateway_count
from agentworld_operator.plan.kube_nodes import termination_deadline_ms
from agentworld_operator.plan.pod_inputs import input_references, missing_inputs, with_input_revisions
from agentworld_operator.plan.pod_state import RESTART_GRACE_MS
from agentworld_operator.plan.restarts import with_restart_requests
from agentworld_operator.plan.services import with_addresses
from agentworld_operator.plan.sinks import Reference, plan_sinks, referenced_objects
from agentworld_operator.plan.terminations import count_restarts
from agentworld_operator.reconcile.access import (
    access_references,
    parse_access_settings,
    reconcile_access,
    update_access_early,
)
from agentworld_operator.reconcile.adoption import AdoptionResult, adopt_orphaned_objects
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.backend import find_governance_names
from agentworld_operator.reconcile.bucket import read_hibernated_backup
from agentworld_operator.reconcile.cleanup import delete_leftovers, release_orphaned_resources
from agentworld_operator.reconcile.context import ApiSnapshot, Context
from agentworld_operator.reconcile.events import condition_of, post_world_event
from agentworld_operator.reconcile.evidence import collect_evidence
from agentworld_operator.reconcile.former_worlds import recheck_bucket
from agentworld_operator.reconcile.genesis import compare_artifacts, ensure_genesis
from agentworld_operator.reconcile.given_metadata import sync_given_metadata
from agentworld_operator.reconcile.implied import ensure_implied_resources, record_edits
from agentworld_operator.reconcile.last_valid import store_last_valid
from agentworld_operator.reconcile.ledger_access import build_ledger_access
from agentworld_operator.reconcile.membership import (
    advance_membership,
    build_party_card,
    ensure_first_keys,
    repair_identities,
)
from agentworld_operator.reconcile.observe import observe_cluster, observe_nodes
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.reconcile.poll import (
    fingerprint,
    poll_nodes,
)
from agentworld_operator.reconcile.read import read_referenced, read_world
from agentworld_operator.reconcile.redelivery import redeliver
from agentworld_operator.reconcile.releases import check_releases
from agentworld_operator.reconcile.report import StatusResult, degraded_reason_of, report_invalid, write_statuses
from agentworld_operator.reconcile.restore import restore_references, restore_world
from agentworld_operator.reconcile.results import AppliedChanges, StepResults, assemble_facts
from agentworld_operator.reconcile.rollout import RolloutResult, advance_rollout
from agentworld_operator.reconcile.scope import WorldScope, was_initialized
from agentworld_operator.reconcile.terminations import report_terminations
from agentworld_operator.reconcile.transfer import reconcile_transfer
from agentworld_operator.reconcile.workloads import ensure_network_policies, ensure_workloads
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, is_deleting, metadata_of
from agentworld_operator.status.facts import WorldFacts

FOLLOW_UP_SECONDS = 1.0
"""The requeue delay after a change that the nodes must react to. It is also the shortest delay."""


async def reconcile_world(context: Context, namespace: str, name: str) -> Outcome:
    """Bring one World as close to its manifests as is possible now, and write its status."""
    context.refreshed.clear()
    await delete_leftovers(context, namespace)

    # 1. Read the World and all of its objects, and decide which manifests are active.
    raw_world = await context.kube.get("World", namespace, name)
    if raw_world is None or is_deleting(raw_world):
        # The garbage collector deletes the World's objects by their owner references. We must not hold that up.
        await release_orphaned_resources(context, namespace, name)
        return Outcome(exists=False)
    snapshot = await read_world(context, raw_world)
    raw_world = snapshot.raw_world
    context.forget_deleted(snapshot)
    snapshot = await report_terminations(context, snapshot)
    given = context.settings.world_defaults.metadata_for(raw_world)
    applier = Applier(context.kube, metadata_of(raw_world), snapshot.children, context.applied_versions, given=given)
    # This comes before validation, because a paused or invalid World can be deleted at any moment, too.
    await applier.set_owners(retain=_should_retain_data(applier, raw_world))
    access_secrets = {}
    if world := snapshot.world or parse_access_settings(raw_world):
        # This comes before all other steps, so that no failure of theirs delays the revocation of a token.
        access_secrets = await read_referenced(context.kube, access_references(world))
        await update_access_early(context, applier, world, access_secrets, is_partial=snapshot.world is None)
    if snapshot.world is None or snapshot.invalid:
        await report_invalid(context, snapshot)
        return Outcome(degraded_reason=reasons.INVALID_SPEC)

    # 2. Plan the nodes. Then adopt the objects of a deleted World of this name, or restore the World from its bucket.
    scope = _plan_scope(context, snapshot, applier)
    adoption = await adopt_orphaned_objects(scope)
    if adoption.is_empty:
        adoption = await restore_world(scope)
    if adoption.adopted:
        scope = _plan_scope(context, snapshot, applier)  # the World now owns more keys, and the records of edits
    # Reading a bucket can take more than a minute, so the remaining steps need a new reading of the clock.
    scope = dataclasses.replace(scope, now_ms=context.now_ms())
    if adoption.adopted:
        await post_world_event(scope, reasons.FORMER_WORLD_ADOPTED, adoption.adopted)
    return await _reconcile_valid_world(scope, adoption, access_secrets)


def _plan_scope(context: Context, snapshot: ApiSnapshot, applier: Applier) -> WorldScope:
    """Plan the nodes and keys of a valid World, from its resources and from the objects that outlive them."""
    world = snapshot.world
    assert world is not None
    if not declares_gateway_count(snapshot.raw_world):
        world = with_gateway_count(world, applier.get_owned("Deployment", objects.follower_name(world.name, "gateway")))
    records = read_records(applier.owned("Secret").values())
    topology = plan_with_records(world, snapshot.validators, snapshot.keys, records=records)
    topology = with_defaults(
        topology, context.settings.world_defaults, raw_world=snapshot.raw_world, manifests=snapshot.manifests
    )
    topology = with_former_governance(topology, find_governance_names(context, applier, world.name))
    topology = with_addresses(topology, applier.owned("Service"))
    return WorldScope(context=context, snapshot=snapshot, applier=applier, topology=topology, now_ms=context.now_ms())


async def _reconcile_valid_world(
    scope: WorldScope, adoption: AdoptionResult, access_secrets: Mapping[Reference, Object | None]
) -> Outcome:
    """Run the remaining steps for a World whose manifests are valid and whose nodes have been planned."""
    world = scope.world
    references = [*referenced_objects(world, scope.restored_from), *input_references(scope.topology)]
    references += restore_references(scope)
    referenced = {**await read_referenced(scope.context.kube, references), **access_secrets}
    topology = with_restart_requests(scope.topology, scope.genesis_config_map)
    scope = dataclasses.replace(scope, topology=with_input_revisions(topology, referenced))
    # If this is False, the steps change nothing but the status.
    acting = not (world.spec.paused or scope.topology.problems or adoption.blocker)
    if acting:
        await sync_given_metadata(scope)

    # 3. Create the prerequisites of the nodes. The keys and identities come first, because the genesis lists them.
    overruled_fields = await ensure_implied_resources(scope) if acting else None
    key_errors = await ensure_first_keys(scope, acting=acting)
    sinks = plan_sinks(world, referenced, scope.restored_from)
    genesis_result = await ensure_genesis(scope, acting=acting)
    await store_last_valid(scope)

    # 4. Poll the nodes once, and advance key rotations, revocations and membership changes. This comes before the
    # workloads, because a validator must leave the membership directory before its pod is deleted.
    reports = await poll_nodes(scope, genesis_result.genesis_hash)
    access = await reconcile_access(scope, referenced, reports, acting=acting)
    issuer_revision = scope.context.cluster_issuer.revision
    membership = await advance_membership(scope, genesis_result, reports, acting=acting)
    nodes = observe_nodes(scope, genesis_result, reports, membership)
    card = build_party_card(scope)
    if not adoption.blocker:
        await record_edits(scope, membership)

    # 5. Create the configuration, Services, volumes and pods. Then serve the requests in the World's annotations.
    changes = None
    release_hold = await check_releases(scope, nodes, acting=acting)
    if acting and release_hold is not None:
        await ensure_network_policies(scope, nodes, sinks)
    elif acting and nodes.genesis is not None:
        identity_errors = await repair_identities(scope, nodes)
        workloads = await ensure_workloads(scope, nodes, sinks)
        transfer = await reconcile_transfer(scope, nodes)
        redelivery = await redeliver(scope, nodes.statuses)
        changes = AppliedChanges(
            identity_errors=identity_errors, workloads=workloads, transfer=transfer, redelivery=redelivery
        )

    # 6. Observe the pods as step 5 has left them, and read the remaining inputs of the status.
    pods = scope.applier.children.get("Pod", {}).values()
    kube_nodes = await scope.context.kube_nodes.read(scope.context.kube, pods, now_ms=scope.now_ms)
    cluster = observe_cluster(scope, nodes, kube_nodes, stranded=changes.workloads.stranded if changes else ())
    evidence = await collect_evidence(scope, nodes)
    changed_artifacts = await compare_artifacts(scope, nodes.genesis)
    own_backup = await read_hibernated_backup(scope, nodes, cluster)
    former_worlds = await recheck_bucket(scope, nodes, acting=acting)

    # 7. Delete at most one outdated validator pod. Step 5 of a later reconcile creates its successor.
    rollout = None
    if changes is not None:
        unusable_keys = {*key_errors, *changes.identity_errors}
        rollout = await advance_rollout(scope, nodes, cluster, changes.workloads, unusable_keys=unusable_keys)
    elif release_hold is not None and release_hold.wait is not None:
        rollout = RolloutResult(step=release_hold.wait, outdated=release_hold.pods)

    # 8. Assemble the status from the observations and the results, and write it.
    results = StepResults(
        adoption=adoption,
        overruled_fields=overruled_fields,
        key_errors=key_errors,
        sinks=sinks,
        access=access,
        missing_inputs=missing_inputs(scope.topology, referenced),
        genesis=genesis_result,
        changed_artifacts=changed_artifacts,
        card=card,
        changes=changes,
        evidence=evidence,
        own_backup=own_backup,
        former_worlds=former_worlds,
        rollout=rollout,
        release_hold=release_hold,
    )
    facts = assemble_facts(scope, nodes, cluster, results)
    written = await write_statuses(scope, facts)
    return Outcome(
        requeue_seconds=_requeue_seconds(scope, facts, results, written, acting=acting),
        is_waiting=adoption.retry_seconds is None and _has_unwatched_wait(scope, facts),
        pods=tuple(scope.backend.pods.values()),
        fingerprint=fingerprint(facts.statuses),
        startups=nodes.startups,
        facts=written.facts if _is_steady(written.world_status) else None,
        has_throttled=written.has_throttled,
        issuer_revision=issuer_revision if world.spec.gateway.issuer_urls else None,
        degraded_reason=degraded_reason_of(written.world_status),
        unconfirmed=len([row for row in written.world_status.get("revocations") or [] if "pendingNodes" in row]),
        outdated=len(facts.outdated),
        restarts=count_restarts(pods),
        terminations=written.world_status.get("terminations") or (),
        has_limits=facts.limits.is_in_use,
        is_party=bool(scope.topology.party),
        ledger=build_ledger_access(scope, genesis_result.genesis_hash, reports) if acting else None,
    )


def _should_retain_data(applier: Applier, raw_world: Object) -> bool:
    """Return whether the keys, volumes and genesis must outlive the World if it is deleted."""
    spec = raw_world.get("spec") or {}
    # A party has something to lose even before its genesis: other parties rely on its keys once it shows its card.
    has_data = was_initialized(applier, raw_world) or "join" in spec
    return has_data and spec.get("deletionPolicy") != "Delete"


def _requeue_seconds(
    scope: WorldScope, facts: WorldFacts, results: StepResults, written: StatusResult, *, acting: bool
) -> float | None:
    """Return the delay until the next reconcile if no event arrives, or None if nothing is due."""
    if facts.membership.moved or (results.changes is not None and results.changes.transfer.retry_soon):
        return FOLLOW_UP_SECONDS
    if results.adoption.retry_seconds is not None:
        return results.adoption.retry_seconds
    due_ms = [*facts.membership.due_ms, facts.membership.refused_until_ms, *results.due_ms, *written.due_ms]
    # A pod that never comes back from a restart causes no event.
    due_ms += [facts.cluster.pod(name).since_ms + RESTART_GRACE_MS for name in facts.restarting]
    # Neither does a pod that never terminates.
    due_ms += filter(None, map(termination_deadline_ms, scope.applier.children.get("Pod", {}).values()))
    due_ms += [time_ms for time_ms in facts.cluster.unsettled_followers.values() if time_ms is not None]
    if acting and facts.reached < scope.recorded_height and not facts.cluster.refused:
        # The user has accepted a loss of blocks. Now that the status has the lower height, it can be recorded.
        due_ms.append(scope.now_ms + 1)
    upcoming_ms = [time_ms for time_ms in due_ms if time_ms > scope.now_ms]
    if not upcoming_ms:
        return None
    return max((min(upcoming_ms) - scope.now_ms) / 1000, FOLLOW_UP_SECONDS)


def _is_steady(status: Mapping[str, object]) -> bool:
    """Return whether a World is ready and has no change in progress, so that no step waits for a new block."""
    is_ready = condition_of(status, reasons.READY).get("status") == reasons.TRUE
    return is_ready and condition_of(status, reasons.PROGRESSING).get("status") != reasons.TRUE


def _has_unwatched_wait(scope: WorldScope, facts: WorldFacts) -> bool:
    """Return whether the World waits for something whose arrival may cause no watch event."""
    is_fetching_genesis = scope.applier.get_owned("Pod", objects.genesis_pod(scope.world.name)) is not None
    lacks_input = facts.wrong_keys or facts.module_errors or facts.unsigned or facts.agent_seed_problems
    is_blocked = facts.blocker or facts.cluster.foreign or facts.cluster.refused or facts.route_problems
    lacks_token = any(condition.reason == reasons.TOKEN_UNUSABLE for condition in facts.access_conditions)
    return bool(is_fetching_genesis or lacks_input or is_blocked or lacks_token)
