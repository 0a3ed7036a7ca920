"""An empty hook that the rule API calls in CPython.

The rule API is compiled into every module, and imports this file and its function by name. Removing that import would
change the hash of every module that is built afterwards.
"""

from __future__ import annotations

from typing import Any


def protect_own_names(api: dict[str, Any]) -> None:
    """Do nothing."""
