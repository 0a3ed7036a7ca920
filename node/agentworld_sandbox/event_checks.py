"""Build-time checks of the event kinds that a script spells out: as a string, a constant or an f-string."""

from __future__ import annotations

import ast
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from agentworld_core.ids import KIND_LENGTH, is_kind
from agentworld_core.world.modules.documents import kind_matches
from agentworld_core.world.modules.output import is_kernel_kind
from agentworld_core.world.modules.signatures import refused

_KIND_SYNTAX = (
    f"use up to four lower-case words with dots and {KIND_LENGTH} characters, such as lake.fish_caught; each word "
    "starts with a letter, and the first has no underscore"
)


def check_emits(name: str, tree: ast.Module) -> None:
    """Raise InvalidField for an ``emit`` whose kind a world would reject each time that the line runs."""
    for call, kind in _calls(tree, "emit"):
        shown = ast.unparse(call.args[0]) if isinstance(call.args[0], ast.JoinedStr) else repr(kind)
        if not is_kind(kind):
            raise refused(name, call.lineno, f"{shown} is not a valid event kind", _KIND_SYNTAX)
        if is_kernel_kind(kind):
            word = kind.partition(".")[0]
            problem = f"rules cannot emit {shown}, because kinds that start with {word} belong to the kernel"
            raise refused(name, call.lineno, problem, "start the kind with another word, such as the script's name")


def warn_of_own_events(trees: Mapping[str, ast.Module]) -> None:
    """Warn about each ``@on_event`` for a kind that the script emits. ``trees`` has its files by name.

    This is not an error, because other modules may emit the same kind, and the rule does receive those events.
    """
    emitted = [
        kind
        for tree in trees.values()
        for call, kind in _calls(tree, "emit")
        if not isinstance(call.args[0], ast.JoinedStr)
    ]
    for name, tree in trees.items():
        for call, pattern in _calls(tree, "on_event"):
            if pattern == "*" or any(keyword.arg == "from_others" for keyword in call.keywords):
                continue
            own_kind = next((kind for kind in emitted if kind_matches(pattern, kind)), None)
            if own_kind is not None:
                message = (
                    f"@on_event({pattern!r}) will not fire for the {own_kind} events of this script, because a module "
                    "never receives its own events; call the function where the event is emitted, or add "
                    "from_others=True if the rule is for events of other modules"
                )
                warnings.warn_explicit(message, UserWarning, name, call.lineno)


def warn_of_impossible_kinds(trees: Mapping[str, ast.Module], decorator: str, patterns: Iterable[str]) -> None:
    """Warn about each pattern of ``@on`` or ``@on_event`` that no valid kind matches.

    This is not an error, because version 0.1.0 built such scripts. ``trees`` has the script's files by name.
    """
    for pattern in patterns:
        prefix = pattern.removesuffix("*")
        if is_kind(prefix) or (prefix != pattern and is_kind(prefix + "x")):
            continue
        places = (
            (name, call.lineno)
            for name, tree in trees.items()
            for call, kind in _calls(tree, decorator)
            if kind == pattern
        )
        name, line = next(places, (next(iter(trees)), 1))  # a computed kind has no known line
        message = f"@{decorator}({pattern!r}) will never be called, because this is not a valid kind; {_KIND_SYNTAX}"
        warnings.warn_explicit(message, UserWarning, name, line)


def is_aliased(tree: ast.Module, function: str) -> bool:
    """Return whether a file may call a function of ``agentworld`` as anything but ``NAME`` or ``agentworld.NAME``."""
    nodes = list(ast.walk(tree))
    imported = [one for node in nodes if isinstance(node, ast.ImportFrom) for one in node.names]
    if any(one.name == function and one.asname not in (None, function) for one in imported):
        return True
    # Another file of the script may pass the function on, so every imported module counts.
    modules = [one.asname or one.name for node in nodes if isinstance(node, ast.Import) for one in node.names]
    spellings = {f"{module}.{function}" for module in modules}
    if any(one.name in (function, "*") for one in imported):
        spellings.add(function)
    plain_names = (function, f"agentworld.{function}")
    plain_calls = {node.func for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) in plain_names}
    references = (node for node in nodes if isinstance(node, ast.Name | ast.Attribute) and node not in plain_calls)
    return any(ast.unparse(node) in spellings for node in references)


def _calls(tree: ast.Module, function: str) -> Iterator[tuple[ast.Call, str]]:
    """Yield each call of a function of ``agentworld`` whose first argument is known, together with that argument."""
    bindings = _count_bindings(tree)
    spellings = set[str]()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            spellings |= {f"{one.asname or one.name}.{function}" for one in node.names if one.name == "agentworld"}
        elif isinstance(node, ast.ImportFrom) and node.module == "agentworld":
            spellings |= {one.asname or function for one in node.names if one.name in (function, "*")}
    spellings -= set(bindings)  # the script may have a function of its own with that name
    constants = {name: value for name, value in _string_constants(tree) if bindings[name] == 1}
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and node.args and ast.unparse(node.func) in spellings:
            kind = _known_text(node.args[0], constants)
            if kind is not None:
                yield node, kind


def _count_bindings(tree: ast.Module) -> Counter[str]:
    """Count how often each name is assigned, defined or used as a parameter, in any scope."""
    bindings = Counter[str]()
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            bindings[node.id] += 1
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            bindings[node.name] += 1
        elif isinstance(node, ast.arg):
            bindings[node.arg] += 1
    return bindings


def _string_constants(tree: ast.Module) -> Iterator[tuple[str, str]]:
    for node in tree.body:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=str(text))):
                yield name, text
            case ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=str(text))):
                yield name, text


def _known_text(node: ast.expr, constants: Mapping[str, str]) -> str | None:
    """Return the text of an expression, or None if it is computed.

    In an f-string that spells out its first word, a letter stands for each field. A field in the first word could
    contain a dot, which would make an underscore after it valid.
    """
    if isinstance(node, ast.Constant):
        return node.value if isinstance(node.value, str) else None
    if isinstance(node, ast.Name):
        return constants.get(node.id)
    if isinstance(node, ast.JoinedStr) and node.values:
        parts = [str(part.value) if isinstance(part, ast.Constant) else "x" for part in node.values]
        return "".join(parts) if "." in parts[0] else None
    return None
