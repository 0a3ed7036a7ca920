"""Read the tables of ``World(..., rows=...)`` from mappings, data frames, arrays and graphs, as plain data."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from agentworld.values import DEEPEST
from agentworld_core.errors import InvalidField
from agentworld_util.numpy_values import SCALAR_TYPES, is_whole_float, library_of, unwrap

_Pairs = Iterable[tuple[Any, Any]]
_DATA_LIBRARIES = frozenset({"pandas", "polars", "pyarrow", "numpy", "networkx"})
"""The libraries in whose tables NaN marks an empty cell. In a plain dict, it is more likely a failed computation."""
CONVERSION_REMEDIES = {
    **dict.fromkeys(("set", "frozenset"), "pass sorted(...) of it"),
    **dict.fromkeys(("complex", "clongdouble"), "store its real and imaginary parts separately"),
    **dict.fromkeys(
        ("Decimal", "Fraction", "longdouble"), "round it with float(...), or keep all its digits with str(...)"
    ),
    **dict.fromkeys(("Series", "DataFrame"), "convert it with to_dict()"),
    "timedelta64": 'give it a unit of fixed length, as with astype("timedelta64[s]")',
    "bytearray": "pass bytes(...) of it",
}


def read_table(content: Any, field: str, *, keeps_types: bool) -> Iterator[tuple[str, Any, str]]:
    """Yield the key, the content and the place for error messages of each row. Raises InvalidField for bad data.

    With ``keeps_types``, a Counter, a defaultdict or a named tuple in a row is refused instead of made plain.
    """
    libraries = {kind.__module__.partition(".")[0] for kind in type(content).__mro__}
    has_gaps = hasattr(content, "iterrows") or not libraries.isdisjoint(_DATA_LIBRARIES)
    seen: dict[str, Any] = {}
    for given_key, given_row in _list_rows(content, field, libraries):
        key = _to_key(given_key, field)
        place = f"{field}[{unwrap(given_key)!r}]"
        if key in seen:
            remedy = f"rename {seen[key]!r} or {given_key!r}, because both become the key {key!r}"
            if "pandas" in libraries and repr(seen[key]) == repr(given_key):
                remedy = "number the rows with reset_index(), or choose unique keys with set_index(...)"
            raise InvalidField("occurs twice", field=place, remedy=remedy)
        seen[key] = given_key
        row = _to_data(given_row, place, ("row",), has_gaps=has_gaps, keeps_types=keeps_types)
        if row is None:
            remedy = "leave it out, or use an empty dict"
            if "pandas" in libraries:
                remedy = 'leave out the gaps with dropna(), or keep them with to_frame("value")'
            raise InvalidField("a row cannot be None or missing", field=place, remedy=remedy)
        yield key, row, place


def _list_rows(content: Any, field: str, libraries: set[str]) -> _Pairs:
    if hasattr(content, "iterrows"):  # read by column, because a row of pandas turns integers into floats
        return _join_columns(content.index, list(content.items()), field)
    if "networkx" in libraries and hasattr(content, "adj"):
        return _list_nodes(content, field)
    if "networkx" in libraries and type(content).__name__.endswith(("NodeDataView", "DegreeView")):
        return list(content)
    if (columns := _read_columns(content, field, libraries)) is not None:
        return _join_columns(range(len(content)), columns, field)
    if "polars" in libraries and hasattr(content, "to_list"):
        return enumerate(_read_polars(content, field))
    if library_of(content) == "numpy" and getattr(content, "ndim", 0) > 0:
        return enumerate(unwrap(content))
    if hasattr(content, "items"):
        return list(content.items())
    remedy = "pass dict(pairs), or dict(enumerate(items)) to number them"
    if "networkx" in libraries:
        remedy = "pass the graph, or graph.edges without parentheses"
    elif hasattr(content, "collect"):
        remedy = "call collect() first"
    elif isinstance(content, str) or "pathlib" in libraries:
        remedy = "read the file first, as with pandas.read_csv(path)"
    raise InvalidField(f"must be a dict from key to row, not a {type(content).__name__}", field=field, remedy=remedy)


def _read_columns(content: Any, field: str, libraries: set[str]) -> list[tuple[str, Any]] | None:
    """Return the name and the cells of each column of a table without an index, or None for any other value."""
    if "polars" in libraries and hasattr(content, "to_dicts"):
        return [(column.name, _read_polars(column, field)) for column in content]
    if "pyarrow" in libraries and hasattr(content, "column_names"):
        return [(name, content[index].to_pylist()) for index, name in enumerate(content.column_names)]
    if library_of(content) == "numpy" and getattr(content, "ndim", 0) > 0 and content.dtype.names:
        return [(name, unwrap(content[name])) for name in content.dtype.names]
    return None


def _join_columns(keys: Iterable[Any], columns: Sequence[tuple[Any, Iterable[Any]]], field: str) -> _Pairs:
    named: dict[str, Iterable[Any]] = {}
    for given_name, cells in columns:
        name = _to_key(given_name, f"{field}.columns")
        if isinstance(given_name, tuple):  # pandas fills the unused levels of a name with empty strings
            name = name.rstrip(",")
        if name in named:
            raise InvalidField(f"has two columns named {name!r}", field=field, remedy="rename or drop one of them")
        named[name] = cells
    return ((key, dict(zip(named, row, strict=True))) for key, *row in zip(keys, *named.values(), strict=True))


def _read_polars(column: Any, field: str) -> list[Any]:
    if _has_nanoseconds(column):
        message = f"the column {column.name!r} has nanoseconds, which Polars drops when it converts them"
        raise InvalidField(message, field=field, remedy="turn them into text with dt.to_string()")
    return list(column.to_list())


def _has_nanoseconds(column: Any) -> bool:
    if hasattr(column.dtype, "fields"):
        return any(map(_has_nanoseconds, column.struct.unnest()))
    if hasattr(column.dtype, "inner"):
        return any(_has_nanoseconds(cell) for cell in column.drop_nulls())
    counts_nanoseconds = getattr(column.dtype, "time_unit", "") == "ns" or str(column.dtype) == "Time"
    return counts_nanoseconds and bool((column.to_physical() % 1_000 != 0).any())


def _list_nodes(graph: Any, field: str) -> _Pairs:
    """Yield each node's attributes, with its neighbors as ``links`` and the attributes of these links as ``edges``."""
    has_edge_data = any(data for _, _, data in graph.edges(data=True))
    for node, attributes in graph.nodes.items():
        edges = list(graph.edges([node], data=True))
        added: dict[str, list[Any]] = {"links": [_to_key(other, field) for _, other, _ in edges]}
        if has_edge_data:
            added["edges"] = [data for _, _, data in edges]
        if taken := sorted(added.keys() & attributes.keys()):
            message = f"has the attribute {taken[0]!r}, which the edges of the graph would replace"
            remedy = "rename it, or pass graph.nodes for the attributes alone"
            raise InvalidField(message, field=f"{field}[{node!r}]", remedy=remedy)
        yield node, {**attributes, **added}


def _to_key(given: Any, place: str) -> str:
    key = given if type(given) in SCALAR_TYPES else unwrap(given)
    if isinstance(key, str):
        return str.__str__(key)  # str() would return the name of an enum's member instead of its value
    if isinstance(key, tuple):
        return ",".join(_to_key(part, place) for part in key)
    if isinstance(key, bool):
        return str(key)
    if isinstance(key, int) or is_whole_float(key):
        return str(int(key))
    remedy = "use strings, numbers, dates or tuples of them"
    if key is None or (isinstance(key, float) and math.isnan(key)):
        remedy = "fill in the missing key, or drop its entry"
    elif isinstance(key, float):
        if math.isfinite(key) and not key.is_integer():
            return str(key)
        remedy = "a float of this size may have been rounded, so read the keys as integers or strings"
    raise InvalidField(f"has the key {given!r:.80} of type {type(given).__name__}", field=place, remedy=remedy)


def _unwrap_exactly(value: Any, place: str, path: tuple[str | int, ...]) -> Any:
    """Like ``unwrap``, but raise InvalidField for a container that would lose its default or its field names."""
    if isinstance(value, Counter | defaultdict):
        plain, remedy = "dict", "convert it with dict()"
    elif isinstance(value, tuple) and hasattr(value, "_asdict"):
        plain, remedy = "tuple", "convert it with _asdict() or tuple()"
    else:
        return unwrap(value)
    problem = f"a value of type {type(value).__name__} would come back as a plain {plain}"
    raise InvalidField(f"{'.'.join(map(str, path))}: {problem}", field=place, remedy=remedy)


def _to_data(value: Any, place: str, path: tuple[str | int, ...], *, has_gaps: bool, keeps_types: bool) -> Any:
    """Return a part of a row as data that a rule can store. ``path`` leads to that part."""
    if len(path) > DEEPEST:
        raise InvalidField(f"may be nested {DEEPEST} deep", field=place, remedy="refer to other rows by their keys")
    sequence_type = tuple if isinstance(value, tuple) else list
    if type(value) not in SCALAR_TYPES and type(value) not in (dict, list):
        value = _unwrap_exactly(value, place, path) if keeps_types else unwrap(value)
    if value is None or isinstance(value, str | bytes):
        return value
    if isinstance(value, int):
        if -(2**63) <= value < 2**64:
            return value
        problem, remedy = "an integer must fit 64 bits", "store it as text, with str(...)"
    elif isinstance(value, float):
        if math.isfinite(value):
            return value
        if has_gaps and math.isnan(value):
            return None
        problem = f"a float must be finite, not {value}"
        remedy = "use None for a missing number" if math.isnan(value) else "replace it with a large number or None"
    elif isinstance(value, list | tuple | range):
        return sequence_type(
            _to_data(item, place, (*path, at), has_gaps=has_gaps, keeps_types=keeps_types)
            for at, item in enumerate(value)
        )
    elif isinstance(value, Mapping):
        keys = [key if type(key) is str else _to_key(key, place) for key in value]
        if len(set(keys)) == len(keys):
            items = zip(keys, value.values(), strict=True)
            return {
                key: _to_data(item, place, (*path, key), has_gaps=has_gaps, keeps_types=keeps_types)
                for key, item in items
            }
        problem, remedy = f"two keys become {Counter(keys).most_common(1)[0][0]!r}", "rename one of them"
    else:
        problem = f"a value of type {type(value).__name__} cannot be stored exactly"
        remedy = CONVERSION_REMEDIES.get(
            type(value).__name__, "convert it to numbers, strings, lists or dicts, or leave it out"
        )
    raise InvalidField(f"{'.'.join(map(str, path))}: {problem}", field=place, remedy=remedy)
