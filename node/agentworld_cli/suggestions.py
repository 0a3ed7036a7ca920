"""Formatting of the commands that the CLI suggests as the next step."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from agentworld_cli.owner_access import find_default_endpoint
from agentworld_client.access.credentials import find_replacement
from agentworld_client.access.projects import DEFAULT_GATEWAY, choose_gateway
from agentworld_core.errors import AgentWorldError
from agentworld_util.redaction import without_token


def implied_gateway() -> str | None:
    """Return the default gateway, or None if a command in this directory would not use it without being told to."""
    try:
        return DEFAULT_GATEWAY if choose_gateway()[0] == DEFAULT_GATEWAY else None
    except AgentWorldError:
        return None


def format_command(*arguments: object, gateway: str | None = None, key: Path | None = None) -> str:
    """Return a shell-quoted ``agentworld`` command line to suggest to the user.

    ``--key`` is appended if ``key`` is set, and ``--gateway`` if ``gateway`` differs from the default. The
    owner of a world without the default token gets the variable instead, because ``--gateway`` would need a token.
    """
    default_gateways = None, os.environ.get("AGENTWORLD_GATEWAY") or implied_gateway()
    options: list[object] = []
    if key is not None:
        options += ["--key", key]
    variable = ""
    if gateway not in default_gateways and find_replacement(str(gateway)) and not find_default_endpoint(str(gateway)):
        variable = f"AGENTWORLD_GATEWAY={shlex.quote(str(gateway))} "
    elif gateway not in default_gateways:
        options += ["--gateway", without_token(str(gateway))]
    return variable + " ".join(_quote(str(word)) for word in ("agentworld", *arguments, *options))


def _quote(word: str) -> str:
    """Quote a word for a shell. A character that a terminal would not show is written as its bytes, in ``$'…'``."""
    if word.isprintable():
        return shlex.quote(word)
    escaped = (
        character
        if character.isprintable() and character not in "'\\"
        else "".join(f"\\x{byte:02x}" for byte in os.fsencode(character))
        for character in word
    )
    return f"$'{''.join(escaped)}'"
