"""Run the world of one seed, optionally with a planted bug."""

from __future__ import annotations

import os
import traceback
from collections import Counter
from dataclasses import dataclass

import pytest

from tests.simulation.bugs import BUGS, Bug
from tests.simulation.command import Outcome, Simulator
from tests.simulation.kernel import Violation
from tests.simulation.oracles import ORACLES
from tests.simulation.scenario import FAULTS, LIES
from tests.simulation.world import Setup, World

SEEDS_PER_REPEAT = 100


@dataclass(frozen=True)
class Run:
    """A finished world, and its violation if there was one."""

    world: World
    violation: Violation | None


def run_seed(seed: int, setup: Setup | None = None) -> Run:
    """Run one world. An uncaught exception is returned as a violation of ERROR."""
    world = World(seed, setup)
    try:
        world.run()
    except Violation as raised:
        violation = raised
    except Exception as error:  # noqa: BLE001 - any exception from production code would have crashed a node
        place = traceback.extract_tb(error.__traceback__)[-1]
        message = f"{type(error).__name__} at {os.path.basename(place.filename)}:{place.lineno}: {error}"
        violation = Violation("ERROR", message)
        violation.__cause__ = error
    else:
        return Run(world, None)
    world.kernel.note("world", "VIOLATION", str(violation))
    return Run(world, violation)


def setup_of(bug: Bug | None, *, history: bool = False) -> Setup:
    """Return the setup that a planted bug needs, or the default setup for None."""
    return Setup(history=history) if bug is None else Setup(bug.node_class, bug.where, history)


def run_with(bug: Bug | None, seed: int, setup: Setup | None = None) -> Run:
    """Run a seed with the bug planted, if there is one, and undo its patches afterwards."""
    with pytest.MonkeyPatch.context() as patch:
        if bug is not None:
            bug.patch(patch)
        return run_seed(seed, setup or setup_of(bug))


def simulate(seed: int, bug: Bug | None = None, *, trace: int = 0) -> Outcome:
    """Run a seed for the command line. Every hundredth seed runs twice, to check determinism."""
    run = run_with(bug, seed, setup_of(bug, history=trace > 0))
    kernel, violation = run.world.kernel, run.violation
    is_repeated = seed % SEEDS_PER_REPEAT == 0 and not (trace or bug or violation)
    if is_repeated and run_seed(seed).world.kernel.digest != kernel.digest:
        violation = Violation("SAME", "running it again gives another history")
    return Outcome(
        seed=seed,
        invariant=None if violation is None else violation.invariant,
        violation=None if violation is None else str(violation),
        events=kernel.events,
        digest=kernel.digest,
        reached=Counter(kernel.reached),
        lines=tuple(kernel.history.lines(chatter=trace > 1)),
    )


SIMULATOR = Simulator(
    "simulate",
    simulate,
    BUGS,
    budget=250,
    about={"faults": FAULTS, "lies of malicious validators": LIES, "oracles": ORACLES},
)
