"""The signing keys of a node, and the choice of the key to sign with at a height.

The key directory contains ``g<generation>.pem`` (PKCS#8 Ed25519) for each key generation that the node may sign with,
and a file ``active`` with the id of the preferred key. A key is valid at a height if the membership directory lists it
for this node and it is not revoked.

New keys are picked up without a restart. On Kubernetes the key directory is a mounted Secret, which is updated by
swapping a symbolic link; on a single machine it is a plain directory. We poll it in both cases, because reading it is
cheap and a file system watch can miss changes.
"""

from __future__ import annotations

import dataclasses
import logging
import re
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import find_member
from agentworld_core.membership.revocation import RevocationSet
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.signing import Ed25519Signer

log = logging.getLogger(__name__)

_KEY_FILE = re.compile(r"g([0-9]{1,9})\.pem")


@dataclass(frozen=True, kw_only=True)
class NodeKeyring:
    """Selects a node's signing key from its key files, the membership directory and the known revocations."""

    node_id: str
    folder: KeyDir
    revocations: RevocationSet
    directory_at: Callable[[int], Directory]

    def signer_at(self, height: int) -> Ed25519Signer | None:
        """Return the key to sign with at a height, or None if this node is not a member or has no valid key."""
        return self.folder.choose(self._trusted_at(height), self.revocations.key_ids)

    def is_replaced_by(self, rekey_directory: Directory, height: int) -> bool:
        """Return whether a rekey would replace this validator although it still has a valid key at ``height``.

        A rekey is a membership directory that governance signs to replace validators whose keys are lost. A validator
        that can still sign must refuse it, or governance could create a second history of the world.

        The result is False if the node holds a key that only ``rekey_directory`` lists, because the node is then one of
        the replacements.
        """
        current_keys, member = self._trusted_at(height), find_member(rekey_directory, self.node_id)
        new_keys = [entry for entry in (() if member is None else member.keys) if entry not in current_keys]
        return self.signer_at(height) is not None and self.folder.choose(new_keys) is None

    def reload(self, height: int) -> bool:
        """Reload the key files, and return whether the keys changed.

        Keys that are valid at ``height`` stay in memory even if their files are gone. A Secret may be rolled back to
        its state before a key rotation, and this process then has the only copy of the current key.
        """
        trusted_ids = {entry.key_id for entry in self._trusted_at(height)}
        return self.folder.reload(keep=trusted_ids.difference(self.revocations.key_ids))

    def _trusted_at(self, height: int) -> tuple[KeyEntry, ...]:
        """Return this node's keys in the membership directory at a height, including revoked ones."""
        member = find_member(self.directory_at(height), self.node_id)
        return () if member is None else member.keys


@dataclass(frozen=True)
class KeySet:
    """The content of a key directory at one moment.

    ``signers`` and ``generations`` are indexed by key id. ``problems`` has a message for each unreadable or missing
    file.
    """

    signers: dict[str, Ed25519Signer] = dataclasses.field(default_factory=dict)
    generations: dict[str, int] = dataclasses.field(default_factory=dict)
    active_key_id: str = ""
    problems: tuple[str, ...] = ()


class KeyDir:
    """Loads the private keys from a node's key directory. With a path of None it has no keys."""

    def __init__(self, folder: Path | None):
        self._folder = folder
        self._parsed: dict[bytes, Ed25519Signer] = {}  # by file content; parsing is slow, and keys rarely change
        self.keys = KeySet()
        """The keys as of the last reload."""
        self.reload()

    def reload(self, *, keep: Collection[str] = ()) -> bool:
        """Read the key files again, and return whether the set of keys or the active key changed.

        A file that is not a valid key is reported in ``problems`` and does not affect the other keys. Loaded keys whose
        ids are in ``keep`` are retained even if their files are gone.
        """
        loaded = self._retain_missing(self._read(), keep)
        changed = (loaded.generations, loaded.active_key_id) != (self.keys.generations, self.keys.active_key_id)
        for problem in loaded.problems:
            if problem not in self.keys.problems:
                log.warning("key directory: %s", problem)
        self.keys = loaded
        return changed

    def choose(self, trusted: Iterable[KeyEntry], revoked: Collection[str] = ()) -> Ed25519Signer | None:
        """Return the best loaded key that is trusted and not revoked: the active key, else the newest, else None."""
        usable = {
            entry.key_id for entry in trusted if entry.key_id not in revoked and entry.key_id in self.keys.signers
        }
        if self.keys.active_key_id in usable:
            return self.keys.signers[self.keys.active_key_id]
        newest = max(usable, key=lambda key_id: (self.keys.generations[key_id], key_id), default=None)
        return None if newest is None else self.keys.signers[newest]

    def _retain_missing(self, loaded: KeySet, keep: Collection[str]) -> KeySet:
        """Return the freshly loaded keys, plus the keys in ``keep`` that are still in memory but have no file.

        If no key on disk can replace them, the result's ``problems`` also tells the user to restore the file.
        """
        lost = {key_id: generation for key_id, generation in self.keys.generations.items() if key_id in keep}
        lost = {key_id: generation for key_id, generation in lost.items() if key_id not in loaded.signers}
        problems = loaded.problems
        if lost and not any(key_id in keep for key_id in loaded.signers):
            generation, key_id = max((generation, key_id) for key_id, generation in lost.items())
            # A newer key on disk is no cause for alarm: a rotation has finished, and this node has not seen it yet.
            if generation > max(loaded.generations.values(), default=0):
                message = (
                    f"key {key_id} of generation {generation} is missing from the key directory and exists only in "
                    "this process's memory. Restore the key file before the node stops"
                )
                problems += (message,)
        return KeySet(
            signers=loaded.signers | {key_id: self.keys.signers[key_id] for key_id in lost},
            generations=loaded.generations | lost,
            active_key_id=loaded.active_key_id,
            problems=problems,
        )

    def _read(self) -> KeySet:
        """Read all key files. If an I/O error makes a file unreadable, keep its previous content."""
        if self._folder is None:
            return KeySet()
        try:
            names = sorted(path.name for path in self._folder.iterdir())
        except FileNotFoundError as error:
            return KeySet(problems=(f"{self._folder}: {error.strerror}",))
        except OSError as error:
            # The keys still exist. A temporary read error must not stop this node from signing.
            return dataclasses.replace(
                self.keys, problems=(f"{self._folder}: {error.strerror}; keeping the previously loaded keys",)
            )
        signers: dict[str, Ed25519Signer] = {}
        generations: dict[str, int] = {}
        problems: list[str] = []
        parsed: dict[bytes, Ed25519Signer] = {}
        active = ""
        for name in names:
            match = _KEY_FILE.fullmatch(name)
            try:
                if match:
                    data = (self._folder / name).read_bytes()
                    signer = self._parsed.get(data) or Ed25519Signer.from_pem(data, field=name)
                    parsed[data] = signer
                    signers[signer.key_id] = signer
                    generations[signer.key_id] = int(match.group(1))
                elif name == "active":
                    active = (self._folder / name).read_text().strip()
            except (FileNotFoundError, InvalidField, UnicodeDecodeError) as error:
                problems.append(f"{name}: {error}")
            except OSError as error:
                problems.append(f"{name}: {error.strerror}; keeping its previously loaded content")
                if not match:  # the file "active"
                    active = self.keys.active_key_id
                    continue
                generation = int(match.group(1))
                previous_ids = [key_id for key_id, number in self.keys.generations.items() if number == generation]
                for key_id in previous_ids:
                    signers[key_id], generations[key_id] = self.keys.signers[key_id], generation
        if active and active not in signers:
            problems.append(f"active: refers to the key {active}, which is not in the key directory")
        self._parsed = parsed
        return KeySet(signers, generations, active, tuple(problems))
