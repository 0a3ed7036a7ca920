"""Find the files in a script's directory that the script imports.

The build, native runs and the file watcher of ``dev`` all ask this module, so they agree on the files of a script.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from agentworld_core.errors import InvalidField

_BUILT_IN_MODULES = frozenset({"agentworld", "array", "builtins", "struct"})
"""The modules that a local file cannot replace."""


def read_local_imports(path: Path, source: bytes) -> dict[str, bytes]:
    """Return the source of each local module that a script imports, directly or indirectly, by name.

    Raises InvalidField if such a file exists, but cannot be read.
    """
    sources = {}
    for file, content in _follow_imports(path, source):
        if isinstance(content, OSError):
            remedy = "check the permissions of the file"
            raise InvalidField(f"cannot be imported: {content.strerror}", field=str(file), remedy=remedy) from content
        if content is not None:
            sources[file.stem] = content
    return sources


def find_import_paths(path: Path, source: bytes) -> list[Path]:
    """Return each path at which the build looks for an import of a script, whether or not a file is there."""
    return [file for file, _ in _follow_imports(path, source) if file != path]


def _follow_imports(path: Path, source: bytes) -> Iterator[tuple[Path, bytes | OSError | None]]:
    """Yield the path of each possible local import with its content, the error of reading it, or None if missing."""
    seen, queue = set(_BUILT_IN_MODULES), [(path, source)]
    while queue:
        for name in sorted(_find_module_names(*queue.pop()) - seen):
            seen.add(name)
            file = path.with_name(f"{name}.py")
            try:
                content = file.read_bytes() if file.is_file() else None
            except OSError as error:
                yield file, error
                continue
            yield file, content
            if content:
                queue.append((file, content))


def _find_module_names(path: Path, source: bytes) -> set[str]:
    """Return the modules that a file imports, except for parts of packages, which cannot be local."""
    try:
        nodes = list(ast.walk(ast.parse(source.decode("utf-8-sig", errors="replace"), path.name)))
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return set()  # building or running the file reports this, with its name and the line
    names = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    names |= {node.module or "" for node in nodes if isinstance(node, ast.ImportFrom) and not node.level}
    return {name for name in names if name.isidentifier()}
