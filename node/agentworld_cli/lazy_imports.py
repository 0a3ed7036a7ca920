"""Let a short command import only the modules that it uses, on Python 3.15 and newer.

Imports take most of a short command's time. In Python's lazy mode, an import statement runs when its name is first
used. The mode applies to the whole process, so a filter limits it to the packages that are tested with it. The user's
code is never among them. Imports inside functions and ``try`` blocks always run at once.
"""

from __future__ import annotations

import sys

EAGER_COMMANDS = frozenset(
    {
        *("audit", "bootstrap", "compare", "dev", "events", "export", "follow", "fork", "import", "join", "mcp"),
        *("node", "observe", "restore", "share", "show", "store", "up", "verify"),
        "debug",  # it finds the kinds of records among the subclasses that exist
    }
)
"""The commands that can run for hours. Later, the package may have been upgraded, or no file can be opened."""

_LAZY_PACKAGES = frozenset(
    {
        *("agentworld_cli", "agentworld_client", "agentworld_control", "agentworld_core", "agentworld_supervisor"),
        *("agentworld_util", "aiohttp", "cryptography", "pydantic", "rich", "typer"),
    }
)
"""The packages whose import statements are lazy.

The node is not among them, because it looks up its own messages in the codec's registry. Nor are ``agentworld`` and the
sandbox, whose callers catch the ImportError of a missing extra.
"""


def enable_for(words: list[str]) -> bool:
    """Make imports lazy if Python can do that and the command is short, and return whether they are."""
    if sys.version_info >= (3, 15) and not EAGER_COMMANDS.intersection(words[:1]):
        sys.set_lazy_imports_filter(_may_be_lazy)
        sys.set_lazy_imports("all")
        return True
    return False


def _may_be_lazy(importer: str | None, imported: str, _names: object = None) -> bool:
    # The messages register themselves with the codec, which a module may ask before it has used any of them.
    return (importer or "").partition(".")[0] in _LAZY_PACKAGES and imported != "agentworld_core.messages"
