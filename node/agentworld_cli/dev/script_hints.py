"""Static analysis of rules scripts for the hints of ``dev``: an example action, ``print``, and the initial state."""

from __future__ import annotations

import ast
from collections.abc import Mapping
from typing import Any

from agentworld_client.description import example
from agentworld_core.world.modules.rule_schema import Signatures
from agentworld_core.world.modules.script_names import Namespace


def find_example_action(source: str, imports: Mapping[str, bytes] | None = None) -> tuple[str, dict[str, Any]] | None:
    """Return the first action kind that a script has a rule for, and a payload with placeholder values for its fields.

    Returns None if no rule handles a specific action kind.
    """
    tree = parse_script(source)
    signatures = Signatures("", tree, Namespace(tree, imports))
    for function in tree.body:
        for decorator in getattr(function, "decorator_list", ()):
            match decorator:
                case ast.Call(func=ast.Name("on"), args=[ast.Constant(str(kind))]) if "*" not in kind:
                    schema = signatures.payload(function) if isinstance(function, ast.FunctionDef) else None
                    return kind, example(schema) if schema else dict.fromkeys(_payload_fields(function), 1)
    return None


def uses_print(source: bytes) -> bool:
    """Return whether a file refers to ``print``, also under another name."""
    for node in ast.walk(parse_script(source)):
        match node:
            case ast.Name(id="print") | ast.Attribute(attr="print") | ast.alias(name="print"):
                return True
    return False


def initial_state_fingerprint(source: str) -> str:
    """Return a fingerprint of the initial state that a script declares, which ignores formatting and comments.

    It covers the top-level ``start(...)`` calls and the assignments to the names that they use.
    """
    body = parse_script(source).body
    calls = [
        statement.value
        for statement in body
        if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call)
    ]
    starts = [call for call in calls if isinstance(call.func, ast.Name) and call.func.id == "start"]
    names = {part.id for call in starts for part in ast.walk(call) if isinstance(part, ast.Name)}
    assignments = [
        statement
        for statement in body
        if isinstance(statement, ast.Assign) and names.intersection(map(_target_name, statement.targets))
    ]
    return "\n".join(map(serialize, [*assignments, *starts]))


def parse_script(source: str | bytes) -> ast.Module:
    """Return the syntax tree of a script, or an empty one if it is nested too deeply to parse.

    A script at the parser's limit can fail here even though it was parsed successfully for the build.
    """
    try:
        return ast.parse(source if isinstance(source, str) else source.decode("utf-8-sig"))
    except RecursionError, MemoryError:
        return ast.Module([], [])


def _target_name(target: ast.expr) -> str:
    return target.id if isinstance(target, ast.Name) else ""


def serialize(code: ast.AST) -> str:
    """Serialize a syntax tree so that equal code gives equal text.

    ``ast.unparse`` would fail on very long expressions.
    """
    return " ".join(
        f"{type(part).__name__}{[len(value) if isinstance(value, list) else value for value in _non_node_fields(part)]}"
        for part in ast.walk(code)
    )


def _non_node_fields(part: ast.AST) -> list[object]:
    return [value for _, value in ast.iter_fields(part) if not isinstance(value, ast.AST)]


def _payload_fields(function: ast.stmt) -> list[str]:
    """Return the names of the ``action.payload`` fields that a function reads, in source order."""
    accesses = []
    for part in ast.walk(function):
        match part:
            case ast.Subscript(value=ast.Attribute(attr="payload"), slice=ast.Constant(str(name))):
                accesses.append((part.lineno, part.col_offset, name))
            case ast.Call(func=ast.Attribute(value=ast.Attribute(attr="payload"), attr="get"), args=[first, *_]):
                if isinstance(first, ast.Constant) and isinstance(first.value, str):
                    accesses.append((part.lineno, part.col_offset, first.value))
    return list(dict.fromkeys(name for _, _, name in sorted(accesses)))
