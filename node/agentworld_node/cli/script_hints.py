"""What the text of a script of rules tells who tries it: an action to begin with, and whether its start has changed."""

from __future__ import annotations

import ast
from typing import Any

from agentworld_client.description import example
from agentworld_core.world.modules.rule_schema import Signatures


def example_of(source: str) -> tuple[str, dict[str, Any]] | None:
    """Returns the first kind of action that a script has a rule for, and a payload with the fields that the rule takes.

    Their values are only to be replaced. None where no rule is for an action.
    """
    lines = _lines(source)
    signatures = Signatures("", ast.Module(lines, []))
    for function in lines:
        for decorator in getattr(function, "decorator_list", ()):
            match decorator:
                case ast.Call(func=ast.Name("on"), args=[ast.Constant(str(kind))]) if "*" not in kind:
                    schema = signatures.payload(function) if isinstance(function, ast.FunctionDef) else None
                    return kind, example(schema) if schema else dict.fromkeys(_fields(function), 1)
    return None


def start_of(source: str) -> str:
    """Returns what a script says of the state that a world begins with, the same however it is written down."""
    body = _lines(source)
    calls = [line.value for line in body if isinstance(line, ast.Expr) and isinstance(line.value, ast.Call)]
    starts = [call for call in calls if isinstance(call.func, ast.Name) and call.func.id == "start"]
    names = {part.id for call in starts for part in ast.walk(call) if isinstance(part, ast.Name)}
    values = [line for line in body if isinstance(line, ast.Assign) and names.intersection(map(_name, line.targets))]
    return "\n".join(map(_written, [*values, *starts]))


def _lines(source: str) -> list[ast.stmt]:
    """Returns the statements of a script; none where it is as deep as the parser allows, so that another call fails."""
    try:
        return ast.parse(source).body
    except (RecursionError, MemoryError):
        return []


def _name(target: ast.expr) -> str:
    return target.id if isinstance(target, ast.Name) else ""


def _written(code: ast.AST) -> str:
    """Returns a text that is the same for the same code; ``ast.unparse`` fails for what is long."""
    return " ".join(
        f"{type(part).__name__}{[len(value) if isinstance(value, list) else value for value in _values(part)]}"
        for part in ast.walk(code)
    )


def _values(part: ast.AST) -> list[object]:
    return [value for _, value in ast.iter_fields(part) if not isinstance(value, ast.AST)]


def _fields(function: ast.stmt) -> list[str]:
    """Returns the fields that a function reads of ``action.payload``, in the order of the text."""
    found = []
    for part in ast.walk(function):
        match part:
            case ast.Subscript(value=ast.Attribute(attr="payload"), slice=ast.Constant(str(name))):
                found.append((part.lineno, part.col_offset, name))
            case ast.Call(func=ast.Attribute(value=ast.Attribute(attr="payload"), attr="get"), args=[first, *_]):
                if isinstance(first, ast.Constant) and isinstance(first.value, str):
                    found.append((part.lineno, part.col_offset, first.value))
    return list(dict.fromkeys(name for _, _, name in sorted(found)))
