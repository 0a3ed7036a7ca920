"""Convert the values that programs often pass as data, such as NumPy's arrays and dates, to Python's plain types.

A value is converted only if no information is lost. Any other value stays, so that the encoder rejects it. NumPy and
pandas are optional and slow to import, so their types are recognized by name.
"""

from __future__ import annotations

import datetime
import sys
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

SCALAR_TYPES = frozenset({str, int, bool, float, bytes, type(None)})


def to_builtin(value: Any) -> Any:
    """Return a value with its mappings, tuples and ranges converted, and with ``unwrap`` applied at every depth."""
    try:
        return _convert(value)
    except RecursionError:
        return value  # the encoder reports a value that is nested too deeply or contains itself


def unwrap(value: Any) -> Any:
    """Convert one value, but not necessarily its items.

    Arrays become lists, and dates and durations become ISO 8601 text. NA, NaT and masked values become None.
    """
    library, name = library_of(value), type(value).__name__
    if library == "numpy" and hasattr(value, "tolist"):
        return _unwrap_numpy(value)
    if library == "pandas" and name in ("NAType", "NaTType"):
        return None
    if (library, name) in (("pandas", "Period"), ("pandas", "Interval"), ("uuid", "UUID")):
        return str(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, datetime.timedelta):
        microseconds = (value.days * 86_400 + value.seconds) * 10**6 + value.microseconds
        return _format_duration(microseconds * 1_000 + getattr(value, "nanoseconds", 0))
    return _unwrap_decimal(value) if isinstance(value, Decimal) else value


def library_of(value: object) -> str:
    """Return the name of the top-level package that defines a value's type."""
    return type(value).__module__.partition(".")[0]


def is_whole_float(value: object) -> bool:
    """Return whether a float stands for exactly one integer. A larger one may be the result of rounding."""
    return isinstance(value, float) and value.is_integer() and abs(value) < 2**53


def fits_float(number: int | Decimal) -> bool:
    """Return whether the nearest float equals a number, or prints as that number, as it does for 19.99."""
    nearest = float(Decimal(number))
    return number in (Decimal(nearest), Decimal(repr(nearest)))


def _convert(value: Any) -> Any:
    if type(value) in SCALAR_TYPES:
        return value
    if type(value) not in (dict, list):
        value = unwrap(value)
    if isinstance(value, Mapping):
        converted = {_convert_key(key): _convert(item) for key, item in value.items()}
        return converted if len(converted) == len(value) else value  # a date and its text are different keys
    if isinstance(value, list | tuple | range):
        return [_convert(item) for item in value]
    return value


def _convert_key(key: Any) -> Any:
    return key if isinstance(key, tuple | range) else _convert(key)  # a list cannot be a key


def _unwrap_numpy(value: Any) -> Any:
    numpy, kind = sys.modules["numpy"], value.dtype.kind
    if value.ndim:
        if kind not in "mMV":  # tolist turns times in nanoseconds into bare integers, also within records
            return value.tolist()
        return list(value.A if isinstance(value, numpy.matrix) else value)
    if value.dtype.names:
        return tuple(value[name] for name in value.dtype.names)
    item = value.tolist()
    if item is None or kind == "O":
        return unwrap(item)
    if kind == "M":
        return _format_numpy_date(value[()])
    if kind == "m" and isinstance(item, int):  # months and years have no fixed length
        unit, count = numpy.datetime_data(value.dtype)
        return _format_duration(item * count) if unit == "ns" else value
    if isinstance(item, numpy.longdouble):
        return float(item) if float(item) == item or numpy.isnan(item) else item
    return unwrap(item) if kind == "m" else item


def _format_numpy_date(value: Any) -> str:
    """Return the same text as for an equal date of Python or pandas."""
    item = value.item()
    if value.dtype.name == "datetime64[ns]" and item % 1_000 == 0:
        item = value.astype("datetime64[us]").item()
    return item.isoformat() if isinstance(item, datetime.datetime) else str(value)


def _format_duration(nanoseconds: int) -> str:
    seconds, fraction = divmod(abs(nanoseconds), 10**9)
    sign, decimals = "-" if nanoseconds < 0 else "", f".{fraction:09}".rstrip("0").rstrip(".")
    return f"{sign}P{seconds // 86_400}DT{seconds // 3_600 % 24}H{seconds // 60 % 60}M{seconds % 60}{decimals}S"


def _unwrap_decimal(value: Decimal) -> object:
    if value.is_nan():
        return float("nan")
    if value.as_tuple().exponent == 0:
        return int(value)
    return float(value) if fits_float(value) else value
