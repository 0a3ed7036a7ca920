"""The oracle for stored values: random steps that rules take in a world, and that this file takes on plain objects.

Both sides run the same function ``operate``. Only the world stores its values between two steps, so every difference
comes from storing. Compare with ``repr``, because ``==`` ignores the order of a dict, and takes 1 for 1.0 and True.
"""

from __future__ import annotations

import copy
import random
from typing import Any, NamedTuple

STEPS = '''
def build(program):
    """Build a value from a flat list in postfix order, because a payload has no tuples and keeps no order."""
    stack = []
    for kind, argument in program:
        if kind == "plain" or kind == "bytes":
            stack.append(argument if kind == "plain" else bytes(argument))
            continue
        first = len(stack) - (len(argument) if kind == "dict" else argument)
        items, stack = stack[first:], stack[:first]
        stack.append(dict(zip(argument, items)) if kind == "dict" else tuple(items) if kind == "tuple" else items)
    return stack[0]


def shape(value):
    """Describe the types and the order within a value as text, which no encoding can rearrange."""
    if isinstance(value, dict):
        return "{" + ",".join([key + ":" + shape(item) for key, item in value.items()]) + "}"
    if isinstance(value, (list, tuple)):
        return type(value).__name__ + "(" + ",".join([shape(item) for item in value]) + ")"
    return type(value).__name__


def operate(root, path, name, key, program):
    target, value = root, build(program)
    for part in path:
        target = target[part]
    if name == "set":
        target[key] = value
    elif name == "append":
        target.append(value)
    elif name == "pop":
        return target.pop(key)
    elif name == "popitem":
        return target.popitem()
    elif name == "reinsert":
        target[key] = target.pop(key)
    elif name == "retype":
        target[key] = list(target[key]) if isinstance(target[key], tuple) else tuple(target[key])
    elif name == "reverse" or name == "sort":
        keys = sorted(target) if name == "sort" else list(target)[::-1]
        for each in keys:
            target[each] = target.pop(each)
    elif name == "tie":
        return max(target, key=lambda each: 0)
    elif name == "equals":
        return target[key] == value
    elif name == "contains":
        return value in target
    return None
'''
RULES = """
@on("shelf.step")
def step(state, action):
    given = action.payload
    root = boxes[given["box"]] if given["box"] else state
    before = shape(root)
    seen = operate(root, given["path"], given["name"], given["key"], given["program"])
    if not given["is_quiet"]:
        emit("shelf.changed", whole=root, seen=seen)
        return {"whole": root, "seen": seen, "before": before}


@on("shelf.put")
def put(state, action):
    boxes[action.payload["box"]] = build(action.payload["program"])


@view
def see(state, agent):
    return {"state": state, "boxes": dict(boxes), "shape": shape([state, dict(boxes)])}
"""
HEAD = 'from agentworld import emit, migration, on, on_event, rows, start, view\n\nboxes = rows("boxes")\n'
_KEYS = ("charlotte", "zoe", "al", "b", "", "10", "9", "2", "007", "-1", "é", "zoë", "日本", "🦆", "__proto__", "a/b")
_LEAVES = (None, True, False, 0, 1, -1, 2**40, 1.0, 0.5, -2.25, "", "a", "é", b"", b"\xd9\xa7\x55\x80")
_MAX_ITEMS = 40
"""A larger value only shrinks, so that it fits into a row and into a result."""
_MAX_DEPTH = 5

_steps: dict[str, Any] = {}
exec(STEPS, _steps)
shape = _steps["shape"]


class Step(NamedTuple):
    """The payload of ``shelf.step``, and the result and the event that it must have. A quiet step has neither."""

    payload: dict[str, Any]
    result: Any
    event: Any


class Model:
    """The state and the rows of the module ``shelf``, as plain objects."""

    def __init__(self, seed: int):
        self._random = random.Random(seed)
        self.state: dict[str, Any] = {"walls": [(3, 4)], "inner": self._create_value(), "9": self._create_value()}
        self.boxes: dict[str, Any] = {
            "a": {"zoe": self._create_value(), "al": (1, {"10": 1, "9": 2})},
            "b": ({"charlotte": 1, "b": [()]}, [self._create_value()]),
        }

    def write_rules(self) -> str:
        """Return a script that starts from the current state."""
        return f"{HEAD}start({self.state!r})\n\n{STEPS}\n{RULES}"

    @property
    def view(self) -> dict[str, Any]:
        return as_message({"state": self.state, "boxes": self.boxes, "shape": shape([self.state, self.boxes])})

    def take_step(self) -> Step:
        """Choose a step, and apply it to the plain objects."""
        box = self._random.choice(["", "", *self.boxes])
        root = self.boxes[box] if box else self.state
        path, target = self._random.choice(_list_containers(root, []))
        name, key = self._choose_operation(target, may_grow=_count_items(root) < _MAX_ITEMS and len(path) < _MAX_DEPTH)
        is_comparison = name in ("equals", "contains") and key is not None
        value = target[key] if is_comparison else self._create_value()
        is_quiet = name not in ("equals", "contains", "tie") and self._random.random() < 0.5
        payload = {"box": box, "path": path, "name": name, "key": key, "program": to_program(value)}
        before = shape(root)
        seen = _steps["operate"](root, path, name, key, copy.deepcopy(payload["program"]))
        if is_quiet:
            return Step({**payload, "is_quiet": True}, None, None)
        event = as_message({"whole": root, "seen": seen})
        return Step({**payload, "is_quiet": False}, {**event, "before": before}, event)

    def _choose_operation(self, target: Any, *, may_grow: bool) -> tuple[str, Any]:
        keys = list(target) if isinstance(target, dict) else list(range(len(target)))
        key = self._random.choice(keys) if keys else None
        choices: list[tuple[str, Any]] = [("equals", key)] if keys else []
        if isinstance(target, dict):
            choices += [("reverse", None), ("sort", None)]
            choices += [("set", self._random.choice(_KEYS))] * 4 if may_grow else []
            choices += [("pop", key), ("popitem", None), ("reinsert", key), ("tie", None)] if keys else []
        else:
            choices += [("contains", key)]
        if isinstance(target, list):
            choices += [("append", None)] * 2 if may_grow else []
            choices += [("pop", key)] if keys else []
        if keys and not isinstance(target, tuple) and isinstance(target[key], list | tuple):
            choices += [("retype", key)] * 2
        return self._random.choice(choices)

    def _create_value(self, depth: int = 0) -> Any:
        kind = self._random.choice([dict, dict, tuple, list, None] if depth < 2 else [None])
        if kind is None:
            return self._random.choice(_LEAVES)
        items = [self._create_value(depth + 1) for _ in range(self._random.randrange(4))]
        return dict(zip(self._random.sample(_KEYS, len(items)), items, strict=True)) if kind is dict else kind(items)


def to_program(value: Any) -> list[list[Any]]:
    """Return the list from which the rules build a value."""
    if isinstance(value, dict):
        return [*(part for item in value.values() for part in to_program(item)), ["dict", list(value)]]
    if isinstance(value, list | tuple):
        return [*(part for item in value for part in to_program(item)), [type(value).__name__, len(value)]]
    return [["bytes", list(value)] if isinstance(value, bytes) else ["plain", value]]


def as_message(value: Any) -> Any:
    """Return a copy of a value as an event, a result or a view has it: in the same order, but without tuples."""
    if isinstance(value, dict):
        return {key: as_message(item) for key, item in value.items()}
    return [as_message(item) for item in value] if isinstance(value, list | tuple) else value


def _list_containers(value: Any, path: list[Any]) -> list[tuple[list[Any], Any]]:
    if not isinstance(value, dict | list | tuple):
        return []
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return [(path, value), *(found for key, item in items for found in _list_containers(item, [*path, key]))]


def _count_items(value: Any) -> int:
    return sum(len(container) for _, container in _list_containers(value, []))
