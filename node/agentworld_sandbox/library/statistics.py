"""A subset of Python's ``statistics`` for rule scripts: averages and spread of integers and floats.

Sums are exact and rounded once at the end, so results equal CPython's to the last digit. The loops over all data
points are in node/interpreter/statistics.c.
"""

from _statistics import count_values, exact_sums, fsum
from math import isqrt


class StatisticsError(ValueError):
    pass


def mean(data):
    data = _at_least(1, data, "mean requires at least one data point")
    sums = exact_sums(data, False)
    if sums is None:
        return sum(data)
    total, _, scale, has_floats = sums
    return _quotient(total, len(data) * scale, has_floats)


def fmean(data, weights=None):
    data = _at_least(1, data, "fmean requires at least one data point")
    if weights is None:
        return fsum(data) / len(data)
    weights = list(weights)
    if len(weights) != len(data):
        raise StatisticsError("data and weights must be the same length")
    total = fsum(weights)
    if not total:
        raise StatisticsError("sum of weights must be non-zero")
    return fsum([value * weight for value, weight in zip(data, weights)]) / total


def median(data):
    data = sorted(_at_least(1, data, "no median for empty data"))
    middle = len(data) // 2
    return data[middle] if len(data) % 2 else (data[middle - 1] + data[middle]) / 2


def median_low(data):
    data = sorted(_at_least(1, data, "no median for empty data"))
    return data[(len(data) - 1) // 2]


def median_high(data):
    data = sorted(_at_least(1, data, "no median for empty data"))
    return data[len(data) // 2]


def multimode(data):
    counts = count_values(data)
    highest = max(counts.values(), default=0)
    return [value for value, count in counts.items() if count == highest]


def mode(data):
    return _at_least(1, multimode(data), "no mode for empty data")[0]


def quantiles(data, *, n=4, method="exclusive"):
    if n < 1:
        raise StatisticsError("n must be at least 1")
    data = sorted(_at_least(2, data, "must have at least two data points"))
    if method not in ("exclusive", "inclusive"):
        raise ValueError(f"Unknown method: {method!r}")
    cuts = []
    for index in range(1, n):
        if method == "inclusive":
            below, share = divmod(index * (len(data) - 1), n)
        else:
            below = min(max(index * (len(data) + 1) // n, 1), len(data) - 1) - 1
            share = index * (len(data) + 1) - (below + 1) * n
        cuts.append((data[below] * (n - share) + data[below + 1] * share) / n)
    return cuts


def variance(data, xbar=None):
    data = _at_least(2, data, "variance requires at least two data points")
    return _quotient(*_variance(data, xbar, len(data) - 1))


def pvariance(data, mu=None):
    data = _at_least(1, data, "pvariance requires at least one data point")
    return _quotient(*_variance(data, mu, len(data)))


def stdev(data, xbar=None):
    data = _at_least(2, data, "stdev requires at least two data points")
    return _square_root(*_variance(data, xbar, len(data) - 1)[:2])


def pstdev(data, mu=None):
    data = _at_least(1, data, "pstdev requires at least one data point")
    return _square_root(*_variance(data, mu, len(data))[:2])


def _at_least(count, data, message):
    data = list(data)
    if len(data) < count:
        raise StatisticsError(message)
    return data


def _finite_sums(data, with_squares):
    sums = exact_sums(data, with_squares)
    if sums is None:
        raise ValueError("inf or nan encountered in data")
    return sums


def _variance(data, center, divisor):
    """Return a variance as an exact fraction, and whether any input is a float: ``(numerator, denominator, bool)``.

    It is the sum of the squared deviations from ``center``, divided by ``divisor``. A ``center`` of None stands for the
    mean.
    """
    if center is not None:
        total, _, scale, has_floats = _finite_sums([(value - center) * (value - center) for value in data], False)
        return total, scale * divisor, has_floats
    total, squares, scale, has_floats = _finite_sums(data, True)
    return len(data) * squares - total * total, len(data) * scale * scale * divisor, has_floats


def _quotient(numerator, denominator, has_floats):
    """Divide, and return an int if the division is exact and all data points are integers, as CPython does."""
    if not has_floats and numerator % denominator == 0:
        return numerator // denominator
    return numerator / denominator


def _square_root(numerator, denominator):
    """Return the correctly rounded square root of a fraction."""
    # The integer root gets at least 56 bits. Setting its last bit if it is inexact (round to odd) keeps the division
    # from rounding twice.
    shift = max(0, (len(bin(denominator)) - len(bin(numerator))) // 2 + 58)
    scaled = numerator << 2 * shift
    root = isqrt(scaled // denominator)
    if root * root * denominator != scaled:
        root |= 1
    return root / (1 << shift)
