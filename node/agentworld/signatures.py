"""What rules in this interpreter take, read from their source as a build does."""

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
    """Returns the schema of the payload that a rule takes; None where it names no fields."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None or code.co_argcount + code.co_kwonlyargcount < 3:
        return None
    linecache.checkcache(code.co_filename)
    around = inspect.unwrap(function).__globals__
    source = around.get("__source__") or "".join(linecache.getlines(code.co_filename, around))  # see NativeScript
    with alone:
        return _payloads(code.co_filename, source).get(code.co_firstlineno)


@functools.lru_cache(maxsize=64)
def _payloads(path: str, source: str | bytes) -> dict[int, dict[str, Any] | None]:
    """Returns what the rules of a script take, by the lines where they begin."""
    tree = ast.parse(source)
    signatures = Signatures(Path(path).name, tree)
    return {rule.decorator_list[0].lineno: signatures.payload(rule) for rule, _ in rules_for_actions(tree)}
