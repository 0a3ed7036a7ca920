"""Shell completion for ``agentworld submit``: the action kinds of the running world, and their fields."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

import typer

from agentworld_client.description import actions_of, field_text
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.actions import PAYLOADS
from agentworld_node.cli.options import DEFAULT_GATEWAY

_SECONDS = 2.0
_WORD, _OTHERS = re.compile(r"[\w.=+@/-]+"), re.compile(r"[^\w .,;=+@/-]")
"""Completions come from the world and pass through the shell's ``eval``, so only harmless characters are allowed."""


def complete(context: typer.Context, incomplete: str) -> list[tuple[str, str]]:
    """Return the completions of the word ``incomplete``, each with a description.

    After an action kind, these are its ``NAME=VALUE`` fields. Otherwise they are action kinds.
    """
    said, begun = context.params, incomplete
    if "COMP_CWORD" in os.environ:  # bash splits words at ":" and "=", and replaces only the last part.
        *whole, begun = _bash_words()
        said = context.command.make_context("submit", whole[2:], resilient_parsing=True).params
    schemas = asyncio.run(_schemas(said.get("gateway") or DEFAULT_GATEWAY))
    words = said.get("words") or ()
    cut = begun.removesuffix(incomplete)
    at = max((at for at, word in enumerate(words) if word in schemas), default=None)
    found: list[tuple[str, str]] = []
    if at is not None and all("=" in word for word in words[at + 1 :]) and not said.get("explain"):
        found = _field_candidates(schemas[words[at]], words[at + 1 :])
    found = [(word.removeprefix(cut), says) for word, says in found if word.startswith(begun) and word != begun]
    if len(found) == 1 and found[0][0].endswith("="):
        # With a single candidate, the shell would append a space after the "=".
        found.append((f"{found[0][0]}...", found[0][1]))
    if not found and not cut:
        found = [(kind, one.get("description", "")) for kind, one in schemas.items()]
    return [(word, _OTHERS.sub("", says)) for word, says in found if _WORD.fullmatch(word)]


def _bash_words() -> list[str]:
    """Return the words up to the cursor, joined again where bash has split them at ``:`` and ``=``."""
    parts = os.environ["COMP_WORDS"].split("\n")[: int(os.environ["COMP_CWORD"]) + 1]
    joined = re.sub(r"\n([:=])\n?", r"\1", "\n".join(parts))
    return [word.strip("'\"") for word in joined.split("\n")]


def _field_candidates(payload_schema: Mapping[str, Any], assignments: Sequence[str]) -> list[tuple[str, str]]:
    """Return ``NAME=VALUE`` candidates, with descriptions, for the payload fields that are not assigned yet."""
    assigned = [word.partition("=")[0] for word in assignments]
    return [
        (f"{name}={value}", field_text(payload_schema, name))
        for name, field_schema in payload_schema.get("properties", {}).items()
        if name not in assigned
        for value in _values(field_schema)
    ]


def _values(schema: Mapping[str, Any]) -> list[str]:
    """Return the possible values of an enum or boolean field as text, or one empty string for any other field."""
    choices = schema.get("enum") or ([True, False] if schema.get("type") == "boolean" else [""])
    return [one if isinstance(one, str) else json.dumps(one) for one in choices]


async def _schemas(gateway: str) -> Mapping[str, Any]:
    """Return the payload schemas of the world's actions, or of the built-in actions if the gateway fails or is slow."""
    try:
        async with asyncio.timeout(_SECONDS), GatewayClient(gateway, patience=0) as client:
            return actions_of(await client.description())
    except (AgentWorldError, TimeoutError, LookupError):
        return PAYLOADS
