"""A subset of Python's ``statistics`` for rule scripts: averages and spread of integers and floats.

Sums are exact and rounded once at the end, so results equal CPython's to the last digit.
"""

from math import frexp, fsum, isfinite, isqrt, ldexp


class StatisticsError(ValueError):
    pass


def mean(data):
    data = _at_least(1, data, "mean requires at least one data point")
    if not _all_finite(data):
        return sum(data)
    numbers, scale = _as_integers(data)
    return _quotient(sum(numbers), len(data) * scale, data)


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
    counts = {}
    for value in data:
        counts[value] = counts.get(value, 0) + 1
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
    return _quotient(*_variance(data, xbar, len(data) - 1), data if xbar is None else [xbar, *data])


def pvariance(data, mu=None):
    data = _at_least(1, data, "pvariance requires at least one data point")
    return _quotient(*_variance(data, mu, len(data)), data if mu is None else [mu, *data])


def stdev(data, xbar=None):
    data = _at_least(2, data, "stdev requires at least two data points")
    return _square_root(*_variance(data, xbar, len(data) - 1))


def pstdev(data, mu=None):
    data = _at_least(1, data, "pstdev requires at least one data point")
    return _square_root(*_variance(data, mu, len(data)))


def _at_least(count, data, message):
    data = list(data)
    if len(data) < count:
        raise StatisticsError(message)
    return data


def _all_integers(data):
    for value in data:
        if not isinstance(value, int):
            return False
    return True


def _all_finite(data):
    return all([isinstance(value, int) or isfinite(value) for value in data])


def _as_integers(data):
    """Return the values multiplied by a power of two that makes all of them integers, and that power."""
    if _all_integers(data):
        return data, 1
    if not _all_finite(data):
        raise ValueError("inf or nan encountered in data")
    parts = []
    for value in data:
        if isinstance(value, int):
            parts.append((int(value), 0))
        else:
            fraction, exponent = frexp(value)
            parts.append((int(ldexp(fraction, 53)), exponent - 53))
    lowest = min(0, min([exponent for _, exponent in parts]))
    return [number << exponent - lowest for number, exponent in parts], 1 << -lowest


def _variance(data, center, divisor):
    """Return a variance as an exact fraction ``(numerator, denominator)``.

    It is the sum of the squared deviations from ``center``, divided by ``divisor``. A ``center`` of None stands for the
    mean.
    """
    if center is not None:
        squares, scale = _as_integers([(value - center) * (value - center) for value in data])
        return sum(squares), scale * divisor
    numbers, scale = _as_integers(data)
    total = sum(numbers)
    numerator = len(data) * sum([number * number for number in numbers]) - total * total
    return numerator, len(data) * scale * scale * divisor


def _quotient(numerator, denominator, data):
    """Divide, and return an int if the division is exact and all data points are integers, as CPython does."""
    if numerator % denominator == 0 and _all_integers(data):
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
