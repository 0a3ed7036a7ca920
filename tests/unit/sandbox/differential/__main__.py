"""Compare many generated cases in CPython, the sandbox and the fast mode, and print those that break the promise."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

from tests.unit.sandbox.differential.search import search_seed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=40, help="each seed has about 25,000 cases")
    parser.add_argument("--from", dest="first", type=int, default=0)
    options, totals = parser.parse_args(), Counter[str]()
    with ProcessPoolExecutor() as pool:
        for counts, faults in pool.map(search_seed, range(options.first, options.first + options.seeds)):
            totals += counts
            for fault in faults:
                print(fault, flush=True)
    print(dict(totals))
    return int(totals["unlisted"] > 0)


if __name__ == "__main__":
    sys.exit(main())
