"""Separate a copied world directory from its original, before the copy runs for the first time or is reset."""

from __future__ import annotations

import logging
import os
import re
import shutil
from contextlib import closing
from pathlib import Path

from agentworld_client.access.projects import INSTANCE_FILE, is_copy, is_running, read_json_object
from agentworld_client.bucket.owners import Standing
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.resources import World, parse_manifest
from agentworld_node.ledger.data_dir import read_world
from agentworld_node.ledger.stored_facts import BACKUP_STANDING
from agentworld_supervisor import layout
from agentworld_supervisor.access_store import delete_credentials
from agentworld_supervisor.instance import is_unclaimed_copy
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.files import sync_directory, sync_file
from agentworld_util.os_errors import system_refused
from agentworld_util.own_files import list_own

log = logging.getLogger(__name__)


def separate_files(world_dir: WorldDir) -> None:
    """Make sure that a locked copy writes to no file of its original, and shares no credential with it.

    Raise InvalidField if a symbolic link makes both use the same directory.
    """
    folder = world_dir.folder
    if (original := _find_original(world_dir)) is not None:
        _check_directories_differ(folder, original)
        log.warning("this copy gets new generated tokens, because the existing ones belong to %s", original)
        delete_credentials(folder)
        if (folder / "share.json").exists():
            log.warning("this copy gets new share links, because the existing ones belong to %s", original)
            (folder / "share.json").unlink()
    for path in list(folder.rglob("*")):
        if re.fullmatch(layout.WORLD_FILES, path.relative_to(folder).as_posix()):
            break_hard_link(path, folder)


def protect_original_backup(world_dir: WorldDir) -> None:
    """Before the reset of a copy, keep the next world in its directory out of the original's backup location.

    A second world there would overwrite nothing, but every restore without a genesis hash would fail.
    """
    folder = world_dir.folder
    if not world_dir.genesis_file.exists():
        return
    if not is_unclaimed_copy(folder):
        instance = read_json_object(folder / INSTANCE_FILE)
        standings = map(_read_standing, layout.data_dirs(folder))
        if not instance.get("is_restored") or f"{instance['id']} {Standing.OWNER.value}" in standings:
            return
    try:
        resources = [parse_manifest(manifest) for manifest in world_dir.manifests()]
    except AgentWorldError as error:
        log.info("the bucket of this copy is unknown: %s", error)
        return
    for world in resources:
        if isinstance(world, World) and world.spec.storage.object_store is not None:
            world_dir.save_original_bucket(world.spec.storage.object_store)


def _read_standing(data_dir: Path) -> object:
    try:
        with closing(read_world(data_dir)) as world:
            return world.fact(BACKUP_STANDING)
    except AgentWorldError as error:
        log.info("failed to read whether %s has taken over the backup: %s", data_dir, error)
        return None


def separate_node_data(data_dir: Path) -> None:
    """Prepare a node's data directory for changes, in case it is part of a copied world that has not run yet."""
    folder = data_dir.resolve().parent.parent.parent
    if is_copy(folder) and is_unclaimed_copy(folder) and not is_running(folder):
        for path in list(data_dir.rglob("*")):
            break_hard_link(path, folder)


def break_hard_link(path: Path, folder: Path) -> None:
    """Replace a file in the world directory ``folder`` with a copy of it, if it also has another name.

    After ``cp -al``, both directories would otherwise write to the same databases and logs.
    """
    if path.is_symlink() or not path.is_file() or path.stat().st_nlink == 1:
        return
    temporary = folder / f".links.{os.getpid()}"
    try:
        shutil.copy2(path, temporary)
        with temporary.open("rb") as file:
            sync_file(file.fileno())
        temporary.replace(path)
        sync_directory(path.parent)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        raise system_refused(error, "failed to copy a file that is shared through a hard link", path=path) from error


def _find_original(world_dir: WorldDir) -> Path | None:
    """Return the other directory that the nodes were configured for, if it still has a world that we can see."""
    for config in world_dir.node_configs():
        original = Path(config.genesis_file).parent
        if os.path.exists(config.genesis_file) and not original.samefile(world_dir.folder):
            return original
    return None


def _check_directories_differ(folder: Path, original: Path) -> None:
    nodes = layout.node_dirs(folder)
    paths = [*list_own(folder, layout.TOP_LEVEL_NAMES), *layout.key_dirs(folder), *nodes]
    for path in (*paths, *(node / name for node in nodes for name in ("data", "keys"))):
        if os.path.isdir(path) and path.resolve() == (original / path.relative_to(folder)).resolve():
            raise InvalidField(
                f"is a symbolic link to a directory of the world in {original}",
                field=str(path),
                remedy="replace the link with a copy of that directory. After a move, rename the old world directory",
            )
