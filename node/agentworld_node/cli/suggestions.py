"""Formatting of the commands that the CLI suggests as the next step."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from agentworld_node.cli.options import DEFAULT_GATEWAY


def format_command(*words: object, gateway: str | None = None, key: Path | None = None) -> str:
    """Returns a command to try next, as a shell takes it: with the gateway and key that this one had to be given."""
    usual = None, os.environ.get("AGENTWORLD_GATEWAY") or DEFAULT_GATEWAY
    options: list[object] = []
    if key is not None:
        options += ["--key", key]
    if gateway not in usual:
        options += ["--gateway", gateway]
    return shlex.join(["agentworld", *map(str, (*words, *options))])
