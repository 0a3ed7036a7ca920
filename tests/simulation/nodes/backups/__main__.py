"""The command line of the simulator of backups, behind `make simulate-backups`."""

from __future__ import annotations

import sys

from tests.simulation.command import main
from tests.simulation.nodes.backups.bugs import SIMULATOR

if __name__ == "__main__":
    try:
        sys.exit(main(SIMULATOR, sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
