"""Requests to the supervisor to share a local world, for ``share`` and the ``--share`` option."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from agentworld_cli.app import Answer
from agentworld_cli.output import console
from agentworld_cli.revoking import describe_delay, describe_revoked, wait_until_enforced
from agentworld_cli.suggestions import format_command
from agentworld_cli.tickets import issue_tickets, print_tickets, tickets_disabled_error
from agentworld_cli.world_view import print_certificate_note, print_links
from agentworld_client.access.credentials import Endpoint
from agentworld_core.errors import NotAvailable
from agentworld_supervisor.access_store import read_revocations, read_ticket_key
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.endpoints import find_endpoint
from agentworld_supervisor.lockfile import running_supervisor
from agentworld_supervisor.share_links import ShareRequest
from agentworld_supervisor.status import WorldState

AT_VARIABLE = "AGENTWORLD_SHARE_AT"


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


async def share_with_players(
    world_dir: Path, request: ShareRequest, agent_ids: Sequence[str], *, lifetime_ms: int
) -> Answer:
    """Share a running world, and return a link with a ticket for each agent as a command result."""
    supervisor = ControlClient(running_supervisor(world_dir))
    state = await supervisor.world()
    _require_tickets(state, world_dir, field="--player")
    links = await supervisor.share(request)
    key = read_ticket_key(world_dir)
    if key is None:
        raise NotAvailable("the world has no ticket key yet", remedy="try again in a few seconds")
    tickets = issue_tickets(
        key,
        state.world,
        agent_ids,
        base_link=links["player"],
        lifetime_ms=lifetime_ms,
        revocations=read_revocations(world_dir),
    )

    def show() -> None:
        print_tickets(tickets)
        if "fingerprint" in links:
            print_certificate_note(links, links["fingerprint"])
        else:
            console.print(f"Your proxy must forward to {links['to']}")

    return Answer({"shared": links, "tickets": tickets}, show)


async def revoke_tokens(world_dir: Path, agent_ids: Sequence[str]) -> int:
    """Revoke the earlier tokens of these agents in a running world, and return the serial of the revocation."""
    supervisor = ControlClient(running_supervisor(world_dir))
    state = await supervisor.world()
    _require_tickets(state, world_dir, field="--revoke")
    return await supervisor.revoke_tokens(agent_ids)


async def confirm_revocation(world_dir: Path, agent_ids: Sequence[str], *, serial: int) -> list[dict[str, Any]]:
    """Wait until all nodes enforce a revocation, and return the rows of its agents."""
    supervisor = ControlClient(running_supervisor(world_dir))

    async def find_delay() -> str:
        current = await supervisor.world()
        return describe_delay(serial, current.access, current.conditions)

    await wait_until_enforced(find_delay)
    return await describe_revoked(agent_ids, _reach_node(await supervisor.world(), world_dir))


@contextlib.contextmanager
def _reach_node(state: WorldState, world_dir: Path) -> Iterator[Endpoint]:
    node = next((node for node in state.nodes if node.phase == "Voting"), None)
    if node is None:
        raise NotAvailable("no validator is voting")
    yield find_endpoint(world_dir, node.node_id, client_port=urlsplit(node.url).port or 0)


def _require_tickets(state: WorldState, world_dir: Path, *, field: str) -> None:
    if not state.has_tickets:
        apply_command = format_command("apply", "-f", "FILE", "--data", world_dir, "--wait")
        error = tickets_disabled_error(state.world, apply_command, field=field)
        error.remedy = f"{error.remedy}. If you have no manifest, `agentworld init {state.world}` writes one"
        raise error
