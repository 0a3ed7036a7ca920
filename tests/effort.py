"""How many cases a sweep has: few in ``make test``, some in ``make test-all``, all in ``make long``."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import pytest


def few_of(cases: Iterable[Any], few: int = 1, some: int | None = None) -> list[Any]:
    """Returns the cases to parametrize a test with.

    Those beyond the first few are marked as slow, and those beyond the first ``some`` as long; None is all of them.
    """

    def case(number: int, value: Any) -> Any:
        if number < few:
            return value
        return pytest.param(value, marks=pytest.mark.slow if some is None or number < some else pytest.mark.long)

    return [case(number, value) for number, value in enumerate(cases)]


def seeds(variable: str, total: int, few: int = 1, some: int | None = None) -> list[Any]:
    """Returns the seeds of a random test, as many as the environment variable says if it is set."""
    given = os.environ.get(variable)
    return few_of(range(total), few, some) if given is None else list(range(int(given)))
