"""The Prometheus metrics of a node: one table of names, types and help texts, and their collector."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

METRICS: dict[str, tuple[str, str]] = {
    "agentworld_head_height": ("gauge", "Height of the latest committed block"),
    "agentworld_head_time_seconds": (
        "gauge",
        "Timestamp of the latest committed block, in seconds since the Unix epoch",
    ),
    "agentworld_directory_epoch": ("gauge", "Epoch of the membership directory that is active at the next height"),
    "agentworld_revoked_keys": ("gauge", "Number of revoked keys known to this node"),
    "agentworld_rotations": (
        "gauge",
        "Number of members in a key rotation, whose previous and new signing keys are both valid",
    ),
    "agentworld_mempool_actions": ("gauge", "Number of pending actions in the mempool"),
    "agentworld_throttled_players": (
        "gauge",
        "Number of players whose pending actions wait for a turn, because their calls are expensive",
    ),
    "agentworld_peers_connected": ("gauge", "Number of connected peers"),
    "agentworld_peer_round_trip_seconds": (
        "gauge",
        "Round-trip time of the latest ping, including queues, by member. Absent if it is unknown",
    ),
    "agentworld_peer_undelivered_bytes": ("gauge", "Bytes that are queued for a peer or on their way, by member"),
    "agentworld_writer": ("gauge", "1 if this node holds the leader lease, otherwise 0"),
    "agentworld_lease_term": ("gauge", "Highest term of the leader lease that this node has seen"),
    "agentworld_actions_committed_total": ("counter", "Total number of actions in committed blocks"),
    "agentworld_blocks_committed_total": ("counter", "Total number of committed blocks"),
    "agentworld_commit_seconds": (
        "histogram",
        (
            "Time from the arrival of a block's first action in this node's mempool to the commit of the block. Blocks "
            "without such an action are not counted"
        ),
    ),
    "agentworld_failed_rounds_total": (
        "counter",
        (
            "Total number of rounds that ended without a block, by the state of their proposer (present or absent). "
            "They are counted when the block is committed, without the rounds of an earlier leader"
        ),
    ),
    "agentworld_actions_refused_total": (
        "counter",
        "Total number of submitted actions that were rejected, by error code",
    ),
    "agentworld_block_previews_total": (
        "counter",
        "Total number of block previews received from the proposer, by outcome (used or discarded)",
    ),
    "agentworld_actions_deferred_total": (
        "counter",
        (
            "Total number of gossiped actions whose verification was deferred, by outcome (committed first, or checked "
            "later)"
        ),
    ),
    "agentworld_actions_expired_total": (
        "counter",
        "Total number of actions dropped after waiting longer than mempool.expiry",
    ),
    "agentworld_actions_set_aside_total": (
        "counter",
        (
            "Total number of actions that were set aside, by module and cause (timeout, error or disagreement). Only "
            "one validator counts each action, and the later actions that are dropped with it are not counted"
        ),
    ),
    "agentworld_beats_postponed_total": (
        "counter",
        (
            "Total number of beats (periodic timer events) that were postponed, by module and cause (timeout, error or "
            "disagreement). Only one validator counts each postponement"
        ),
    ),
    "agentworld_beat_postponed": (
        "gauge",
        "1 if the next beat is postponed because it cannot be executed, otherwise 0",
    ),
    "agentworld_rule_failures_total": (
        "counter",
        "Total number of failed calls of rules and views, by module. Actions that a rule refuses are not counted",
    ),
    "agentworld_failing_rules": (
        "gauge",
        "Number of places at which the active version of a module has failed and has not worked since, by module",
    ),
    "agentworld_call_fuel_peak": (
        "gauge",
        "Fuel of the most expensive call of the active version in the last hour, by module. Views are not counted",
    ),
    "agentworld_call_fuel_limit": ("gauge", "Fuel that one call may use, by module"),
    "agentworld_writer_step_downs_total": (
        "counter",
        "Total number of times that this node released the leader lease because it built blocks too slowly",
    ),
    "agentworld_messages_refused_total": (
        "counter",
        "Total number of rejected network messages, by topic and error code",
    ),
    "agentworld_http_malformed_total": (
        "counter",
        "Total number of connections closed because the request was not valid HTTP",
    ),
    "agentworld_http_denied_total": (
        "counter",
        "Total number of HTTP requests that access control refused, by error code",
    ),
    "agentworld_tls_certificate_valid": (
        "gauge",
        "1 if the configured TLS certificate is loaded and within its validity period, otherwise 0. Absent without TLS",
    ),
    "agentworld_tls_certificate_expiring": (
        "gauge",
        (
            "1 if the TLS certificate has less than 14 days and less than a quarter of its lifetime left, otherwise 0. "
            "Absent without TLS"
        ),
    ),
    "agentworld_tls_certificate_expiry_timestamp_seconds": (
        "gauge",
        "Time at which the TLS certificate of the client port expires, in seconds since the Unix epoch",
    ),
    "agentworld_http_buffered_bytes": (
        "gauge",
        "Bytes of requests and unsent responses that are buffered for HTTP clients",
    ),
    "agentworld_http_sockets": ("gauge", "Number of open WebSockets through which clients submit actions"),
    "agentworld_http_evicted_total": (
        "counter",
        "Total number of HTTP connections reset to enforce a limit, by limit (memory or connections)",
    ),
    "agentworld_votes_signed_total": ("counter", "Total number of votes signed by this node"),
    "agentworld_own_votes_heard_total": (
        "counter",
        "Total number of received votes that are signed with this node's key but missing from its vote database",
    ),
    "agentworld_comparisons_total": (
        "counter",
        "Total number of comparisons of this node's revoked keys with another member's, by outcome",
    ),
    "agentworld_proposal_batches_total": (
        "counter",
        "Total number of batches of large proposals, by outcome (fetched, refused, wrong or served)",
    ),
    "agentworld_evidence_total": ("counter", "Total number of equivocations (conflicting votes) detected"),
    "agentworld_evidence": ("gauge", "Number of equivocation proofs stored on this node"),
    "agentworld_alerts_total": (
        "counter",
        (
            "Total number of alerts, counted once per sink, by outcome (accepted, delivered, failed, replayed, or "
            "dropped with the reason)"
        ),
    ),
    "agentworld_alerts_waiting": ("gauge", "Number of alerts queued for delivery to a sink"),
    "agentworld_dead_letters": ("gauge", "Number of dead letters (alerts that could not be delivered to a sink)"),
    "agentworld_network_total": (
        "counter",
        (
            "Peer-to-peer network counters, by name. published_directly counts the published messages that did not "
            "need gossip. connections_refused counts the peers that a closed peer network refused, and dials_refused "
            "the times that this node was refused. sent_bytes and received_bytes count the traffic with all peers"
        ),
    ),
    "agentworld_network_height": ("gauge", "Highest committed block height that this node has learned of"),
    "agentworld_spare_votes": ("gauge", "Voting weight of the in-sync members of all parties, minus the quorum"),
    "agentworld_stalled": (
        "gauge",
        "1 if a block is due and none has been committed for 10 s, or if the node has failed, otherwise 0",
    ),
    "agentworld_state_bytes": ("gauge", "Size of the world state in bytes, as counted toward the state size limit"),
    "agentworld_state_limit_bytes": (
        "gauge",
        "Maximum size of the world state in bytes, or 0 before protocol version 4",
    ),
    "agentworld_memory_bytes": (
        "gauge",
        "Memory that the node's container uses, without cached files. Without a limit, that of the node's process",
    ),
    "agentworld_memory_limit_bytes": ("gauge", "Memory limit of the node's container. Absent without a limit"),
    "agentworld_storage_full": ("gauge", "1 if the data directory is full, otherwise 0"),
    "agentworld_storage_locked": (
        "gauge",
        "1 if the node is waiting for another process to unlock one of its SQLite files, otherwise 0",
    ),
    "agentworld_storage_remaining_seconds": (
        "gauge",
        "Time until the data directory is full at the recent rate, up to one year. Absent while it is unknown",
    ),
    "agentworld_storage_used_ratio": (
        "gauge",
        "Used fraction of the disk that holds the data directory, from 0 to 1. Absent while it is unknown",
    ),
    "agentworld_bucket_age_seconds": (
        "gauge",
        "Age of the last complete backup in the bucket, in seconds, or 0 if no bucket is configured",
    ),
    "agentworld_bucket_complete_timestamp_seconds": (
        "gauge",
        (
            "Time at which the bucket last held a complete backup, in seconds since the Unix epoch. Absent until this "
            "node has seen one since its start"
        ),
    ),
    "agentworld_bucket_damaged": (
        "gauge",
        "1 if this node has found damage in the bucket that it could not repair, otherwise 0",
    ),
    "agentworld_bucket_height": (
        "gauge",
        "Height up to which all blocks are in the bucket, or 0 if no bucket is configured",
    ),
    "agentworld_bucket_lag_seconds": (
        "gauge",
        "Time for which this node's oldest block that is not in the bucket has waited, in seconds, or 0 if none waits",
    ),
    "agentworld_bucket_recovery_point_seconds": (
        "gauge",
        "Longest time that a block should wait for its upload, in seconds, or 0 if no bucket is configured",
    ),
    "agentworld_pruned_height": (
        "gauge",
        "Height of the last block that this storage node has pruned and keeps only in the bucket, or 0 if none",
    ),
    "agentworld_pruning_suspended": (
        "gauge",
        "1 if pruning is suspended because the bucket is unreachable or is missing pruned blocks, otherwise 0",
    ),
}

BUCKET_SECONDS = (0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.5, 5.0, 10.0, 30.0, 60.0, float("inf"))
"""The upper bounds of the buckets of every histogram."""

Labels = tuple[tuple[str, str], ...]


class _Histogram:
    def __init__(self) -> None:
        self._counts = [0] * len(BUCKET_SECONDS)
        self._seconds = 0.0

    def add(self, seconds: float) -> None:
        self._counts[bisect.bisect_left(BUCKET_SECONDS, seconds)] += 1
        self._seconds += seconds

    def samples(self) -> Iterator[tuple[str, dict[str, str], float]]:
        """Yield the suffix, the labels and the value of each series, or nothing before the first observation."""
        if not any(self._counts):
            return
        for bound, count in zip(BUCKET_SECONDS, itertools.accumulate(self._counts), strict=True):
            yield "_bucket", {"le": str(bound).replace("inf", "+Inf")}, count
        yield "_count", {}, sum(self._counts)
        yield "_sum", {}, self._seconds


class Metrics:
    """The Prometheus collector of one node. It stores the counters, and reads the gauges on each scrape.

    It does not use a prometheus_client registry, which would reject ``agentworld_evidence`` next to
    ``agentworld_evidence_total``. It does not use that library's counters either, because each of them adds a
    ``_created`` series.
    """

    def __init__(self) -> None:
        self._counters: dict[str, dict[Labels, int]] = {}
        self._gauges: dict[str, Callable[[], float | None]] = {}
        self._tables: dict[str, tuple[str, Callable[[], Mapping[str, float]]]] = {}
        self._histograms: dict[str, _Histogram] = {
            name: _Histogram() for name, (kind, _) in METRICS.items() if kind == "histogram"
        }

    def count(self, name: str, amount: int = 1, **labels: str) -> None:
        """Increment a counter. Raises ValueError if the name is not in METRICS."""
        series = self._counters.setdefault(_check_name(name), {})
        key = tuple(sorted(labels.items()))
        series[key] = series.get(key, 0) + amount

    def observe(self, name: str, seconds: float) -> None:
        """Add a duration to a histogram."""
        self._histograms[name].add(seconds)

    def gauge(self, name: str, read: Callable[[], float | None]) -> None:
        """Register the function that returns a gauge's value on each scrape, or None if it does not apply."""
        self._gauges[_check_name(name)] = read

    def table(self, name: str, label: str, read: Callable[[], Mapping[str, float]]) -> None:
        """Register counters or gauges that another object maintains.

        Each key that ``read`` returns becomes a value of ``label``.
        """
        self._tables[_check_name(name)] = (label, read)

    def total(self, name: str) -> int:
        """Return the sum of a counter over all its label values."""
        return sum(self._counters.get(name, {}).values())

    def page(self) -> str:
        """Return all series in the Prometheus text format, in the order of METRICS."""
        from prometheus_client import generate_latest  # imported lazily, because many nodes are never scraped

        return generate_latest(self).decode()

    def collect(self) -> Iterator[Metric]:
        """Yield every metric that has at least one sample."""
        from prometheus_client.metrics_core import Metric

        for name, (kind, help_text) in METRICS.items():
            metric = Metric(name.removesuffix("_total"), help_text, kind)
            for labels, count in self._counters.get(name, {}).items():
                metric.add_sample(name, dict(labels), count)
            if name in self._gauges and (reading := self._gauges[name]()) is not None:
                metric.add_sample(name, {}, reading)
            if name in self._tables:
                label, read = self._tables[name]
                for key, value in sorted(read().items()):
                    metric.add_sample(name, {label: key}, value)
            if name in self._histograms:
                for suffix, bucket, value in self._histograms[name].samples():
                    metric.add_sample(name + suffix, bucket, value)
            if metric.samples:
                yield metric


def _check_name(name: str) -> str:
    if name not in METRICS:
        raise ValueError(f"{name} has no help text")
    return name
