"""Find the local world of the project in the current directory, for commands and agents that are given no address.

``up`` and ``dev`` record each world in an index of small JSON files, with its project: the directory of its manifests
or rules. Only one world can have the default port, so that port alone would send the commands of every other project to
the wrong world.

Every command imports this module, so it must stay cheap to import.
"""

from __future__ import annotations

import contextlib
import glob
import json
import os
import shlex
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_util.file_locks import lock_file
from agentworld_util.files import user_data_dir

DEFAULT_GATEWAY = "http://127.0.0.1:8080"
DATA_VARIABLE = "AGENTWORLD_DATA"
INDEX_DIR = ".known"
# Files in the directory of a world.
RECORD_FILE = "supervisor.json"
LOCK_FILE = "lock"
INSTANCE_FILE = "instance.json"
ORIGINS_FILE = "deployments/dev-origins.json"


class IndexedWorld(NamedTuple):
    """An entry of the index. ``gateway`` is empty unless the world is running.

    ``started_in`` is the directory above the project from which it was run, as with ``dev rules/shop.py``.
    """

    folder: Path
    project: str
    started_in: str
    gateway: str

    @property
    def has_default_port(self) -> bool:
        """Whether the world is running at the default address, with or without TLS."""
        return _is_default(self.gateway)

    def describe(self) -> str:
        """Name the world by its project, because copies of a project have worlds with the same name."""
        return f"the world of {self.project}" if self.project else f"the world in {self.folder}"


def choose_gateway() -> tuple[str, str]:
    """Return the gateway to use if none is given, and a notice if it serves a world that is not this project's.

    Raises NotAvailable if the selected world or the project's world is stopped and another one could answer instead,
    and InvalidField if the project has several running worlds and none has the default port.
    """
    worlds = read_index()
    own = select_own(worlds)
    default = next((world for world in worlds if world.has_default_port), None)
    if (selected := selected_world_dir()) is not None:
        if gateway := _running_gateway(selected):
            return DEFAULT_GATEWAY if _is_default(gateway) else gateway, ""
        if default or is_copy(selected):
            port = " --port 0" if default else ""
            raise NotAvailable(
                f"the world in {selected} is not running",
                remedy=f"start it with `agentworld up{port} --data {shlex.quote(str(selected))}`."
                " To use another world, set AGENTWORLD_GATEWAY",
            )
        return DEFAULT_GATEWAY, ""
    if default in own:
        return DEFAULT_GATEWAY, ""
    running = [world for world in own if world.gateway]
    if len(running) > 1:
        choices = " or ".join(f"{world.gateway} ({world.folder.name})" for world in running)
        remedy = f"set AGENTWORLD_GATEWAY to {choices}"
        raise InvalidField("is required, because this project runs several worlds", field="gateway", remedy=remedy)
    if running:
        return running[0].gateway, ""
    if default is None or not (own or default.project):
        return DEFAULT_GATEWAY, ""
    if own and default.project:
        raise NotAvailable(
            f"the world of this project is stopped, and {default.gateway} serves {default.describe()}",
            remedy=f"start it with `agentworld dev FILE` or `agentworld up --port 0 --data"
            f" {shlex.quote(str(own[0].folder))}`. To use the other world, set AGENTWORLD_GATEWAY={default.gateway}",
        )
    return DEFAULT_GATEWAY, f"using {default.describe()} at {default.gateway}"


def _is_default(gateway: str) -> bool:
    return gateway.replace("https:", "http:") == DEFAULT_GATEWAY


def _running_gateway(folder: Path) -> str:
    return read_json_object(folder / RECORD_FILE).get("gateway", "") if is_running(folder) else ""


def selected_world_dir() -> Path | None:
    """Return the directory in AGENTWORLD_DATA, or else the copied world directory that contains the current one."""
    if named_dir := os.environ.get(DATA_VARIABLE):
        return Path(named_dir)
    try:
        current = Path.cwd()
    except FileNotFoundError:
        return None
    return next(filter(is_copy, (current, *current.parents)), None)


def is_copy(folder: Path) -> bool:
    """Return whether a directory has a world that was restored or copied, or that has not run at this path yet."""
    if not all(os.path.exists(folder / name) for name in ("world.json", "genesis.cbor", "keys")):
        return False
    last_path = os.path.dirname(str(read_json_object(folder / "settings.json").get("secretsFolder", "")))
    has_run_here = bool(last_path) and os.path.realpath(last_path) == os.path.realpath(folder)
    return not has_run_here or bool(read_json_object(folder / INSTANCE_FILE).get("is_restored"))


def read_index() -> list[IndexedWorld]:
    """Return the recorded worlds whose directories still exist."""
    worlds = []
    for path in index_files():
        entry = read_json_object(path)
        if os.path.isdir(str(entry.get("folder", ""))):
            folder = Path(entry["folder"])
            gateway = _running_gateway(folder)
            worlds.append(IndexedWorld(folder, entry.get("project", ""), entry.get("started_in", ""), gateway))
    return worlds


def index_files() -> list[Path]:
    """Return the files of the index, or none if this user cannot read it."""
    index_dir = user_data_dir() / INDEX_DIR
    return sorted(index_dir.glob("*.json")) if os.access(index_dir, os.R_OK | os.X_OK) else []


def select_own(worlds: Sequence[IndexedWorld]) -> list[IndexedWorld]:
    """Return the worlds of the nearest project at or above the current directory.

    If none of them is running, a running world to which ``dev`` has deployed the project's rules takes their place.
    """
    try:
        current = Path.cwd()
    except FileNotFoundError:
        return []  # a deleted directory is in no project
    # A world that was once started in the home directory must not claim every project below it.
    too_wide = (os.path.realpath(os.path.expanduser("~")), current.anchor)
    rule_dirs = {world: {file.parent for file in deployed_files(world.folder)} for world in worlds if world.gateway}
    for directory in (current, *(parent for parent in current.parents if str(parent) not in too_wide)):
        own = [world for world in worlds if world.project == str(directory) or world.started_in == str(current)]
        if not any(world.gateway for world in own):
            own = [world for world in rule_dirs if directory in rule_dirs[world]] or own
        if own or os.path.exists(directory / "world.yaml"):
            return own
    return []


def deployed_files(world_dir: Path) -> list[Path]:
    """Return the files from which ``dev`` has built modules for a world, the most recent first."""
    return [
        Path(path) for path in dict.fromkeys(map(str, reversed(read_json_object(world_dir / ORIGINS_FILE).values())))
    ]


def is_running(folder: Path) -> bool:
    """Return whether a supervisor currently holds the lock of a world directory."""
    try:
        descriptor = os.open(folder / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return False  # none of our supervisors can run in a directory that we cannot read
    try:
        lock_file(descriptor, wait=False, shared=True)
    except BlockingIOError:
        return not _is_locked_elsewhere(folder, descriptor)
    finally:
        os.close(descriptor)
    return False


def _is_locked_elsewhere(folder: Path, descriptor: int) -> bool:
    """Return whether the holder of a lock file has opened it in another directory. Only Linux can tell.

    After ``cp -al``, a copy has the same lock file as its original.
    """
    status, pid = os.fstat(descriptor), os.pread(descriptor, 32, 0).strip()
    if status.st_nlink == 1 or not pid.isdigit():
        return False
    for link in glob.iglob(f"/proc/{int(pid)}/fd/*"):
        with contextlib.suppress(OSError):  # the descriptor has just been closed
            # Only the holder has the file open for writing, which the mode of the link shows.
            if os.path.samestat(os.stat(link), status) and os.lstat(link).st_mode & stat.S_IWUSR:
                return not folder.samefile(os.path.dirname(os.readlink(link)))
    return False


def read_json_object(path: Path) -> dict[str, str]:
    """Return the JSON object in a file, or an empty dict if the file is unreadable or not an object."""
    try:
        document = json.loads(path.read_text())
    except OSError, ValueError:
        return {}
    return document if isinstance(document, dict) else {}
