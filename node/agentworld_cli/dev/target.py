"""Choose the world to which ``agentworld dev`` deploys.

A world that the user has named is used as it is. Otherwise ``dev`` must not harm another project: it uses the running
development world of its first file, or else the current project's world or the world on the default port if it would
replace nobody else's rules there, or else it starts that development world.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

from agentworld_cli.dev.origins import Origins
from agentworld_cli.local_worlds import (
    LocalWorld,
    default_base_dir,
    local_world,
    local_worlds,
    loopback_port,
    project_of,
    project_worlds,
    selected_world,
    world_arguments,
    world_dir_for_gateway,
)
from agentworld_cli.options import DEFAULT_GATEWAY
from agentworld_client.access.links import split_link
from agentworld_client.access.token_scope import environment_gateway
from agentworld_client.errors import checked_addresses
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.compiled_modules import find_manifest, is_script, read_object
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import id_like
from agentworld_sandbox.scripts import module_id_of
from agentworld_supervisor.ports import is_free

DEV_WORLDS_DIR = ".dev"  # A world name cannot contain a dot, so this cannot collide with a world.


@dataclass(frozen=True, kw_only=True)
class Target:
    """The gateway of a running world, or None if ``dev`` has to start its own world on ``port``.

    ``is_named`` means that the user has chosen the world, and so allows ``dev`` to replace any of its modules.
    ``notice`` explains a choice that the user may not expect.
    """

    gateway: str | None = None
    port: int | None = None
    is_named: bool = False
    notice: str = ""


def dev_world_name(file: Path) -> str:
    """Derive a valid world name from the name of a rules file."""
    return id_like(file.stem)[:40].rstrip("-") or "rules"


def dev_world_dir(file: Path) -> Path:
    """Return the directory of the development world for a rules file, which depends only on the file's path."""
    path = file.resolve()
    digest = hashlib.sha256(os.fsencode(path)).hexdigest()
    return default_base_dir() / DEV_WORLDS_DIR / f"{dev_world_name(path)}-{digest[:8]}"


async def choose_target(files: Sequence[Path], gateway: str | None, *, port: int | None, fresh: bool) -> Target:
    """Choose the world for some files. Raises InvalidField if the options contradict each other or a running world."""
    own = local_world(dev_world_dir(files[0]))
    variable = environment_gateway()
    if gateway and port is not None and gateway not in (variable, split_link(variable)[0].rstrip("/")):
        raise InvalidField("cannot be combined with --gateway", field="--port", remedy="omit one of them")
    if gateway and port is None:
        return _choose_named(gateway, own, fresh=fresh)
    if own is not None and own.running:
        if fresh or port not in (None, 0, loopback_port(own.gateway)):
            raise _running_error(own, field="--fresh" if fresh else "--port")
        return Target(gateway=own.gateway)
    other = _find_running_world() if port is None and not fresh else None
    moved = "" if own else _describe_moved_project(files[0])
    if other is None:
        return Target(port=port, notice=moved)
    if obstacle := await _find_obstacle(other, files):
        notice = f"not using the world {other.name} at {other.gateway}, because {obstacle}; --gateway overrides this"
        return Target(notice=f"{notice}\n{moved}".strip())
    return Target(gateway=other.gateway)


def _choose_named(gateway: str, own: LocalWorld | None, *, fresh: bool) -> Target:
    own_port = loopback_port(own.gateway) if own else None
    if own is not None and own_port in map(loopback_port, checked_addresses(gateway)) and own_port is not None:
        if own.running and fresh:
            raise _running_error(own, field="--fresh")
        if not own.running and world_dir_for_gateway(gateway) is None and is_free(own_port):
            return Target(port=own_port, is_named=True)
    if fresh:
        remedy = "omit --fresh, or omit --gateway and unset AGENTWORLD_GATEWAY"
        message = f"resets only the development world of the first file, but the chosen world is at {gateway}"
        raise InvalidField(message, field="--fresh", remedy=remedy)
    return Target(gateway=gateway, is_named=True)


def _running_error(own: LocalWorld, *, field: str) -> InvalidField:
    remedy = f"stop the other `agentworld dev`, or run `agentworld down {world_arguments(own.folder)}`"
    return InvalidField(f"the development world is running at {own.gateway}", field=field, remedy=remedy)


def _find_running_world() -> LocalWorld | None:
    """Return the selected world, or the one that ``up`` runs for the current project, or that on the default port."""
    if (selected := selected_world()) is not None:
        return selected if selected.running else None
    for world in project_worlds():
        if world.running and world.folder.parent.name != DEV_WORLDS_DIR:
            return world
    default_port = loopback_port(DEFAULT_GATEWAY)
    return next(
        (world for world in local_worlds() if world.running and loopback_port(world.gateway) == default_port), None
    )


async def _find_obstacle(world: LocalWorld, files: Sequence[Path]) -> str:
    """Return the reason why ``dev`` must not deploy these files to a world that the user has not named, or ""."""
    project = project_of(world.folder)
    if world.folder.parent.name == DEV_WORLDS_DIR and project != str(files[0].resolve().parent):
        return f"it is the development world of {project or 'another project'}"
    origins = Origins(world.folder, world.gateway)
    async with GatewayClient(world.gateway) as client:
        if (await client.directory()).governance_threshold > 1:
            return "several governance keys must sign its changes"
        for file in files:
            module_id = _module_id(file)
            if owner := await origins.find_owner(client, module_id, file):
                return f"its module {module_id} came from {owner}"
    return ""


def _module_id(file: Path) -> str:
    """Return the ID of the module that a file will build, or "" if the build is going to report an error."""
    try:
        if is_script(file):
            return module_id_of(file.name)
        manifest = find_manifest(file)
        return "" if manifest is None else str(read_object(manifest, "--manifest").get("module_id", ""))
    except InvalidField:
        return ""


def _describe_moved_project(file: Path) -> str:
    """Return a notice if a new development world has the name of one whose project directory no longer exists."""
    for world in local_worlds():
        project = project_of(world.folder)
        is_orphan = world.folder.parent.name == DEV_WORLDS_DIR and bool(project) and not Path(project).exists()
        if is_orphan and world.name == dev_world_name(file):
            return (
                f"this is a new world, because a development world belongs to the path of its file. The world of"
                f" {project}, which no longer exists, is kept; to run it:"
                f" agentworld up {world_arguments(world.folder)}"
            )
    return ""
