"""Peer scoring: bans for invalid messages, backoff after unanswered requests, and estimates of latency and rate.

A ban applies to a single *subject*, such as a gossip topic or a request type, and the peer's other messages are still
accepted. This is because an honest peer can be banned too: it may run a newer version, or this node may be several
epochs behind and unable to verify its message. When choosing a peer for a request, all of its penalties are considered.

The caller passes the time, in milliseconds of any monotonic clock.
"""

from __future__ import annotations

import dataclasses

from agentworld_core.backoff import backoff_delay
from agentworld_core.dataclass import dataclass

# A penalty stops counting against a peer this long after it has expired.
FORGET_AFTER_MS = 600_000
MAX_SCORED_PEERS = 1024
# The initial and the maximum duration of a ban and of a backoff. The duration doubles with each repeated failure.
BAN_MS = (10_000, 320_000)
BACKOFF_MS = (1_000, 60_000)
MIN_TIMEOUT_MS = 250
"""The lower bound of the adaptive timeout. Shorter delays are common on a busy machine, and a retry has a cost."""
RATE_LIFETIME_MS = 120_000
"""A measured transfer rate is forgotten after this time, because links change."""


@dataclass(frozen=True, slots=True)
class Penalty:
    """A ban or backoff: the number of recent failures, the time when it ends, and the reason for the last failure."""

    count: int
    until_ms: int
    why: str


@dataclass(frozen=True, slots=True)
class Latency:
    """An estimate of a peer's time to begin a response: the smoothed mean and deviation, as in TCP (RFC 6298)."""

    mean_ms: int
    deviation_ms: int

    def updated(self, took_ms: int) -> Latency:
        """Return the estimate updated with one more measured response time."""
        error_ms = took_ms - self.mean_ms
        return Latency(self.mean_ms + error_ms // 8, self.deviation_ms + (abs(error_ms) - self.deviation_ms) // 4)


DEFAULT_LATENCY = Latency(200, 200)


@dataclass(slots=True)
class PeerScore:
    """The record of one peer: its backoff and transfer rate, and its bans and latencies by topic or request type."""

    bans: dict[str, Penalty] = dataclasses.field(default_factory=dict)
    backoff: Penalty | None = None
    latencies: dict[str, Latency] = dataclasses.field(default_factory=dict)
    rate: int | None = None
    rate_measured_ms: int = 0


class PeerScores:
    """The scores of a node's peers. Beyond ``MAX_SCORED_PEERS``, the least recently updated ones are evicted."""

    def __init__(self) -> None:
        self._peers: dict[str, PeerScore] = {}
        self.protected: frozenset[str] = frozenset()
        """Peers whose scores are evicted last: connected peers, and peers whose connections we refuse."""

    def score(self, peer_id: str) -> PeerScore:
        """Return the score of a peer, or an empty score if the peer is unknown."""
        return self._peers.get(peer_id) or PeerScore()

    def ban(self, peer_id: str, subject: str, now_ms: int, *, why: str) -> None:
        """Ban a peer for one ``subject`` (a gossip topic or request type).

        Call this after a message or response that no honest peer of this version would send.
        """
        score = self._touch(peer_id)
        score.bans[subject] = _next_penalty(score.bans.get(subject), now_ms, why, BAN_MS)

    def record_failure(self, peer_id: str, subject: str, now_ms: int, *, waited_ms: int, why: str) -> None:
        """Back off from a peer after a request failed or timed out. ``waited_ms`` is the wait for its first byte."""
        score = self._touch(peer_id)
        score.backoff = _next_penalty(score.backoff, now_ms, why, BACKOFF_MS)
        latency = self.latency(peer_id, subject)
        if waited_ms > latency.mean_ms:
            # On a slow link, this raises the timeout until it is long enough for a response to arrive.
            score.latencies[subject] = latency.updated(waited_ms)

    def record_response(self, peer_id: str, subject: str, *, took_ms: int) -> None:
        """Record the time until a successful response began to arrive, and end the peer's backoff.

        After a backoff, the latency estimate restarts from this measurement.
        """
        score = self._touch(peer_id)
        previous = score.latencies.get(subject)
        if previous is None or score.backoff is not None:
            score.latencies[subject] = Latency(took_ms, took_ms // 2)
        else:
            score.latencies[subject] = previous.updated(took_ms)
        score.backoff = None

    def record_rate(self, peer_id: str, now_ms: int, *, rate: int) -> None:
        """Record the bytes per second at which a large response of the peer arrives."""
        score = self._touch(peer_id)
        score.rate, score.rate_measured_ms = rate, now_ms

    def rate(self, peer_id: str, now_ms: int) -> int | None:
        """Return the bytes per second at which the peer has recently delivered, or None if that is unknown."""
        score = self.score(peer_id)
        return score.rate if now_ms - score.rate_measured_ms < RATE_LIFETIME_MS else None

    def is_banned(self, peer_id: str, subject: str, now_ms: int) -> bool:
        """Return whether the peer is banned for a gossip topic or request type, so that such messages must be
        dropped.
        """
        ban = self.score(peer_id).bans.get(subject)
        return ban is not None and ban.until_ms > now_ms

    def banned(self, now_ms: int) -> list[str]:
        """Return the ids of the peers that have an active ban for any subject."""
        return [peer_id for peer_id in self._peers if self.penalty_rank(peer_id, now_ms)[0]]

    def penalty_rank(self, peer_id: str, now_ms: int) -> tuple[bool, bool, int]:
        """Return whether the peer is banned, whether it is in backoff, and its number of recent bans.

        The tuple is a sort key for choosing a peer: the best peers sort first, and banned peers last.
        """
        score = self.score(peer_id)
        recent_bans = [ban for ban in score.bans.values() if ban.until_ms + FORGET_AFTER_MS >= now_ms]
        in_backoff = score.backoff is not None and score.backoff.until_ms > now_ms
        return any(ban.until_ms > now_ms for ban in recent_bans), in_backoff, sum(ban.count for ban in recent_bans)

    def latency(self, peer_id: str, subject: str) -> Latency:
        """Return the peer's estimated response time for requests of this subject, or a default if it is unknown."""
        return self.score(peer_id).latencies.get(subject, DEFAULT_LATENCY)

    def timeout_ms(self, peer_id: str, subject: str) -> int:
        """Return the adaptive timeout for a request: the time after which the peer's response is unusually late."""
        latency = self.latency(peer_id, subject)
        return max(MIN_TIMEOUT_MS, latency.mean_ms + 4 * latency.deviation_ms)

    def _touch(self, peer_id: str) -> PeerScore:
        """Return a peer's score for updating, and mark it as the most recently used. A missing score is created.

        Peer ids are free to generate, so the table is bounded. A relaying peer can also invent message authors, so we
        evict unprotected peers first. Otherwise it could flush its own ban from the table.
        """
        score = self._peers.pop(peer_id) if peer_id in self._peers else PeerScore()
        self._peers[peer_id] = score
        if len(self._peers) > MAX_SCORED_PEERS:
            oldest = next(iter(self._peers))
            unprotected = (candidate for candidate in self._peers if candidate not in self.protected)
            del self._peers[next(unprotected, oldest)]
        return score


def _next_penalty(previous: Penalty | None, now_ms: int, why: str, durations_ms: tuple[int, int]) -> Penalty:
    """Return the penalty after one more failure. ``durations_ms`` are its initial and maximum duration."""
    # Restart the count if the last penalty expired long ago, so that a repaired peer gets the shortest penalty again.
    count = 1 if previous is None or previous.until_ms + FORGET_AFTER_MS < now_ms else previous.count + 1
    initial_ms, maximum_ms = durations_ms
    return Penalty(count, now_ms + backoff_delay(count, initial=initial_ms, maximum=maximum_ms), why)
