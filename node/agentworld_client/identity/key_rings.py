"""Key rings: all keys that a world may have for an agent, in files, derived from seeds, or in memory.

While a key is being replaced, only the ledger knows whether the old or the new key is valid. A ring therefore stores a
new key before the change is submitted, and never deletes one. After a crash at any step, it still has the valid key.
"""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from agentworld_client.identity.agent_keys import PREVIOUS_SEED_ENTRY, SEED_ENTRY, SEED_VARIABLE, derive_key
from agentworld_client.keys import generate, load, save
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.signing import Ed25519Signer
from agentworld_util.file_locks import locked_directory
from agentworld_util.files import sync_directory
from agentworld_util.os_errors import system_refused
from agentworld_util.own_files import list_own
from agentworld_util.secret_files import read_secret

log = logging.getLogger(__name__)

_NEXT, _PREVIOUS = "next", "previous"


class KeyRing(Protocol):
    """The keys of an agent. The agent starts with the key ``first``."""

    first: Ed25519Signer

    def candidates(self) -> Iterator[Ed25519Signer]:
        """Yield the keys that the ring has now, the most likely first."""

    def may_be_changing(self) -> bool:
        """Return whether a change of the key may have been started and not finished."""

    def prepare(self, key: Ed25519Signer | None) -> Ed25519Signer:
        """Keep ``key``, or a new key, as a candidate, and return it. Raise InvalidField if it could be lost."""

    def confirm(self, key: Ed25519Signer) -> None:
        """Record that the ledger has this key."""


def open_key_ring(key: Ed25519Signer | Path | str) -> KeyRing:
    """Return the ring for a signer or a key file. Raises NotFound or InvalidField for an unusable file."""
    if isinstance(key, Ed25519Signer):
        return MemoryKeys(key)
    # A pipe, such as <(command) in a shell, can be read only once.
    return FileKeys(Path(key)) if Path(key).is_file() else MemoryKeys(load(key))


class MemoryKeys:
    """Keys that the program stores itself."""

    def __init__(self, first: Ed25519Signer):
        self.first = first
        self._keys = {first.key_id: first}

    def candidates(self) -> Iterator[Ed25519Signer]:
        """Yield the keys that the program has passed, the latest first."""
        return reversed([*self._keys.values()])

    def may_be_changing(self) -> bool:
        """Return False, because a new process has only one key."""
        return False

    def prepare(self, key: Ed25519Signer | None) -> Ed25519Signer:
        """Keep a key that the program has stored."""
        if key is None:
            remedy = "generate a key, store it durably, and then pass it to rekey"
            raise InvalidField("is required, because the agent's key is not in a file", field="key", remedy=remedy)
        return self._keys.setdefault(key.key_id, key)

    def confirm(self, key: Ed25519Signer) -> None:
        """Do nothing, because nothing is stored."""


class SeedKeys(MemoryKeys):
    """The keys that follow from a seed file, and from the previous seed beside it.

    The names follow those of a token's Secret: ``previous`` beside ``seed``, and otherwise ``NAME-previous``.
    """

    def __init__(self, path: Path, agent_id: str):
        self._path, self._agent_id = path, agent_id
        is_default_name = path.name == SEED_ENTRY
        self._previous = path.parent / (PREVIOUS_SEED_ENTRY if is_default_name else f"{path.name}-{_PREVIOUS}")
        super().__init__(self._derive(path))

    def _derive(self, path: Path) -> Ed25519Signer:
        return derive_key(read_secret(path, field=SEED_VARIABLE), self._agent_id)

    def candidates(self) -> Iterator[Ed25519Signer]:
        """Yield the keys of both seeds, which are read again because Kubernetes updates a mounted Secret in place."""
        yield from super().candidates()
        yield from (self._derive(path) for path in (self._path, self._previous) if path.is_file())

    def may_be_changing(self) -> bool:
        """Return whether there is a previous seed."""
        return self._previous.is_file()

    def prepare(self, key: Ed25519Signer | None) -> Ed25519Signer:
        """Return ``key``, which the program has stored, or else the key of the current seed."""
        if key is None and not self.may_be_changing():
            remedy = f"copy the seed to {self._previous}, and then write a new seed to {self._path}"
            raise InvalidField("has no previous seed to replace", field=SEED_VARIABLE, remedy=remedy)
        return super().prepare(key or self._derive(self._path))


class FileKeys:
    """A key file such as ``ada.pem``, and the files ``ada.next-KEY_ID.pem`` and ``ada.previous-KEY_ID.pem`` beside it.

    A next key has been offered to the world. It stays if its change was interrupted, because that may still be
    committed. A previous key stays because other agents, forks and restored backups may still have it.
    """

    def __init__(self, path: Path):
        self.first = load(path)
        self.path = path.resolve()  # replacing a symbolic link would leave the old key in its target

    def candidates(self) -> Iterator[Ed25519Signer]:
        """Yield the keys in the file and beside it."""
        # Another process may move a next key into the file, and the file's key to a previous one. Reading them in this
        # order misses neither.
        next_keys = [*_load_usable(self._list(_NEXT))]
        yield from _load_usable([self.path])
        yield from next_keys
        yield from _load_usable(self._list(_PREVIOUS))

    def may_be_changing(self) -> bool:
        """Return whether there is a next key."""
        directory = self.path.parent
        return _has_next_keys(directory, directory.stat().st_mtime_ns) and bool(self._list(_NEXT))

    def prepare(self, key: Ed25519Signer | None) -> Ed25519Signer:
        """Store a next key durably."""
        key = key or generate()
        try:
            with _locked(self.path.parent):
                # A file that is mounted into a container cannot be replaced, and the files beside it would vanish with
                # the container. Writing the same key again detects that while the old key is still valid.
                save(load(self.path), self.path, overwrite=True)
                save(key, self._path_of(_NEXT, key), overwrite=True)
        except InvalidField as error:
            error.remedy = "the key was not changed; keep the key file in a directory that is writable and persistent"
            raise
        return key

    def confirm(self, key: Ed25519Signer) -> None:
        """If ``key`` is a next key, move it into the key file, and keep the file's key as a previous one."""
        next_path = self._path_of(_NEXT, key)
        if not next_path.exists():
            return
        try:
            with _locked(self.path.parent):
                if next_path.exists():  # otherwise another process has just moved it
                    if (old_key := load(self.path)).key_id != key.key_id:
                        save(old_key, self._path_of(_PREVIOUS, old_key), overwrite=True)
                    next_path.replace(self.path)
                    sync_directory(self.path.parent)
        except AgentWorldError as error:
            log.warning("the agent's key is in %s, and could not be moved to %s: %s", next_path, self.path, error)

    def _path_of(self, stage: str, key: Ed25519Signer) -> Path:
        return self.path.with_stem(f"{self.path.stem}.{stage}-{key.key_id}")

    def _list(self, stage: str) -> list[Path]:
        pattern = rf"{re.escape(self.path.stem)}\.{stage}-[0-9a-f]+{re.escape(self.path.suffix)}"
        return _list_files(self.path.parent, pattern)


@functools.lru_cache(maxsize=16)  # ten thousand agents of one program would each list all their key files
def _has_next_keys(directory: Path, _modified_ns: int) -> bool:
    return bool(_list_files(directory, rf".*\.{_NEXT}-.*"))


def _list_files(directory: Path, pattern: str) -> list[Path]:
    try:
        return list_own(directory, pattern)
    except PermissionError:  # keys cannot be replaced in a directory that cannot be listed, so it has no others
        return []


def _load_usable(paths: list[Path]) -> Iterator[Ed25519Signer]:
    """Yield the keys in these files. One damaged file must not hide the valid key in another."""
    for path in paths:
        try:
            yield load(path)
        except AgentWorldError as error:
            log.warning("skipping a key file: %s", error)


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Keep other processes from replacing keys in a directory. Raise an OSError as an AgentWorldError."""
    try:
        with locked_directory(directory):
            yield
    except OSError as error:
        raise system_refused(error, "cannot replace a key file", path=directory) from error
