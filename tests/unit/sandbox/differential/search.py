"""Run the three generators for one seed."""

from __future__ import annotations

from collections import Counter

from tests.unit.sandbox.differential import loops, order, surface
from tests.unit.sandbox.differential.differences import explain

CASES = {surface: 20_000, loops: 5_000, order: 150}
"""The cases of each generator in one seed. A case of ``order`` is slow, because it has to be built."""
_MAX_FAULTS = 10


def search_seed(seed: int) -> tuple[Counter[str], list[str]]:
    """Return how many cases are equal, listed and unlisted, and a description of the first unlisted ones."""
    counts, faults = Counter[str](), []
    for generator, count in CASES.items():
        for result in generator.generate(seed, count):
            if problem := explain(result):
                outcomes = "".join(f"\n  {name:8}{text[:300]}" for name, text in result._asdict().items())
                faults.append(f"seed {seed}: {problem}{outcomes}")
            is_equal = result.cpython == result.sandbox == result.fast
            counts["unlisted" if problem else "equal" if is_equal else "listed"] += 1
    return counts, faults[:_MAX_FAULTS]
