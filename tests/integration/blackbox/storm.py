"""Inject a sequence of faults under load, healing each one and waiting for recovery before the next."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from agentworld_client.errors import GatewayError, GatewayUnreachable
from tests.integration.blackbox.checker import ALLOWED_GROWTH, OVERLOAD_KINDS, longest_block_gap, recovery_seconds
from tests.integration.blackbox.history import Trouble
from tests.integration.blackbox.nemesis import Fault, Nemesis
from tests.integration.blackbox.overload import Overload
from tests.integration.blackbox.world import Running
from tests.waiting import until

LEADER_SECONDS = 2.0
SLOW_SECONDS = 5.0


@dataclass
class Storm:
    """Runs a plan of faults against a world.

    ``patience`` is the recovery timeout after each fault, and ``calm`` the delay before the next one. ``every`` is the
    minimum interval between the starts of two faults. All three are in seconds.
    """

    world: Running
    patience: float
    say: Callable[[str], None]
    calm: float = 2.0
    every: float = 0.0
    _nemesis: Nemesis = field(init=False)
    _overload: Overload = field(init=False)

    def __post_init__(self) -> None:
        self._nemesis = Nemesis(self.world.cluster)
        self._overload = Overload(self.world, timeout=self.patience, say=self.say)

    async def run(self, plan: Iterable[Sequence[Fault]], *, until_time: float) -> None:
        """Inject the faults of the plan until it is exhausted or `until_time` is reached."""
        for faults in plan:
            began = time.monotonic()
            if began >= until_time:
                return
            await self._inject_and_heal(faults)
            await asyncio.sleep(max(self.calm, began + self.every - time.monotonic()))
            self._note_exits()

    async def _inject_and_heal(self, faults: Sequence[Fault]) -> None:
        began = time.monotonic()
        # Input comes first, while the world can still accept it.
        for fault in faults:
            await self._overload.start(fault)
        injected_at = time.monotonic()
        leader = await self._leader()
        targets: dict[str, None] = {}
        for fault in faults:
            names = self._nemesis.targets(fault, leader)
            targets |= dict.fromkeys(names)
            await self._nemesis.inject(fault, names)
        if [fault.kind for fault in faults] in (["disk"], ["disks"]):
            await self._expect_disk_full(list(targets))
        await asyncio.sleep(max(0.0, injected_at + max(fault.seconds for fault in faults) - time.monotonic()))
        self._note_exits()
        await self._nemesis.heal()
        if self._overload.is_active:
            if len(faults) > 1:  # the node that governance talks to may just have been restarted
                await self.world.all_ready(seconds=self.patience)
            await self._overload.finish()
        kind = "+".join(fault.kind for fault in faults)
        trouble = Trouble(kind=kind, nodes=tuple(targets), began=began, healed=time.monotonic())
        history = self.world.history
        history.troubles.append(trouble)
        commits = await self.world.commits_again(since=trouble.healed, seconds=self.patience)
        ready = await self.world.all_ready(seconds=self.patience) is not None
        took = time.monotonic() - trouble.healed
        if took > SLOW_SECONDS and self.world.unready:
            waited = (f"{why} (until {seconds:.1f} s)" for why, seconds in self.world.unready.items())
            self.say(f"  was not ready: {'; '.join(waited)}")
        if not ready:
            history.noted.append(("UNREADY", f"{self.patience:g} s after {kind} of {', '.join(targets)}"))
        outcome = (
            f"{'commits' if commits else 'DOES NOT COMMIT'}, {'all' if ready else 'NOT ALL'} ready {took:.1f} s after"
        )
        quiet = f"longest silence {silence(self.world, trouble):.1f} s"
        if kind in OVERLOAD_KINDS:
            quiet += f", at most {longest_block_gap(history, trouble):.1f} s between blocks"
        self.say(f"{'; '.join(map(str, faults))} (leader {leader}): {quiet}, {outcome}")

    async def _leader(self) -> str:
        """Return the leader that most nodes report, or the first node if there is no timely answer."""
        with contextlib.suppress(TimeoutError, AssertionError):
            async with asyncio.timeout(LEADER_SECONDS):
                return (await self.world.cluster.leader())[0]
        return next(iter(self.world.cluster.nodes))

    async def _expect_disk_full(self, names: Sequence[str]) -> None:
        for name in names:
            try:
                await until(lambda: self._is_full(name), "it says that it is full", seconds=self.patience)  # noqa: B023
            except AssertionError:
                self.world.history.noted.append(("SILENT", name))

    async def _is_full(self, name: str) -> bool:
        machine = self.world.cluster.machines[name]
        await asyncio.to_thread(machine.fill_disk)
        status = await machine.status()
        return status is not None and status["storage"]["state"] == "full" and not await machine.is_ready()

    def _note_exits(self) -> None:
        for name, node in self.world.cluster.nodes.items():
            if not node.runs and not self._nemesis.ended(name):
                self.world.history.noted.append(("EXIT", f"{name}, see its log"))
                node.start()


async def note_accusations(world: Running) -> None:
    """Record a violation for any equivocation evidence that a node holds, since all validators are honest."""
    for name, node in world.cluster.nodes.items():
        with contextlib.suppress(GatewayError, GatewayUnreachable):
            async with node.client() as client:
                rows = (await client.status())["evidence"]
            if rows:
                world.history.noted.append(("ACCUSED", f"{name} says {rows}"))


def note_errors(world: Running) -> None:
    """Record a violation for every node log that contains a traceback."""
    for name, node in world.cluster.nodes.items():
        lines = node.log.read_text(errors="replace").splitlines()
        found = [number for number, line in enumerate(lines, 1) if "Traceback (most" in line]
        if found:
            world.history.noted.append(("TRACE", f"{name}.log, line {found[0]} and {len(found) - 1} more"))


def silence(world: Running, trouble: Trouble) -> float:
    """Return the longest gap between acknowledgments, from the fault until the first one after it was healed."""
    times = sorted(ack.ended for ack in world.history.acknowledged if ack.ended >= trouble.began)
    last = trouble.began
    longest = 0.0
    for at in times:
        longest, last = max(longest, at - last), at
        if at > trouble.healed:
            break
    return longest


def usage_table(world: Running) -> list[str]:
    """Return a table of each gateway's peak usage of each resource in every tenth of the run."""
    usage = world.history.usage
    if not usage:
        return []
    began, span = usage[0].at, usage[-1].at - usage[0].at + 1
    lines = [f"the most that gateways took in each tenth of {span / 60:.0f} minutes (memory and disk in MiB)"]
    for name, kind in itertools.product(sorted({item.node for item in usage}), ALLOWED_GROWTH):
        peaks = [0.0] * 10
        for item in usage:
            tenth = int(10 * (item.at - began) / span)
            peaks[tenth] = max(peaks[tenth], getattr(item, kind) if item.node == name else 0)
        lines.append(f"{name} {kind:<12}" + "".join(f"{value:>6.0f}" for value in peaks))
    return lines


def table(world: Running) -> list[str]:
    """Return a table with a row for each kind of fault: count, longest silence, and time from healing to a commit."""
    kinds: dict[str, list[Trouble]] = {}
    for trouble in world.history.troubles:
        kinds.setdefault(trouble.kind if "+" not in trouble.kind else "two at once", []).append(trouble)
    lines = [f"{'fault':<12} {'times':>5}  {'silence p50':>11} {'max':>6}  {'recovery p50':>12} {'max':>6}   (seconds)"]
    for kind, troubles in sorted(kinds.items()):
        quiet = [silence(world, trouble) for trouble in troubles]
        back = [recovery_seconds(world.history, trouble) or float("inf") for trouble in troubles]
        lines.append(
            f"{kind:<12} {len(troubles):>5}  {statistics.median(quiet):>11.1f} {max(quiet):>6.1f}"
            f"  {statistics.median(back):>12.1f} {max(back):>6.1f}"
        )
    return lines
