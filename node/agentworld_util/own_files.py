"""List and delete only the files that the product has written.

People keep copies such as ``NAME.bak`` beside our files, and operating systems add their own. Code that reads or cleans
a directory therefore states the exact form of its names, as a regular expression, and leaves everything else alone.
"""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

_SYSTEM_NAMES = re.compile(r"\._.*|\.DS_Store|Thumbs\.db|desktop\.ini|lost\+found", re.DOTALL)
# A directory that still has other files, or that is a mount point.
_CANNOT_REMOVE_DIRECTORY = (errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY)


def is_system_file(path: Path) -> bool:
    """Return whether an operating system has created an entry, such as the ``._NAME`` that macOS puts beside a file.

    This is for directories in which the user chooses the names.
    """
    return _SYSTEM_NAMES.fullmatch(path.name) is not None


def list_own(directory: Path, pattern: str) -> list[Path]:
    """Return the sorted entries of a directory whose whole name matches. A missing directory has none."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError, NotADirectoryError:
        return []
    return [directory / name for name in sorted(filter(re.compile(pattern).fullmatch, names))]


def delete_own(directory: Path, pattern: str, *, prefix: str = "") -> None:
    """Delete the matching files below a directory, and the directories that are then empty. Raises OSError.

    ``pattern`` is matched against ``prefix`` and the relative path of a file. A symbolic link counts as a file.
    """
    for path in list_own(directory, "(?s).*"):
        if path.name == "lost+found":  # only root may read it
            continue
        if path.is_dir() and not path.is_symlink():
            delete_own(path, pattern, prefix=f"{prefix}{path.name}/")
        elif re.fullmatch(pattern, prefix + path.name):
            path.unlink(missing_ok=True)
    try:
        directory.rmdir()
    except FileNotFoundError, NotADirectoryError:  # the latter is a link to a directory, which the user has made
        return
    except OSError as error:
        if error.errno not in _CANNOT_REMOVE_DIRECTORY:
            raise


def describe_contents(directory: Path) -> str:
    """Return the message for a path that should be an empty directory. It names an entry, which may be a hidden one."""
    names = [path.name for path in list_own(directory, "(?s).*")]
    return f"is not empty: it contains {names[0]}" if names else "is not a directory"
