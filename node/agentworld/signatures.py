"""Derive a rule's payload schema from its signature, for rules that run in CPython.

The schema is read from the source and not from the function object, so that it is the same as in a build.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from agentworld.values import alone
from agentworld_client.scripts.local_imports import read_local_imports
from agentworld_core.world.modules.rule_schema import Signatures, rules_for_actions
from agentworld_core.world.modules.script_names import Namespace, file_of


def payload_of(function: Callable[..., Any]) -> dict[str, Any] | None:
    """Return the JSON Schema of the payload fields that a rule takes as parameters, or None if it takes none."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None or code.co_argcount + code.co_kwonlyargcount < 3:
        return None
    linecache.checkcache(code.co_filename)
    namespace = inspect.unwrap(function).__globals__
    # NativeScript sets __source__ and __imports__
    source = namespace.get("__source__") or "".join(linecache.getlines(code.co_filename, namespace)).encode()
    directory, key = locate_file(Path(code.co_filename), namespace)
    with alone:
        imports = namespace.get("__imports__")
        if imports is None:
            imports = read_local_imports(directory / "script.py", source, key=key)
        return _schemas_by_line(key, source, tuple(imports.items())).get(code.co_firstlineno)


def locate_file(path: Path, variables: Mapping[str, Any]) -> tuple[Path, str]:
    """Return the directory from which a file with these global variables was imported, and its key there."""
    package = variables.get("__package__")
    parts = package.split(".") if package else []
    if len(parts) >= len(path.parents):
        parts = []
    return path.parents[len(parts)], ".".join([*parts, path.stem])


@functools.lru_cache(maxsize=64)
def _schemas_by_line(
    key: str, source: bytes, imports: tuple[tuple[str, bytes], ...]
) -> dict[int, dict[str, Any] | None]:
    """Return the payload schema of each action rule in a file, by the line of the rule's first decorator."""
    tree = ast.parse(source)
    signatures = Signatures(file_of(key), tree, Namespace(tree, dict(imports), key=key))
    return {rule.decorator_list[0].lineno: signatures.payload(rule) for rule, _ in rules_for_actions(tree)}
