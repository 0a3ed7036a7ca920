"""The command line of the consensus simulator, behind `make simulate` and `make mutations`."""

from __future__ import annotations

import functools
import sys

from tests.simulation import command
from tests.simulation.bugs import Bug
from tests.simulation.runner import SIMULATOR, run_with, setup_of
from tests.simulation.shortcuts import install
from tests.simulation.shrink import shrink


def main(arguments: list[str]) -> int:
    """Run the command and return its exit status."""
    return command.main(SIMULATOR, arguments, shrink=shrink_one)


def shrink_one(seed: int, bug: Bug | None) -> int:
    """Shrink a failing seed's run and print its history. Return 1, or 0 if the seed does not fail."""
    smallest = shrink(functools.partial(run_with, bug, seed), setup_of(bug))
    if smallest is None:
        print(f"simulate: seed {seed} violates nothing")
        return 0
    print("\n".join(smallest.run.world.kernel.history.lines()))
    print(f"VIOLATION seed {seed}: {smallest.run.violation}")
    print(f"simulate: shrunk seed={seed} runs={smallest.tries} lines={smallest.lines_before} to {smallest.lines_after}")
    return 1


if __name__ == "__main__":
    install(setattr)
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
