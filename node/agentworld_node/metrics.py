"""The Prometheus metrics of a node: one table of names, types and help texts, and their collector."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

METRICS: dict[str, tuple[str, str]] = {
    "agentworld_head_height": ("gauge", "Height of the newest committed block"),
    "agentworld_head_time_seconds": ("gauge", "Time of the newest committed block, seconds since the epoch"),
    "agentworld_directory_epoch": ("gauge", "Directory epoch in force at the next height"),
    "agentworld_revoked_keys": ("gauge", "Revoked keys that this node knows"),
    "agentworld_rotations": ("gauge", "Members whose former signing key still counts beside the next one"),
    "agentworld_mempool_actions": ("gauge", "Actions that wait for a block"),
    "agentworld_peers_connected": ("gauge", "Peers with an open connection"),
    "agentworld_writer": ("gauge", "1 while this node holds the writer lease"),
    "agentworld_lease_term": ("gauge", "Highest lease term seen"),
    "agentworld_actions_committed_total": ("counter", "Actions in committed blocks"),
    "agentworld_blocks_committed_total": ("counter", "Committed blocks"),
    "agentworld_actions_refused_total": ("counter", "Submitted actions refused, by code"),
    "agentworld_block_previews_total": (
        "counter",
        "Block previews that this validator received from the proposer, by outcome: used or discarded",
    ),
    "agentworld_actions_deferred_total": (
        "counter",
        "Gossiped actions whose check was deferred, by outcome: committed first, or checked later",
    ),
    "agentworld_actions_expired_total": ("counter", "Actions that waited longer than mempool.expiry"),
    "agentworld_actions_set_aside_total": (
        "counter",
        "Actions that this node set aside as the proposer, by module and cause (timeout or error)",
    ),
    "agentworld_beats_postponed_total": (
        "counter",
        "Times that this node postponed a beat as the proposer, by module and cause (timeout or error)",
    ),
    "agentworld_beat_postponed": ("gauge", "1 while the next beat is postponed because it cannot be executed"),
    "agentworld_writer_step_downs_total": ("counter", "Times that this node released the lease for being too slow"),
    "agentworld_messages_refused_total": ("counter", "Network messages refused, by topic and code"),
    "agentworld_http_malformed_total": ("counter", "Connections closed because their request was not HTTP"),
    "agentworld_http_buffered_bytes": ("gauge", "Bytes of requests and unsent responses held for HTTP clients"),
    "agentworld_http_evicted_total": ("counter", "HTTP connections reset, by the limit reached: memory or connections"),
    "agentworld_votes_signed_total": ("counter", "Votes that this node signed"),
    "agentworld_own_votes_heard_total": ("counter", "Received votes that this node signed but does not have on disk"),
    "agentworld_comparisons_total": (
        "counter",
        "Comparisons of members' revoked keys with those of this node, by outcome",
    ),
    "agentworld_parts_total": ("counter", "Parts of large proposals, by outcome: fetched, refused, wrong or served"),
    "agentworld_evidence_total": ("counter", "Proofs of conflicting votes found"),
    "agentworld_evidence": ("gauge", "Proofs of conflicting votes held"),
    "agentworld_alerts_total": (
        "counter",
        "Alerts, once for each sink, by outcome: accepted, delivered, failed, replayed, or dropped and why",
    ),
    "agentworld_alerts_waiting": ("gauge", "Alerts that wait for a sink"),
    "agentworld_dead_letters": ("gauge", "Alerts that a sink did not take"),
    "agentworld_network_total": (
        "counter",
        "Counters of the network, by name; of the messages published, those published_directly needed no gossip",
    ),
    "agentworld_network_height": ("gauge", "Highest decided height heard of"),
    "agentworld_spare_votes": ("gauge", "Weight of the members in step, of all parties, less the quorum"),
    "agentworld_stalled": ("gauge", "1 while a block is due and none was committed for 10 s, or the node has failed"),
    "agentworld_state_bytes": ("gauge", "Size of the world's state, as its limit counts it"),
    "agentworld_state_limit_bytes": ("gauge", "Maximum size of the world's state; 0 before protocol version 4"),
    "agentworld_storage_full": ("gauge", "1 while the data folder is full"),
    "agentworld_storage_locked": (
        "gauge",
        "1 while the node waits for another process to unlock one of its SQLite files",
    ),
    "agentworld_storage_used_ratio": ("gauge", "How full the disk with the data folder is, from 0 to 1"),
    "agentworld_bucket_age_seconds": ("gauge", "Age of the last complete copy in the bucket; 0 without a bucket"),
    "agentworld_bucket_height": ("gauge", "Last block up to which the bucket has all; 0 without a bucket"),
    "agentworld_pruned_height": ("gauge", "Last block that this storage node keeps only in the bucket; 0 for none"),
    "agentworld_pruning_suspended": ("gauge", "1 while the bucket is unreachable or is missing pruned blocks"),
}

Labels = tuple[tuple[str, str], ...]


class Metrics:
    """The Prometheus collector of one node. It stores the counters, and reads the gauges on each scrape.

    It does not use a prometheus_client registry, which would reject ``agentworld_evidence`` next to
    ``agentworld_evidence_total``. It does not use that library's counters either, because each of them adds a
    ``_created`` series.
    """

    def __init__(self) -> None:
        self._counters: dict[str, dict[Labels, int]] = {}
        self._gauges: dict[str, Callable[[], float]] = {}
        self._tables: dict[str, tuple[str, Callable[[], Mapping[str, int]]]] = {}

    def count(self, name: str, amount: int = 1, **labels: str) -> None:
        """Increment a counter. Raises ValueError if the name is not in METRICS."""
        series = self._counters.setdefault(_check_name(name), {})
        key = tuple(sorted(labels.items()))
        series[key] = series.get(key, 0) + amount

    def gauge(self, name: str, read: Callable[[], float]) -> None:
        """Register the function that returns a gauge's value on each scrape."""
        self._gauges[_check_name(name)] = read

    def table(self, name: str, label: str, read: Callable[[], Mapping[str, int]]) -> None:
        """Register counters that another object maintains.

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
            if name in self._gauges:
                metric.add_sample(name, {}, self._gauges[name]())
            if name in self._tables:
                label, read = self._tables[name]
                for key, value in sorted(read().items()):
                    metric.add_sample(name, {label: key}, value)
            if metric.samples:
                yield metric


def _check_name(name: str) -> str:
    if name not in METRICS:
        raise ValueError(f"{name} has no help text")
    return name
