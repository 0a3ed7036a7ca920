"""The ``agentworld version`` command."""

from __future__ import annotations

from agentworld_cli.app import Answer, app, command
from agentworld_cli.release import checked_version, print_version


@command(app)
def version() -> Answer:
    """Print the version."""
    number = checked_version()
    return Answer({"version": number}, lambda: print_version(number))
