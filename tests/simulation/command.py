"""Run simulated worlds: many seeds on all cores, one seed with its history, or every planted bug."""

from __future__ import annotations

import argparse
import dataclasses
import gc
import multiprocessing
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass

from tests.help_texts import listed

PROGRESS_SECONDS = 10.0


@dataclass(frozen=True)
class Outcome:
    """The result of one seed: the violation if there was one, coverage counters, and the history as lines."""

    seed: int
    invariant: str | None
    violation: str | None
    events: int
    digest: str
    reached: Counter[str]
    lines: tuple[str, ...]


@dataclass(frozen=True)
class PlantedBug:
    """A deliberate bug. ``breaks`` names the invariants whose violation counts as detecting it."""

    name: str
    breaks: tuple[str, ...]

    @property
    def slug(self) -> str:
        """The name as it is spelled on the command line."""
        return self.name.replace(" ", "-")

    def can_show_in(self, _seed: int, /) -> bool:
        """Return False if the seed is known, without a run, not to reach the bug."""
        return True


@dataclass(frozen=True)
class Simulator:
    """The interface of a simulator for the command line.

    ``target`` is its make target. ``run`` takes a seed, a bug to plant or None, and a trace level.
    """

    target: str
    run: Callable[..., Outcome]
    bugs: Sequence[PlantedBug]
    budget: int
    """The number of seeds within which a planted bug must be found."""
    about: Mapping[str, Mapping[str, str]]
    """The tables that ``--help`` prints, by heading. Each maps a name to its description."""

    def repeat_command(self, seed: int, bug: PlantedBug | None = None) -> str:
        """Return the command that reproduces a seed's run."""
        return f"make {self.target} SEED={seed}" + (f" BUG={bug.slug}" if bug is not None else "")

    def bug(self, slug: str) -> PlantedBug | None:
        """Return the first bug whose slug starts with ``slug``, or None."""
        return next((bug for bug in self.bugs if bug.slug.startswith(slug)), None)

    def search(self, bug: PlantedBug) -> tuple[int | None, Outcome]:
        """Run seeds until the bug is detected. Return the seed count (None if undetected) and the last outcome."""
        first, *others = filter(bug.can_show_in, range(self.budget))
        outcome = self.run(first, bug)
        for seed in others:
            if outcome.invariant in bug.breaks:
                break
            outcome = self.run(seed, bug)
        return (outcome.seed + 1 if outcome.invariant in bug.breaks else None), outcome


def main(simulator: Simulator, arguments: list[str], *, shrink: Callable[..., int] | None = None) -> int:
    """Run the command. Return 0 on success, and 1 for a violation or an undetected bug."""
    parser = argparse.ArgumentParser(
        prog=f"make {simulator.target}",
        description=__doc__,
        epilog=listed(simulator.about),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, help="run this seed alone and print its history")
    parser.add_argument("--seeds", type=int, default=20, metavar="N", help="run N seeds (default: 20)")
    parser.add_argument("--from", type=int, default=0, dest="first", metavar="K", help="begin with seed K (default: 0)")
    parser.add_argument("--bug", help="plant the bug of that name (see --mutations)")
    parser.add_argument("--mutations", action="store_true", help="plant every bug and print the seeds that find it")
    parser.add_argument("--trace", type=int, default=0, metavar="LEVEL", help="1: with messages; 2: with chatter")
    if shrink is not None:
        parser.add_argument("--shrink", action="store_true", help="make the failing seed's run small")
    options = parser.parse_args(arguments)
    if options.mutations:
        return print_table(simulator)
    to_shrink = shrink is not None and options.shrink
    if options.seed is None:
        if options.bug or to_shrink or options.trace:
            parser.error("--bug, --shrink and --trace are for one seed: name it with --seed")
        return simulate_many(simulator, range(options.first, options.first + options.seeds))
    bug = simulator.bug(options.bug) if options.bug else None
    if options.bug and bug is None:
        parser.error(f"no bug is called {options.bug}; there are: {', '.join(bug.slug for bug in simulator.bugs)}")
    if shrink is not None and to_shrink:
        return shrink(options.seed, bug)
    began = time.monotonic()
    outcome = simulator.run(options.seed, bug, trace=options.trace)
    print("\n".join([*outcome.lines, f"fingerprint {outcome.digest}"]))
    if outcome.violation:
        command = simulator.repeat_command(outcome.seed, bug)
        print(f"VIOLATION seed {outcome.seed}: {outcome.violation}\n  again: {command}")
    return report(simulator, [outcome], began)


def simulate_many(simulator: Simulator, seeds: Sequence[int]) -> int:
    """Run seeds on all cores, print progress, violations and a summary, and return the exit status."""
    began = last_progress = time.monotonic()
    outcomes: list[Outcome] = []
    with _pool(simulator) as pool:
        for outcome in pool.map(_run, seeds, chunksize=max(1, min(20, len(seeds) // 20))):
            outcomes.append(outcome)
            if outcome.violation:
                message = f"VIOLATION seed {outcome.seed}: {outcome.violation}"
                print(f"{message}\n  again: {simulator.repeat_command(outcome.seed)}", flush=True)
            if time.monotonic() - last_progress > PROGRESS_SECONDS:
                last_progress = time.monotonic()
                print(f"  {len(outcomes)} of {len(seeds)} seeds, {last_progress - began:.0f} s", flush=True)
    return report(simulator, outcomes, began)


def report(simulator: Simulator, outcomes: Sequence[Outcome], began: float) -> int:
    """Print the coverage counters and a summary line, and return the exit status."""
    reached = sum((outcome.reached for outcome in outcomes), Counter[str]())
    print("reached: " + ", ".join(f"{name} {times}" for name, times in sorted(reached.items())))
    violations = sum(outcome.violation is not None for outcome in outcomes)
    events, seconds = sum(outcome.events for outcome in outcomes), time.monotonic() - began
    print(
        f"{simulator.target}: {f'violations={violations}' if violations else 'ok'} seeds={len(outcomes)} "
        f"events={events} seconds={seconds:.1f} events_per_second={events / max(seconds, 0.001):.0f}"
    )
    return 1 if violations else 0


def print_table(simulator: Simulator) -> int:
    """Search for every planted bug on all cores and print the seeds needed. Return 1 if one was missed."""
    began, missed, width = time.monotonic(), 0, max(len(bug.name) for bug in simulator.bugs)
    print(f"{'a node that':<{width}}  seeds  oracle        what it said", flush=True)
    with _pool(simulator) as pool:
        for bug, (seeds, last) in zip(simulator.bugs, pool.map(_search, range(len(simulator.bugs))), strict=True):
            missed += seeds is None
            row = f"{bug.name:<{width}}  {seeds or f'>{simulator.budget}':>5}  {last.invariant or '':<12}"
            print(f"{row}  {(last.violation or '')[:90]}", flush=True)
    verdict = f"missed={missed}" if missed else "ok"
    print(f"mutations: {verdict} bugs={len(simulator.bugs)} seconds={time.monotonic() - began:.1f}")
    return 1 if missed else 0


_worker_simulator: list[Simulator] = []
"""Holds the simulator in a worker process of the pool."""


def _pool(simulator: Simulator) -> ProcessPoolExecutor:
    # Workers must be forked: bugs contain lambdas, which cannot be pickled, and the monkeypatches must be inherited.
    context = multiprocessing.get_context("fork")
    return ProcessPoolExecutor(os.cpu_count(), context, initializer=_init_worker, initargs=(simulator,))


def _init_worker(simulator: Simulator) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent shuts the pool down
    # A world is freed as a whole. Frequent garbage collection during a run would cost a tenth of the time.
    gc.set_threshold(100_000, 50, 100)
    _worker_simulator[:] = [simulator]


def _run(seed: int) -> Outcome:
    return dataclasses.replace(_worker_simulator[0].run(seed), lines=())


def _search(number: int) -> tuple[int | None, Outcome]:
    seeds, outcome = _worker_simulator[0].search(_worker_simulator[0].bugs[number])
    return seeds, dataclasses.replace(outcome, lines=())
