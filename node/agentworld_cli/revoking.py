"""The option ``--revoke`` of ``agentworld share`` and ``kubectl agentworld share``: its input, wait and output."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Annotated, Any

import typer

from agentworld_cli.app import Answer
from agentworld_cli.formats import Output, print_json, print_line
from agentworld_cli.output import errors
from agentworld_cli.tickets import split_agent_ids
from agentworld_client.access.credentials import Endpoint
from agentworld_client.gateway import GatewayClient
from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.ledger import read_agents
from agentworld_core.errors import AgentWorldError, InvalidField, TimedOut
from agentworld_core.ids import ID_GRAMMAR, id_like, is_id

TIMEOUT_SECONDS = 90.0
POLL_SECONDS = 0.25
DISCONNECT_SECONDS = 1.0
"""Nodes check their open connections this often. It is also the resolution of the claim iat of an issuer's token."""

Revoke = Annotated[
    list[str] | None,
    typer.Option(
        "--revoke",
        metavar="ID,...",
        help="Revoke all tickets and issuer tokens that these agents have so far. The agents keep their state.",
    ),
]


def parse_revoked(options: Sequence[str] | None) -> list[str]:
    """Return the agent IDs in the values of ``--revoke``. Raise InvalidField if one is unusable."""
    names = list(dict.fromkeys(split_agent_ids(options, field="--revoke"))) if options else []
    for name in names:
        if "/" in name or "@" in name or name.startswith("eyJ"):
            remedy = "name the agent, as in --revoke ada. The command `accounts` prints the ID of an account"
            raise InvalidField("takes agent IDs, not links, tokens or accounts", field="--revoke", remedy=remedy)
        if not is_id(name):
            remedy = f"use {id_like(name)}" if id_like(name) else ID_GRAMMAR
            raise InvalidField("is not an agent ID", field="--revoke", value=name, remedy=remedy)
    return names


def describe_delay(serial: int, access: Mapping[str, Any], conditions: Iterable[Mapping[str, Any]]) -> str:
    """Return why a world's status does not confirm a revocation, or an empty string if it does."""
    if (access.get("players") or {}).get("revocationSerial", 0) >= serial:
        return ""
    messages = [row.get("message") for row in conditions if row["type"] == reasons.ACCESS_APPLIED]
    return next(filter(None, messages), "the nodes have not confirmed it")


async def wait_until_enforced(find_delay: Callable[[], Awaitable[str]]) -> None:
    """Wait until ``find_delay`` returns no cause, and the nodes have closed the connections. Raise TimedOut."""
    await wait_for_revocation(find_delay, advice="so you need not repeat it")
    await asyncio.sleep(DISCONNECT_SECONDS)


async def wait_for_revocation(find_delay: Callable[[], Awaitable[str]], *, advice: str) -> None:
    """Wait until ``find_delay`` returns no cause. Raise TimedOut, with a remedy that ends in ``advice``."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while cause := await find_delay():
        if time.monotonic() >= deadline:
            remedy = f"remove that cause. The request is stored, {advice}"
            raise TimedOut(f"the revocation is not in effect everywhere: {cause}", remedy=remedy)
        await asyncio.sleep(POLL_SECONDS)


async def describe_revoked(agent_ids: Sequence[str], node: AbstractContextManager[Endpoint]) -> list[dict[str, Any]]:
    """Return the JSON rows of the revoked agents, and warn of each ID that may be mistyped.

    An unknown ID is not an error, because a ticket can leak before its player registers.
    """
    registered: dict[str, bool] = {}
    try:
        with node as endpoint:
            async with GatewayClient(endpoint.url, credentials=endpoint.credentials, patience=0) as client:
                agents = await read_agents(client, agent_ids)
                registered = {agent_id: agent.has_registered for agent_id, agent in agents.items()}
    except AgentWorldError as error:
        errors.print(f"warning: check the spelling of the IDs, which could not be looked up: {error}")
    if unknown := [agent_id for agent_id, has_registered in registered.items() if not has_registered]:
        errors.print(f"warning: no agent has registered as {', '.join(unknown)}. Check the spelling")
    return [{"agent": agent_id, "registered": registered.get(agent_id)} for agent_id in agent_ids]


async def finish_revocation(
    confirm: Callable[[], Awaitable[list[dict[str, Any]]]], shared: Answer | None, *, output: Output
) -> Answer:
    """Print the new links, and then wait until ``confirm`` returns the rows of the revoked agents.

    The old tickets may be refused already, so the players need their links even if one node never confirms. JSON output
    is a single document, so it follows the wait, whether or not that succeeds.
    """
    if shared is not None and output is not Output.json:
        shared.show()
    try:
        revoked = await confirm()
    except AgentWorldError, asyncio.CancelledError:
        if shared is not None and output is Output.json:
            print_json(shared.document)
        raise
    summary = f"Revoked the earlier tokens of {', '.join(row['agent'] for row in revoked)}."
    return Answer({"revoked": revoked, **(shared.document if shared else {})}, lambda: print_line(summary))
