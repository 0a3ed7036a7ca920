"""Keep ``from agentworld import *`` from replacing a script's own functions with newer names of the rule API.

A script that was written before these names existed may define or import its own ``shuffle`` above the star import.
This file protects such a function in CPython. For MicroPython, ``agentworld_sandbox.rewrites`` adapts the statement.
"""

from __future__ import annotations

import sys
from typing import Any

from agentworld.missing_names import reject_name

NEWER_API_NAMES = ("choice", "gauss", "randint", "random", "sample", "sha256", "shuffle", "uniform", "view")
"""The names that the rule API gained after its first releases."""


class _PublicNames(list[str]):
    """An ``__all__`` that hides each of ``NEWER_API_NAMES`` from a star import into a module that already defines it.

    A star import reads the list by index. Other users iterate over it, and get every name.
    """

    def __getitem__(self, index: Any) -> Any:
        name = super().__getitem__(index)
        if name in NEWER_API_NAMES and name in sys._getframe(1).f_globals:  # noqa: SLF001 - the importing module
            return "on"  # the star import assigns this name anyway
        return name


def protect_own_names(api: dict[str, Any]) -> None:
    """Replace ``__all__`` in the globals of the rule API, and add its ``__getattr__``.

    Code in the rule API itself would become part of every module.
    """
    api["__getattr__"] = reject_name
    api["__all__"] = _PublicNames(api["__all__"])
