"""Shell completion for ``agentworld submit``: the action kinds of the running world, and their fields."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

import typer

from agentworld_cli.default_gateway import use_project_gateway
from agentworld_cli.options import DEFAULT_GATEWAY
from agentworld_cli.owner_access import choose_access
from agentworld_client.description import actions_of, field_text
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.actions import PAYLOADS

_TIMEOUT_SECONDS = 2.0
_SAFE_WORD, _UNSAFE_CHARACTERS = re.compile(r"[\w.=+@/-]+"), re.compile(r"[^\w .,;=+@/-]")
"""Completions come from the world and pass through the shell's ``eval``, so only harmless characters are allowed."""


def complete(context: typer.Context, incomplete: str) -> list[tuple[str, str]]:
    """Return the completions of the word ``incomplete``, each with a description.

    After an action kind, these are its ``NAME=VALUE`` fields. Otherwise they are action kinds.
    """
    current_word = incomplete
    parsed: Any = context
    if "COMP_CWORD" in os.environ:  # bash splits words at ":" and "=", and replaces only the last part.
        *earlier_words, current_word = _bash_words()
        parsed = context.command.make_context("submit", earlier_words[2:], resilient_parsing=True)
    try:
        use_project_gateway(parsed)
    except AgentWorldError:
        return []  # the command itself will explain why it has no world
    choose_access(parsed)
    params = parsed.params
    schemas = asyncio.run(_fetch_schemas(params.get("gateway") or DEFAULT_GATEWAY))
    words = params.get("words") or ()
    fixed_prefix = current_word.removesuffix(incomplete)
    kind_index = max((index for index, word in enumerate(words) if word in schemas), default=None)
    candidates: list[tuple[str, str]] = []
    if kind_index is not None and all("=" in word for word in words[kind_index + 1 :]) and not params.get("explain"):
        candidates = _field_candidates(schemas[words[kind_index]], words[kind_index + 1 :])
    candidates = [
        (word.removeprefix(fixed_prefix), description)
        for word, description in candidates
        if word.startswith(current_word) and word != current_word
    ]
    if len(candidates) == 1 and candidates[0][0].endswith("="):
        # With a single candidate, the shell would append a space after the "=".
        candidates.append((f"{candidates[0][0]}...", candidates[0][1]))
    if not candidates and not fixed_prefix:
        candidates = [(kind, schema.get("description", "")) for kind, schema in schemas.items()]
    return [
        (word, _UNSAFE_CHARACTERS.sub("", description))
        for word, description in candidates
        if _SAFE_WORD.fullmatch(word)
    ]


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
        for value in _value_choices(field_schema)
    ]


def _value_choices(schema: Mapping[str, Any]) -> list[str]:
    """Return the possible values of an enum or boolean field as text, or one empty string for any other field."""
    choices = schema.get("enum") or ([True, False] if schema.get("type") == "boolean" else [""])
    return [choice if isinstance(choice, str) else json.dumps(choice) for choice in choices]


async def _fetch_schemas(gateway: str) -> Mapping[str, Any]:
    """Return the payload schemas of the world's actions, or of the built-in actions if the gateway fails or is slow."""
    try:
        async with asyncio.timeout(_TIMEOUT_SECONDS), GatewayClient(gateway, patience=0) as client:
            return actions_of(await client.description())
    except AgentWorldError, TimeoutError, LookupError:
        return PAYLOADS
