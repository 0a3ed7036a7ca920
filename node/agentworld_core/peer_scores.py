"""Peer scoring: bans for invalid messages, backoff after unanswered requests, and latency estimates.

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
PEERS_KEPT = 1024
# The initial and the maximum duration of a ban and of a backoff. The duration doubles with each repeated failure.
BAN_MS = (10_000, 320_000)
PAUSE_MS = (1_000, 60_000)
LEAST_PATIENCE_MS = 250
"""The lower bound of the adaptive timeout. Shorter delays are common on a busy machine, and a retry has a cost."""


@dataclass(frozen=True, slots=True)
class Mark:
    """A ban or backoff: the number of recent failures, the time when it ends, and the reason for the last failure."""

    count: int
    until_ms: int
    why: str


@dataclass(frozen=True, slots=True)
class Pace:
    """An estimate of a peer's response time: the smoothed mean and deviation, as in TCP (RFC 6298)."""

    mean_ms: int
    deviation_ms: int

    def after(self, took_ms: int) -> Pace:
        """Return the estimate updated with one more measured response time."""
        away = took_ms - self.mean_ms
        return Pace(self.mean_ms + away // 8, self.deviation_ms + (abs(away) - self.deviation_ms) // 4)


UNKNOWN_PACE = Pace(200, 200)


@dataclass(slots=True)
class PeerScore:
    """The record of one peer: its request backoff, and its bans and latency estimates by subject."""

    bans: dict[str, Mark] = dataclasses.field(default_factory=dict)
    pause: Mark | None = None
    paces: dict[str, Pace] = dataclasses.field(default_factory=dict)


class PeerScores:
    """The scores of a node's peers. Beyond ``MAX_SCORED_PEERS``, the least recently updated ones are evicted."""

    def __init__(self) -> None:
        self._peers: dict[str, PeerScore] = {}
        self.kept: frozenset[str] = frozenset()
        """Peers whose scores are evicted last: connected peers, and peers whose connections we refuse."""

    def score(self, peer_id: str) -> PeerScore:
        """Return the score of a peer, or an empty score if the peer is unknown."""
        return self._peers.get(peer_id) or PeerScore()

    def ban(self, peer_id: str, subject: str, now_ms: int, *, why: str) -> None:
        """Ban a peer for one subject, after a message or response that no honest peer of this version would send."""
        score = self._renewed(peer_id)
        score.bans[subject] = _next_mark(score.bans.get(subject), now_ms, why, BAN_MS)

    def unanswered(self, peer_id: str, subject: str, now_ms: int, *, waited_ms: int, why: str) -> None:
        """Back off from a peer after a request failed or timed out. ``waited_ms`` is how long the caller waited."""
        score = self._renewed(peer_id)
        score.pause = _next_mark(score.pause, now_ms, why, PAUSE_MS)
        pace = self.pace(peer_id, subject)
        if waited_ms > pace.mean_ms:
            # On a slow link, this raises the timeout until it is long enough for a response to arrive.
            score.paces[subject] = pace.after(waited_ms)

    def answered(self, peer_id: str, subject: str, *, took_ms: int) -> None:
        """Record the response time of a successful request, and end the peer's backoff.

        After a backoff, the latency estimate restarts from this measurement.
        """
        score = self._renewed(peer_id)
        known = None if score.pause is not None else score.paces.get(subject)
        score.paces[subject] = Pace(took_ms, took_ms // 2) if known is None else known.after(took_ms)
        score.pause = None

    def is_banned(self, peer_id: str, subject: str, now_ms: int) -> bool:
        """Return whether the peer is banned for this subject, so that its messages must be dropped unread."""
        mark = self.score(peer_id).bans.get(subject)
        return mark is not None and mark.until_ms > now_ms

    def banned(self, now_ms: int) -> list[str]:
        """Return the ids of the peers that have an active ban for any subject."""
        return [peer_id for peer_id in self._peers if self.trouble(peer_id, now_ms)[0]]

    def trouble(self, peer_id: str, now_ms: int) -> tuple[bool, bool, int]:
        """Return whether the peer is banned, whether it is in backoff, and its number of recent bans.

        The tuple is a sort key for choosing a peer: the best peers sort first, and banned peers last.
        """
        score = self.score(peer_id)
        fresh = [mark for mark in score.bans.values() if mark.until_ms + FORGET_AFTER_MS >= now_ms]
        paused = score.pause is not None and score.pause.until_ms > now_ms
        return any(mark.until_ms > now_ms for mark in fresh), paused, sum(mark.count for mark in fresh)

    def pace(self, peer_id: str, subject: str) -> Pace:
        """Return the peer's estimated response time for requests of this subject, or a default if it is unknown."""
        return self.score(peer_id).paces.get(subject, UNKNOWN_PACE)

    def patience_ms(self, peer_id: str, subject: str) -> int:
        """Return the adaptive timeout for a request: the time after which the peer's response is unusually late."""
        pace = self.pace(peer_id, subject)
        return max(LEAST_PATIENCE_MS, pace.mean_ms + 4 * pace.deviation_ms)

    def _renewed(self, peer_id: str) -> PeerScore:
        """Return a peer's score for updating, and mark it as the most recently used. A missing score is created.

        Peer ids are free to generate, so the table is bounded. A relaying peer can also invent message authors, so we
        evict unprotected peers first. Otherwise it could flush its own ban from the table.
        """
        score = self._peers.pop(peer_id) if peer_id in self._peers else PeerScore()
        self._peers[peer_id] = score
        if len(self._peers) > PEERS_KEPT:
            del self._peers[next((one for one in self._peers if one not in self.kept), next(iter(self._peers)))]
        return score


def _next_mark(known: Mark | None, now_ms: int, why: str, lengths_ms: tuple[int, int]) -> Mark:
    """Return the penalty after one more failure. ``durations_ms`` are its initial and maximum duration."""
    # Restart the count if the last penalty expired long ago, so that a repaired peer gets the shortest penalty again.
    count = 1 if known is None or known.until_ms + FORGET_AFTER_MS < now_ms else known.count + 1
    first, longest = lengths_ms
    return Mark(count, now_ms + backoff_delay(count, initial=first, maximum=longest), why)
