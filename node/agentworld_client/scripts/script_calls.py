"""Find the calls of ``emit``, ``rows`` and other functions of ``agentworld`` in the source of a script."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from agentworld_core.dataclass import dataclass
from agentworld_core.world.modules.description import may_name_recipients

RANDOM_FUNCTIONS = ("chance", "choice", "gauss", "randint", "random", "sample", "shuffle", "uniform")
_NAMING_NODES = (ast.Name, ast.Attribute, ast.Call, ast.arg, ast.FunctionDef, ast.ClassDef, ast.Import, ast.ImportFrom)
_listed_nodes = WeakKeyDictionary[ast.Module, list[ast.AST]]()


@dataclass(frozen=True)
class ScriptCall:
    """A call of a rule API function such as ``emit`` in a script's source, with the string constants of its file.

    ``is_certain`` is false if the name may refer to another function, such as one of the script's own. Such a call
    still counts when the build lists the script's events and tables, but must never make the build fail.
    """

    node: ast.Call
    constants: Mapping[str, str]
    is_certain: bool

    def argument(self, position: int, keyword: str) -> ast.expr | None:
        """Return an argument, whether it is passed by position or by keyword, or None if it is absent."""
        if position < len(self.node.args):
            return self.node.args[position]
        return next((argument.value for argument in self.node.keywords if argument.arg == keyword), None)

    def text(self, position: int, keyword: str) -> str | None:
        """Return the value of an argument that is a string literal or a string constant, or else None."""
        match self.argument(position, keyword):
            case ast.Constant(value=str(text)):
                return text
            case ast.Name(id=name):
                return self.constants.get(name)
        return None


def find_calls(tree: ast.Module, function: str) -> Iterator[ScriptCall]:
    """Yield each call in a file that may be a call of the named function of ``agentworld``."""
    bindings = _count_bindings(tree)
    imported = _imported_spellings(tree, function)
    spellings = imported | {function, f"agentworld.{function}"}  # another file of the script may re-export it
    constants = {name: value for name, value in string_constants(tree) if bindings[name] == 1}
    for node in _list_nodes(tree):
        if isinstance(node, ast.Call) and (spelling := ast.unparse(node.func)) in spellings:
            yield ScriptCall(node, constants, is_certain=spelling in imported and spelling not in bindings)


def list_events(trees: list[ast.Module]) -> tuple[dict[str, Any], bool]:
    """Return the schemas of the events that a script emits, by kind, and whether that list may be incomplete.

    It may be incomplete if the script computes a kind at run time, or calls ``emit`` under another name.
    """
    events: dict[str, Any] = {}
    has_more = any(is_aliased(tree, "emit") for tree in trees)
    for call in (call for tree in trees for call in find_calls(tree, "emit")):
        kind = call.text(0, "kind")
        if kind is None:
            has_more = True
        else:
            fields = events.setdefault(kind, {"type": "object", "properties": {}})["properties"]
            fields |= {keyword.arg: {} for keyword in call.node.keywords if keyword.arg}
            if any(keyword.arg is None for keyword in call.node.keywords):
                events[kind]["additionalProperties"] = True
    return events, has_more


def may_emit_recipients(trees: list[ast.Module]) -> bool:
    """Return whether the files of a script may emit an event with the field ``to``."""
    events, has_more = list_events(trees)
    return may_name_recipients({"events": events, "more_events": has_more})


def certain_spellings(tree: ast.Module, function: str) -> set[str]:
    """Return the names that certainly refer to a function of ``agentworld`` in a file, such as ``agentworld.view``.

    A star import of another module makes the plain name uncertain, because that module may define it too.
    """
    spellings = _imported_spellings(tree, function) - _count_bindings(tree).keys()
    for node in _list_nodes(tree):
        if isinstance(node, ast.ImportFrom) and node.module != "agentworld":
            spellings -= {function if alias.name == "*" else alias.asname or alias.name for alias in node.names}
    return spellings


def _imported_spellings(tree: ast.Module, function: str) -> set[str]:
    """Return the names under which a file imports a function of ``agentworld``."""
    imported = set[str]()
    for node in _list_nodes(tree):
        if isinstance(node, ast.Import):
            imported |= {
                f"{alias.asname or alias.name}.{function}" for alias in node.names if alias.name == "agentworld"
            }
        elif isinstance(node, ast.ImportFrom) and node.module == "agentworld":
            imported |= {alias.asname or function for alias in node.names if alias.name in (function, "*")}
    return imported


def is_aliased(tree: ast.Module, function: str) -> bool:
    """Return whether a file may call a function of ``agentworld`` as anything but ``NAME`` or ``agentworld.NAME``."""
    nodes = _list_nodes(tree)
    imported = [alias for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names]
    if any(alias.name == function and alias.asname not in (None, function) for alias in imported):
        return True
    # Another file of the script may re-export the function, so every imported module counts.
    modules = [alias.asname or alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    spellings = {f"{module}.{function}" for module in modules}
    if any(alias.name in (function, "*") for alias in imported):
        spellings.add(function)
    plain_names = (function, f"agentworld.{function}")
    plain_calls = {node.func for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) in plain_names}
    references = (node for node in nodes if isinstance(node, ast.Name | ast.Attribute) and node not in plain_calls)
    return any(ast.unparse(node) in spellings for node in references)


def _list_nodes(tree: ast.Module) -> list[ast.AST]:
    """Return the nodes that bind or use a name. A build asks dozens of times, and a table can have a million others."""
    if tree not in _listed_nodes:
        _listed_nodes[tree] = [node for node in ast.walk(tree) if isinstance(node, _NAMING_NODES)]
    return _listed_nodes[tree]


def _count_bindings(tree: ast.Module) -> Counter[str]:
    """Count how often each name is assigned, defined or used as a parameter, in any scope."""
    bindings = Counter[str]()
    for node in _list_nodes(tree):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            bindings[node.id] += 1
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            bindings[node.name] += 1
        elif isinstance(node, ast.arg):
            bindings[node.arg] += 1
    return bindings


def string_constants(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each top-level assignment of a string literal."""
    for node in tree.body:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=str(text))):
                yield name, text
            case ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=str(text))):
                yield name, text
