"""Scale parametrized tests: a few cases are for `make test`, more for `make test-all`, the rest for `make long`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import pytest


def few_of(cases: Iterable[Any], few: int = 1, some: int | None = None) -> list[Any]:
    """Return the cases as pytest parameters, marked by their position.

    The first ``few`` cases have no marker. Further cases, up to a total of ``some``, are marked slow, and the rest
    long. If ``some`` is None, no case is marked long.
    """

    def case(number: int, value: Any) -> Any:
        if number < few:
            return value
        return pytest.param(value, marks=pytest.mark.slow if some is None or number < some else pytest.mark.long)

    return [case(number, value) for number, value in enumerate(cases)]


def seeds(variable: str, total: int, few: int = 1, some: int | None = None) -> list[Any]:
    """Return ``total`` seeds for a randomized test, marked as by ``few_of``.

    If the environment variable is set, it gives the number of seeds instead, and none of them is marked.
    """
    override = os.environ.get(variable)
    return few_of(range(total), few, some) if override is None else list(range(int(override)))
