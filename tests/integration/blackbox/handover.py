"""Measure the downtime when the leader is transferred, stopped or killed under load."""

from __future__ import annotations

import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from agentworld_client.keys import save
from agentworld_core.planning.node_config import LeaseConfig
from tests.integration.blackbox.checker import MAX_REPORTED, Violation
from tests.integration.blackbox.history import Read, Trouble
from tests.integration.blackbox.world import Running
from tests.integration.node.cluster_of_nodes import run_cli
from tests.unit.node.material import signer
from tests.waiting import until

COMMAND_SECONDS = 300.0
START_SECONDS = 300.0
STOP_SECONDS = 60.0
"""Timeout for a node to exit. Its own shutdown timeout is shorter, and a pod is killed after half of this time."""
PLANNED_GOAL_SECONDS = 2.0
CRASH_GOAL_SECONDS = 5.0
"""Downtime allowed after a crash in addition to the lease duration, since the lease has to expire first."""

Say = Callable[[str], None]


@dataclass
class Measured:
    """The measured downtimes, in seconds, of one way to replace the leader.

    ``seconds`` has fewer than ``planned`` entries if the run's time was up. ``goal`` is the limit for the 99th
    percentile.
    """

    way: str
    planned: int
    goal: float
    seconds: list[float] = field(default_factory=list)


async def run(world: Running, *, count: int, until_time: float, lease: LeaseConfig, say: Say) -> list[Measured]:
    """Replace the leader `count` times each by transfer, by SIGTERM and by SIGKILL, or until `until_time`."""
    ways = {
        "transfer": (transfer, PLANNED_GOAL_SECONDS),
        "SIGTERM": (stop, PLANNED_GOAL_SECONDS),
        "SIGKILL": (crash, lease.duration_ms / 1000 + CRASH_GOAL_SECONDS),
    }
    measured = []
    await world.flows()
    for way, (once, goal) in ways.items():
        row = Measured(way=way, planned=count, goal=goal)
        measured.append(row)
        for number in range(count):
            if time.monotonic() >= until_time:
                break
            row.seconds.append(await once(world, number, say))
    return measured


async def transfer(world: Running, number: int, say: Say) -> float:
    """Transfer the lease to another validator. Return the seconds between the last old block and the first new one.

    It runs ``agentworld leader transfer`` in a subprocess, as an administrator would. The startup time of that process
    is not counted, because blocks are still committed during it.
    """
    leader, term, height = await _leader(world)
    names = [name for name in world.cluster.nodes if name != leader]
    target, gateway = names[number % len(names)], names[(number + 1) % len(names)]
    began = time.monotonic()
    await _transfer_by_command(world, target=target, gateway=gateway)
    asked = time.monotonic() - began
    first = await _first_after(world, term, height)
    took = first.ended - last_before(world.history.follows, first, height).ended
    say(f"transfer {number}: {leader} to {target}, the command {asked:.2f} s, {took:.2f} s without a block")
    await world.flows()
    return took


async def _transfer_by_command(world: Running, *, target: str, gateway: str) -> None:
    key = world.cluster.material.folder / "gov.pem"
    if not key.exists():
        save(signer("gov"), key)
    words = ("leader", "transfer", "--to", target, "--key", str(key), "--gateway", world.cluster[gateway].url)
    code, _, err = await run_cli(*words, "--output", "json", seconds=COMMAND_SECONDS)
    if code != 0:
        raise RuntimeError(f"the transfer to {target} is refused: {err[-1000:]}")


async def stop(world: Running, number: int, say: Say) -> float:
    """Stop the leader with SIGTERM. Return the seconds until the first block of a later term.

    A violation is recorded if the process does not exit, or exits with a nonzero status.
    """
    return await _signal_and_restart(world, number, "stop", signal.SIGTERM, say)


async def crash(world: Running, number: int, say: Say) -> float:
    """Kill the leader with SIGKILL. Return the seconds until the first block of a later term."""
    return await _signal_and_restart(world, number, "crash", signal.SIGKILL, say)


async def _signal_and_restart(world: Running, number: int, kind: str, by: signal.Signals, say: Say) -> float:
    """Signal the leader and restart it. Return the seconds from the signal to the first block of a later term."""
    leader, term, height = await _leader(world)
    node = world.cluster[leader]
    began = time.monotonic()
    node.signal(by)
    took = (await _first_after(world, term, height)).ended - began
    try:
        status = await node.ended(seconds=STOP_SECONDS)
    except subprocess.TimeoutExpired:
        world.history.noted.append(("EXIT", f"{leader} does not end within {STOP_SECONDS:g} s of {by.name}"))
        await node.kill()
    else:
        if by is signal.SIGTERM and status != 0:
            world.history.noted.append(("EXIT", f"{leader} ends with status {status} after SIGTERM, see its log"))
    ended = time.monotonic()
    world.history.troubles.append(Trouble(kind=kind, nodes=(leader,), began=began, healed=ended))
    node.start()
    if await world.all_ready(seconds=START_SECONDS) is None:
        world.history.noted.append(("UNREADY", f"{START_SECONDS:g} s after the {kind} of {leader}"))
    ready = time.monotonic() - began
    times = f"{took:.2f} s to the next block, ended within {ended - began:.1f} s, all ready after {ready:.1f} s"
    say(f"{kind} {number}: {leader}, {times}")
    await world.flows()
    return took


async def _leader(world: Running) -> tuple[str, int, int]:
    """Return the current leader, its term, and the highest height that a follower has seen.

    The term is at least that of the newest block. Otherwise we might stop a former leader, or mistake an earlier
    handover for the one that we measure.
    """
    newest = max((blocks[-1] for blocks in world.history.follows.values() if blocks), key=lambda read: read.height)
    leader, term = await world.cluster.leader(over=newest.term - 1)
    return leader, term, newest.height


async def _first_after(world: Running, term: int, height: int) -> Read:
    """Wait for the first block of a later term from `height` on, and return its earliest sighting at any node."""
    follows = world.history.follows

    def look() -> Read | None:
        return next((read for read in first_seen(follows, height) if read.term > term), None)

    found: Read = await until(look, f"a block of a term over {term}")
    return found


def last_before(follows: Mapping[str, Sequence[Read]], first: Read, height: int) -> Read:
    """Return the most recently seen block that is below ``first`` and at or above ``height``."""
    return max(
        (read for read in first_seen(follows, height) if read.height < first.height), key=lambda read: read.ended
    )


def first_seen(follows: Mapping[str, Sequence[Read]], height: int) -> list[Read]:
    """Return the earliest sighting of each block from `height` on, ordered by height."""
    by_height: dict[int, Read] = {}
    for blocks in follows.values():
        for read in reversed(blocks):
            if read.height < height:
                break
            best = by_height.setdefault(read.height, read)
            if read.ended < best.ended:
                by_height[read.height] = read
    return [by_height[height] for height in sorted(by_height)]


def table(measured: Sequence[Measured]) -> list[str]:
    """Return the result table: for each way, the number of samples, the downtime, and whether the goal is met."""
    lines = [f"{'handover by':<11} {'times':>9}  {'p50':>6} {'p99':>6} {'max':>6}  goal (seconds without a block)"]
    for row in measured:
        times, goal = f"{len(row.seconds)} of {row.planned}", f"p99 <= {row.goal:.2f}"
        if row.seconds:
            figures = statistics.median(row.seconds), p99(row.seconds), max(row.seconds)
            shown = " ".join(f"{figure:>6.2f}" for figure in figures)
            reached = "reached" if p99(row.seconds) <= row.goal else "MISSED"
        else:
            shown, reached = " ".join(f"{'-':>6}" for _ in range(3)), "not measured"
        lines.append(f"{row.way:<11} {times:>9}  {shown}  {goal}: {reached}")
    return lines


def p99(seconds: Sequence[float]) -> float:
    """Return the 99th percentile. With up to 100 samples, this is the maximum."""
    ordered = sorted(seconds)
    return ordered[min(len(ordered) - 1, int(0.99 * len(ordered)))]


def verdict(violations: Sequence[Violation]) -> str:
    """Return a line with the numbers of stale, lost and duplicated writes, and of unclean exits."""
    found = {check: sum(v.check == check for v in violations) for check in ("STALE", "LOST", "DOUBLED", "EXIT")}
    # The checker caps the number of violations that it reports for each check.
    stale, lost, doubled, exits = (f"{n} or more" if n >= MAX_REPORTED else str(n) for n in found.values())
    return f"handover: stale writes accepted {stale}, lost {lost}, doubled {doubled}; ends that were not clean {exits}"
