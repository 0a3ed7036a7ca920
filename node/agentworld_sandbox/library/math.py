"""Python's ``math`` for rule scripts: MicroPython's C functions, and Python versions of those that it lacks."""

import _expressions
from _statistics import fsum
from umath import (
    acos, acosh, asin, asinh, atan, atan2, atanh, cbrt, ceil, copysign, cos, cosh, degrees, e, erf, erfc, exp, exp2,
    expm1, fabs, factorial, floor, fmod, frexp, gamma, hypot, inf, isclose, isfinite, isinf, isnan, ldexp, lgamma, log,
    log1p, log2, log10, modf, nan, nextafter, pi, pow, radians, remainder, sin, sinh, sqrt, tan, tanh, tau, trunc,
)  # fmt: skip

_integer = _expressions.integer


def gcd(*numbers):
    result = 0
    for number in map(_integer, numbers):
        while number:
            result, number = number, result % number
    return abs(result)


def lcm(*numbers):
    result = 1
    for number in map(_integer, numbers):
        result = abs(result * number) // (gcd(result, number) or 1)
    return result


def isqrt(number):
    if _integer(number) < 0:
        raise ValueError("isqrt() argument must be nonnegative")
    root = 1 << len(bin(number)) // 2
    while root * root > number:
        root = (root + number // root) // 2
    return root


def prod(items, *, start=1):
    for item in items:
        start = start * item
    return start


def perm(n, k=None):
    n, k = _integer(n), _integer(n if k is None else k)
    if n < 0 or k < 0:
        raise ValueError("n and k must be non-negative integers")
    return prod(range(n - k + 1, n + 1)) if k <= n else 0


def comb(n, k):
    if not 0 <= _integer(k) <= _integer(n):
        return perm(n, k)  # 0, or the error for a negative argument
    k = min(k, n - k)
    return perm(n, k) // factorial(k)


def dist(p, q):
    return hypot(*[left - right for left, right in zip(p, q, strict=True)])


def sumprod(p, q):
    return sum([left * right for left, right in zip(p, q, strict=True)])


def ulp(x):
    x = fabs(x)
    if not isfinite(x):
        return x
    above = nextafter(x, inf)
    return above - x if isfinite(above) else x - nextafter(x, 0)
