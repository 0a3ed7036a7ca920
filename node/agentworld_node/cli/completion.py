"""Completion of ``submit`` in a shell: the kinds of actions of the running world, and their fields."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Mapping
from typing import Any

import typer

from agentworld_client.description import actions_of, field_text
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.actions import PAYLOADS
from agentworld_node.cli.options import DEFAULT_GATEWAY

_SECONDS = 2.0
_WORD, _OTHERS = re.compile(r"[\w.=+@/-]+"), re.compile(r"[^\w .,;=+@/-]")
"""What a world says goes through the ``eval`` of a shell, so only plain characters are passed on."""


def complete(context: typer.Context, incomplete: str) -> list[tuple[str, str]]:
    """Returns the words that may come next, each with a sentence."""
    said, begun = context.params, incomplete
    if "COMP_CWORD" in os.environ:  # bash cuts words at : and =, and replaces only the last part
        parts = os.environ["COMP_WORDS"].split("\n")[: int(os.environ["COMP_CWORD"]) + 1]
        *whole, begun = (word.strip("'\"") for word in re.sub(r"\n([:=])\n?", r"\1", "\n".join(parts)).split("\n"))
        said = context.command.make_context("submit", whole[2:], resilient_parsing=True).params
    schemas = asyncio.run(_schemas(said.get("gateway") or DEFAULT_GATEWAY))
    words, cut = said.get("words") or (), begun.removesuffix(incomplete)
    at = max((at for at, word in enumerate(words) if word in schemas), default=None)
    found: list[tuple[str, str]] = []
    if at is not None and all("=" in word for word in words[at + 1 :]) and not said.get("explain"):
        payload, given = schemas[words[at]], [word.partition("=")[0] for word in words[at + 1 :]]
        fields = {name: one for name, one in payload.get("properties", {}).items() if name not in given}
        found = [(f"{name}={one}", field_text(payload, name)) for name in fields for one in _values(fields[name])]
    found = [(word.removeprefix(cut), says) for word, says in found if word.startswith(begun) and word != begun]
    if len(found) == 1 and found[0][0].endswith("="):
        found.append((f"{found[0][0]}...", found[0][1]))  # behind a word that is alone, a shell would put a space
    if not found and not cut:
        found = [(kind, one.get("description", "")) for kind, one in schemas.items()]
    return [(word, _OTHERS.sub("", says)) for word, says in found if _WORD.fullmatch(word)]


def _values(schema: Mapping[str, Any]) -> list[str]:
    """Returns the choices of a field, or else one that is empty."""
    choices = schema.get("enum") or ([True, False] if schema.get("type") == "boolean" else [""])
    return [one if isinstance(one, str) else json.dumps(one) for one in choices]


async def _schemas(gateway: str) -> Mapping[str, Any]:
    """Returns the actions of the world, or those of every world where none answers at once."""
    try:
        async with asyncio.timeout(_SECONDS), GatewayClient(gateway, patience=0) as client:
            return actions_of(await client.description())
    except (AgentWorldError, TimeoutError, LookupError):
        return PAYLOADS
