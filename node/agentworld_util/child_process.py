"""The command line with which the product starts ``agentworld`` as a child process."""

from __future__ import annotations

import sys


def agentworld_command(*arguments: str) -> list[str]:
    """Return the command that runs ``agentworld`` with this Python.

    Without ``-P``, Python imports from the working directory first. A user's ``random.py`` or ``token.py`` would then
    replace the standard library's module, and run in a process that holds a validator's key.
    """
    return [sys.executable, "-P", "-m", "agentworld_node", *arguments]
