"""Give the rule API its ``__getattr__`` in CPython.

The rule API is compiled into every module, and imports this file and its function by name. Renaming either of them
would change the hash of every module that is built afterwards.
"""

from __future__ import annotations

from typing import Any

from agentworld.missing_names import reject_name


def protect_own_names(api: dict[str, Any]) -> None:
    """Add ``reject_name`` to the globals of the rule API, so that the import of an unknown name gets a suggestion."""
    api["__getattr__"] = reject_name
