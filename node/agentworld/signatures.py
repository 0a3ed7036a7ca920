"""Derive a rule's payload schema from its signature, for rules that run in CPython.

The schema is read from the source and not from the function object, so that it is the same as in a build.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agentworld.values import alone
from agentworld_core.world.modules.rule_schema import Signatures, rules_for_actions


def payload_of(function: Callable[..., Any]) -> dict[str, Any] | None:
    """Return the JSON Schema of the payload fields that a rule takes as parameters, or None if it takes none."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None or code.co_argcount + code.co_kwonlyargcount < 3:
        return None
    linecache.checkcache(code.co_filename)
    namespace = inspect.unwrap(function).__globals__
    # NativeScript sets __source__
    source = namespace.get("__source__") or "".join(linecache.getlines(code.co_filename, namespace))
    with alone:
        return _schemas_by_line(code.co_filename, source).get(code.co_firstlineno)


@functools.lru_cache(maxsize=64)
def _schemas_by_line(path: str, source: str | bytes) -> dict[int, dict[str, Any] | None]:
    """Return the payload schema of each action rule in a script, by the line of the rule's first decorator."""
    tree = ast.parse(source)
    signatures = Signatures(Path(path).name, tree)
    return {rule.decorator_list[0].lineno: signatures.payload(rule) for rule, _ in rules_for_actions(tree)}
