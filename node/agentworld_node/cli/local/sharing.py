"""Requests to the supervisor to share a local world, for ``share`` and the ``--share`` option."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from agentworld_core.errors import NotAvailable
from agentworld_node.cli.app import Answer
from agentworld_node.cli.output import console
from agentworld_node.cli.suggestions import format_command
from agentworld_node.cli.tickets import issue_tickets, print_tickets, tickets_disabled_error
from agentworld_node.cli.world_view import print_certificate_note, print_links
from agentworld_node.supervisor.access_store import read_ticket_key
from agentworld_node.supervisor.client import ControlClient
from agentworld_node.supervisor.lockfile import running_supervisor
from agentworld_node.supervisor.share_links import ShareRequest

AT_VARIABLE = "AGENTWORLD_SHARE_AT"

RENEW_LINKS = "which the earlier link to play shows; to revoke it and get new links, run `agentworld share --renew`"
"""The end of a notice about secrets in a world that was shared without any."""


def default_share_request() -> ShareRequest:
    """Return the request that ``--share`` sends, which takes the address from AGENTWORLD_SHARE_AT."""
    return ShareRequest(at=os.environ.get(AT_VARIABLE, ""))


async def share_world(world_dir: Path, request: ShareRequest | None = None) -> Answer:
    """Send a share request to a running world's supervisor, and return the links as a command result."""
    supervisor = ControlClient(running_supervisor(world_dir))
    links = await supervisor.share(request or default_share_request())
    if not links:
        return Answer({"shared": links}, lambda: console.print("the world is not shared"))
    state = replace(await supervisor.world(), shared=links)
    return Answer({"shared": links}, lambda: print_links(state))


async def share_with_players(world_dir: Path, request: ShareRequest, agent_ids: Sequence[str]) -> Answer:
    """Share a running world, and return a link with a ticket for each agent as a command result."""
    supervisor = ControlClient(running_supervisor(world_dir))
    state = await supervisor.world()
    if not state.has_tickets:
        apply_command = format_command("apply", "-f", "FILE", "--data", world_dir, "--wait")
        error = tickets_disabled_error(state.world, apply_command)
        error.remedy = f"{error.remedy}. If you have no manifest, `agentworld init {state.world}` writes one"
        raise error
    links = await supervisor.share(request)
    key = read_ticket_key(world_dir)
    if key is None:
        raise NotAvailable("the world has no ticket key yet", remedy="try again in a few seconds")
    tickets = issue_tickets(key, state.world, agent_ids, base_link=links["player"])

    def show() -> None:
        print_tickets(tickets)
        if "fingerprint" in links:
            print_certificate_note(links, links["fingerprint"])
        else:
            console.print(f"Your proxy must forward to {links['to']}", markup=False)

    return Answer({"shared": links, "tickets": tickets}, show)
