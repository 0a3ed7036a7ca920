"""Build the alert counters in the status of a World: one row for each validator, and their totals.

A dead letter is an alert that a sink did not accept. The validator keeps it, and sends it again in a replay.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_client.nodes.status import AlertsState, NodeStatus
from agentworld_core.alerts.redelivery import RedeliveryRecord, latest_record, next_run_ms
from agentworld_core.ids import is_id
from agentworld_core.manifests.statuses import MAX_ALERT_CODE
from agentworld_core.planning.topology import Topology
from agentworld_operator.resources.status import milliseconds_of, without_empty
from agentworld_operator.status.facts import WorldFacts
from agentworld_util.clock import timestamp

CLOCK_TOLERANCE_MS = 60_000
"""How far after the start of a reconcile a replay time is still plausible. Reconciles take time, and clocks differ."""

Row = Mapping[str, Any]


def latest_replay(row: Row, state: AlertsState, *, now_ms: int) -> RedeliveryRecord:
    """Return the record of when a node last retried its undelivered alerts (a replay).

    The record comes from the node's ``row`` in the World's status or from its own report ``state``, whichever is later.
    A record that is dated in the future is ignored.
    """
    stored = RedeliveryRecord(
        last_ms=milliseconds_of(row.get("lastReplayTime")),
        prefer_capacity_evicted=row.get("preferCapacityEvicted") is True,
    )
    reported = RedeliveryRecord(
        last_ms=state.replay.last_ms, prefer_capacity_evicted=state.replay.prefer_capacity_evicted
    )
    return latest_record(reported, stored, now_ms=now_ms + CLOCK_TOLERANCE_MS)


def redelivery_rows(
    topology: Topology,
    statuses: Mapping[str, NodeStatus],
    stored_rows: Sequence[Row],
    *,
    lease_holders: Mapping[str, str],
    now_ms: int,
) -> list[dict[str, Any]]:
    """Build ``status.replay``, which has a row of alert delivery counters for each validator that has had an alert.

    A validator that does not answer keeps its stored row. ``lease_holders`` maps each validator's name to the holder of
    the Lease that guards the retries of its undelivered alerts.
    """
    stored_by_name = {str(row.get("targetNode")): row for row in stored_rows}
    rows = []
    for name in (node.name for node in topology.nodes if node.kind == "validator"):
        stored, status = stored_by_name.get(name, {}), statuses.get(name)
        if status is not None and (status.alerts.accepted or stored):
            record = latest_replay(stored, status.alerts, now_ms=now_ms)
            rows.append(_row(topology, name, status.alerts, record, holder=lease_holders.get(name, "")))
        elif stored:
            rows.append(dict(stored))
    return rows


def dead_letter_counts(rows: Sequence[Row]) -> dict[str, int]:
    """Return the number of dead letters for each validator in ``status.replay``."""
    return {str(row["targetNode"]): row.get("deadLetters") or 0 for row in rows}


def _row(topology: Topology, name: str, state: AlertsState, record: RedeliveryRecord, *, holder: str) -> dict[str, Any]:
    next_ms = next_run_ms(record, topology.world.spec.replay, dead=state.dead)
    return without_empty(
        {
            "targetNode": name,
            "lastReplayTime": timestamp(record.last_ms) if record.last_ms else "",
            # If there has been no replay yet, the first one is due immediately and has no scheduled time.
            "nextReplayTime": timestamp(next_ms) if next_ms is not None and record.last_ms else "",
            "preferCapacityEvicted": record.prefer_capacity_evicted,
            "deadLetters": state.dead,
            "pending": state.pending,
            "delivered": state.delivered,
            "dropped": state.dropped,
            "suppressed": state.suppressed,
            "replayedTotal": state.replay.replayed,
            "holder": holder,
            "decision": state.replay.decision,
        }
    )


def alert_totals(facts: WorldFacts, rows: Sequence[Row], stored: Mapping[str, Any]) -> dict[str, Any]:
    """Build ``status.alerts``: the alert counters summed over all validators, and when each alert was last raised.

    ``rows`` has the counters of each validator. ``stored`` is the previous value of ``status.alerts``.
    """
    if not rows:
        return {}
    fields_by_counter = {"delivered": "delivered", "pending": "pending", "dead": "deadLetters", "dropped": "dropped"}
    counters = {name: sum(int(row.get(field) or 0) for row in rows) for name, field in fields_by_counter.items()}
    totals = {
        "lastEmitted": _last_emitted(facts, stored.get("lastEmitted") or []),
        "suppressed": sum(int(row.get("suppressed") or 0) for row in rows),
        "counters": {"accepted": sum(counters.values()), **counters},
    }
    return without_empty(totals)


def _last_emitted(facts: WorldFacts, stored: Sequence[Row]) -> list[dict[str, str]]:
    """Return when each alert was last raised, newest first. An alert that no node reports now keeps its stored time."""
    reported: dict[tuple[str, str], str] = {}
    for alert in (alert for status in facts.statuses.values() for alert in status.alerts.last):
        subject = (alert.node_id, alert.code)
        # Skip malformed names, because one of them would make the API server reject the whole status.
        if is_id(alert.node_id) and 0 < len(alert.code) <= MAX_ALERT_CODE:
            reported[subject] = max(timestamp(alert.raised_ms), reported.get(subject, ""))
    raised = {(str(row.get("node")), str(row.get("code"))): str(row.get("time")) for row in stored} | reported
    newest_first = sorted(sorted(raised), key=lambda subject: raised[subject], reverse=True)
    return [{"node": node, "code": code, "time": raised[node, code]} for node, code in newest_first]
