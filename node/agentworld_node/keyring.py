"""Signing keys of a node: the active key of its folder, and known revocations."""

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


@dataclass(frozen=True, kw_only=True)
class NodeKeyring:
    """Joins the key folder, the directory in force and the revocations that this node knows."""

    node_id: str
    folder: KeyFolder
    revocations: RevocationSet
    directory_at: Callable[[int], Directory]

    def signer_at(self, height: int) -> Ed25519Signer | None:
        """Returns the key this node signs with at a height: None when it is no member, or has no key that counts."""
        return self.folder.choose(self._trusted_at(height), self.revocations.key_ids)

    def is_replaced_by(self, renewal: Directory, height: int) -> bool:
        """True when this node has a key that counts at a height, and a directory would put others in its place.

        Whoever has a key that only this directory knows has got it for that, and is one of them.
        """
        before, member = self._trusted_at(height), find_member(renewal, self.node_id)
        new = [entry for entry in (() if member is None else member.keys) if entry not in before]
        return self.signer_at(height) is not None and self.folder.choose(new) is None

    def reload(self, height: int) -> bool:
        """Reads the folder again and returns True when the keys changed; those that count at a height are never lost.

        Secrets may be set back to before a rotation while this node has the only copy of the key that replaced them.
        """
        counting = {entry.key_id for entry in self._trusted_at(height)}
        return self.folder.reload(keep=counting.difference(self.revocations.key_ids))

    def _trusted_at(self, height: int) -> tuple[KeyEntry, ...]:
        member = find_member(self.directory_at(height), self.node_id)
        return () if member is None else member.keys


# Key folder: the active key signs; new keys are picked up without a restart.
#
# A key folder holds ``g<generation>.pem`` (PKCS#8 Ed25519) for each generation the node may sign with and ``active``
# (the key id to sign with now). On Kubernetes it is a mounted Secret, whose files change by an exchanged link; on one
# machine it is a plain folder. Both are simply read again: a folder read is cheap and misses nothing, a watch may.

log = logging.getLogger(__name__)

_KEY_FILE = re.compile(r"g([0-9]{1,9})\.pem")


@dataclass(frozen=True)
class KeySet:
    """What a key folder held at one moment: signers by key id, their generations, the active key id, and complaints."""

    signers: dict[str, Ed25519Signer] = dataclasses.field(default_factory=dict)
    generations: dict[str, int] = dataclasses.field(default_factory=dict)
    active_key_id: str = ""
    problems: tuple[str, ...] = ()


class KeyFolder:
    """Reads the keys of a folder; ``reload`` says whether anything changed."""

    def __init__(self, folder: Path | None):
        self._folder = folder
        self._parsed: dict[bytes, Ed25519Signer] = {}  # by file, since a key takes long to read and rarely changes
        self.keys = KeySet()
        """The keys as last read."""
        self.reload()

    def reload(self, *, keep: Collection[str] = ()) -> bool:
        """Reads the folder again and returns True when the usable keys or the active one changed.

        A file that cannot be read as a key is reported in ``problems`` and leaves the other keys usable. Keys whose ids
        are in ``keep`` stay when the folder has them no more.
        """
        found = self._with_lost(self._read(), keep)
        changed = (found.generations, found.active_key_id) != (self.keys.generations, self.keys.active_key_id)
        for problem in found.problems:
            if problem not in self.keys.problems:
                log.warning("key folder: %s", problem)
        self.keys = found
        return changed

    def choose(self, trusted: Iterable[KeyEntry], revoked: Collection[str] = ()) -> Ed25519Signer | None:
        """Returns the signer to use where these keys are trusted: the active one, else the newest, else None."""
        usable = {
            entry.key_id for entry in trusted if entry.key_id not in revoked and entry.key_id in self.keys.signers
        }
        if self.keys.active_key_id in usable:
            return self.keys.signers[self.keys.active_key_id]
        newest = max(usable, key=lambda key_id: (self.keys.generations[key_id], key_id), default=None)
        return None if newest is None else self.keys.signers[newest]

    def _with_lost(self, found: KeySet, keep: Collection[str]) -> KeySet:
        """Returns what was found, and the keys to keep that are gone; a problem where nothing found replaces them."""
        lost = {key_id: number for key_id, number in self.keys.generations.items() if key_id in keep}
        lost = {key_id: number for key_id, number in lost.items() if key_id not in found.signers}
        problems = found.problems
        if lost and not any(key_id in keep for key_id in found.signers):
            number, key_id = max((number, key_id) for key_id, number in lost.items())
            # Newer keys are there when a rotation has ended that this node has yet to hear of.
            if number > max(found.generations.values(), default=0):
                says = f"key {key_id} of generation {number} is gone from the key folder, and this process alone has it"
                problems += (f"{says}: restore it before the node stops",)
        return KeySet(
            signers=found.signers | {key_id: self.keys.signers[key_id] for key_id in lost},
            generations=found.generations | lost,
            active_key_id=found.active_key_id,
            problems=problems,
        )

    def _read(self) -> KeySet:
        if self._folder is None:
            return KeySet()
        try:
            names = sorted(path.name for path in self._folder.iterdir())
        except FileNotFoundError as error:
            return KeySet(problems=(f"{self._folder}: {error.strerror}",))
        except OSError as error:
            # The keys are there, and this node must not stop signing because it cannot look at them now.
            return dataclasses.replace(self.keys, problems=(f"{self._folder}: {error.strerror}; the keys stay",))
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
                problems.append(f"{name}: {error.strerror}; what it held stays")
                active = active if match else self.keys.active_key_id
                for key_id, generation in self.keys.generations.items():
                    if match and generation == int(match.group(1)):
                        signers[key_id], generations[key_id] = self.keys.signers[key_id], generation
        if active and active not in signers:
            problems.append(f"active: names the key {active}, which is not in the folder")
        self._parsed = parsed
        return KeySet(signers, generations, active, tuple(problems))
