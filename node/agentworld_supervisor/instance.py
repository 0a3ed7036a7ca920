"""Give a world directory its instance ID, and tell the directory from a copy of it.

``instance.json`` holds the ID and describes its own place: the machine, the file system, and the inode numbers and
creation times of the file and its directory. No tool can copy a creation time, and neither a rename nor a change of
permissions affects it. A record that does not describe its place has been copied.

A tool that puts an old copy back over the directory skips unchanged files, or overwrites them in place. The supervisor
therefore replaces the record regularly, so that an old record describes a file that no longer exists.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import logging
import os
import re
import secrets
import shlex
import struct
from pathlib import Path

from agentworld_client.access.projects import INSTANCE_FILE, read_json_object
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.planning.node_config import SETTINGS_FILE, Instance
from agentworld_supervisor import layout
from agentworld_util.files import atomic_writer
from agentworld_util.os_errors import system_refused

log = logging.getLogger(__name__)

# A clone of a virtual machine may keep the first ID. Only root can read the second.
_MACHINE_ID_FILES = (Path("/etc/machine-id"), Path("/sys/class/dmi/id/product_uuid"))
_MAX_WRITE_NS = 5 * 10**9
_AT_EMPTY_PATH, _STATX_BTIME = 0x1000, 0x800
_STATX = struct.Struct("=I76xqI164x")  # stx_mask, and the seconds and nanoseconds of stx_btime


@dataclass(frozen=True, kw_only=True)
class _Place:
    """Where a record is stored. ``created_ns`` is 0 on a file system without creation times."""

    fingerprint: str
    path: str
    device: int
    created_ns: int
    changed_ns: int

    def matches(self, recorded: _Place) -> bool:
        """Return whether this is the place at which the record was written."""
        if (self.fingerprint, self.created_ns) != (recorded.fingerprint, recorded.created_ns):
            return False
        if not self.created_ns and abs(self.changed_ns - recorded.changed_ns) > _MAX_WRITE_NS:
            return False  # the inode numbers may have been reused
        # A reboot may renumber the devices, and a rename changes the path. A mounted snapshot of a disk changes both.
        return self.path == recorded.path or self.device == recorded.device


def claim_instance(folder: Path, party: str) -> Instance:
    """Return the instance of a locked world directory. A directory that is new, restored or copied gets a new one.

    Call this before creating keys or configuring nodes, because those files show where the directory came from.
    """
    instance = _read_own_record(folder)
    if instance is not None:
        renew_record(folder, instance)
        return dataclasses.replace(instance, party=party)
    has_past = bool(party) or (folder / "genesis.cbor").exists()
    instance = Instance(id=secrets.token_hex(16), party=party, is_restored=has_past and is_unclaimed_copy(folder))
    try:
        _write_record(folder, instance)
    except OSError as error:
        raise system_refused(error, "failed to write to the world directory", path=folder / INSTANCE_FILE) from error
    return instance


def renew_record(folder: Path, instance: Instance) -> None:
    """Replace the record, which invalidates all earlier copies of it. If that fails, the previous one stays valid."""
    try:
        _write_record(folder, instance)
    except OSError as error:
        log.warning("failed to write %s: %s", folder / INSTANCE_FILE, error.strerror)


def is_unclaimed_copy(folder: Path) -> bool:
    """Return whether a world directory may have been restored or copied, and has no instance of its own yet."""
    if (folder / INSTANCE_FILE).exists() or "instance" in read_json_object(folder / SETTINGS_FILE):
        return _read_own_record(folder) is None
    nodes = layout.node_dirs(folder)
    if not (folder / "genesis.cbor").exists():
        return bool(layout.key_dirs(folder)) and not nodes  # a party starts again from a copy of its keys
    # `restore` configures no nodes. Otherwise, an earlier release has run this world.
    configured = [node for node in nodes if (node / "config.json").exists()]
    return not configured or not all(map(_last_ran_here, configured))


def check_claimed(node_dir: Path) -> None:
    """Raise InvalidField if a node is in a copied world directory, and still has the original's configuration."""
    folder = node_dir.parent.parent
    if (folder / "world.json").exists() and (is_unclaimed_copy(folder) or not _is_configured_here(node_dir)):
        raise InvalidField(
            "is in a copy of a world directory, and would use the files and the nodes of the original",
            field="--config",
            remedy=f"start the copy with `agentworld up --port 0 --data {shlex.quote(str(folder))}`",
        )


def _is_configured_here(node_dir: Path) -> bool:
    """Return whether a node's configuration names the genesis of the world directory that contains it."""
    genesis_file = Path(str(read_json_object(node_dir / "config.json").get("genesis_file")))
    return genesis_file.parent.resolve() == node_dir.parent.parent.resolve()


def _last_ran_here(node_dir: Path) -> bool:
    """Return whether the configuration and the log of a node show no sign of having been copied."""
    if not _is_configured_here(node_dir):
        return False
    try:
        with (node_dir / "log").open("rb") as file:
            return _creation_time(file.fileno()) <= os.fstat(file.fileno()).st_mtime_ns
    except OSError:
        return True  # the user may delete a log


def _read_own_record(folder: Path) -> Instance | None:
    """Return the recorded instance, or None if the record is missing, damaged or from another place."""
    try:
        with (folder / INSTANCE_FILE).open("rb") as file:
            record, place = json.load(file), _find_place(folder, file.fileno())
        recorded = _Place(**{field.name: record["place"][field.name] for field in dataclasses.fields(_Place)})
        if place.matches(recorded) and re.fullmatch("[0-9a-f]{32}", record["id"]):
            return Instance(id=record["id"], is_restored=record["is_restored"] is not False)
    except FileNotFoundError, PermissionError, IsADirectoryError, ValueError, KeyError, TypeError:
        return None
    return None


def _write_record(folder: Path, instance: Instance) -> None:
    path = folder / INSTANCE_FILE
    if path.is_dir():
        path.replace(path.with_name(f"{path.name}.unusable"))
    with atomic_writer(path, mode=0o600) as file:
        place = dataclasses.asdict(_find_place(folder, file.fileno()))
        record = {"id": instance.id, "is_restored": instance.is_restored, "place": place}
        file.write((json.dumps(record, indent=2) + "\n").encode())


def _find_place(folder: Path, descriptor: int) -> _Place:
    """Describe the place of an open file in ``folder``."""
    status, file_system = os.fstat(descriptor), os.fstatvfs(descriptor).f_fsid
    # XFS reports the number of the device as its ID, and a reboot may change that.
    facts: list[object] = [status.st_ino, 0 if file_system == status.st_dev else file_system]
    directory = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        facts += [os.fstat(directory).st_ino, _creation_time(directory)]
    finally:
        os.close(directory)
    for path in _MACHINE_ID_FILES:
        with contextlib.suppress(OSError):  # not every system has these files
            facts.append(path.read_bytes().hex())
    return _Place(
        fingerprint=hashlib.sha256(json.dumps(facts).encode()).hexdigest(),
        path=str(folder.resolve()),
        device=status.st_dev,
        created_ns=_creation_time(descriptor),
        changed_ns=status.st_ctime_ns,
    )


def _creation_time(descriptor: int) -> int:
    """Return when an open file was created, in nanoseconds, or 0 if the system does not tell."""
    import ctypes  # `up` must first be able to report that this Python lacks it

    # On Linux, os.stat lacks this time.
    statx, result = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(descriptor, b"", _AT_EMPTY_PATH, _STATX_BTIME, result) != 0:
        return int(getattr(os.fstat(descriptor), "st_birthtime", 0) * 10**9)
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0
