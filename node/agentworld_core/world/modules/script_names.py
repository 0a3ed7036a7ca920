"""Resolve the names in a rule script through the imports of its files, without running them.

The files that a script imports are passed around as a mapping from a *key* to the source. The key is the file's path
from the script's directory, with dots for slashes and without ``.py``: ``model``, ``market.accounts`` or
``market.__init__``. The script itself has the empty key. A package without ``__init__.py`` has no entry.
"""

from __future__ import annotations

import ast
import collections
import typing
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

_INIT = ".__init__"
_STAR_EXPORTS = {"collections": collections.__all__, "typing": typing.__all__}


def file_of(key: str) -> str:
    """Return the path of an imported file from the script's directory, such as ``market/accounts.py``."""
    return key.replace(".", "/") + ".py"


def with_parents(module: str) -> list[str]:
    """Return the modules that an import loads, such as ``a``, ``a.b`` and ``a.b.c`` for ``a.b.c``."""
    parts = module.split(".")
    return [".".join(parts[: count + 1]) for count in range(len(parts))]


def list_modules(keys: Iterable[str]) -> dict[str, str]:
    """Return the key for the name of each local module. This includes the packages without ``__init__.py``."""
    files = {key.removesuffix(_INIT): key for key in keys}
    return {parent: parent + _INIT for module in files for parent in with_parents(module)} | files


def is_package(key: str) -> bool:
    """Return whether a key is that of an ``__init__.py``."""
    return key.endswith(_INIT)


def imported_module(node: ast.ImportFrom, key: str) -> str:
    """Return the absolute name of the module in a ``from`` import, or its relative name if it leaves all packages."""
    package = key.split(".")[: -node.level] if node.level else []
    if node.level and not package:
        return "." * node.level + (node.module or "")
    return ".".join([*package, node.module] if node.module else package)


def imported_name(statement: ast.Import | ast.ImportFrom, alias: ast.alias, key: str) -> tuple[str, tuple[str, str]]:
    """Return the name that an import binds, and the module and the member for which it stands.

    The member is empty for ``import``, which binds the outermost package unless it has ``as``.
    """
    if isinstance(statement, ast.ImportFrom):
        return alias.asname or alias.name, (imported_module(statement, key), alias.name)
    module = alias.name if alias.asname else alias.name.partition(".")[0]
    return alias.asname or module, (module, "")


def key_of(file: str) -> str:
    """Return the key of an imported file, given its path from the script's directory."""
    return file.removesuffix(".py").replace("/", ".")


class Definition(NamedTuple):
    """The value that a file assigns to a global name, or its class or function of that name."""

    namespace: Namespace
    node: ast.expr | ast.ClassDef | ast.FunctionDef


class Namespace:
    """The global names of one file. ``imports`` has all local files of the script, which are parsed when needed."""

    def __init__(self, tree: ast.Module, imports: Mapping[str, bytes] | None = None, *, key: str = "") -> None:
        self.tree, self.key = tree, key
        self._imports = imports or {}
        self.modules = list_modules(self._imports)
        """The key of each local module."""
        self._namespaces = {key: self}
        self._star_imports: list[str] = []
        self._bindings: dict[str, Definition | tuple[str, str]] = {}
        for statement in _walk_top_level(tree):
            for name, meaning in self._find_bindings(statement):
                self._bindings.setdefault(name, meaning)
        for statement in tree.body:  # an unconditional assignment replaces an earlier value
            if isinstance(statement, ast.Assign | ast.AnnAssign):
                self._bindings.update(self._find_bindings(statement))

    def resolve(self, node: ast.expr) -> Definition | str:
        """Return the definition of a name such as ``Side`` or ``model.Side``.

        The result is a dotted name for a module and for anything outside the script, such as ``typing.Literal`` or
        ``int``. It is empty for any other expression.
        """
        if isinstance(node, ast.Name):
            return self._find(node.id, ()) or node.id
        if not isinstance(node, ast.Attribute):
            return ""
        owner = self.resolve(node.value)
        if isinstance(owner, str):
            return owner and self.resolve_member(owner, node.attr)
        if isinstance(owner.node, ast.ClassDef):
            members = dict(pair for statement in owner.node.body for pair in owner.namespace._find_bindings(statement))  # noqa: SLF001
            return member if isinstance(member := members.get(node.attr), Definition) else ""
        return ""

    def resolve_member(self, module: str, name: str, visited: tuple[tuple[str, str], ...] = ()) -> Definition | str:
        """Return the meaning of ``from module import name``, like ``resolve``."""
        namespace = self.open(module)
        return (namespace and namespace._find(name, visited)) or f"{module}.{name}"  # noqa: SLF001

    def open(self, module: str) -> Namespace | None:
        """Return the namespace of a local module, or None if there is no such module."""
        key = self.modules.get(module)
        if key is not None and key not in self._namespaces:
            try:
                tree = ast.parse(self._imports.get(key, b"").decode("utf-8-sig"))
            except SyntaxError, ValueError, RecursionError, MemoryError:
                return None  # building or running the file reports this, with its name and the line
            self.add(key, tree)
        return None if key is None else self._namespaces[key]

    def add(self, key: str, tree: ast.Module) -> Namespace:
        """Create the namespace of another file of the script from its syntax tree."""
        namespace = self._namespaces[key] = Namespace(tree, self._imports, key=key)
        namespace._namespaces = self._namespaces
        return namespace

    def add_import(self, statement: ast.Import | ast.ImportFrom) -> None:
        """Treat an import within a function as a global one, unless the file has these names already."""
        self._bindings = dict(self._find_bindings(statement)) | self._bindings

    def find_exports(self) -> list[str] | None:
        """Return the names in ``__all__``, or None unless the file assigns a literal to it."""
        match self._bindings.get("__all__"):
            case Definition(node=ast.List(items) | ast.Tuple(items)):
                names = [item.value for item in items if isinstance(item, ast.Constant) and isinstance(item.value, str)]
                return names if len(names) == len(items) else None
        return None

    def _find(self, name: str, visited: tuple[tuple[str, str], ...]) -> Definition | str:
        if (self.key, name) in visited:  # for example, a package imports its own submodule
            return ""
        visited = (*visited, (self.key, name))
        binding = self._bindings.get(name)
        if isinstance(binding, Definition):
            return binding
        if binding is not None:
            module, member = binding
            return self.resolve_member(module, member, visited) if member else module
        for module in reversed(self._star_imports):
            if (namespace := self.open(module)) is None:
                if name in _STAR_EXPORTS.get(module, ()):
                    return f"{module}.{name}"
                continue
            if name in (namespace.find_exports() or ()):
                return self.resolve_member(module, name, visited)
            if found := namespace._find(name, visited):  # noqa: SLF001
                return found
        return ""

    def _find_bindings(self, statement: ast.AST) -> Iterator[tuple[str, Definition | tuple[str, str]]]:
        """Yield each name that a statement binds, with its definition or with the imported module and member."""
        match statement:
            case ast.Assign(targets=targets, value=value):
                yield from ((target.id, Definition(self, value)) for target in targets if isinstance(target, ast.Name))
            case ast.AnnAssign(target=ast.Name(name), value=ast.expr() as value):
                yield name, Definition(self, value)
            case ast.ClassDef() | ast.FunctionDef():
                yield statement.name, Definition(self, statement)
            case ast.ImportFrom(names=[ast.alias("*")]):
                self._star_imports.append(imported_module(statement, self.key))
            case ast.Import() | ast.ImportFrom():
                yield from (imported_name(statement, alias, self.key) for alias in statement.names)


def _walk_top_level(tree: ast.Module) -> Iterator[ast.AST]:
    """Yield the statements outside functions and classes. Those in an ``if`` or a ``try`` come after the others."""
    pending: list[ast.AST] = [*tree.body]
    for node in pending:
        yield node
        if isinstance(node, ast.If | ast.Try | ast.ExceptHandler):
            pending += ast.iter_child_nodes(node)
