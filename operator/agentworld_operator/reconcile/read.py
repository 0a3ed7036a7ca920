"""Reads of one reconcile: the world's objects from the API server, and the status of its nodes."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from agentworld_client.startup import Startup, round_progress
from agentworld_client.status import NodeStatus
from agentworld_control.membership import follow_directories
from agentworld_core.consensus.equivocation import check_equivocation, evidence_id
from agentworld_core.errors import AgentWorldError, InvalidSignature
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import MembershipKey, Resource, Validator, World, parse_manifest
from agentworld_core.messages import Directory, Equivocation, Genesis
from agentworld_core.planning.topology import WORLD_LABEL, why_not_named
from agentworld_core.world.modules.capacity import size_warning
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import CHILD_KINDS, KubernetesApi
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.plan.sinks import UNREADABLE, Reference
from agentworld_operator.reconcile.context import ApiSnapshot, Context
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import Object, by_name, key_dir_secret, name_of


async def read_world(kube: KubernetesApi, raw_world: Object) -> ApiSnapshot:
    """Returns the World with its Validators, MembershipKeys and all objects made for it."""
    namespace, name = raw_world["metadata"]["namespace"], name_of(raw_world)
    mine = {WORLD_LABEL: name}
    raw_validators, raw_keys, *children = await asyncio.gather(
        kube.find("Validator", namespace),
        kube.find("MembershipKey", namespace),
        *(kube.find(kind, namespace, labels=mine) for kind in CHILD_KINDS),
    )
    invalid: dict[str, InvalidManifest] = {}
    world = _parse(raw_world, invalid)
    own_validators, own_keys = resources_of(name, raw_validators), resources_of(name, raw_keys)
    validators = [_parse(raw, invalid) for raw in own_validators]
    keys = [_parse(raw, invalid) for raw in own_keys]
    made = {kind: by_name(found) for kind, found in zip(CHILD_KINDS, children, strict=True)}
    for item in validators:
        if isinstance(world, World) and isinstance(item, Validator):
            problem = why_not_named(world, item)
            if problem is not None and key_dir_secret(item.name) not in made["Secret"]:
                invalid[f"Validator {item.name}"] = InvalidManifest(f"Validator {item.name}", [problem])
    return ApiSnapshot(
        raw_world=raw_world,
        raw_validators=by_name(own_validators),
        raw_keys=by_name(own_keys),
        world=world if isinstance(world, World) else None,
        validators=tuple(item for item in validators if isinstance(item, Validator)),
        keys=tuple(item for item in keys if isinstance(item, MembershipKey)),
        invalid=invalid,
        children={
            "Validator": by_name(own_validators),
            "MembershipKey": by_name(own_keys),
            **made,
        },
    )


def resources_of(world: str, resources: Iterable[Object]) -> list[Object]:
    """Returns the Validators or MembershipKeys that name a world."""
    return [raw for raw in resources if (raw.get("spec") or {}).get("world") == world]


def _parse(raw: Object, invalid: dict[str, InvalidManifest]) -> Resource | None:
    try:
        return parse_manifest(raw)
    except InvalidManifest as error:
        invalid[f"{raw['kind']} {name_of(raw)}"] = error
        return None


async def read_referenced(kube: KubernetesApi, references: Iterable[Reference]) -> dict[Reference, Object | None]:
    """Returns objects that people have made as they are now, None for one that does not exist."""

    async def read(kind: str, namespace: str, name: str) -> Object | None:
        try:
            return await kube.get(kind, namespace, name)
        except KubernetesError as error:
            if error.status != 403:
                raise
            return UNREADABLE

    keys = list(references)
    return dict(zip(keys, await asyncio.gather(*(read(*key) for key in keys)), strict=True))


# Node reports, and the evidence that nodes hold.

log = logging.getLogger(__name__)

MAX_CACHED_EVIDENCE = 4096


async def poll_statuses(context: Context, pods: Iterable[PodState]) -> dict[str, NodeStatus]:
    """Returns the status of every pod that answers, by pod name; all are asked at the same time."""
    asked = [pod for pod in pods if pod.address]
    answers = await asyncio.gather(*(_fetch_status(context, pod) for pod in asked))
    return {pod.name: answer for pod, answer in zip(asked, answers, strict=True) if answer is not None}


def startups_of(context: Context, pods: Iterable[PodState]) -> dict[str, str]:
    """Return the progress of the nodes that were loading their data directories at the last ``poll``, by pod name."""
    return {pod.name: context.startups[pod.uid] for pod in pods if pod.address and pod.uid in context.startups}


def select_authentic(
    answers: Mapping[str, NodeStatus],
    *,
    genesis_hash: str,
    validators: Mapping[str, str],
    identities: Mapping[str, Collection[str]],
) -> dict[str, NodeStatus]:
    """Returns the statuses that come from who was asked, in this very world: an address may by now be another pod's.

    ``validators`` has their node ids by name; whoever else was asked may say any other id. ``identities`` has the peer
    ids under which members may speak.
    """

    def is_own(name: str, status: NodeStatus) -> bool:
        is_asked = (
            status.node_id == validators[name] if name in validators else status.node_id not in validators.values()
        )
        is_known = name not in identities or status.peer_id in ("", *identities[name])
        return is_asked and is_known and status.genesis_hash in ("", genesis_hash)

    return {name: status for name, status in answers.items() if is_own(name, status)}


class Fingerprint(NamedTuple):
    """What nodes say, by what its change calls for: ``facts`` for a pass at once, ``heights`` for one before long."""

    facts: tuple[object, ...] = ()
    heights: tuple[tuple[int, ...], ...] = ()


def fingerprint(statuses: Mapping[str, NodeStatus]) -> Fingerprint:
    """Returns what, when it changes, calls for another pass."""
    peers = {status.peer_id for status in statuses.values()}
    own = {status.node_id for status in statuses.values()}
    others = {name: [item for item in status.members if item.node_id not in own] for name, status in statuses.items()}
    facts = tuple(
        (
            name,
            peers.intersection(status.connected_peers),
            [(item.node_id, item.connected, item.in_step) for item in others[name]],
            status.node_id,
            status.head.height > 0,
            status.directory,
            status.pending,
            status.revoked,
            status.active_key_id,
            status.available_key_ids,
            status.voting,
            status.writer,
            status.writer_term,
            status.sync_state,
            status.proofs,
            (dataclasses.replace(status.alerts, sinks=()), status.alerts.refusing),
            (status.reconciliation.compared_ms > 0, status.reconciliation.members),
            (status.bucket_complete, status.bucket_problem, status.bucket_late),
            status.nearly_full,
            (status.key_problems, status.beat_problem, status.open_proposals),
            bool(size_warning(status.state_bytes, status.state_limit_bytes)),
            [skew.describe() for skew in status.clock_skews],
            # What changes while blocks are decided would be news all the time.
            status.progress if status.progress is not None and status.progress.stalled else None,
        )
        for name, status in sorted(statuses.items())
    )
    heights = (
        (status.head.height, status.bucket_height, *(item.height for item in others[name]))
        for name, status in sorted(statuses.items())
    )
    return Fingerprint(facts, tuple(heights))


async def has_drafts(context: Context, pods: Iterable[PodState]) -> bool:
    """True when one of these nodes has heard of a document that waits for signatures."""
    for pod in pods:
        try:
            return bool(await context.nodes(pod.address).drafts())
        except AgentWorldError as error:
            log.debug("the documents that wait at pod %s: %s", pod.name, error)
    return False


async def collect_evidence(
    scope: WorldScope, genesis: Genesis, statuses: Mapping[str, NodeStatus]
) -> dict[str, Equivocation]:
    """Returns the proofs that nodes tell of, those that hold: no node is believed that another one voted twice."""
    known = scope.context.evidence
    reported = {content_hash for status in statuses.values() for content_hash in status.proofs}
    for name, status in sorted(statuses.items()):
        if all(content_hash in known for content_hash in status.proofs):
            continue
        node = scope.backend.client(name)
        try:
            for item in (await node.evidence()).items:
                key = evidence_id(item)
                if key in known or key not in status.proofs or len(known) >= MAX_CACHED_EVIDENCE:
                    continue
                directory = await follow_directories(node, genesis.directory, item.first.directory_epoch)
                known[key] = _verify(item, directory, name)
        except AgentWorldError as error:
            log.warning("the evidence of node %s: %s", name, error)
    found = {key: known.get(key) for key in sorted(reported)}
    return {key: item for key, item in found.items() if item is not None and item.first.world_id == genesis.world_id}


def _verify(item: Equivocation, directory: Directory, name: str) -> Equivocation | None:
    try:
        check_equivocation(item, directory)
    except AgentWorldError as error:
        log.warning("node %s tells of evidence that proves nothing: %s", name, error)
        return None
    return item


async def _fetch_status(context: Context, pod: PodState) -> NodeStatus | None:
    """Returns what a pod says; a node of an older release signs nothing, one that has signed before always does."""
    try:
        document, signer = await context.nodes(pod.address).signed_status()
        status = NodeStatus.from_json(document)
    except InvalidSignature as error:
        log.warning("pod %s is not believed: %s", pod.name, error)
        return None
    except AgentWorldError as error:
        log.debug("pod %s: %s", pod.name, error)
        if (startup := Startup.from_error(error)) is None:
            context.startups.pop(pod.uid, None)
        else:
            context.startups[pod.uid] = round_progress(startup.description)
        return None
    context.startups.pop(pod.uid, None)
    if signer:
        context.signing.add(pod.uid)
    elif pod.uid in context.signing:
        log.warning("pod %s is not believed: it signs what it says, and this answer is not signed", pod.name)
        return None
    return status
