"""Report the state of a node through ``GET /v1/status``, ``GET /v1/consensus`` and Prometheus gauges."""

from __future__ import annotations

import dataclasses
import shutil
import time
from importlib import metadata
from typing import Any

from agentworld_client.nodes.status import (
    IN_SYNC,
    LAGGING,
    SYNCING,
    ActiveModule,
    AlertsState,
    Epoch,
    EvidenceSummary,
    Head,
    MemberSeen,
    NodeStatus,
)
from agentworld_core.consensus.equivocation import offender_of, slot_of
from agentworld_core.consensus.events import LockedValue
from agentworld_core.consensus.status import STORAGE_FULL, STORAGE_LOCKED, HeightView, link_problem, verdict
from agentworld_core.ledger.chain import ScheduledDirectory
from agentworld_core.membership.directory import quorum_weight
from agentworld_core.messages import PRECOMMIT, PREVOTE, Equivocation, Round, Vote
from agentworld_core.slow_links import Link
from agentworld_core.world.modules.capacity import state_limit, state_size
from agentworld_core.world.modules.fuel import fuel_limit_of
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_node.api.descriptions import HiddenParts
from agentworld_node.api.open_proposals import OpenProposals
from agentworld_node.node import Node
from agentworld_node.storage.world_file import FORMAT
from agentworld_node.util.lazy_sandbox import LazySandbox
from agentworld_util.clock import monotonic_ms
from agentworld_util.engine import engine_name
from agentworld_util.machine import memory_use, peak_memory_bytes

MAX_NAMED_PLAYERS = 64


class StatusReporter:
    """Builds the status and consensus documents of a node. Creating it also registers the node's gauges."""

    def __init__(self, node: Node):
        self._node = node
        self._started_at = time.monotonic()
        self._version = metadata.version("agent-world")  # cached, because this reads a file
        self._open_proposals = OpenProposals()
        self._hidden_parts = HiddenParts()
        register_gauges(node)

    def status(self) -> NodeStatus:
        """Collect the current status from all components of the node."""
        node, ledger, sync = self._node, self._node.ledger, self._node.sync
        chain, revocations, keys = ledger.chain, ledger.revocations, node.keyring.folder.keys
        certificate = ledger.certificate(chain.height)
        signer = node.keyring.signer_at(chain.next_height)
        leader, term = node.leader()
        reason, snapshot = node.health.reason(), node.progress.snapshot()
        missing = node.blob_repairer.missing + node.pruner.unavailable_blocks
        bucket_error = node.bucket.ownership.problem or node.bucket.pruning_problem or node.bucket.problem
        damage = node.backup_damage()
        # A problem with the bucket that the world was restored from matters only while missing data does not arrive.
        is_waiting = (missing or sync.lost_blocks) and not node.history.time_left_ms
        restore_problem = node.restore_bucket.problem if is_waiting else ""
        pause = node.history.pause if node.bucket.is_configured else ""
        return NodeStatus(
            world_id=chain.world_id,
            node_id=node.config.node_id,
            roles=tuple(node.config.roles),
            peer_id=node.network.peer_id,
            version=self._version,
            rules=MAX_PROTOCOL_VERSION,
            data_format=FORMAT,
            engine=engine_name(),
            engine_problem=chain.sandbox.problem if isinstance(chain.sandbox, LazySandbox) else "",
            genesis_hash=chain.genesis_hash,
            uptime_ms=int((time.monotonic() - self._started_at) * 1000),
            peak_memory_bytes=peak_memory_bytes(),
            head=Head(
                height=chain.height,
                block_hash=chain.block_hash,
                state_root=chain.state_root,
                time_ms=chain.time_ms,
                term=chain.term,
                signers=0 if certificate is None else len(certificate.votes),
            ),
            first_height=ledger.first_height,
            directory=_epoch(chain.scheduled_at(chain.next_height)),
            pending=None if chain.pending is None else _epoch(chain.pending),
            upgrade_due=ledger.executes and chain.is_upgrade_due,
            revoked_set_hash=revocations.hash,
            revoked=revocations.recent_key_ids(chain.scheduled_at(chain.next_height).omitted),
            revoked_count=len(revocations),
            checkpoint_ms=node.revocation_comparer.checkpoint_ms,
            reconciliation=node.revocation_comparer.report,
            active_key_id="" if signer is None else signer.key_id,
            available_key_ids=tuple(sorted(keys.signers)),
            key_problems=(*keys.problems, *filter(None, [node.validator.foreign_vote])),
            voting=signer is not None,
            leader=leader or "",
            leader_term=term,
            sync_state=_sync_state(node, is_ready=reason is None),
            sync_reason="" if reason is None else reason.message,
            sync_kind="" if reason is None else reason.kind.value,
            lag=max(0, node.health.network_height - chain.height),
            behind=node.health.is_behind(),
            regaining=node.bucket_fallback.may_help and sync.lost_blocks,
            network_height=node.health.network_height,
            progress=verdict(snapshot),
            beat_problem=node.omissions.beat_problem,
            action_problem=node.omissions.action_problem,
            mempool_actions=len(node.mempool),
            throttled_players=tuple(sorted(node.mempool.throttled(monotonic_ms()))[:MAX_NAMED_PLAYERS]),
            connected_peers=tuple(node.network.connected()),
            expected_peers=len(node.peers_file.content),
            link_problem=link_problem(snapshot),
            members=_members(node),
            storage_state=_storage_state(node),
            storage_used_percent=int(100 * (used_ratio(node) or 0)),
            storage_seconds_left=node.disk.seconds_left,
            storage_checked=node.blob_repairer.is_intact,
            storage_missing=missing,
            bucket_complete=node.bucket.is_complete and not damage,
            bucket_problem=". Also, ".join(filter(None, [bucket_error, damage or restore_problem, pause])),
            bucket_damaged=bool(damage),
            bucket_needed_blocks=node.history.blocks_left,
            bucket_needed_ms=node.history.time_left_ms,
            bucket_keys=node.bucket.has_keys,
            bucket_complete_ms=node.bucket.complete_ms,
            bucket_height=node.bucket.height,
            bucket_late=node.bucket.lag_reason,
            bucket_needs_takeover=node.bucket.ownership.needs_takeover,
            recovery_point_ms=_recovery_point_ms(node),
            bucket_other_worlds=node.bucket.other_worlds,
            state_bytes=state_size(chain.tree),
            state_limit_bytes=state_limit(chain.tree),
            fuel_limit=fuel_limit_of(chain.tree) if ledger.executes else 0,
            fuel_uses=ledger.fuel_uses,
            open_proposals=self._open_proposals.read(chain.tree),
            modules=self._active_modules() if ledger.executes else None,
            evidence=tuple(_evidence_summary(key, item) for key, item in ledger.evidence.items()),
            alerts=AlertsState() if node.alerts is None else node.alerts.state(),
            access_revision="" if node.access is None else node.access.revision,
            issuer_problem="" if node.access_file is None else node.access_file.issuer_keys.problem,
            unrecorded_bans=node.access_file.bans.report(node.ledger.chain.tree)
            if node.access_file and node.ledger.executes
            else (),
            settings_revision=node.settings_file.content.revision,
        )

    def _active_modules(self) -> tuple[ActiveModule, ...]:
        ledger = self._node.ledger
        hidden = self._hidden_parts.read(ledger.chain.tree)
        modules = ledger.failing_rules.report(ledger.chain.tree)
        return tuple(dataclasses.replace(module, hides=hidden.get(module.module_id, ())) for module in modules)

    def consensus(self) -> dict[str, Any]:
        """Return the response of ``GET /v1/consensus``. Durations are in milliseconds, and unknown values are None."""
        node, snapshot = self._node, self._node.progress.snapshot()
        diagnosis, view = verdict(snapshot), snapshot.view
        document: dict[str, Any] = {
            "world_id": node.config.world_id,
            "node_id": node.config.node_id,
            "votes": node.engine.is_validator,
            "verdict": dataclasses.asdict(diagnosis) | {"waited_ms": snapshot.waited_ms},
            "head": {"height": node.ledger.height, "since_ms": node.progress.since_commit_ms()},
            "pool": {"actions": len(node.mempool)},
            "lease": None,
            "leaseless": snapshot.leaseless,
        }
        if snapshot.lease is not None:
            lease = snapshot.lease
            document["lease"] = {
                "holder": lease.holder,
                "term": lease.term,
                "expires_in_ms": lease.expires_in_ms,
                "unchanged_ms": lease.unchanged_ms,
                "store_answers": lease.answers,
            }
        return document | _view_document(view, snapshot.connected)


def _sync_state(node: Node, *, is_ready: bool) -> str:
    if is_ready:
        return IN_SYNC
    return LAGGING if node.sync.has_peer_contact else SYNCING


def _recovery_point_ms(node: Node) -> int:
    return 0 if node.bucket.spec() is None else node.bucket.recovery_point_ms


def _storage_state(node: Node) -> str:
    problem = node.ledger.write_problem
    return "ok" if problem is None else {STORAGE_FULL: "full", STORAGE_LOCKED: "locked"}[problem.state]


def used_ratio(node: Node) -> float | None:
    """Return how full the disk with the data directory is, from 0 to 1, or None if that cannot be determined.

    As in ``df``, space that is reserved for other users counts as neither used nor free.
    """
    try:
        disk = shutil.disk_usage(node.config.data_folder)
    except OSError:
        return None
    size = disk.used + disk.free
    return disk.used / size if size else None


def _members(node: Node) -> tuple[MemberSeen, ...]:
    offsets = node.clocks.offsets_ms()
    members = node.sync.presence.members(exclude=node.config.node_id)
    return tuple(dataclasses.replace(member, clock_offset_ms=offsets.get(member.node_id)) for member in members)


def _epoch(scheduled: ScheduledDirectory) -> Epoch:
    return Epoch(
        epoch=scheduled.directory.epoch,
        hash=scheduled.directory_hash,
        effective_height=scheduled.effective_height,
    )


def _evidence_summary(key: str, evidence: Equivocation) -> EvidenceSummary:
    """Summarize a pair of conflicting votes: the offender, the height, round and phase, and the two block hashes."""
    first, second = evidence.first, evidence.second
    height, term, attempt, phase = slot_of(first)
    return EvidenceSummary(
        hash=key,
        validator_id=offender_of(evidence),
        key_id=first.key_id,
        height=height,
        term=term,
        attempt=attempt,
        phase=phase,
        first_block_hash=first.block_hash,
        second_block_hash=second.block_hash,
    )


def _view_document(view: HeightView | None, connected: tuple[str, ...]) -> dict[str, Any]:
    if view is None:
        return {"height": None, "validators": []}
    return {
        "height": view.height,
        "epoch": view.epoch,
        "round": _round_document(view.round),
        "step": view.step or None,
        "in_turn": view.is_round_robin,
        "proposer": view.proposer,
        "may_propose": view.may_propose,
        "proposal": view.proposal,
        "quorum": {
            "needed": view.quorum,
            "total": view.total,
            "prevotes": view.weight(PREVOTE),
            "precommits": view.weight(PRECOMMIT),
        },
        "missing": {"prevotes": view.missing(PREVOTE), "precommits": view.missing(PRECOMMIT)},
        "locked": _locked_value_document(view.locked),
        "valid": _locked_value_document(view.valid),
        "validators": [
            {
                "validator_id": ballot.validator_id,
                "weight": ballot.weight,
                "in_touch": ballot.validator_id in connected,
                "prevote": _vote_document(ballot.prevote),
                "precommit": _vote_document(ballot.precommit),
            }
            for ballot in view.ballots
        ],
    }


def _round_document(round_: Round) -> dict[str, int]:
    return {"term": round_.term, "attempt": round_.attempt}


def _locked_value_document(value: LockedValue | None) -> dict[str, Any] | None:
    return None if value is None else {**_round_document(value.round), "block_hash": value.block_hash}


def _vote_document(vote: Vote | None) -> dict[str, Any] | None:
    """Return the JSON form of a vote, or None if there is no vote yet. A vote for no block has a null block hash."""
    return None if vote is None else {"block_hash": vote.block_hash}


# Gauges. Their values are read on each scrape.


def _spare_votes(node: Node) -> int:
    """Return by how much the weight of the validators that are able to vote exceeds the quorum; it may be negative."""
    directory, voters = node.ledger.directory_at(node.ledger.height + 1), node.health.voters()
    return sum(member.weight for member in directory.members if member.member_id in voters) - quorum_weight(directory)


def _count_failing_rules(node: Node) -> dict[str, int]:
    modules = node.ledger.failing_rules.report(node.ledger.chain.tree)
    return {module.module_id: len(module.failing_rules) for module in modules}


def _member_links(node: Node) -> dict[str, Link]:
    """Return the connections to members, by member id. Other peers are left out, because their number is unbounded."""
    links, members = node.network.links(), node.ledger.directory_at(node.ledger.height + 1).members
    return {member.member_id: links[member.peer_id] for member in members if member.peer_id in links}


def _round_trip_seconds(node: Node) -> dict[str, float]:
    links = _member_links(node)
    return {name: link.round_trip_ms / 1000 for name, link in links.items() if link.round_trip_ms is not None}


def _undelivered_bytes(node: Node) -> dict[str, int]:
    return {name: link.undelivered_bytes for name, link in _member_links(node).items()}


def register_gauges(node: Node) -> None:
    """Register the gauges and counter tables that are read from the node's components on each scrape."""
    ledger, gauge = node.ledger, node.metrics.gauge
    gauge("agentworld_head_height", lambda: ledger.height)
    gauge("agentworld_head_time_seconds", lambda: ledger.chain.time_ms / 1000)
    gauge("agentworld_directory_epoch", lambda: ledger.chain.directory_at(ledger.height + 1).epoch)
    gauge("agentworld_revoked_keys", lambda: len(ledger.revocations))
    gauge(
        "agentworld_rotations",
        lambda: sum(len(member.keys) > 1 for member in ledger.chain.directory_at(ledger.height + 1).members),
    )
    gauge("agentworld_evidence", lambda: len(ledger.evidence))
    gauge("agentworld_mempool_actions", lambda: len(node.mempool))
    gauge("agentworld_throttled_players", lambda: len(node.mempool.throttled(monotonic_ms())))
    gauge("agentworld_peers_connected", lambda: len(node.network.connected()))
    gauge("agentworld_writer", lambda: int(node.lease is not None and node.lease.is_held))
    gauge("agentworld_lease_term", lambda: node.leader()[1])
    gauge("agentworld_network_height", lambda: node.sync.network_height)
    gauge("agentworld_state_bytes", lambda: state_size(ledger.chain.tree))
    gauge("agentworld_state_limit_bytes", lambda: state_limit(ledger.chain.tree))
    gauge("agentworld_memory_bytes", lambda: memory_use()[0])
    gauge("agentworld_memory_limit_bytes", lambda: memory_use()[1])
    gauge("agentworld_storage_full", lambda: int(ledger.full))
    gauge("agentworld_storage_locked", lambda: int(_storage_state(node) == "locked"))
    gauge("agentworld_storage_remaining_seconds", lambda: node.disk.seconds_left)
    gauge("agentworld_storage_used_ratio", lambda: used_ratio(node))
    gauge("agentworld_bucket_age_seconds", lambda: node.bucket.age_seconds)
    gauge("agentworld_bucket_complete_timestamp_seconds", lambda: node.bucket.complete_ms / 1000 or None)
    gauge("agentworld_bucket_damaged", lambda: int(bool(node.backup_damage())))
    gauge("agentworld_bucket_height", lambda: node.bucket.height)
    gauge("agentworld_bucket_lag_seconds", lambda: node.bucket.lag_seconds)
    gauge("agentworld_bucket_recovery_point_seconds", lambda: _recovery_point_ms(node) / 1000)
    gauge("agentworld_pruned_height", lambda: node.pruned.height)
    gauge("agentworld_pruning_suspended", lambda: int(bool(node.bucket.pruning_problem)))
    gauge("agentworld_spare_votes", lambda: _spare_votes(node))
    gauge("agentworld_beat_postponed", lambda: int(node.executor.beat.is_postponed))
    gauge("agentworld_stalled", lambda: int(node.progress.verdict().stalled))
    node.metrics.table("agentworld_rule_failures_total", "module", lambda: ledger.failing_rules.totals)
    node.metrics.table("agentworld_failing_rules", "module", lambda: _count_failing_rules(node))
    node.metrics.table(
        "agentworld_call_fuel_peak", "module", lambda: {use.module_id: use.peak for use in ledger.fuel_uses}
    )
    node.metrics.table(
        "agentworld_call_fuel_limit", "module", lambda: {use.module_id: use.limit for use in ledger.fuel_uses}
    )
    node.metrics.table("agentworld_network_total", "name", node.network.counters)
    node.metrics.table("agentworld_peer_round_trip_seconds", "member", lambda: _round_trip_seconds(node))
    node.metrics.table("agentworld_peer_undelivered_bytes", "member", lambda: _undelivered_bytes(node))
    if node.alerts is not None:
        alerts = node.alerts
        gauge("agentworld_alerts_waiting", lambda: alerts.counters.waiting)
        gauge("agentworld_dead_letters", lambda: alerts.counters.dead)
        node.metrics.table("agentworld_alerts_total", "outcome", lambda: alerts.counters.outcomes)
