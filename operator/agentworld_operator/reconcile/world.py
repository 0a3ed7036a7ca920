"""Reconcile of one world: read, plan, apply, report.

Every pass begins from nothing but the API server and the nodes. It goes as far as it can and leaves the rest to the
next: after an event, after a change that a node reports, or when a wait is over.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Mapping

from agentworld_client.status import STOPPING, height_to_have
from agentworld_control import conditions as reasons
from agentworld_control.membership import MembershipResult, Observation, reconcile_membership
from agentworld_control.party import build_card
from agentworld_core.codec import encode
from agentworld_core.consensus.equivocation import offender_of
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import find_member
from agentworld_core.planning.membership import why_it_stalls
from agentworld_core.planning.topology import IMPLIED_LABEL, plan_world
from agentworld_operator.plan.facts import WorldFacts, head_height, holder_of
from agentworld_operator.plan.pod_state import (
    FULL_QUOTA,
    RESTART_GRACE_MS,
    PodState,
    is_restarting,
    read_pod_state,
    replica_failure_of,
)
from agentworld_operator.plan.services import (
    peer_address,
    pending_load_balancers,
    services_without_address,
    with_addresses,
)
from agentworld_operator.plan.sinks import Reference, plan_sinks, referenced_objects
from agentworld_operator.plan.volumes import with_ways_out
from agentworld_operator.reconcile import read
from agentworld_operator.reconcile.adoption import AdoptionResult, adopt_orphaned_objects
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.backend import key_id_in
from agentworld_operator.reconcile.bucket import read_bucket_height
from agentworld_operator.reconcile.cleanup import delete_leftovers, release_orphaned_resources, with_forced_removal
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import post_world_event
from agentworld_operator.reconcile.genesis import GenesisResult, ensure_genesis
from agentworld_operator.reconcile.redelivery import redeliver
from agentworld_operator.reconcile.report import degraded_reason_of, report_invalid, write_statuses
from agentworld_operator.reconcile.restore import restore_world
from agentworld_operator.reconcile.rollout import advance_rollout
from agentworld_operator.reconcile.scope import WorldScope, was_initialized
from agentworld_operator.reconcile.transfer import TransferResult, reconcile_transfer
from agentworld_operator.reconcile.volumes import selected_node_of
from agentworld_operator.reconcile.workloads import ensure_implied_resources, ensure_workloads
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, is_deleting, metadata_of, name_of
from agentworld_operator.resources.status import milliseconds_of

SOON_SECONDS = 1.0
"""After a step of our own that the nodes have to follow."""

RETRY_SECONDS = 5.0
"""While something that a person has to mend is missing or in the way: nothing tells us when it is mended."""

_FOLLOWER_TEMPLATES = {
    "gateway": "spec.gateway.template of the World",
    "observer": "spec.observers.template of the World",
}
"""Where a person changes what the pods of followers are like."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """When to come back, and where the nodes are that tell of changes in between."""

    exists: bool = True
    requeue_seconds: float | None = None
    pods: tuple[PodState, ...] = ()
    fingerprint: read.Fingerprint = dataclasses.field(default_factory=read.Fingerprint)
    startups: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The progress of the nodes that were loading their data directories, by pod name."""
    named: Mapping[Reference, Object | None] = dataclasses.field(default_factory=dict, repr=False)
    """The objects of people that the World's sinks name, as they were."""
    trouble: str = ""
    """Why the World is Degraded or invalid; empty while all is well."""
    unconfirmed: int = 0
    """Revoked keys that some node has not confirmed."""
    outdated: int = 0
    """What has yet to be replaced after a change: validators, and the Deployments of gateways and observers."""
    is_party: bool = False


async def needs_reconcile(context: Context, outcome: Outcome, *, blocks: bool = True) -> bool:
    """True when nodes say something else than in a pass, or an object that the World names has changed since.

    That they have more ``blocks`` may count or not. For a party each document that others offer is news.
    """
    statuses, named = await asyncio.gather(
        read.poll_statuses(context, outcome.pods), read.read_referenced(context.kube, outcome.named)
    )
    said, before = read.fingerprint(statuses), outcome.fingerprint
    if said.facts != before.facts or named != outcome.named or (blocks and said != before):
        return True
    if read.startups_of(context, outcome.pods) != outcome.startups:
        return True
    return outcome.is_party and await read.has_drafts(context, [pod for pod in outcome.pods if pod.name in statuses])


async def reconcile_world(context: Context, namespace: str, name: str) -> Outcome:
    """Takes one world as far towards its manifests as it can be taken now."""
    context.refreshed.clear()
    await delete_leftovers(context, namespace)
    raw = await context.kube.get("World", namespace, name)
    if raw is None or is_deleting(raw):
        # Owner references take away what goes with the World; nothing of ours may hold it up.
        await release_orphaned_resources(context, namespace, name)
        return Outcome(exists=False)
    snapshot = await read.read_world(context.kube, raw)
    context.forget_deleted(snapshot)
    applier = Applier(context.kube, metadata_of(raw), snapshot.children, context.applied_versions)
    # Also of a World that is paused or invalid: a person may delete it in the next moment.
    # Others may count on the keys of a party as soon as it shows its card.
    spec = raw.get("spec") or {}
    retain = (was_initialized(applier, raw) or "join" in spec) and spec.get("deletionPolicy") != "Delete"
    await applier.set_owners(retain=retain)
    if snapshot.world is None or snapshot.invalid:
        await report_invalid(context, snapshot)
        return Outcome(trouble=reasons.INVALID_SPEC)
    topology = with_addresses(plan_world(snapshot.world, snapshot.validators, snapshot.keys), applier.owned("Service"))
    scope = WorldScope(context=context, snapshot=snapshot, applier=applier, topology=topology, now_ms=context.now_ms())
    # What a former World has left for this one, or a bucket has.
    succession = await adopt_orphaned_objects(scope)
    if succession == AdoptionResult():
        succession = await restore_world(scope)
        scope.now_ms = context.now_ms()  # a bucket takes its time
    if succession.adopted:
        await post_world_event(scope, reasons.FORMER_WORLD_ADOPTED, succession.adopted)
    return await _take_steps(scope, succession)


async def _take_steps(scope: WorldScope, succession: AdoptionResult) -> Outcome:
    """Takes the steps of a pass over a world with valid manifests, each of which returns what it has found."""
    context, world = scope.context, scope.world
    acting = not (world.spec.paused or scope.topology.problems or succession.blocker)
    # 1. Keys and identities come first: everything else names them.
    overruled = await ensure_implied_resources(scope) if acting else []
    wrong_keys = await _make_first_keys(scope, acting=acting)
    named = await read.read_referenced(context.kube, referenced_objects(world, scope.restored_from))
    sinks = plan_sinks(world, named, scope.restored_from)
    # 2. The genesis, and the nodes that run with it. A validator leaves the list of members before its pod goes.
    founding = await ensure_genesis(scope, acting=acting)
    facts = dataclasses.replace(
        await _govern(scope, founding, acting=acting),
        topology=dataclasses.replace(scope.topology, overruled=tuple(overruled)),
        lost_keys={**wrong_keys, **founding.lost},
        missing_secrets=sinks.missing,
        blocker=succession.blocker,
        ignored=succession.ignored,
        card=_card(scope),
        next_step=founding.next_step,
    )
    # 3. The objects of the cluster, and what people have asked nodes for.
    transfer = TransferResult()
    if acting and facts.genesis is not None:
        facts = dataclasses.replace(facts, lost_keys={**facts.lost_keys, **await _renew_identities(scope, facts)})
        facts = await ensure_workloads(scope, facts, sinks)
        transfer = await reconcile_transfer(scope, facts)
        facts = dataclasses.replace(facts, statuses=await redeliver(scope, facts.statuses), transfer=transfer.waits)
    # 4. Statuses tell what all steps have found, and the roll goes by that.
    facts = with_ways_out(_with_objects(scope, facts))
    if facts.genesis is not None:
        evidence = await read.collect_evidence(scope, facts.genesis, facts.statuses)
        double_votes = [(offender_of(item), item.first.key_id) for item in evidence.values()]
        facts = dataclasses.replace(facts, evidence=evidence, double_votes=double_votes)
        if world.spec.hibernated and not any(pod.exists for pod in facts.pods.values()):
            facts = dataclasses.replace(facts, saved=await read_bucket_height(context.kube, world, facts.genesis_hash))
        if acting:
            facts = await advance_rollout(scope, facts)
            if facts.roll is not None and facts.roll.replace:
                says = f"{facts.roll.replace} starts again as the World says now"
                await post_world_event(scope, reasons.VALIDATOR_REPLACED, says)
    status = await write_statuses(scope, facts)
    scope.due_ms += [milliseconds_of(wait["deadline"]) for wait in status.get("waits") or []]
    if acting and facts.reached < scope.recorded_height:
        scope.due_ms.append(scope.now_ms + 1)  # to note it, now that the status says so
    return Outcome(
        requeue_seconds=SOON_SECONDS if transfer.asked else _again(scope, facts),
        trouble=degraded_reason_of(status),
        unconfirmed=sum("pendingNodes" in row for row in status.get("revocations") or []),
        outdated=len(facts.outdated),
        pods=tuple(scope.backend.pods.values()),
        fingerprint=read.fingerprint(facts.statuses),
        startups=facts.startups,
        named=named,
        is_party=bool(scope.topology.party),
    )


def _card(scope: WorldScope) -> str:
    """Returns the card of a party, empty while a key, an identity or an address is to come."""
    if not scope.topology.party or services_without_address(scope.topology):
        return ""
    card = build_card(scope.backend, scope.topology, scope.backend.identities)
    return "" if card is None else card.text()


async def _make_first_keys(scope: WorldScope, *, acting: bool) -> dict[str, InvalidField]:
    """Makes a first key and an identity for everybody, unless we may not act.

    In a world that has begun, what nodes know decides about both (``reconcile_membership``, ``_renew_identities``).
    Returns what is wrong with keys and identities, by resource.
    """
    backend, is_new = scope.backend, not scope.was_initialized
    wrong = {f"MembershipKey {name}": keys.problems[0] for name, keys in backend.stored_keys.items() if keys.problems}
    for key in [key for key in scope.topology.keys if acting and is_new and not backend.stored_keys[key.name].keys]:
        try:
            await backend.make_key(key, key.spec.generation)
        except InvalidField as error:
            wrong[f"MembershipKey {key.name}"] = error
    for validator in scope.topology.validators:
        may_make = acting and (is_new or validator.spec.identity.secret_ref is not None)
        if may_make or objects.identity_secret(validator.name) in scope.applier.owned("Secret"):
            try:
                await backend.ensure_identity(validator)
            except InvalidField as error:
                wrong[f"Validator {validator.name}"] = error
    return wrong


async def _govern(scope: WorldScope, founding: GenesisResult, *, acting: bool) -> WorldFacts:
    """Hears the nodes, finds the directory in force and takes keys, members and revocations one step further."""
    context, backend, genesis = scope.context, scope.backend, founding.genesis
    genesis_hash = content_id(encode(genesis)) if genesis else ""
    before = context.membership.get(genesis_hash)
    answers = await read.poll_statuses(context, backend.pods.values())
    startups = read.startups_of(context, backend.pods.values())
    identities = _identities(scope, before)
    validators = {name: node.node_id for name, node in scope.validators.items()}
    statuses = read.select_authentic(answers, genesis_hash=genesis_hash, validators=validators, identities=identities)
    # Nodes know who is a member from some height on: the first block may yet bring new validators.
    noted, renewal, annotations = scope.recorded_height, scope.rekey, scope.world.metadata.annotations
    first = max(noted, renewal.height + 1 if renewal.directory else 0)
    seen = Observation(
        topology=with_forced_removal(scope),
        genesis=genesis,
        statuses=statuses,
        peer_ids=backend.peer_ids,
        now_ms=scope.now_ms,
        members_known_at=height_to_have(first, statuses.values(), annotations),
        kept_key_ids=[key_id_in(secret, "active") for secret in scope.applier.owned("Secret").values()],
        unknown_key_ids=[
            key_id
            for key in scope.snapshot.raw_keys.values()
            for key_id in (key.get("status") or {}).get("unknownKeyIds") or ()
        ],
    )
    membership = await reconcile_membership(backend, seen, acting=acting, before=before)
    if membership.directory is not None:
        context.membership[genesis_hash] = membership
    # The greatest height that the world is known to have had, or the one that a person is content with.
    known = max(head_height(statuses.values(), membership.directory), noted, scope.status_height if noted else 0)
    writer = scope.stored_status.get("sequencer") or {}
    return WorldFacts(
        topology=scope.topology,
        genesis=genesis,
        genesis_hash=genesis_hash,
        statuses=statuses,
        startups=startups,
        strangers=tuple(name for name in identities if name in answers and name not in statuses),
        peer_ids=backend.peer_ids,
        now_ms=scope.now_ms,
        membership=membership,
        reached=height_to_have(known, statuses.values(), annotations),
        unsigned=(*founding.unsigned, *membership.unsigned),
        wrong_modules=founding.modules,
        stored_keys=backend.stored_keys,
        last_writer=(str(writer.get("holder") or ""), int(writer.get("term") or 0)),
    )


def _identities(scope: WorldScope, before: MembershipResult | None) -> dict[str, set[str]]:
    """Returns the peer ids under which each member may speak: that of its Secret, and those that directories name.

    Right after our own start no directory is known yet, and nobody is kept from showing it.
    """
    known = [found for found in (before.directory, before.pending) if found is not None] if before else []
    members = {node.name: [find_member(found, node.node_id) for found in known] for node in scope.topology.members}
    stored = scope.backend.peer_ids
    return {
        name: {member.peer_id for member in found if member is not None} | {stored[name]}
        for name, found in members.items()
        if any(found) and name in stored
    }


async def _renew_identities(scope: WorldScope, facts: WorldFacts) -> dict[str, InvalidField]:
    """Makes the identities that are missing; returns what is wrong with those that no other can replace.

    Members hear only whom the directory names. One with another identity is heard once the others have decided so.
    """
    wrong: dict[str, InvalidField] = {}
    directory, peer_ids = facts.membership.in_force, scope.backend.peer_ids
    may_have_changed = directory is None and facts.reached > 0
    if directory is None:
        assert facts.genesis is not None
        directory = facts.genesis.directory
    known = {**peer_ids, **{name: status.peer_id for name, status in facts.statuses.items()}}
    running = {node.node_id: known.get(node.name) for node in scope.topology.nodes}
    heard = [item.member_id for item in directory.members if running.get(item.member_id) == item.peer_id]
    heard += facts.present_elsewhere
    for name, node in scope.validators.items():
        member, stored = find_member(directory, node.node_id), peer_ids.get(name)
        if stored and (may_have_changed or member is None or member.peer_id == stored):
            continue
        others = [other for other in heard if other != node.node_id]
        lost = ""
        if member is not None and len(directory.members) > 1 and why_it_stalls(directory, present=others):
            lost = member.peer_id
        try:
            await scope.backend.ensure_identity(scope.topology.validator(name), lost=lost)
        except InvalidField as error:
            wrong[f"Validator {name}"] = error
    return wrong


def _with_objects(scope: WorldScope, facts: WorldFacts) -> WorldFacts:
    """Returns the facts with what is in the cluster by now, and what was refused there."""
    applier, world = scope.applier, scope.world
    leases, live = applier.owned("Lease"), applier.owned("Pod")
    made_from = {name: _template(scope, name) for name in scope.validators}
    pods = {
        name: read_pod_state(name, live.get(name), template=template, place=selected_node_of(scope, live.get(name)))
        for name, template in made_from.items()
    }
    gateways, observers = (
        {name_of(pod): read_pod_state(name_of(pod), pod, template=template) for pod in applier.pods_of(kind)}
        for kind, template in _FOLLOWER_TEMPLATES.items()
    )
    # A node hears of the deletion of its pod before our list of pods may show it.
    stopping = [name for name, status in facts.statuses.items() if status.sync_reason == STOPPING]
    return dataclasses.replace(
        facts,
        followers=tuple(name for name, pod in sorted({**gateways, **observers}.items()) if pod.exists),
        serves_clients=any(pod.ready for pod in gateways.values()),
        # The validators of a party hold no Lease, and each compares for itself.
        comparer=scope.topology.members[0].node_id
        if scope.topology.party and scope.topology.members
        else holder_of(leases.get(objects.reconcile_lease(world.name)))[0],
        restarting=[
            pod.name for pod in pods.values() if pod.name in stopping or is_restarting(pod, now_ms=scope.now_ms)
        ],
        pods=pods,
        gateways=gateways,
        observers=observers,
        observer_address=peer_address(
            applier.get_owned("Service", objects.follower_name(world.name, "observer")),
            [pod.host_ip for _, pod in sorted(observers.items()) if pod.ready],
        ),
        pending_load_balancers=tuple(pending_load_balancers(scope.topology, applier.owned("Service"))),
        foreign=tuple(dict.fromkeys(applier.foreign)),
        refused=_refused(scope),
        lease=scope.sequencer_lease,
        redelivery_holders={
            node.name: holder_of(leases.get(objects.redelivery_lease(world.name, node.name)))[0]
            for node in scope.topology.nodes
        },
    )


def _template(scope: WorldScope, validator: str) -> str:
    """Returns where a person changes what the pod of a validator is like."""
    implied = scope.topology.validator(validator).metadata.labels.get(IMPLIED_LABEL) == "true"
    return "spec.validators.template of the World" if implied else f"spec of Validator {validator}"


def _refused(scope: WorldScope) -> tuple[str, ...]:
    """Returns what was refused to us and to the Deployments, with what pods are made from."""
    made = {f"Pod {node.name}": _template(scope, node.name) for node in scope.topology.members}
    says = list(scope.applier.refused)
    for kind, template in _FOLLOWER_TEMPLATES.items():
        name = objects.follower_name(scope.world.name, kind)
        made[f"Deployment {name}"] = template
        live = scope.applier.get("Deployment", name)
        if refusal := replica_failure_of(live):
            has_pods = live is not None and live["status"].get("replicas", 0) > 0
            room = "; a change needs room for one pod more than the World has"
            says.append(f"Deployment {name}: {refusal}{room if has_pods and FULL_QUOTA in refusal else ''}")
    found = [(text, made.get(text.partition(":")[0])) for text in says]
    return tuple(f"{text} (made from {template})" if template else text for text, template in found)


def _fetches(scope: WorldScope) -> bool:
    """True while a pod fetches the genesis: nothing tells when it has."""
    return scope.applier.get_owned("Pod", objects.genesis_pod(scope.world.name)) is not None


def _again(scope: WorldScope, facts: WorldFacts) -> float | None:
    """Returns when to look again although nothing may tell us to."""
    if facts.membership.moved:
        return SOON_SECONDS
    lacking = facts.wrong_keys or facts.wrong_modules or facts.unsigned or _fetches(scope)
    if lacking or facts.blocker or facts.foreign or facts.refused:
        return RETRY_SECONDS
    known = [*facts.membership.due_ms, facts.membership.refused_until_ms, *scope.due_ms]
    known += [facts.roll.until_ms] if facts.roll and facts.roll.until_ms else []
    # Nothing tells of a pod that does not come back.
    known += [facts.pods[name].since_ms + RESTART_GRACE_MS for name in facts.restarting]
    waits = [until for until in known if until > facts.now_ms]
    return max((min(waits) - facts.now_ms) / 1000, SOON_SECONDS) if waits else None
