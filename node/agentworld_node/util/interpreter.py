"""Checks for the parts of Python that depend on how it was built, and on the libraries of the system.

This module imports those parts only inside its functions, so that it can report them as missing.
"""

from __future__ import annotations

import contextlib
import importlib
import sys

from agentworld_core.errors import Unsupported

MIN_SQLITE = (3, 34)
"""The version in RHEL 9. tests/integration/storage/test_old_sqlite.py verifies that our SQL runs on it."""

# The optional modules of the standard library that nodes need. Python builds each one only if the headers of its
# library are installed, so a Python from pyenv often lacks some.
_LIBRARIES = {"_sqlite3": "SQLite", "_ssl": "OpenSSL", "_ctypes": "libffi", "zlib": "zlib"}
if sys.version_info >= (3, 14):
    _LIBRARIES["_zstd"] = "libzstd"

_OTHER_PYTHON = "install agent-world with a different Python, such as one from `uv python install` or conda-forge"


def explain_import_error(error: ImportError) -> Unsupported | None:
    """Return the error to show if an optional module of the standard library is missing, and None for other modules."""
    library = _LIBRARIES.get(error.name or "")
    if library is None:
        return None
    return Unsupported(
        f"this Python ({sys.executable}) was built without {library}, or cannot load it: {error}",
        remedy=f"install the development package of {library} and rebuild Python, or {_OTHER_PYTHON}",
    )


def check_sqlite_version() -> None:
    """Raise Unsupported if the SQLite library is too old."""
    import sqlite3

    if sqlite3.sqlite_version_info < MIN_SQLITE:
        minimum = ".".join(map(str, MIN_SQLITE))
        raise Unsupported(
            f"this Python uses SQLite {sqlite3.sqlite_version}, but nodes need {minimum} or newer",
            remedy=f"upgrade the system's SQLite, or {_OTHER_PYTHON}",
        )


def check_interpreter() -> None:
    """Raise Unsupported if this Python cannot run a node."""
    for name in _LIBRARIES:
        try:
            importlib.import_module(name)
        except ImportError as error:
            raise explain_import_error(error) or error from None
    import sqlite3
    import ssl

    check_sqlite_version()
    if not sqlite3.threadsafety:
        raise Unsupported("this Python's SQLite library was built without thread support", remedy=_OTHER_PYTHON)
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        try:
            connection.execute("SELECT json('[]')")  # optional before SQLite 3.38; the alert queue needs it
        except sqlite3.Error as error:
            message = "this Python's SQLite library was built without the JSON functions"
            raise Unsupported(message, remedy=_OTHER_PYTHON) from error
    if not ssl.HAS_TLSv1_3:
        raise Unsupported(
            f"this Python uses {ssl.OPENSSL_VERSION}, which does not support TLS 1.3", remedy=_OTHER_PYTHON
        )
