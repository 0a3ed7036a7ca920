"""The ``agentworld share`` command, which gives guests access to a local world through secret links."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import Output
from agentworld_cli.local.sharing import (
    AT_VARIABLE,
    confirm_revocation,
    revoke_tokens,
    share_with_players,
    share_world,
)
from agentworld_cli.local_worlds import only_running_world_dir, world_dir_by_name
from agentworld_cli.options import Data, OutputOption, RunningWorld
from agentworld_cli.revoking import Revoke, finish_revocation, parse_revoked
from agentworld_cli.tickets import Expires, Players, parse_lifetime, parse_players
from agentworld_core.errors import InvalidField, NotFound
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.lockfile import running_supervisor
from agentworld_supervisor.share_links import ShareRequest

_AT_HELP = (
    "IPv4 address of this machine to listen on, optionally with :PORT, or auto for its local network"
    " address. Default: the previous address, or auto."
)
_CERTIFICATE_HELP = "Only print the TLS certificate in PEM format, for clients that need to trust it."


@command(app)
async def share(
    world: RunningWorld = None,
    data: Data = None,
    players: Players = None,
    expires: Expires = None,
    revoke: Revoke = None,
    at: Annotated[str, typer.Option("--at", envvar=AT_VARIABLE, metavar="ADDRESS", help=_AT_HELP)] = "",
    public: Annotated[
        str, typer.Option("--public", metavar="URL", help="Public URL of your TLS-terminating reverse proxy.")
    ] = "",
    renew: Annotated[
        bool, typer.Option("--renew", help="Create new links. All old links and tickets stop working.")
    ] = False,
    off: Annotated[bool, typer.Option("--off", help="Stop sharing. The world keeps running.")] = False,
    certificate: Annotated[bool, typer.Option("--certificate", help=_CERTIFICATE_HELP)] = False,
    output: OutputOption = Output.table,
) -> Answer:
    """Share a world that runs on this machine: print links for viewing and for playing, and a QR code.

    If the rules have secrets, the link to play and the QR code have the role Player: their holders see only what the
    rules show to their own agent. Requests without a link are rejected. Sharing ends when the world stops, and the
    links stay the same when you share it again.

    With --player, each link has a ticket, which is valid for one agent. Earlier tickets stay valid until they expire
    or you revoke them.

    Examples:
        agentworld share
        agentworld share --player ada,bob
        agentworld share --revoke ada --player ada
        agentworld share --renew
        agentworld share --off
    """
    agent_ids = parse_players(players) if players else []
    revoked_ids, lifetime_ms = parse_revoked(revoke), parse_lifetime(expires, agent_ids)
    option, named = ("--player", agent_ids) if agent_ids else ("--revoke", revoked_ids)
    if named and (off or certificate):
        raise InvalidField("cannot be combined with --off or --certificate", field=option)
    if world:
        world_dir = world_dir_by_name(world, data, prefer_running=True)
        if named and not world_dir.exists():
            remedy = f"if it is a player, use commas: {option} {','.join([*named, world])}"
            raise NotFound("there is no such local world", field="WORLD", value=world, remedy=remedy)
    else:
        world_dir = data or only_running_world_dir(command="share")
    if certificate:
        if public or renew or off:
            raise InvalidField("cannot be combined with --public, --renew or --off", field="--certificate")
        return await _certificate_answer(world_dir)
    request = ShareRequest(at=at, public=public, renew=renew, off=off)
    serial = await revoke_tokens(world_dir, revoked_ids) if revoked_ids else 0
    confirm = partial(confirm_revocation, world_dir, revoked_ids, serial=serial)
    if agent_ids:
        shared = await share_with_players(world_dir, request, agent_ids, lifetime_ms=lifetime_ms)
    elif revoked_ids and not (renew or public):
        # A revocation alone must not open the world to guests.
        return await finish_revocation(confirm, None, output=output)
    else:
        shared = await share_world(world_dir, request)
    return await finish_revocation(confirm, shared, output=output) if revoked_ids else shared


async def _certificate_answer(world_dir: Path) -> Answer:
    """Return the share proxy's self-signed TLS certificate as the command's result."""
    from agentworld_supervisor.share_certificate import public_pem

    links = (await ControlClient(running_supervisor(world_dir)).world()).shared
    if not links:
        raise NotFound("the world is not shared", remedy="run `agentworld share` first")
    if "fingerprint" not in links:
        raise NotFound("the world is shared through a proxy, which has the certificate", field="--certificate")
    pem = public_pem(world_dir, urlsplit(links["play"]).hostname or "")
    return Answer({"certificate": pem}, lambda: sys.stdout.write(pem))
