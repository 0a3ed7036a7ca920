"""Redelivery of dead letters, when it is due by the status of the World or when an annotation asks for it.

    kubectl annotate aw/aurora agentworld.dev/replay-now=true

The operator takes the replay Lease of a validator in a new term and tells it to run. Both decide by the same rule and
by the latest run that either knows of. So a status that is lost or edited, or a wrong clock, causes no burst. When the
node does not run, the operator gives the Lease up, and the node goes on by itself.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Mapping

from agentworld_client.status import AlertsState, NodeStatus
from agentworld_client.util.clock import lease_time
from agentworld_control import conditions as reasons
from agentworld_core.alerts.commands import COMMAND_LIFETIME_MS, REPLAY, AlertsCommand
from agentworld_core.alerts.redelivery import RedeliveryRecord, next_run_ms
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ordering.lease import LeaseWrite, lease_spec, parse_lease_record
from agentworld_core.planning.topology import NodePlan
from agentworld_core.signing import sign
from agentworld_operator.errors import Conflict
from agentworld_operator.plan.alert_status import latest_replay
from agentworld_operator.reconcile.events import post_world_event
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import MANAGER, Object

log = logging.getLogger(__name__)

REPLAY_NOW = "agentworld.dev/replay-now"

CLOCK_SLACK_MS = 1_000
"""How much later than due a node is told: its clock may be a little behind."""


@dataclass(frozen=True, kw_only=True)
class RedeliveryResult:
    """The state of the nodes after they were told to replay their dead letters."""

    statuses: Mapping[str, NodeStatus]
    """The statuses of all nodes by name, with new alert counters for the nodes that have replayed."""
    due_ms: tuple[int, ...]
    """The times of the next replays, in Unix milliseconds."""


async def redeliver(scope: WorldScope, statuses: Mapping[str, NodeStatus]) -> RedeliveryResult:
    """Tells each validator that has something to replay now to do so; returns all statuses afterwards."""
    asked = REPLAY_NOW in (scope.snapshot.raw_world["metadata"].get("annotations") or {})
    dead = [node for name, node in scope.validators.items() if name in statuses and statuses[name].alerts.dead]
    have_run = _send_replay_command if asked else _replay_if_due
    answers = await asyncio.gather(*(have_run(scope, node, statuses[node.name]) for node in dead))
    after = {**statuses, **{node.name: said for node, said in zip(dead, answers, strict=True) if said is not None}}
    if asked:
        counts = {name: after[name].alerts.replay.replayed - statuses[name].alerts.replay.replayed for name in statuses}
        says = ", ".join(f"{count} of {name}" for name, count in sorted(counts.items()) if count > 0)
        message = f"dead letters that are sent again, as the World asked: {says or 'none'}"
        await post_world_event(scope, reasons.DEAD_LETTERS_REPLAYED, message)
        await scope.applier.remove_annotation(scope.snapshot.raw_world, REPLAY_NOW)
    due = [_next_replay_ms(scope, node, after[node.name].alerts) for node in dead]
    return RedeliveryResult(statuses=after, due_ms=tuple(due_ms for due_ms in due if due_ms is not None))


async def _replay_if_due(scope: WorldScope, node: NodePlan, status: NodeStatus) -> NodeStatus | None:
    """Has a node run if that is due; returns its status afterwards, None when it was not told."""
    seen = status.alerts
    due_ms = _next_replay_ms(scope, node, seen)
    if due_ms is None or due_ms > scope.now_ms:
        return None
    # 1. A node that has taken over gives its Lease back by itself, when it has run.
    lease = scope.applier.get_owned("Lease", objects.redelivery_lease(scope.world.name, node.name))
    if lease is None or parse_lease_record(lease).holder == node.node_id:
        return None
    # 2. Each run has a term of its own, so that a coordinator that stood still since then is refused.
    term = max(parse_lease_record(lease).term, seen.replay.term) + 1
    taken = await _write_lease(scope, lease, f"{scope.context.settings.own_namespace}/{MANAGER}", term)
    if taken is None:
        return None
    scope.context.redeliveries[scope.world.metadata.uid, node.name] = scope.now_ms
    # 3. The node decides: it may have run in the meantime, or know another time. Then it goes on by itself.
    after = await _send_replay_command(scope, node, status, term)
    if after is None or after.alerts.replay.last_ms == seen.replay.last_ms:
        await _write_lease(scope, taken, None, term)
    return after


async def _send_replay_command(
    scope: WorldScope, node: NodePlan, status: NodeStatus, term: int = 0
) -> NodeStatus | None:
    """Tells a node to begin a run, at once without a term; returns its status afterwards, None when it refused."""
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
        after = NodeStatus.from_json(await client.status())
        return dataclasses.replace(status, alerts=after.alerts)  # the rest of this answer is not signed
    except AgentWorldError as error:
        log.warning("%s does not replay its dead letters as told: %s", node.name, error)
        return None


async def _write_lease(scope: WorldScope, lease: Object, holder: str | None, term: int) -> Object | None:
    """Writes the Lease and returns it as stored, None when somebody else has written it since it was read."""
    version = str(lease["metadata"]["resourceVersion"])
    lasts_ms = 5 * scope.world.spec.replay.interval_ms // 2
    wanted = LeaseWrite(holder=holder, term=term, duration_ms=lasts_ms, expected_version=version)
    spec = lease_spec(lease.get("spec") or {}, wanted, now=lease_time())
    try:
        return await scope.applier.patch(lease, {"metadata": {"resourceVersion": version}, "spec": spec})
    except Conflict:
        return None


def _last_replay(scope: WorldScope, node: NodePlan, state: AlertsState) -> RedeliveryRecord:
    rows = {row.get("targetNode"): row for row in scope.stored_status.get("replay") or []}
    return latest_replay(rows.get(node.name, {}), state, now_ms=scope.now_ms)


def _next_replay_ms(scope: WorldScope, node: NodePlan, state: AlertsState) -> int | None:
    """Returns when to tell a node, at most once an interval; None while there are no dead letters."""
    told_ms = scope.context.redeliveries.get((scope.world.metadata.uid, node.name), 0)
    told = RedeliveryRecord(last_ms=told_ms if told_ms <= scope.now_ms else 0)
    records = (_last_replay(scope, node, state), told)
    due = [next_run_ms(record, scope.world.spec.replay, dead=state.dead) for record in records]
    return max((due_ms + CLOCK_SLACK_MS for due_ms in due if due_ms is not None), default=None)
