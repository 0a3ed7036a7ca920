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
from agentworld_node.cli.app import DEFAULT_GATEWAY

_SECONDS = 1.0
_OTHERS = re.compile(r"[^\w .,;=+@/-]")
"""What a world says goes through the ``eval`` of a shell, so these characters are never passed on."""


def complete(context: typer.Context, incomplete: str) -> list[tuple[str, str]]:
    """Returns the words that may come next, each with a sentence."""
    schemas = asyncio.run(_schemas(context.params.get("gateway") or DEFAULT_GATEWAY))
    words, cut = [*(context.params.get("words") or ())], ""
    if "COMP_CWORD" in os.environ:  # bash makes three words of NAME=VALUE, and replaces only the last
        if os.environ["COMP_WORDS"].split("\n")[int(os.environ["COMP_CWORD"]) :][:1] == ["="]:
            words.append("=")
        words = "\n".join(words).replace("\n=\n", "=").replace("\n=", "=").splitlines()
        cut = words.pop() if words and words[-1].endswith("=") else ""
    at = max((at for at, word in enumerate(words) if word in schemas), default=None)
    found: list[tuple[str, str]] = []
    if at is not None and all("=" in word for word in words[at + 1 :]) and not context.params.get("explain"):
        payload, given = schemas[words[at]], [word.partition("=")[0] for word in words[at + 1 :]]
        for name, schema in payload.get("properties", {}).items():
            values = _values(schema, is_begun="=" in cut + incomplete) if name not in given else []
            found += [(f"{name}={value}", field_text(payload, name)) for value in values]
    found = [(word.removeprefix(cut), says) for word, says in found if word.startswith(cut + incomplete)]
    if not found and not cut:
        found = [(kind, one.get("description", "")) for kind, one in schemas.items()]
    return [(word, _OTHERS.sub("", says)) for word, says in found if word and not re.search(r"[^\w.=+@/-]", word)]


def _values(schema: Mapping[str, Any], *, is_begun: bool) -> list[str]:
    """Returns the choices of a field. Others have two words that part behind ``=``, so that a shell stops there."""
    choices = schema.get("enum") or ([True, False] if schema.get("type") == "boolean" else [])
    return [one if isinstance(one, str) else json.dumps(one) for one in choices] or ([] if is_begun else ["", "..."])


async def _schemas(gateway: str) -> Mapping[str, Any]:
    """Returns the actions of the world, or those of every world where none answers at once."""
    try:
        async with asyncio.timeout(_SECONDS), GatewayClient(gateway, patience=0) as client:
            return actions_of(await client.description())
    except (AgentWorldError, TimeoutError, LookupError):
        return PAYLOADS
