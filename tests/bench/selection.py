"""Select some cases of a subject with an environment variable."""

from __future__ import annotations

import os
from collections.abc import Collection


def select_cases(variable: str, names: Collection[str]) -> list[str]:
    """Return the names that begin with one of the variable's comma-separated words, or all names if it is empty."""
    prefixes = tuple(word.strip() for word in os.environ.get(variable, "").split(",") if word.strip()) or ("",)
    for prefix in prefixes:
        if not any(name.startswith(prefix) for name in names):
            raise ValueError(f"{variable} has the unknown case {prefix}; choose from {', '.join(names)}")
    return [name for name in names if name.startswith(prefixes)]
