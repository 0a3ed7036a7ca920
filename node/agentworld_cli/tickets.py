"""Issue and print the links with tickets of ``agentworld share --player`` and ``kubectl agentworld share``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from agentworld_cli.formats import print_line
from agentworld_cli.world_view import print_qr_code
from agentworld_control.tickets import TICKET_LIFETIME_MS, TicketKey
from agentworld_core.errors import InvalidField
from agentworld_core.player_claims import check_ticket_id
from agentworld_core.token_revocations import NO_REVOCATIONS, TokenRevocations
from agentworld_util.clock import timestamp, unix_ms
from agentworld_util.durations import parse_typed_duration

Players = Annotated[
    list[str] | None,
    typer.Option(
        "--player",
        metavar="ID,...",
        help="Print a link and a QR code for each of these agents. Needs spec.gateway.access.players.",
    ),
]
Expires = Annotated[
    str | None,
    typer.Option("--expires", metavar="DURATION", help="How long the tickets are valid, such as 12h. Default: 30d."),
]
MIN_LIFETIME_MS, MAX_LIFETIME_MS = 1000, 366 * 86_400_000


def parse_lifetime(expires: str | None, agent_ids: Sequence[str]) -> int:
    """Return the lifetime of the tickets for these agents in milliseconds. Raise InvalidField for a bad value."""
    if expires is None:
        return TICKET_LIFETIME_MS
    if not agent_ids:
        raise InvalidField("applies only to new tickets", field="--expires", remedy="name their agents with --player")
    lifetime_ms = parse_typed_duration(expires) or 0
    if not MIN_LIFETIME_MS <= lifetime_ms <= MAX_LIFETIME_MS:
        remedy = "use a number and a unit, such as 90m, 12h or 7d"
        raise InvalidField("is not a duration from 1s to 366d", field="--expires", value=expires, remedy=remedy)
    return lifetime_ms


def split_agent_ids(options: Sequence[str], *, field: str) -> list[str]:
    """Return the names in the values of an option. Raise InvalidField if there are none."""
    names = [name.strip() for option in options for name in re.split(r"[,;\r\n]", option) if name.strip()]
    if not names:
        raise InvalidField("names no agent", field=field, remedy=f"list the IDs, as in {field} ada,bob")
    return names


def parse_players(options: Sequence[str]) -> list[str]:
    """Return the distinct agent IDs in the values of ``--player``. Raise InvalidField if one is unusable."""
    names = split_agent_ids(options, field="--player")
    if repeated := [name for index, name in enumerate(names) if name in names[:index]]:
        remedy = "give each player an ID of their own"
        raise InvalidField("names an agent twice", field="--player", value=repeated[0], remedy=remedy)
    return [check_ticket_id(name, field="--player") for name in names]


def tickets_disabled_error(world_name: str, apply_command: str, *, field: str) -> InvalidField:
    """Build the error for a World without ``spec.gateway.access.players``."""
    remedy = (
        f"add `players: {{}}` to spec.gateway.access of the World, and run `{apply_command}`. If it has no `access`"
        " yet, keep its default token with `access: {players: {}, tokens: [{name: default, role: Submit}]}`"
    )
    return InvalidField(f"{world_name} does not accept tickets", field=field, remedy=remedy)


def issue_tickets(
    key: TicketKey, world_name: str, agent_ids: Sequence[str], *, base_link: str, lifetime_ms: int, revocations: bytes
) -> list[dict[str, Any]]:
    """Return the agent, token, link and expiry of a new ticket for each agent, as the commands print them in JSON."""
    now_ms, serial = unix_ms(), (TokenRevocations.parse(revocations) or NO_REVOCATIONS).serial
    tokens = {
        agent_id: key.issue(world_name, agent_id, now_ms=now_ms, lifetime_ms=lifetime_ms, serial=serial)
        for agent_id in agent_ids
    }
    expiry = timestamp(now_ms + lifetime_ms)
    # Browsers never send the fragment of a link, so the ticket appears in no access log.
    return [
        {"agent": agent_id, "token": token, "link": f"{base_link}#token={token}", "expires": expiry}
        for agent_id, token in tokens.items()
    ]


def print_tickets(tickets: Sequence[dict[str, Any]]) -> None:
    """Print the link and the QR code of each ticket."""
    for ticket in tickets:
        print_line(f"{ticket['agent']}: {ticket['link']}")
        print_qr_code(ticket["link"])
        print_line("")
    print_line(f"Give each link only to its player. The links are valid until {tickets[0]['expires']}.")
