"""Compare the source in two modules statement by statement. Comments, docstrings and formatting do not count."""

from __future__ import annotations

import ast
import copy
import difflib
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from agentworld.embedded_source import read_files
from agentworld_core.world.modules.apply import STEP_BEAT
from agentworld_core.world.modules.generated_names import comparable_source

_BLOCKS = ("body", "orelse", "finalbody", "handlers")


class Statement(NamedTuple):
    """A statement without the blocks inside it. ``function`` is empty if it runs when its file is imported."""

    file: str
    function: str
    lines: range
    node: ast.AST
    text: str


def find_edits(code: bytes, deployed: bytes) -> list[Statement]:
    """Return the statements in functions that are edited or use an edited global name, and an edited ``start``."""
    old, edits, edited_names = _read_functions(deployed), [], set[str]()
    functions = _read_functions(code)
    for place, statements in functions.items():
        texts = [each.text for each in old.get(place, ())], [each.text for each in statements]
        for operation, _, _, first, end in difflib.SequenceMatcher(None, *texts, autojunk=False).get_opcodes():
            if operation != "equal" and (first < end or place[1]):
                # The statement after a deleted one stands for it, or else the one before.
                edits += statements[first : max(end, first + 1)] or statements[-1:]
    top_level = [each for (_, function), statements in functions.items() if not function for each in statements]
    pending = [each for each in edits if not each.function]
    for statement in pending:  # it grows by the constants that are computed from edited ones
        edited_names |= _find_assigned(statement.node)
        pending += [each for each in top_level if each not in pending and _find_used(each.node) & edited_names]
    edits += [each for statements in functions.values() for each in statements if _find_used(each.node) & edited_names]
    return [each for each in edits if each.function or _is_call_of(each.node, "start")]


def find_removed_rules(code: bytes, deployed: bytes) -> list[str]:
    """Return the kinds for which a module has fewer rules than the deployed one, and ``@view`` if it has lost that."""
    return sorted(Counter(_list_triggers(deployed)) - Counter(_list_triggers(code)))


def _list_triggers(code: bytes) -> Iterator[str]:
    for statement in (statement for statements in _read_functions(code).values() for statement in statements):
        for decorator in getattr(statement.node, "decorator_list", ()):
            if _is_call_of(decorator, "every_beat"):
                yield STEP_BEAT
            elif _is_call_of(decorator, "on") or _is_call_of(decorator, "on_event"):
                yield from (ast.unparse(kind).strip("'") for kind in decorator.args[:1])
            elif ast.unparse(decorator).rpartition(".")[2] == "view":
                yield "@view"


def count_differences(code: bytes, other: bytes) -> int:
    """Return the number of statements that only one of two modules has, apart from migrations and imports."""
    one, two = (
        Counter(
            statement.text
            for statements in _read_functions(module).values()
            if not any(_is_call_of(item, "migration") for item in getattr(statements[0].node, "decorator_list", ()))
            for statement in statements
            if not isinstance(statement.node, ast.Import | ast.ImportFrom)
        )
        for module in (code, other)
    )
    return (one - two).total() + (two - one).total()


def _read_functions(code: bytes) -> dict[tuple[str, str], list[Statement]]:
    """Return the statements of a module by file and function."""
    functions = defaultdict(list)
    for index, (name, text) in enumerate(read_files(code).values() if code else ()):
        with suppress(SyntaxError, ValueError, RecursionError):  # such a file counts as edited
            for statement in _flatten(ast.parse(comparable_source(text)), name, function="", prefix="", depth=0):
                functions[name if index else "", statement.function].append(statement)  # a script may be renamed
    return functions


def _flatten(parent: ast.AST, file: str, *, function: str, prefix: str, depth: int) -> Iterator[Statement]:
    for node in (node for block in _BLOCKS for node in getattr(parent, block, ())):
        match node:
            case ast.Expr(ast.Constant()) | ast.Global() | ast.Nonlocal() | ast.AnnAssign(value=None):
                continue  # these run no code
        header = copy.copy(node)
        vars(header).update({block: [] for block in _BLOCKS if hasattr(node, block)})
        last_line = node.body[0].lineno - 1 if hasattr(node, "body") else node.end_lineno
        lines, inner, inner_prefix = range(node.lineno, max(last_line, node.lineno) + 1), function, prefix
        if isinstance(node, ast.FunctionDef) and not function:
            inner = prefix + node.name
            lines = range(node.lineno, (node.end_lineno or node.lineno) + 1)  # any call tries the signature
        elif isinstance(node, ast.ClassDef):
            inner_prefix = f"{prefix}{node.name}."
        # With its depth, a statement that was moved into a branch counts as edited.
        yield Statement(file, inner, lines, header, f"{depth} {prefix} {ast.dump(header)}")
        yield from _flatten(node, file, function=inner, prefix=inner_prefix, depth=depth + 1)


def _find_assigned(node: ast.AST) -> set[str]:
    targets = [part for part in ast.walk(node) if isinstance(getattr(part, "ctx", None), ast.Store)]
    names = {part.id for target in targets for part in ast.walk(target) if isinstance(part, ast.Name)}
    return names | {node.name} if isinstance(node, ast.ClassDef) else names


def _find_used(node: ast.AST) -> set[str]:
    parts = [part for part in ast.walk(node) if isinstance(part, ast.Name | ast.Attribute)]
    return {part.id if isinstance(part, ast.Name) else part.attr for part in parts}


def _is_call_of(node: ast.AST, name: str) -> bool:
    call = node.value if isinstance(node, ast.Expr) else node
    return isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] == name
