"""Marks of peers: bans for wrong messages, pauses after requests without an answer, and how long answers take.

A ban counts for its subject alone, a topic or a request. An honest peer may earn one: with a message of a newer
version, or with one that a node which is epochs behind cannot check yet. Its other messages are still taken. The choice
of whom to ask looks at all marks.

The caller gives the time, in milliseconds of any clock that never goes back.
"""

from __future__ import annotations

import dataclasses

from agentworld_core.backoff import backoff_delay
from agentworld_core.dataclass import dataclass

FORGET_AFTER_MS = 600_000
PEERS_KEPT = 1024
BAN_MS = (10_000, 320_000)
PAUSE_MS = (1_000, 60_000)
"""The first and the longest: each further one is twice as long."""
LEAST_PATIENCE_MS = 250
"""Shorter delays are common on a busy machine, and a second request has its price."""


@dataclass(frozen=True, slots=True)
class Mark:
    """Failures of a peer that count together: how many, why the last one, and until when they have an effect."""

    count: int
    until_ms: int
    why: str


@dataclass(frozen=True, slots=True)
class Pace:
    """How long a peer takes to answer: smoothed mean and deviation, as TCP measures them (RFC 6298)."""

    mean_ms: int
    deviation_ms: int

    def after(self, took_ms: int) -> Pace:
        """Returns the pace with one more answer."""
        away = took_ms - self.mean_ms
        return Pace(self.mean_ms + away // 8, self.deviation_ms + (abs(away) - self.deviation_ms) // 4)


UNKNOWN_PACE = Pace(200, 200)


@dataclass(slots=True)
class PeerScore:
    """All marks of one peer; bans and paces by subject."""

    bans: dict[str, Mark] = dataclasses.field(default_factory=dict)
    pause: Mark | None = None
    paces: dict[str, Pace] = dataclasses.field(default_factory=dict)


class PeerScores:
    """The scores of all peers of a node, in bounded memory."""

    def __init__(self) -> None:
        self._peers: dict[str, PeerScore] = {}
        self.kept: frozenset[str] = frozenset()
        """Peers whose marks are the last to make room: those that have, or were refused, a connection."""

    def score(self, peer_id: str) -> PeerScore:
        """Returns what is known of a peer, an empty score for an unknown one."""
        return self._peers.get(peer_id) or PeerScore()

    def ban(self, peer_id: str, subject: str, now_ms: int, *, why: str) -> None:
        """Notes a message or an answer that no honest peer of this version sends."""
        score = self._renewed(peer_id)
        score.bans[subject] = _next_mark(score.bans.get(subject), now_ms, why, BAN_MS)

    def unanswered(self, peer_id: str, subject: str, now_ms: int, *, waited_ms: int, why: str) -> None:
        """Notes a request without an answer, or without one in the usual time, and how long it was waited for."""
        score = self._renewed(peer_id)
        score.pause = _next_mark(score.pause, now_ms, why, PAUSE_MS)
        pace = self.pace(peer_id, subject)
        if waited_ms > pace.mean_ms:
            # On a slow line this makes the patience longer, until an answer can arrive.
            score.paces[subject] = pace.after(waited_ms)

    def answered(self, peer_id: str, subject: str, *, took_ms: int) -> None:
        """Notes how long an answer took, and forgets the requests without one."""
        score = self._renewed(peer_id)
        known = None if score.pause is not None else score.paces.get(subject)
        score.paces[subject] = Pace(took_ms, took_ms // 2) if known is None else known.after(took_ms)
        score.pause = None

    def is_banned(self, peer_id: str, subject: str, now_ms: int) -> bool:
        """True while messages of this subject from the peer are to be dropped unread."""
        mark = self.score(peer_id).bans.get(subject)
        return mark is not None and mark.until_ms > now_ms

    def banned(self, now_ms: int) -> list[str]:
        """Returns the peers with a ban that has not ended."""
        return [peer_id for peer_id in self._peers if self.trouble(peer_id, now_ms)[0]]

    def trouble(self, peer_id: str, now_ms: int) -> tuple[bool, bool, int]:
        """Returns a sort key for whom to ask: banned peers last, before them paused ones, then by number of bans."""
        score = self.score(peer_id)
        fresh = [mark for mark in score.bans.values() if mark.until_ms + FORGET_AFTER_MS >= now_ms]
        paused = score.pause is not None and score.pause.until_ms > now_ms
        return any(mark.until_ms > now_ms for mark in fresh), paused, sum(mark.count for mark in fresh)

    def pace(self, peer_id: str, subject: str) -> Pace:
        """Returns how long the peer takes to answer requests of this subject."""
        return self.score(peer_id).paces.get(subject, UNKNOWN_PACE)

    def patience_ms(self, peer_id: str, subject: str) -> int:
        """Returns how long to wait for an answer before it is slower than usual."""
        pace = self.pace(peer_id, subject)
        return max(LEAST_PATIENCE_MS, pace.mean_ms + 4 * pace.deviation_ms)

    def _renewed(self, peer_id: str) -> PeerScore:
        """Returns the score of a peer as the newest one. The oldest makes room: peer ids cost a stranger nothing.

        Whoever passes messages on may invent their authors, so the marks of these push out no others.
        """
        score = self._peers.pop(peer_id) if peer_id in self._peers else PeerScore()
        self._peers[peer_id] = score
        if len(self._peers) > PEERS_KEPT:
            del self._peers[next((one for one in self._peers if one not in self.kept), next(iter(self._peers)))]
        return score


def _next_mark(known: Mark | None, now_ms: int, why: str, lengths_ms: tuple[int, int]) -> Mark:
    # Failures count together only while the last one is fresh: a peer that was mended begins with a short pause.
    count = 1 if known is None or known.until_ms + FORGET_AFTER_MS < now_ms else known.count + 1
    first, longest = lengths_ms
    return Mark(count, now_ms + backoff_delay(count, initial=first, maximum=longest), why)
