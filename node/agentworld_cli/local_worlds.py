"""Lookup of the worlds on this machine: their directories, supervisors and gateways.

Worlds are normally stored in one base directory per user. ``up`` also records each world in an index of small JSON
files, so that a world in another location can be found too.

Every command imports this module, so it imports the manifest parser and the supervisor client lazily.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from agentworld_client.access.own_worlds import node_dir_for_port
from agentworld_client.access.projects import DATA_VARIABLE as DATA_VARIABLE  # noqa: PLC0414 - re-exported
from agentworld_client.access.projects import (
    INDEX_DIR,
    deployed_files,
    index_files,
    is_copy,
    read_index,
    read_json_object,
    select_own,
    selected_world_dir,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, NotFound
from agentworld_core.ids import check_id, is_id
from agentworld_util.files import user_data_dir

if TYPE_CHECKING:
    from agentworld_supervisor.manifests import ManifestSet
    from agentworld_supervisor.status import WorldState

MANIFESTS_FILE = "world.json"


def default_base_dir() -> Path:
    """Return the default parent directory of this user's worlds."""
    return user_data_dir()


def default_world_dir(reading: ManifestSet) -> Path:
    """Return the default directory of the World that manifests refer to.

    Raises InvalidField unless they refer to exactly one World.
    """
    from agentworld_core.manifests.resources import World

    names = dict.fromkeys(
        item.resource.name if isinstance(item.resource, World) else item.resource.spec.world
        for item in reading.manifests
    )
    if len(names) != 1:
        raise InvalidField(
            "is required because the manifests do not refer to exactly one World",
            field="--data",
            remedy="specify the world directory, or pass the manifests of a single World",
        )
    return default_base_dir() / next(iter(names))


@dataclass(frozen=True)
class LocalWorld:
    """A world on this machine. ``gateway`` is its current or last gateway URL, and is empty if it has never run."""

    name: str
    folder: Path
    running: bool
    gateway: str


def world_dir_by_name(name: str, data: Path | None, *, prefer_running: bool = False) -> Path:
    """Return the directory of the world that ``agentworld list`` shows as ``name``.

    Among worlds with one name, the world in the default location comes first, and then that of the current project. The
    name takes precedence over AGENTWORLD_DATA.

    Raises InvalidField if the name is still ambiguous, or if ``--data`` was given explicitly as well.
    """
    if data is not None and str(data) != os.environ.get(DATA_VARIABLE):
        raise InvalidField(
            "cannot be combined with --data",
            field="WORLD",
            value=name,
            remedy="specify either the world's name or its directory",
        )
    default_dir = default_base_dir() / check_id(name, field="WORLD")
    worlds = [world for world in local_worlds() if world.name == name or world.folder == default_dir]
    own = [world for world in project_worlds() if world in worlds]
    if own:
        worlds = [world for world in worlds if world in own or world.folder == default_dir]
    if prefer_running and not is_copy(default_dir):  # The running world of that name may be its original.
        worlds = [world for world in worlds if world.running] or worlds
    if not worlds or any(world.folder == default_dir for world in worlds):
        if own:
            note_other_project(default_dir)
        return default_dir
    if len(worlds) > 1:
        choices = [
            f"{world_arguments(world.folder)} (of {project_of(world.folder) or 'no project'})" for world in worlds
        ]
        remedy = f"choose one with {' or '.join(choices)}"
        raise InvalidField("several local worlds have this name", field="WORLD", value=name, remedy=remedy)
    return worlds[0].folder


def world_arguments(world_dir: Path) -> str:
    """Return the shell arguments that select a world in commands such as ``up``: its name, or ``--data PATH``."""
    world_dir = world_dir.absolute()
    is_named = world_dir.parent == default_base_dir().absolute() and is_id(world_dir.name)
    return world_dir.name if is_named else f"--data {shlex.quote(str(world_dir))}"


def local_worlds() -> list[LocalWorld]:
    """Return this user's worlds, both in the default location and in other directories that they were started from."""
    return [world for world_dir in candidate_dirs() if (world := local_world(world_dir)) is not None]


def local_world(world_dir: Path) -> LocalWorld | None:
    """Return the world in a directory, or None if the directory does not contain one."""
    name = _world_name(world_dir)
    if name is None:
        return None
    from agentworld_supervisor.lockfile import find_supervisor
    from agentworld_supervisor.world_dir import last_port

    record, port = find_supervisor(world_dir), last_port(world_dir, name)
    last_gateway = "" if port is None else f"{_client_scheme(world_dir)}://127.0.0.1:{port}"
    return LocalWorld(name, world_dir, record is not None, last_gateway if record is None else record.gateway)


def record_world(world_dir: Path, project: str) -> None:
    """Record a world's directory in the index, along with ``project``, the directory of its manifests.

    An empty ``project`` keeps the recorded value. Index entries for deleted directories are removed.
    """
    entry_file = _index_file(world_dir)
    try:
        entry_file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        for path in entry_file.parent.glob("*.json"):
            if not Path(read_json_object(path).get("folder", "")).exists():
                path.unlink(missing_ok=True)
        entry = {"project": "", **read_json_object(entry_file), "folder": str(world_dir.absolute())}
        if project:
            entry.update(project=project, started_in=str(Path.cwd()) if Path.cwd() in Path(project).parents else "")
        entry_file.write_text(json.dumps(entry))
    except OSError:
        return  # The index is optional, so a world can run without a writable home directory.


def project_of(world_dir: Path) -> str:
    """Return the directory of the manifests that a world was last run from, or an empty string if it is unknown."""
    return read_json_object(_index_file(world_dir)).get("project", "")


def project_worlds() -> list[LocalWorld]:
    """Return the worlds of the project in the current directory: first the running ones, led by the default port."""
    own = sorted(select_own(read_index()), key=lambda entry: (not entry.gateway, not entry.has_default_port))
    return [world for entry in own if (world := local_world(entry.folder)) is not None]


def project_world() -> LocalWorld | None:
    """Return the first of ``project_worlds``, or None outside a project."""
    return next(iter(project_worlds()), None)


def selected_world() -> LocalWorld | None:
    """Return the world in ``selected_world_dir``. No other world may take its place, even if it is stopped."""
    world_dir = selected_world_dir()
    return None if world_dir is None else local_world(world_dir)


def rule_files_of(world_dir: Path) -> list[Path]:
    """Return the existing Python files that ``dev`` has deployed to a world, the most recent first."""
    return [file for file in deployed_files(world_dir) if file.suffix == ".py" and file.is_file()]


def _is_own(world_dir: Path) -> bool:
    return any(world.folder.resolve() == world_dir.resolve() for world in project_worlds())


def print_note(text: str) -> None:
    """Print a remark on standard error, where it does not disturb JSON output."""
    sys.stderr.write(f"note: {text}\n")


def note_other_project(world_dir: Path) -> None:
    """Tell the user if a world belongs to another project than that of the current directory."""
    if (project := project_of(world_dir)) and not _is_own(world_dir):
        print_note(f"using the world of {project}")


def check_implicit_world(world_dir: Path) -> Path:
    """Return the directory of a world that the user has not named, with a note if it is another project's.

    Raises InvalidField instead if the current project has a world of its own.
    """
    own, project = project_world(), project_of(world_dir)
    if own is not None and project and not _is_own(world_dir):
        raise InvalidField(
            f"is required, because the default would be the world of another project, {project}",
            field="WORLD",
            remedy=f"add `{world_arguments(own.folder)}` for this project's world, which is"
            f" {'running' if own.running else 'stopped'}, or `{world_arguments(world_dir)}` for the other",
        )
    note_other_project(world_dir)
    return world_dir


def only_running_world_dir(*, command: str = "down") -> Path:
    """Return the directory of the only running world, or raise NotAvailable if there is none or more than one.

    The worlds of the current project come first. Any other world outside the default location may have been started
    for another purpose, so it is considered only if AGENTWORLD_DATA names it. ``command`` is the command to suggest in
    the error.
    """
    env_dir = os.environ.get(DATA_VARIABLE)
    running = [world.folder for world in local_worlds() if world.running]
    candidates = [
        world_dir for world_dir in running if world_dir.parent == default_base_dir() or str(world_dir) == env_dir
    ]
    own = [world.folder for world in project_worlds() if world.running]
    candidates = [world_dir for world_dir in own if world_dir in candidates] or own or candidates
    if len(candidates) == 1:
        return check_implicit_world(candidates[0])
    if not running:
        raise NotAvailable(
            "no world is running on this machine", field="WORLD", remedy="run `agentworld list` to see all local worlds"
        )
    message = (
        "several worlds are running on this machine" if candidates else "no world is running in the default location"
    )
    if not own and project_worlds():
        message = "the world of this project is stopped, and only other worlds are running"
    commands = " or ".join(f"`agentworld {command} {world_arguments(world_dir)}`" for world_dir in running)
    raise NotAvailable(message, field="WORLD", remedy=f"use {commands}")


async def node_url(node_id: str) -> str:
    """Return the URL of a node of a local world, or raise NotFound with a list of the available nodes."""
    node_ids: list[str] = []
    worlds = [*project_worlds(), *local_worlds()]  # copies of a project or of a world have the same node IDs
    if (selected := selected_world()) is not None:
        worlds = [selected, *(world for world in worlds if world.name != selected.name)]
    for world in dict.fromkeys(worlds):
        state = await _fetch_state(world.folder)
        for node in () if state is None else state.nodes:
            if node.node_id == node_id and node.url:
                note_other_project(world.folder)
                return node.url
            node_ids.append(node.node_id)
    remedy = f"use one of {', '.join(node_ids)}" if node_ids else "specify the node's address with --gateway"
    raise NotFound("no such node is running on this machine", field="--node", value=node_id, remedy=remedy)


def world_dir_for_gateway(gateway: str) -> Path | None:
    """Return the directory of the running local world that serves ``gateway``, or None if there is none."""
    from agentworld_client.errors import checked_addresses

    ports = {loopback_port(address) for address in checked_addresses(gateway)} - {None}
    running = [world for world in local_worlds() if world.running]
    return next((world.folder for world in running if loopback_port(world.gateway) in ports), None)


def loopback_port(address: str) -> int | None:
    """Return the port of a loopback URL, or None if the URL points to another host."""
    parts = urlsplit(address)
    host = parts.hostname or ""
    return parts.port if host in ("localhost", "::1") or host.startswith("127.") else None


async def world_state_for_gateway(gateway: str) -> WorldState | None:
    """Return the state of the local world that serves ``gateway``, or None if no supervisor reports one."""
    world_dir = world_dir_for_gateway(gateway)
    return None if world_dir is None else await _fetch_state(world_dir)


def explain_unreachable(error: AgentWorldError) -> None:
    """Rewrite a "gateway unreachable" error in place with a local explanation, such as that the world is stopped."""
    if error.reason != error.code:
        return  # the cause is known, such as a certificate that is not trusted
    worlds = [world for world in local_worlds() if world.gateway]
    url_match = re.search(r" (https?://\S+:\d+)\b", error.message)
    port = loopback_port(url_match[1]) if url_match is not None else None
    own = project_worlds()
    for world in sorted(worlds, key=lambda world: (not world.running, world not in own)):
        if port is not None and port == loopback_port(world.gateway):
            error.message = f"the world {world.name} is stopped"
            error.remedy = f"start it with `agentworld up {world_arguments(world.folder)}`"
            if own and world not in own and not own[0].running:
                error.remedy += f", or this project's world with `agentworld up {world_arguments(own[0].folder)}`"
            if world.running:
                error.message = f"the world {world.name} is running, but its gateway is not responding yet"
                error.remedy = "try again in a few seconds, or run `agentworld status` to find the cause"
            return
        node = node_dir_for_port(port, world.folder) if port is not None and world.running else None
        if node is not None:
            error.message = f"node {node.name} of the world {world.name} is not responding"
            error.remedy = f"run `agentworld status` to check whether it is running, and see its log at {node / 'log'}"
            return
    running = [f"{world.name} is running at {world.gateway}" for world in worlds if world.running]
    if running and port is not None:
        error.remedy = f"{', '.join(running)}. Pass the address with --gateway, or set AGENTWORLD_GATEWAY"


async def _fetch_state(world_dir: Path) -> WorldState | None:
    """Return the state that a world's supervisor reports, or None if it is not running or does not respond."""
    from agentworld_supervisor.client import ControlClient
    from agentworld_supervisor.lockfile import find_supervisor

    record = find_supervisor(world_dir)
    try:
        return None if record is None else await ControlClient(record).world()
    except AgentWorldError:
        # The supervisor is starting or stopping. The caller can still show the node's own status.
        return None


def candidate_dirs() -> Iterator[Path]:
    """Yield the possible world directories: from AGENTWORLD_DATA, the default location and the index."""
    env_dir = os.environ.get(DATA_VARIABLE)
    indexed = [read_json_object(path).get("folder") for path in index_files()]
    candidates = [Path(env_dir)] if env_dir else []
    candidates += sorted(default_base_dir().glob("*"))
    candidates += [Path(path) for path in indexed if path]
    seen = set()
    for world_dir in candidates:
        # Skip directories that we cannot read, such as one created with sudo.
        if os.access(world_dir, os.R_OK | os.X_OK) and world_dir.is_dir() and world_dir.resolve() not in seen:
            seen.add(world_dir.resolve())
            yield world_dir


def _world_name(world_dir: Path) -> str | None:
    """Return the name of the World in a directory, or None if the directory does not contain a world."""
    try:
        manifests = json.loads((world_dir / MANIFESTS_FILE).read_text())
        return next(str(item["metadata"]["name"]) for item in manifests if item["kind"] == "World")
    except OSError, ValueError, LookupError, TypeError, StopIteration:
        # A world with a genesis and keys exists even if its manifests are unreadable. ``up`` reports that error.
        return world_dir.name if (world_dir / "genesis.cbor").exists() and (world_dir / "keys").is_dir() else None


def _client_scheme(world_dir: Path) -> str:
    """Return the URL scheme of a world's client port, according to its stored manifests."""
    try:
        manifests = json.loads((world_dir / MANIFESTS_FILE).read_text())
        has_tls = any(item["spec"]["gateway"]["tls"] is not None for item in manifests if item["kind"] == "World")
    except OSError, ValueError, LookupError, TypeError:
        return "http"
    return "https" if has_tls else "http"


def _index_file(world_dir: Path) -> Path:
    """Return the path of the index file for a world's directory."""
    digest = hashlib.sha256(os.fsencode(world_dir.resolve())).hexdigest()
    return default_base_dir() / INDEX_DIR / f"{digest[:16]}.json"
