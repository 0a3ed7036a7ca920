"""Poll the status of a World's nodes over HTTP, and discard the answers that cannot be trusted.

No watch reports a change inside a node. The controller therefore also polls between reconciles, and compares a
``Fingerprint`` of the answers with that of the last reconcile.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.disk_time import shortest_time_left
from agentworld_client.nodes.startup import Startup, round_progress
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidSignature
from agentworld_core.membership.directory import find_member
from agentworld_core.world.modules.capacity import size_warning
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.queue import release_worker
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.releases import is_supported
from agentworld_operator.reconcile.scope import WorldScope

log = logging.getLogger(__name__)

PATIENCE_TURNS, TURN_SECONDS = 12, 0.02
"""A reconcile gives up its worker if its nodes have not answered after this many pauses.

On a busy event loop, each pause takes longer. Load alone therefore does not start ever more reconciles at once.
"""


@dataclass(frozen=True, kw_only=True)
class NodeReports:
    """The result of polling all nodes of a World once."""

    statuses: Mapping[str, NodeStatus]
    """The answers that passed verification, by pod name."""
    startups: Mapping[str, str]
    """The progress of the nodes that are loading their data directories, by pod name."""
    stale_pods: tuple[str, ...]
    """The validator pods whose status reports were discarded, usually because they still use an old network identity
    key.
    """


async def poll_nodes(scope: WorldScope, genesis_hash: str) -> NodeReports:
    """Poll all pods of a World, and keep the answers that come from the expected node with this genesis."""
    identities = _allowed_peer_ids(scope, genesis_hash)
    # This poll accepts the internal port of any node of this World, because it must also find the validators that still
    # run with an old identity. ``select_authentic`` discards their answers, and later requests check the identity.
    answers = await poll_statuses(scope.context, scope.backend.pods.values())
    scope.backend.expect_identities(identities)
    pods = scope.backend.pods.values()
    validators = {name: node.node_id for name, node in scope.validators.items()}
    statuses = select_authentic(answers, genesis_hash=genesis_hash, validators=validators, identities=identities)
    return NodeReports(
        statuses=statuses,
        startups=startups_of(scope.context, pods),
        stale_pods=tuple(name for name in identities if name in answers and name not in statuses),
    )


def _allowed_peer_ids(scope: WorldScope, genesis_hash: str) -> dict[str, set[str]]:
    """Return the peer ids that each member may report: those in its Secret and in the active or pending directory.

    Right after the operator starts, no membership directory is known. The result is then empty and restricts no node,
    because the operator can learn the directory only from the nodes.
    """
    previous = scope.context.membership.get(genesis_hash)
    if previous is None:
        return {}
    directories = [directory for directory in (previous.directory, previous.pending) if directory is not None]
    allowed = {}
    for node in scope.topology.members:
        members = [find_member(directory, node.node_id) for directory in directories]
        listed_ids = {member.peer_id for member in members if member is not None}
        if listed_ids and node.name in scope.backend.peer_ids:
            allowed[node.name] = {*listed_ids, scope.backend.peer_ids[node.name]}
    return allowed


async def poll_statuses(context: Context, pods: Iterable[PodState]) -> dict[str, NodeStatus]:
    """Poll the pods concurrently, and return the status of each one that answers, by pod name.

    A node that hangs takes seconds to time out. Meanwhile, the calling reconcile leaves its worker to other Worlds.
    """
    reachable = [pod for pod in pods if pod.address]
    if any(pod.uid in context.slow_pods for pod in reachable):
        release_worker()
    pending = {pod.uid for pod in reachable}

    async def fetch(pod: PodState) -> NodeStatus | None:
        answer = await _fetch_status(context, pod)
        pending.discard(pod.uid)
        return answer

    async def release_worker_if_slow() -> None:
        for _ in range(PATIENCE_TURNS):
            await asyncio.sleep(TURN_SECONDS)
        context.slow_pods.update(pending)
        release_worker()

    context.slow_pods.difference_update(pending)
    timer = asyncio.create_task(release_worker_if_slow())
    try:
        answers = await asyncio.gather(*map(fetch, reachable))
    finally:
        timer.cancel()
    return {pod.name: answer for pod, answer in zip(reachable, answers, strict=True) if answer is not None}


async def _fetch_status(context: Context, pod: PodState) -> NodeStatus | None:
    """Return the status of a pod, or None if it does not answer, is still starting, or fails the signature check.

    The progress of a starting node is recorded in ``context.startups``. The status of a node with an unsupported
    release is not returned either, but recorded in ``context.unsupported_nodes``.
    """
    try:
        status = await _request_status(context.client_of(pod))
    except InvalidSignature as error:
        log.warning("ignoring the status of pod %s: signature verification failed: %s", pod.name, error)
        return None
    except AgentWorldError as error:
        log.debug("failed to fetch the status of pod %s: %s", pod.name, error)
        if (startup := Startup.from_error(error)) is None:
            context.startups.pop(pod.uid, None)
        else:
            context.startups[pod.uid] = round_progress(startup.description)
        return None
    context.startups.pop(pod.uid, None)
    if not is_supported(status.version):
        context.unsupported_nodes[pod.uid] = status
        return None
    context.unsupported_nodes.pop(pod.uid, None)
    return status


async def _request_status(client: GatewayClient) -> NodeStatus:
    """Return a node's status. Raise InvalidSignature if it claims a supported release without a valid signature."""
    try:
        document, _ = await client.signed_status()
    except InvalidSignature:
        # The earliest builds do not sign their status, and must be recognized all the same.
        unsigned = NodeStatus.from_json(await client.status())
        if is_supported(unsigned.version):
            raise
        return unsigned
    return NodeStatus.from_json(document)


def startups_of(context: Context, pods: Iterable[PodState]) -> dict[str, str]:
    """Return the progress of the nodes that were loading their data directories at the last poll, by pod name."""
    return {pod.name: context.startups[pod.uid] for pod in pods if pod.address and pod.uid in context.startups}


def select_authentic(
    answers: Mapping[str, NodeStatus],
    *,
    genesis_hash: str,
    validators: Mapping[str, str],
    identities: Mapping[str, Collection[str]],
) -> dict[str, NodeStatus]:
    """Return the status reports, by pod name, that come from the expected node and match this genesis.

    The check is needed because another pod may have taken over an IP address. ``validators`` maps each validator's pod
    to the node id that it must report. Any other pod must report an id that is not a validator's. ``identities`` maps
    pods to the peer ids that they may report.
    """

    def is_authentic(name: str, status: NodeStatus) -> bool:
        if name in validators:
            has_expected_id = status.node_id == validators[name]
        else:
            has_expected_id = status.node_id not in validators.values()
        has_allowed_identity = name not in identities or status.peer_id in identities[name]
        return has_expected_id and has_allowed_identity and status.genesis_hash == genesis_hash

    return {name: status for name, status in answers.items() if is_authentic(name, status)}


class Fingerprint(NamedTuple):
    """The parts of the nodes' statuses whose change requires a reconcile.

    A change in ``facts`` requires one immediately. ``heights`` change with every block, and are published without
    one.
    """

    facts: tuple[object, ...] = ()
    heights: tuple[tuple[int, ...], ...] = ()


def fingerprint(statuses: Mapping[str, NodeStatus]) -> Fingerprint:
    """Extract the fingerprint from the statuses of a World's nodes."""
    peers = {status.peer_id for status in statuses.values()}
    own_ids = {status.node_id for status in statuses.values()}
    remote_members = {
        name: [member for member in status.members if member.node_id not in own_ids]
        for name, status in statuses.items()
    }
    facts = tuple(
        (
            name,
            peers.intersection(status.connected_peers),
            [(member.node_id, member.connected, member.in_step) for member in remote_members[name]],
            status.node_id,
            status.head.height > 0,
            status.directory,
            (status.pending, status.upgrade_due),
            status.revoked,
            status.active_key_id,
            status.available_key_ids,
            (status.access_revision, status.settings_revision, status.issuer_problem, status.unrecorded_bans),
            status.voting,
            status.leader,
            status.leader_term,
            status.sync_state,
            status.proofs,
            (dataclasses.replace(status.alerts, sinks=()), status.alerts.refusing),
            (status.reconciliation.compared_ms > 0, status.reconciliation.members),
            (status.bucket_complete, status.bucket_problem, status.bucket_late, status.bucket_other_worlds),
            (
                status.bucket_keys,
                status.bucket_damaged,
                status.bucket_needed_blocks.bit_length(),
                status.bucket_needed_ms > 0,
            ),
            (status.nearly_full, status.storage_state),
            (status.engine, status.engine_problem),
            (status.key_problems, status.beat_problem, status.open_proposals, status.modules),
            (status.state_limit_bytes, status.fuel_limit),
            bool(size_warning(status.state_bytes, status.state_limit_bytes)),
            [skew.describe() for skew in status.clock_skews],
            # The progress of a healthy node changes with every block, and would cause a reconcile after every poll.
            status.progress if status.progress is not None and status.progress.stalled else None,
        )
        for name, status in sorted(statuses.items())
    )
    heights = (
        (
            status.head.height,
            status.bucket_height,
            shortest_time_left([status.storage_seconds_left]) or 0,  # it is published in the same way as the heights
            *(member.height for member in remote_members[name]),
        )
        for name, status in sorted(statuses.items())
    )
    return Fingerprint(facts, tuple(heights))


async def has_drafts(context: Context, pods: Iterable[PodState]) -> bool:
    """Return whether the nodes know of a governance document that still needs signatures.

    The pods are asked in order, and the first answer decides. Return False if none answers.
    """
    for pod in pods:
        try:
            return bool(await context.client_of(pod).drafts())
        except AgentWorldError as error:
            log.debug("failed to fetch pending governance documents from pod %s: %s", pod.name, error)
    return False
