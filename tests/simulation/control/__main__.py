"""The command line of the control plane's simulator, behind `make simulate-control`."""

from __future__ import annotations

import sys

from tests.simulation.command import main
from tests.simulation.control.bugs import SIMULATOR
from tests.simulation.control.runner import Bug, shrink


def print_smallest(seed: int, bug: Bug | None) -> int:
    steps, outcome = shrink(seed, bug)
    if outcome.violation is None:
        print(f"seed {seed} violates nothing, so there is nothing to shrink")
        return 0
    print("\n".join([*outcome.lines, f"VIOLATION seed {seed}: {outcome.violation}", f"  steps: {steps}"]))
    return 1


if __name__ == "__main__":
    try:
        sys.exit(main(SIMULATOR, sys.argv[1:], shrink=print_smallest))
    except KeyboardInterrupt:
        sys.exit(130)
