"""Summarize how the states of two worlds differ, with statistics and a few example rows.

The state is divided into parts: the active modules, the agents, the objects, the resources, the state of each module,
and each table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from agentworld_client.audit.history import chain_at
from agentworld_client.events import module_state
from agentworld_client.formats.json_format import stored_document
from agentworld_client.formats.key_order import ORDER_FIELD, find_reordering
from agentworld_client.source import WorldSource
from agentworld_core.codec import decode_value, encode_ordered
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.tree import Tree

MAX_PARTS = 50
MAX_NUMERIC_FIELDS = 20
"""The maximum number of numeric fields that are summarized per part. A row may have a field for every agent."""

_PART_NAME_SEGMENTS = {b"active": 1, b"agent": 1, b"object": 1, b"resource": 1, b"modstate": 2, b"row": 3}
"""The key prefixes that are compared, and how many key segments form a part's name. Other keys are bookkeeping."""
_ABSENT: Any = object()


async def compare_states(
    one: WorldSource,
    other: WorldSource,
    *,
    up_to: int | None = None,
    most: int,
    progress: Callable[[int, int], None] = lambda _done, _goal: None,
) -> dict[str, Any]:
    """Rebuild the states of two worlds, and return a JSON summary of their differences.

    The states are those after height ``up_to``, or else after each world's latest block. ``most`` limits the
    differences listed per part. Raises VerificationFailed for invalid data, and NotAvailable if a source ends earlier.
    """
    chains = [await chain_at(source, await source.genesis(), up_to, progress=progress) for source in (one, other)]
    return {
        "heights": [chain.height for chain in chains],
        "state_roots": [chain.state_root for chain in chains],
        **differing_parts(chains[0].tree, chains[1].tree, most=most),
    }


def differing_parts(one: Tree, other: Tree, *, most: int) -> dict[str, Any]:
    """Return a JSON summary of the ``parts`` in which two states differ, such as the agents or one table.

    Each part lists its first ``most`` differences. The number of parts is limited, and ``more_keys`` counts the
    differing keys in the omitted parts. Pairs of values have ``one`` first and ``other`` second.
    """
    parts: dict[bytes, dict[str, Any]] = {}
    omitted_keys = 0
    for key, first, second in other.changes(one):
        segments = key.split(b"/")
        if segments[0] not in _PART_NAME_SEGMENTS:
            continue
        if segments[0] == b"agent" and _visible_value(key, first) == _visible_value(key, second):
            continue
        name = b"/".join(segments[: _PART_NAME_SEGMENTS[segments[0]]])
        if name not in parts and len(parts) == MAX_PARTS:
            omitted_keys += 1
            continue
        part = parts.setdefault(name, {"part": name.decode(), "differing": 0, "differences": [], "more": False})
        part["differing"] += 1
        row = key[len(name) + 1 :].decode()
        if part["more"]:
            continue
        for path, *pair in _differences(_visible_value(key, first), _visible_value(key, second), ()):
            if len(part["differences"]) == most:
                part["more"] = True
                break
            sides = {
                side: stored_document(value)
                for side, value in zip(("one", "other"), pair, strict=True)
                if value is not _ABSENT
            }
            part["differences"].append({"key": row, "path": list(path), **sides})
    for name, part in parts.items():
        if not name.startswith(b"modstate/"):
            part.update(_statistics(name + b"/", (one, other)))
    return {"parts": list(parts.values()), "more_keys": omitted_keys}


def _visible_value(key: bytes, data: bytes | None) -> Any:
    """Decode a state value, and keep only the fields that a comparison shows, such as an agent's position.

    Returns the sentinel ``_ABSENT`` for a missing key, and for an agent that a tool has registered with a governance
    key.
    """
    if data is None:
        return _ABSENT
    if key.startswith(b"modstate/"):
        return module_state(ModuleStateRecord.decode(data).state)
    value: Any = decode_value(data)
    if key.startswith(b"agent/"):
        return _ABSENT if "helper" in value else {"position": value["position"]}
    if key.startswith(b"object/"):
        return {"owner": value["owner"], "data": value["data"]}
    return {key.rpartition(b"/")[2].decode(): value["amount"]} if key.startswith(b"resource/") else value


def _differences(one: Any, other: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any, Any]]:
    """Yield each path at which two values differ, with both values. Plain fields come before nested maps."""
    if isinstance(one, dict) and isinstance(other, dict):
        for name in sorted(one | other, key=lambda name: isinstance(one.get(name, other.get(name)), dict)):
            yield from _differences(one.get(name, _ABSENT), other.get(name, _ABSENT), (*path, name))
        if orders := find_reordering(one, other):
            yield (*path, ORDER_FIELD), *orders
    elif one is _ABSENT or other is _ABSENT or encode_ordered(one) != encode_ordered(other):  # 1 == True in Python
        yield path, one, other


def _statistics(prefix: bytes, trees: tuple[Tree, Tree]) -> dict[str, Any]:
    """Return the entry counts under a key prefix in both states, and statistics of the numeric fields that differ.

    The statistics are the count, sum, minimum and maximum.
    """
    counts, fields = [0, 0], dict[tuple[str, ...], list[Any]]()

    def add_numbers(value: Any, path: tuple[str, ...], side: int) -> None:
        if type(value) is dict:
            for name in sorted(value, key=lambda name: type(value[name]) is dict):
                add_numbers(value[name], (*path, name), side)
        elif type(value) in (int, float) and (path in fields or len(fields) < MAX_NUMERIC_FIELDS):
            pair = fields.setdefault(path, [None, None])
            count, total, smallest, largest = pair[side] or (0, 0, value, value)
            pair[side] = count + 1, total + value, min(smallest, value), max(largest, value)

    for side, tree in enumerate(trees):
        for key, data in tree.items(prefix):
            value = _visible_value(key, data)
            add_numbers(value, (), side)
            if value is not _ABSENT:
                counts[side] += 1
    names = "count", "sum", "least", "most"
    numbers = [
        {
            "path": list(path),
            "values": [statistics and dict(zip(names, statistics, strict=True)) for statistics in pair],
        }
        for path, pair in sorted(fields.items())
        if pair[0] != pair[1]
    ]
    return {"counts": counts, "numbers": numbers}
