"""Tell validators to replay their dead letters, which are the alerts that a sink did not accept.

A replay runs when ``spec.replay`` makes it due, or immediately on request:

    kubectl annotate aw/aurora agentworld.dev/replay-now=true

For a scheduled replay, the operator takes the validator's replay Lease in a new term and sends it a signed command. The
operator and the node compute the due time by the same rule, from the latest replay that either of them knows. A lost or
edited status or a wrong clock therefore causes no burst of replays. If the node does not replay, the operator releases
the Lease, and the node continues on its own schedule.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Mapping

from agentworld_client.nodes.status import AlertsState, NodeStatus
from agentworld_control import conditions as reasons
from agentworld_core.alerts.commands import COMMAND_LIFETIME_MS, REPLAY, AlertsCommand
from agentworld_core.alerts.redelivery import RedeliveryRecord, next_run_ms
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ordering.lease import LeaseWrite, lease_spec, parse_lease_record
from agentworld_core.planning.topology import NodePlan
from agentworld_core.signing import sign
from agentworld_operator.errors import Conflict
from agentworld_operator.reconcile.events import post_world_event
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import MANAGER, Object
from agentworld_operator.status.alerts import latest_replay
from agentworld_util.clock import lease_time

log = logging.getLogger(__name__)

REPLAY_NOW = "agentworld.dev/replay-now"

CLOCK_SLACK_MS = 1_000
"""The delay between the due time and the command, because the node's clock may be slightly behind."""
OUTCOME_DELAY_MS = 3_000
"""The delay between a requested replay and the reconcile that publishes its outcome."""


@dataclass(frozen=True, kw_only=True)
class RedeliveryResult:
    """The state of the nodes after they were told to replay their dead letters."""

    statuses: Mapping[str, NodeStatus]
    """The statuses of all nodes by name, with new alert counters for the nodes that have replayed."""
    due_ms: tuple[int, ...]
    """The times of the next replays and of the check of a requested one, in Unix milliseconds."""


async def redeliver(scope: WorldScope, statuses: Mapping[str, NodeStatus]) -> RedeliveryResult:
    """Start a replay on each validator that has dead letters, if one is due or the World's annotation requests it."""
    is_requested = REPLAY_NOW in (scope.snapshot.raw_world["metadata"].get("annotations") or {})
    # A request also sends the alerts that are still waiting for a retry.
    undelivered = {name for name, status in statuses.items() if status.alerts.dead or status.alerts.pending}
    nodes = [node for name, node in scope.validators.items() if name in undelivered]
    replay = _send_replay_command if is_requested else _replay_if_due
    answers = await asyncio.gather(*(replay(scope, node, statuses[node.name]) for node in nodes))
    replayed = {node.name: answer for node, answer in zip(nodes, answers, strict=True) if answer is not None}
    new_statuses = {**statuses, **replayed}
    due = [_next_replay_ms(scope, node, new_statuses[node.name].alerts) for node in nodes]
    if is_requested:
        counts = {
            name: new_statuses[name].alerts.replay.replayed - statuses[name].alerts.replay.replayed for name in statuses
        }
        summary = ", ".join(f"{count} from {name}" for name, count in sorted(counts.items()) if count > 0)
        message = f"replaying dead letters on request: {summary or 'none'}"
        served = {*replayed, *(statuses.keys() - undelivered)}
        if missed := [name for name in scope.validators if name not in served]:
            message += f"; the request did not reach {', '.join(missed)}, so repeat it later"
        await post_world_event(scope, reasons.DEAD_LETTERS_REPLAYED, message)
        await scope.applier.remove_annotation(scope.snapshot.raw_world, REPLAY_NOW)
        due.append(scope.context.now_ms() + OUTCOME_DELAY_MS)
    return RedeliveryResult(statuses=new_statuses, due_ms=tuple(due_ms for due_ms in due if due_ms is not None))


async def _replay_if_due(scope: WorldScope, node: NodePlan, status: NodeStatus) -> NodeStatus | None:
    """Start a node's scheduled replay if it is due. Return its new status, or None if it accepted no command."""
    alerts = status.alerts
    due_ms = _next_replay_ms(scope, node, alerts)
    if due_ms is None or due_ms > scope.now_ms:
        return None
    # 1. If the node holds the Lease, it is running the replay itself, and releases the Lease afterwards.
    lease = scope.applier.get_owned("Lease", objects.redelivery_lease(scope.world.name, node.name))
    if lease is None or parse_lease_record(lease).holder == node.node_id:
        return None
    # 2. Each replay gets a new term, so that the node rejects a late command from an operator that was stalled.
    term = max(parse_lease_record(lease).term, alerts.replay.term) + 1
    held_lease = await _write_lease(scope, lease, f"{scope.context.settings.own_namespace}/{MANAGER}", term)
    if held_lease is None:
        return None
    scope.context.redeliveries[scope.world.metadata.uid, node.name] = scope.now_ms
    # 3. The node may decline, because it has replayed in the meantime or has another due time. Then release the Lease,
    #    so that the node continues on its own schedule.
    new_status = await _send_replay_command(scope, node, status, term)
    if new_status is None or new_status.alerts.replay.last_ms == alerts.replay.last_ms:
        await _write_lease(scope, held_lease, None, term)
    return new_status


async def _send_replay_command(
    scope: WorldScope, node: NodePlan, status: NodeStatus, term: int = 0
) -> NodeStatus | None:
    """Send a node a signed command to retry its undelivered alerts (dead letters).

    ``term`` is the term of the Lease that the operator has taken for a scheduled retry. With 0, the node retries
    regardless of its schedule. Return the node's status with the new alert counters. Return None if the command fails,
    or if the operator lacks the node's private key to sign it.
    """
    signers = {signer.key_id: signer for signer in scope.backend.signers(node.key).values()}
    signer, record = signers.get(status.active_key_id), _last_replay(scope, node, status.alerts)
    if signer is None:
        return None
    command = AlertsCommand(
        world_id=scope.world.spec.world_id,
        node_id=node.node_id,
        action=REPLAY,
        letters=(),
        term=term,
        last_ms=record.last_ms,
        prefer_capacity_evicted=record.prefer_capacity_evicted,
        expires_at_ms=scope.context.now_ms() + COMMAND_LIFETIME_MS,
        key_id=signer.key_id,
        signature=b"",
    )
    client = scope.backend.client(node.name)
    try:
        await client.command_alerts(sign(command, signer))
        new_status = NodeStatus.from_json(await client.status())
        # This answer is not signed, so take only the alert counters from it.
        return dataclasses.replace(status, alerts=new_status.alerts)
    except AgentWorldError as error:
        log.warning("failed to start the replay of dead letters on %s: %s", node.name, error)
        return None


async def _write_lease(scope: WorldScope, lease: Object, holder: str | None, term: int) -> Object | None:
    """Set the holder and term of a replay Lease and return it, or return None if it has changed since it was read."""
    version = str(lease["metadata"]["resourceVersion"])
    duration_ms = 5 * scope.world.spec.replay.interval_ms // 2
    write = LeaseWrite(holder=holder, term=term, duration_ms=duration_ms, expected_version=version)
    spec = lease_spec(lease.get("spec") or {}, write, now=lease_time())
    try:
        return await scope.applier.patch(lease, {"metadata": {"resourceVersion": version}, "spec": spec})
    except Conflict:
        return None


def _last_replay(scope: WorldScope, node: NodePlan, state: AlertsState) -> RedeliveryRecord:
    """Return a node's latest replay, according to the node itself or to the World's stored status."""
    rows = {row.get("targetNode"): row for row in scope.stored_status.get("replay") or []}
    return latest_replay(rows.get(node.name, {}), state, now_ms=scope.now_ms)


def _next_replay_ms(scope: WorldScope, node: NodePlan, state: AlertsState) -> int | None:
    """Return when to start a node's next replay, or None if it has no dead letters.

    A node gets at most one command in each interval, even if it has declined the last one.
    """
    last_command_ms = scope.context.redeliveries.get((scope.world.metadata.uid, node.name), 0)
    last_command = RedeliveryRecord(last_ms=last_command_ms if last_command_ms <= scope.now_ms else 0)
    records = (_last_replay(scope, node, state), last_command)
    due = [next_run_ms(record, scope.world.spec.replay, dead=state.dead) for record in records]
    return max((due_ms + CLOCK_SLACK_MS for due_ms in due if due_ms is not None), default=None)
