"""The ``agentworld accounts`` command, which converts between the accounts of an issuer and agent IDs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.accounts import (
    Issuer,
    Names,
    NamesFile,
    convert_accounts,
    parse_issuer,
    read_names,
    select_id_claims,
)
from agentworld_cli.app import Answer, app, command
from agentworld_cli.local_worlds import (
    check_implicit_world,
    local_world,
    local_worlds,
    project_worlds,
    world_dir_by_name,
)
from agentworld_cli.options import Data
from agentworld_core.errors import InvalidField, NotFound
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.os_errors import system_refused

WorldName = Annotated[
    str | None, typer.Option("--world", metavar="NAME", help="The name of the world. Optional if there is only one.")
]
_CLAIM_HELP = "Convert accounts without a world: the claim that identifies a player, such as sub. Needs --issuer."
_WORLD_REMEDY = "choose one of `agentworld list`. Without a world, give --issuer URL and --id-claim sub"


@command(app)
def accounts(
    names: Names = None,
    file: NamesFile = None,
    world: WorldName = None,
    data: Data = None,
    issuer: Issuer = "",
    id_claim: Annotated[str, typer.Option("--id-claim", metavar="NAME", help=_CLAIM_HELP)] = "",
) -> Answer:
    """Show the agent ID of an account at an identity provider, or the account of an agent ID.

    An ID is looked up among the given accounts and in the nodes' logs. The exit code is 1 if it is not found. The
    world need not be running.

    Examples:
        agentworld accounts
        agentworld accounts ada@example.com
        agentworld accounts u-355b1b9c3c781cd2eef6300a18252307
        agentworld accounts --file entrants.txt --issuer https://accounts.google.com --id-claim email
    """
    wanted = read_names(names, file)
    if id_claim:
        if not issuer.strip() or not wanted or world:
            remedy = "add them, or omit --id-claim to use the settings of a world"
            raise InvalidField("needs --issuer and accounts, and excludes --world", field="--id-claim", remedy=remedy)
        return convert_accounts(wanted, {parse_issuer(issuer): id_claim}, read_logs=tuple)
    world_dir = world_dir_by_name(world, data, prefer_running=True) if world else data or _only_world_dir()
    manifests = WorldDir(world_dir).manifests() if local_world(world_dir) else []
    manifest = next((item for item in manifests if item["kind"] == "World"), None)
    if manifest is None:
        raise NotFound(f"there is no world in {world_dir}", remedy=_WORLD_REMEDY)
    return convert_accounts(wanted, select_id_claims(manifest, issuer), read_logs=lambda: _read_logs(world_dir))


def _only_world_dir() -> Path:
    worlds = project_worlds() or local_worlds()
    candidates = [world for world in worlds if world.running] or worlds
    if len(candidates) != 1:
        message = f"is required, because this machine has {len(local_worlds())} worlds"
        raise InvalidField(message, field="--world", remedy=_WORLD_REMEDY)
    return check_implicit_world(candidates[0].folder)


def _read_logs(world_dir: Path) -> Iterator[str]:
    for path in sorted([*world_dir.glob("nodes/*/log.1"), *world_dir.glob("nodes/*/log")]):
        try:
            with path.open(encoding="utf-8", errors="replace") as lines:
                yield from lines
        except OSError as error:
            raise system_refused(error, "cannot read the log of a node") from error
