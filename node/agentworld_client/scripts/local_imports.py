"""Find the files in a script's directory and its packages that the script imports.

The build, native runs and the file watcher of ``dev`` all ask this module, so they agree on the files of a script.
"""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.script_names import file_of, imported_module, is_package, with_parents

_BUILT_IN_MODULES = frozenset({"agentworld", "array", "builtins", "struct"})
"""The modules that a local file cannot replace."""


def read_local_imports(path: Path, source: bytes, *, key: str = "") -> dict[str, bytes]:
    """Return the source of each local file that a script imports, directly or indirectly.

    ``agentworld_core.world.modules.script_names`` describes the keys. Pass a ``key`` if ``source`` is not the script,
    but one of its files. Raises InvalidField if a file exists, but cannot be read.
    """
    sources = {}
    for imported, content in _follow_imports(path.parent, (key, source)):
        if isinstance(content, OSError):
            field, remedy = str(path.parent / file_of(imported)), "check the permissions of the file"
            raise InvalidField(f"cannot be imported: {content.strerror}", field=field, remedy=remedy) from content
        if content is not None:
            sources[imported] = content
    return sources


def find_import_paths(path: Path, source: bytes) -> list[Path]:
    """Return each path at which the build looks for an import of a script, whether or not a file is there."""
    files = [path.parent / file_of(key) for key, _ in _follow_imports(path.parent, ("", source))]
    return [file for file in files if file != path]


def _follow_imports(directory: Path, first: tuple[str, bytes]) -> Iterator[tuple[str, bytes | OSError | None]]:
    """Yield the key of each possible local import with its content, the error of reading it, or None if missing.

    As in CPython, a package with ``__init__.py`` hides a file of its name. A directory without it is a package only if
    there is no such file, and no standard module of that name.
    """
    seen, packages, queue = set(_BUILT_IN_MODULES), {""}, [first]
    while queue:
        for name in sorted(_find_module_names(*queue.pop()) - seen):  # a package comes before its modules
            seen.add(name)
            if name.rpartition(".")[0] not in packages:
                continue
            key = f"{name}.__init__"
            content = _read(directory, key)
            if content is None:
                yield key, None
                key, content = name, _read(directory, name)
            yield key, content
            if key != name or (content is None and name not in sys.stdlib_module_names):
                packages.add(name)
            if isinstance(content, bytes):
                queue.append((key, content))


def _read(directory: Path, key: str) -> bytes | OSError | None:
    file = directory / file_of(key)
    try:
        # On a file system that ignores case, ``from market import Account`` would otherwise find market/account.py.
        exists = os.path.isfile(file) and ("." not in key or file.name in os.listdir(file.parent))
        return file.read_bytes() if exists else None
    except OSError as error:
        return error


def _find_module_names(key: str, source: bytes) -> set[str]:
    """Return the modules that a file may import. Each name that it imports from a package may be a module too."""
    try:
        nodes = list(ast.walk(ast.parse(source.decode("utf-8-sig", errors="replace"), file_of(key or "script"))))
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return set()  # building or running the file reports this, with its name and the line
    names = set[str]()
    for node in nodes:
        match node:
            case ast.Import():
                names |= {alias.name for alias in node.names}
            case ast.ImportFrom():
                names |= {f"{imported_module(node, key)}.{alias.name}" for alias in node.names}
            case ast.Assign(targets=[ast.Name("__all__")], value=ast.List(items) | ast.Tuple(items)) if is_package(key):
                package = key.rpartition(".")[0]
                names |= {f"{package}.{item.value!s}" for item in items if isinstance(item, ast.Constant)}
    modules = {module for name in names for module in with_parents(name)}
    return {module for module in modules if all(part.isidentifier() for part in module.split("."))}
