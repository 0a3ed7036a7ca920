"""Redelivery of dead letters: when the next run is due, which letters it takes, and adaptive tuning of its size.

A dead letter has either exhausted its retries or was evicted from a full queue. Each run takes letters of both kinds,
so that neither kind starves.

A record holds the time of a node's last run and which kind goes first in the next one. The node stores the record, and
the World's status has a copy. If they differ, the later one wins, so that a lost, edited or restored status cannot
cause a burst of runs.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TypeVar

from agentworld_core.alerts.delivery import Counters
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.delivery_spec import RedeliverySpec

_T = TypeVar("_T")


@dataclass(frozen=True, kw_only=True)
class RedeliveryRecord:
    """The redelivery state of one node.

    ``last_ms`` is the time of its last run, or 0 if there was none. ``prefer_capacity_evicted`` makes the next run
    start with an evicted letter. ``term`` is the highest term of the replay lease that the node has seen.
    """

    last_ms: int = 0
    prefer_capacity_evicted: bool = False
    term: int = 0


@dataclass(frozen=True, kw_only=True)
class RedeliveryPolicy:
    """The limits of a redelivery run.

    A run takes at most ``max_per_run`` letters. After ``max_streak`` consecutive letters that exhausted their retries,
    it takes one that was evicted from a full queue.
    """

    max_per_run: int
    max_streak: int


def later(first: RedeliveryRecord, second: RedeliveryRecord, *, now_ms: int) -> RedeliveryRecord:
    """Return the record with the more recent run.

    A record dated in the future comes from a wrong clock. It is ignored so that it cannot block redelivery, and if both
    are, the result is an empty record.
    """
    known = [record for record in (first, second) if record.last_ms <= now_ms]
    return max(known, key=lambda record: record.last_ms, default=RedeliveryRecord())


def next_run_ms(record: RedeliveryRecord, spec: RedeliverySpec, *, dead: int) -> int | None:
    """Return the time when the next redelivery run is due, or None if runs are suspended or ``dead`` is 0.

    ``dead`` is the current number of dead letters.
    """
    return None if spec.suspend or not dead else record.last_ms + spec.interval_ms


def fair_choice(
    policy: RedeliveryPolicy, retry_limit: Sequence[_T], capacity: Sequence[_T], *, prefer_capacity_evicted: bool
) -> tuple[list[_T], bool]:
    """Choose the dead letters for one redelivery run, interleaving the two kinds so that neither starves.

    ``retry_limit`` holds the letters that exhausted their retries, and ``capacity`` those evicted from a full queue.
    Both must be sorted, and should have one letter more than a run takes if there are that many, so that we can tell
    whether any remain.

    Returns the chosen letters in order, and whether the next run should start with an evicted letter.
    """
    taken: list[_T] = []
    first, second = list(reversed(retry_limit)), list(reversed(capacity))
    streak, prefer, evicted_taken = 0, prefer_capacity_evicted, False
    while len(taken) < policy.max_per_run and (first or second):
        # Take an evicted letter if the last run owed it a turn, if no others are left, or after a streak of others.
        if second and (prefer or not first or streak >= policy.max_streak):
            taken.append(second.pop())
            streak, prefer, evicted_taken = 0, False, True
        else:
            taken.append(first.pop())
            streak += 1
    # If this run took no letters, the preference carries over to the next run.
    return taken, (bool(second) and not evicted_taken) if taken else prefer


# Adaptive tuning. The policy follows the backlog and the failure rate in small steps. If many deliveries fail, it
# reverts to the last policy that worked.

COOLDOWN_MS = 30_000
RUN_STEP, STREAK_STEP = 16, 1


@dataclass(frozen=True, kw_only=True)
class Advice:
    """The state of the adaptive tuning of the redelivery policy.

    ``active`` is the policy in use, and ``stable`` the last one that worked well. ``seen`` holds the counters at the
    previous evaluation. ``changed_ms`` and ``decision`` are the time and the explanation of the last change.
    """

    active: RedeliveryPolicy
    stable: RedeliveryPolicy
    seen: Counters = dataclasses.field(default_factory=Counters)
    changed_ms: int = 0
    decision: str = ""


def advise(before: Advice, now: Counters, *, limit: int, now_ms: int) -> Advice:
    """Adapt the redelivery policy to the backlog and to the delivery results since the previous evaluation.

    The policy changes at most once per ``COOLDOWN_MS``. ``limit`` caps the number of letters per run.
    """
    seen, size, streak = before.seen, before.active.max_per_run, before.active.max_streak
    attempted, failed, died = now.attempted - seen.attempted, now.failed - seen.failed, now.died - seen.died
    failing, dying = (part * 1000 // attempted if attempted else 0 for part in (failed, died))  # per mille
    backlog, healthy = now.waiting + now.dead, attempted >= 4 and not failed and not died
    stable = before.active if healthy and backlog <= size else before.stable
    before = dataclasses.replace(before, stable=stable, seen=now)
    if 0 <= now_ms - before.changed_ms < COOLDOWN_MS:
        return before
    if attempted >= 8 and (failing >= 450 or dying >= 300):
        # 1. Many deliveries fail, so revert to the last policy that worked.
        wanted, why = stable, f"{failed} of {attempted} attempts failed"
    else:
        # 2. Grow the runs while the backlog is large, and shrink them when it is small and deliveries succeed.
        if backlog > 2 * size or now.retry_limit_exceeded > size:
            size += min(max(size, 2) // 2, RUN_STEP)
        elif healthy and not now.waiting and backlog <= max(size // 2, 1):
            size -= 1
        # 3. Take evicted letters more often while many letters die, and less often while they are a small minority.
        if now.capacity_evicted and dying >= 250:
            streak -= STREAK_STEP
        elif 0 < 2 * now.capacity_evicted < now.retry_limit_exceeded and failing <= 350:
            streak += STREAK_STEP
        wanted = RedeliveryPolicy(max_per_run=min(max(size, 1), limit), max_streak=max(streak, 1))
        why = f"{backlog} alerts and letters wait"
    if wanted == before.active:
        return before
    says = f"{wanted.max_per_run} a run, streak {wanted.max_streak}: {why}"
    return dataclasses.replace(before, active=wanted, changed_ms=now_ms, decision=says)
