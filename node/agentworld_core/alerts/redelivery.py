"""Redelivery of dead letters (undelivered alerts): when to resend them, which ones, and how many.

A node resends its dead letters in periodic *runs*. A dead letter has either exhausted its retries or was evicted from a
full queue. Each run takes letters of both kinds, so that neither kind starves.

A record holds the time of a node's last run and which kind goes first in the next one. The node stores the record, and
the World's status has a copy. If they differ, the later one wins, so that a lost, edited or restored status cannot
cause a burst of runs.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from agentworld_core.alerts.delivery import Counters
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.delivery_spec import RedeliverySpec


@dataclass(frozen=True, kw_only=True)
class RedeliveryRecord:
    """The state of a node's periodic runs that resend undelivered alerts (dead letters).

    ``last_ms`` is the time of the last run, or 0 if there was none. ``prefer_capacity_evicted`` makes the next run
    start with a letter that was evicted from a full queue. ``term`` is the highest known term of the replay lease,
    whose holder triggers the runs.
    """

    last_ms: int = 0
    prefer_capacity_evicted: bool = False
    term: int = 0


@dataclass(frozen=True, kw_only=True)
class RedeliveryPolicy:
    """The limits of one run that resends undelivered alerts (dead letters).

    A run takes at most ``max_per_run`` letters. After ``max_streak`` consecutive letters that exhausted their retries,
    it takes one that was evicted from a full queue.
    """

    max_per_run: int
    max_streak: int


def latest_record(first: RedeliveryRecord, second: RedeliveryRecord, *, now_ms: int) -> RedeliveryRecord:
    """Return whichever of two redelivery records shows the more recent run.

    A record dated in the future comes from a wrong clock, and is ignored so that it cannot block redelivery. If both
    records are ignored, the result is an empty record.
    """
    plausible = [record for record in (first, second) if record.last_ms <= now_ms]
    return max(plausible, key=lambda record: record.last_ms, default=RedeliveryRecord())


def next_run_ms(record: RedeliveryRecord, spec: RedeliverySpec, *, dead: int) -> int | None:
    """Return the time when the next redelivery run is due, or None if runs are suspended or ``dead`` is 0.

    ``dead`` is the current number of dead letters.
    """
    return None if spec.suspend or not dead else record.last_ms + spec.interval_ms


def choose_letters[T](
    policy: RedeliveryPolicy, retry_limit: Sequence[T], capacity: Sequence[T], *, prefer_capacity_evicted: bool
) -> tuple[list[T], bool]:
    """Choose the dead letters for one redelivery run, interleaving the two kinds so that neither starves.

    ``retry_limit`` holds the letters that exhausted their retries, and ``capacity`` those evicted from a full queue.
    Both must be sorted, and should have one letter more than a run takes if there are that many, so that we can tell
    whether any remain.

    Returns the chosen letters in order, and whether the next run should start with an evicted letter.
    """
    chosen: list[T] = []
    exhausted, evicted = list(reversed(retry_limit)), list(reversed(capacity))
    streak = 0
    prefer_evicted = prefer_capacity_evicted
    evicted_taken = False
    while len(chosen) < policy.max_per_run and (exhausted or evicted):
        # Take an evicted letter if the last run owed it a turn, if no others are left, or after a streak of others.
        if evicted and (prefer_evicted or not exhausted or streak >= policy.max_streak):
            chosen.append(evicted.pop())
            streak = 0
            prefer_evicted = False
            evicted_taken = True
        else:
            chosen.append(exhausted.pop())
            streak += 1
    if not chosen:
        # This run took no letters, so the preference carries over to the next run.
        return chosen, prefer_evicted
    return chosen, bool(evicted) and not evicted_taken


# Adaptive tuning. The policy follows the backlog and the failure rate in small steps. If many deliveries fail, it
# reverts to the last policy that worked.

COOLDOWN_MS = 30_000
RUN_STEP, STREAK_STEP = 16, 1


@dataclass(frozen=True, kw_only=True)
class Advice:
    """The state of the automatic tuning that adjusts how many undelivered alerts a redelivery run resends.

    ``active`` is the policy in use, and ``stable`` the last one that worked well. ``seen`` holds the delivery counters
    at the previous evaluation. ``changed_ms`` and ``decision`` are the time and the explanation of the last change.
    """

    active: RedeliveryPolicy
    stable: RedeliveryPolicy
    seen: Counters = dataclasses.field(default_factory=Counters)
    changed_ms: int = 0
    decision: str = ""


def advise(advice: Advice, counters: Counters, *, limit: int, now_ms: int) -> Advice:
    """Tune the policy for resending undelivered alerts, and return the new tuning state.

    Runs grow while the backlog is large, and shrink while it is small and deliveries succeed. If many deliveries have
    failed since the previous call, the last policy that worked is restored. The policy changes at most once per
    ``COOLDOWN_MS``. ``limit`` caps the number of alerts per run.
    """
    seen, run_size, streak = advice.seen, advice.active.max_per_run, advice.active.max_streak
    attempted = counters.attempted - seen.attempted
    failed = counters.failed - seen.failed
    died = counters.died - seen.died
    # Both rates are per thousand attempts.
    failure_rate = failed * 1000 // attempted if attempted else 0
    death_rate = died * 1000 // attempted if attempted else 0
    backlog = counters.waiting + counters.dead
    healthy = attempted >= 4 and not failed and not died
    stable = advice.active if healthy and backlog <= run_size else advice.stable
    advice = dataclasses.replace(advice, stable=stable, seen=counters)
    if 0 <= now_ms - advice.changed_ms < COOLDOWN_MS:
        return advice
    if attempted >= 8 and (failure_rate >= 450 or death_rate >= 300):
        # 1. Many deliveries fail, so revert to the last policy that worked.
        policy, reason = stable, f"{failed} of {attempted} attempts failed"
    else:
        # 2. Grow the runs while the backlog is large, and shrink them when it is small and deliveries succeed.
        if backlog > 2 * run_size or counters.retry_limit_exceeded > run_size:
            run_size += min(max(run_size, 2) // 2, RUN_STEP)
        elif healthy and not counters.waiting and backlog <= max(run_size // 2, 1):
            run_size -= 1
        # 3. Take evicted letters more often while many letters die, and less often while they are a small minority.
        if counters.capacity_evicted and death_rate >= 250:
            streak -= STREAK_STEP
        elif 0 < 2 * counters.capacity_evicted < counters.retry_limit_exceeded and failure_rate <= 350:
            streak += STREAK_STEP
        policy = RedeliveryPolicy(max_per_run=min(max(run_size, 1), limit), max_streak=max(streak, 1))
        reason = f"{backlog} alerts and dead letters are pending"
    if policy == advice.active:
        return advice
    decision = f"{policy.max_per_run} per run, maximum streak {policy.max_streak}: {reason}"
    return dataclasses.replace(advice, active=policy, changed_ms=now_ms, decision=decision)
