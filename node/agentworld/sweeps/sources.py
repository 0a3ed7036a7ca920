"""Identify the Python code that a process has imported, and detect a worker that has imported another version."""

from __future__ import annotations

import ast
import functools
import hashlib
import inspect
import os
import site
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from types import CodeType
from typing import Any

from agentworld.values import alone

CodeVersions = dict[tuple[str, str], str | None]
"""The hashes of source files and functions, by module and function name. The name is empty for the file."""

_OUR_PACKAGES = ("agentworld", "agentworld_client", "agentworld_core", "agentworld_sandbox")
_MAIN_TESTS = ("__name__ == '__main__'", "'__main__' == __name__")
_first_seen: dict[str, tuple[object, str | None]] = {}
_remembered_modules: set[str] = set()


def is_installed(module: str, file: str | None) -> bool:
    """Return whether a module belongs to Python, agent-world or an installed package, as opposed to the user."""
    package = module.partition(".")[0]
    if package in _OUR_PACKAGES:
        return True
    return package in sys.stdlib_module_names if file is None else _is_in_library(file)


@functools.lru_cache(maxsize=1024)
def _is_in_library(file: str) -> bool:
    return "/site-packages/" in file or os.path.realpath(file).startswith(_list_library_directories())


@functools.cache
def _list_library_directories() -> tuple[str, ...]:
    directories = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    return tuple(os.path.realpath(directory) + os.sep for directory in directories)


def hash_source(namespace: Mapping[str, Any]) -> str | None:
    """Return the hash of the source file of a module, given its globals. A notebook has none.

    Python imports a module once, so later edits of the file are ignored until the module is reloaded.
    """
    file, spec = namespace.get("__file__"), namespace.get("__spec__")
    if file is None:
        return None
    if spec is None or _first_seen.get(file, (None,))[0] is not spec:
        _first_seen[file] = spec, _hash_file(Path(file))
    return _first_seen[file][1]


def remember_sources() -> None:
    """Hash the user's modules now, because a worker outlives a sweep and the files may be edited before the next."""
    for name in sys.modules.copy().keys() - _remembered_modules:
        _remembered_modules.add(name)
        namespace = getattr(sys.modules.get(name), "__dict__", {})
        if isinstance(file := namespace.get("__file__"), str) and not is_installed(name, file):
            hash_source(namespace)


def _hash_file(path: Path) -> str | None:
    """Hash a file without its ``if __name__ == "__main__":`` block, so that a script can extend its own sweep."""
    if not path.is_file():
        return None
    lines = path.read_bytes().splitlines(keepends=True)
    try:
        with alone:
            statements = ast.parse(b"".join(lines)).body
    except (SyntaxError, ValueError):  # an extension module, or a file that is being edited
        statements = []
    for statement in reversed(statements):
        if isinstance(statement, ast.If) and ast.unparse(statement.test) in _MAIN_TESTS:
            del lines[statement.lineno - 1 : statement.body[-1].end_lineno]
    return hashlib.sha256(b"".join(lines)).hexdigest()


def hash_code(code: CodeType) -> str:
    """Return the hash of compiled code, without its file name and line numbers, which change in a notebook."""
    return hashlib.sha256(_describe_constant(code).encode()).hexdigest()


def _describe_constant(value: object) -> str:
    if isinstance(value, CodeType):
        arguments = value.co_argcount, value.co_posonlyargcount, value.co_kwonlyargcount, value.co_flags
        names = value.co_name, value.co_names, value.co_varnames, value.co_freevars, value.co_cellvars
        return f"code{_describe_constant((arguments, names, value.co_code, value.co_exceptiontable, value.co_consts))}"
    if isinstance(value, tuple):
        return f"({','.join(map(_describe_constant, value))})"
    if isinstance(value, frozenset):  # its own order differs between processes
        return f"{{{','.join(sorted(map(_describe_constant, value)))}}}"
    return ascii(value)


def find_version(namespace: Mapping[str, Any], name: str) -> str | None:
    """Return the hash of a module's function, or for an empty name that of its source file."""
    if not name:
        return hash_source(namespace)
    function = inspect.unwrap(namespace[name]) if name in namespace else None
    return hash_code(function.__code__) if inspect.isfunction(function) else None


def check_versions(versions: CodeVersions) -> None:
    """Raise RuntimeError if this process has other code, whose results would be kept under the caller's key."""
    for (module, name), expected in versions.items():
        namespace = getattr(sys.modules.get(module), "__dict__", {})
        if "__file__" in namespace and find_version(namespace, name) != expected:
            raise RuntimeError(
                f"a worker has imported another version of {namespace['__file__']} than the caller of batch_run; "
                "give both the same file, and restart the one that imported it before the last edit"
            )
