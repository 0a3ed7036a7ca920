"""The error for an operation whose result in a module cannot be computed in CPython."""

from __future__ import annotations


class NotReproducible(BaseException):
    """Fails the rule at the line of the operation.

    It derives from BaseException, because a rule that caught it with ``except Exception`` would silently differ from
    its module.
    """
