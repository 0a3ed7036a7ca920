"""The functions of Python's ``random`` that rules can import: uniform and normal distributions, built on ``chance``.

This file is compiled into rule modules and also runs in CPython. It uses only operations that IEEE 754 defines exactly,
and the module's own ``log`` and ``cos``, so both give the same bits. Seeded runs must give the same numbers in every
release, so the formulas and the order of their operations must never change.
"""

from __future__ import annotations

from agentworld.randomness import chance

try:
    from agentworld.emulation.floats import cos, log, sqrt, tau
    from agentworld.randomness import random as random  # noqa: PLC0414 - the rule API imports it from here
except ImportError:  # inside a module
    from umath import cos, log, sqrt, tau  # type: ignore[import-not-found,no-redef]

    def random() -> float:
        """Join 26 and 27 random bits, because MicroPython is much slower with integers above 2**30."""
        return ((chance(67108864) - 1) * 134217728.0 + (chance(134217728) - 1)) / 9007199254740992.0


def uniform(a: float, b: float) -> float:
    """Return a random float between ``a`` and ``b``. As in Python's ``random``, rounding can give exactly ``b``."""
    return a + (b - a) * random()


def randint(a: int, b: int) -> int:
    """Return a random integer from ``a`` to ``b``, both inclusive.

    Raises TypeError unless both are integers, and ValueError if ``a`` is greater than ``b``.
    """
    count = b - a + 1
    if not isinstance(count, int):
        raise TypeError("randint() takes two integers; for floats, use uniform()")
    if count < 1:
        raise ValueError("randint() takes the lower bound first, and both bounds are inclusive")
    return a + chance(count) - 1


def gauss(mu: float = 0.0, sigma: float = 1.0) -> float:
    """Return a random float from the normal distribution with the mean ``mu`` and the standard deviation ``sigma``."""
    # This is the Box-Muller transform. Its second number is dropped, because a module keeps no variable between calls.
    return mu + sigma * (sqrt(-2.0 * log(1.0 - random())) * cos(tau * random()))
