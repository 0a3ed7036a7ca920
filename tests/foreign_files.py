"""The files that people and operating systems leave beside ours."""

from __future__ import annotations

from pathlib import Path

APPLE_DOUBLE = b"\0\5\26\7\0\2\0\0Mac OS X".ljust(4096, b"\0")


def scatter_foreign_files(root: Path) -> dict[Path, bytes]:
    """Add backup copies and macOS metadata beside every file below a directory, and return them with their content."""
    added = {}
    for file in [path for path in root.rglob("*") if path.is_file()]:
        for name in (f"{file.name}.bak", f"{file.name}.20261229", f"{file.stem} copy{file.suffix}"):
            added[file.with_name(name)] = file.read_bytes()
        added[file.with_name(f"._{file.name}")] = added[file.with_name(".DS_Store")] = APPLE_DOUBLE
    for path, content in added.items():
        path.write_bytes(content)
    return added


def changed_files(files: dict[Path, bytes]) -> list[Path]:
    """Return the files that no longer have their content."""
    return [path for path, content in files.items() if not path.is_file() or path.read_bytes() != content]
