"""A user who keeps manifests in git, patches generated resources, holds offline keys, and takes edits back."""

from __future__ import annotations

import abc
import copy
import functools
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from agentworld_core.hashing import digest
from agentworld_core.membership.drafts import Draft
from agentworld_core.signing import Ed25519Signer

Spec = dict[str, Any]
Key = tuple[str, str]
"""The kind and the name of a resource."""

NAME = "aurora"
WORLD = ("World", NAME)


class ControlPlane(abc.ABC):
    """The user's access to one World: a simulated cluster, a simulated supervisor or a real cluster.

    A method that returns a boolean says whether the edit was accepted.
    """

    @abc.abstractmethod
    def resources(self, kind: str) -> dict[str, dict[str, Any]]:
        """Return the World's resources of one kind by name, with the generated ones and with their statuses."""

    @abc.abstractmethod
    def apply(self, manifests: Mapping[Key, Spec]) -> list[Key]:
        """Create these resources or replace their specs, and return the keys of the accepted ones."""

    @abc.abstractmethod
    def patch(self, key: Key, fields: Spec) -> bool:
        """Merge fields into the spec of a generated resource."""

    @abc.abstractmethod
    def delete(self, key: Key) -> bool:
        """Delete a resource."""

    @abc.abstractmethod
    def annotate(self, key: Key, name: str, value: str) -> None:
        """Set an annotation."""

    @abc.abstractmethod
    def store(self, kind: str, name: str, entries: Mapping[str, str]) -> None:
        """Create or replace a Secret or a ConfigMap of the user."""

    @abc.abstractmethod
    def drafts(self) -> list[Draft]:
        """Return the documents that wait for offline keys."""

    @abc.abstractmethod
    def replace_draft(self, name: str, draft: Draft | None) -> None:
        """Upload a signed document, or delete it."""

    @abc.abstractmethod
    async def wait(self, steps: int) -> None:
        """Let the control plane and the nodes work for some steps of a few seconds each."""

    def pending_deactivations(self) -> list[str]:
        """Return the messages of the World's events about modules that are still active without their resources."""
        return []

    def condition(self, key: Key, kind: str) -> dict[str, Any]:
        status = self.resources(key[0]).get(key[1], {}).get("status") or {}
        return next((item for item in status.get("conditions", []) if item["type"] == kind), {})


def merged(target: Any, patch: Any) -> Any:
    """Return the result of a JSON merge patch, without the sections that it has emptied."""
    if not isinstance(patch, dict) or not patch:
        return copy.deepcopy(patch)
    result = dict(target) if isinstance(target, dict) else {}
    for name, value in patch.items():
        result[name] = merged(result.get(name), value)
        if result[name] is None or (value and result[name] == {}):
            del result[name]
    return result


class User:
    """Edits one World. ``git`` holds the manifests that the control plane has accepted."""

    def __init__(self, plane: ControlPlane, seed: int):
        self.plane = plane
        self.git: dict[Key, Spec] = {}
        self.commits: list[dict[Key, Spec]] = []
        self.last_applied: dict[Key, Spec] = {}
        """The latest accepted manifest of each resource, also after it was pruned."""
        self.signers: dict[str, Ed25519Signer] = {}
        """The keys and network identities that the user has generated, by key ID."""
        self.notes: list[str] = []
        """A line for each edit."""
        self.remedies: Counter[str] = Counter()
        self.writes: Counter[Key] = Counter()
        """How often the user has written the spec of each resource."""
        self._seed = seed
        self._undo: list[Callable[[], object]] = []

    @property
    def spec(self) -> Spec:
        return self.git[WORLD]

    def generate_key(self) -> Ed25519Signer:
        signer = Ed25519Signer(digest(f"{self._seed} {len(self.signers)}".encode()))
        self.signers[signer.key_id] = signer
        return signer

    def commit(self, changes: Mapping[Key, Spec | None]) -> None:
        """Merge changes into the manifests, and apply them together. None removes a manifest, which is then pruned."""
        self.commit_all({key: spec for key, spec in (self.git | self._merge(changes)).items() if spec is not None})

    def _merge(self, changes: Mapping[Key, Spec | None]) -> dict[Key, Any]:
        return {key: merged(self.git.get(key), change) for key, change in changes.items()}

    def commit_all(self, manifests: Mapping[Key, Spec]) -> None:
        """Replace all manifests, and apply them."""
        if WORLD in self.git:
            self.commits.append(dict(self.git))
            self._undo.append(functools.partial(self._sync, self.commits[-1]))
        self._sync(manifests)

    def _sync(self, manifests: Mapping[Key, Spec]) -> None:
        missing = [key for key in manifests if key[1] not in self.plane.resources(key[0])]
        changed = {key: spec for key, spec in manifests.items() if spec != self.git.get(key) or key in missing}
        accepted = self.plane.apply(changed)
        self.writes.update(accepted)
        for key, spec in changed.items():
            self.notes.append(f"{'apply' if key in accepted else 'refused:'} {' '.join(key)} {spec}")
        self.git |= {key: changed[key] for key in accepted}
        self.last_applied |= self.git
        for key in [key for key in self.git if key not in manifests]:
            if self.delete(key) or key[1] not in self.plane.resources(key[0]):
                del self.git[key]

    def reapply(self) -> None:
        """Apply the manifests of the resources that are missing."""
        self._sync(dict(self.git))

    def edit(self, key: Key, fields: Spec) -> None:
        """Change a resource in git if it has a manifest, and otherwise with a patch."""
        live = self.plane.resources(key[0]).get(key[1])
        if key in self.git:
            self.commit({key: fields})
            # An apply does not remove what a patch has set beside the manifest.
            spec = self.plane.resources(key[0]).get(key[1], {}).get("spec")
            if spec and merged(self.git[key], fields) == self.git[key] and merged(spec, fields) != spec:
                self.patch(key, fields)
        elif live is not None and self.patch(key, fields):
            self._undo.append(functools.partial(self._revert, key, {name: live["spec"].get(name) for name in fields}))

    def _revert(self, key: Key, fields: Spec) -> None:
        if live := self.plane.resources(key[0]).get(key[1]):
            self.patch(key, {name: _replacing(live["spec"].get(name), value) for name, value in fields.items()})

    def patch(self, key: Key, fields: Spec) -> bool:
        is_accepted = self.plane.patch(key, fields)
        self.writes[key] += is_accepted
        self.notes.append(f"{'patch' if is_accepted else 'refused:'} {' '.join(key)} {fields}")
        return is_accepted

    def delete(self, key: Key) -> bool:
        is_deleted = key[1] in self.plane.resources(key[0]) and self.plane.delete(key)
        self.notes += [f"delete {' '.join(key)}"] if is_deleted else []
        return is_deleted

    def annotate(self, key: Key, name: str, value: str) -> None:
        self.notes.append(f"annotate {' '.join(key)} {name}={value}")
        self.plane.annotate(key, name, value)

    def undo(self) -> None:
        """Take back the latest edit that has not been taken back yet."""
        if self._undo:
            self._undo.pop()()

    def sign(self) -> None:
        """Let the holders of offline keys sign every document that waits for them."""
        for draft in self.plane.drafts():
            missing = [key.key_id for shortfall in draft.lacks() for key in shortfall.keys]
            signers = [signer for key_id, signer in self.signers.items() if key_id in missing]
            self.plane.replace_draft(draft.file_name, functools.reduce(Draft.signed, signers, draft))
            self.notes.append(f"sign {draft.file_name}: {draft.document.reason}")


def _replacing(current: Any, wanted: Any) -> Any:
    """Return the merge patch that turns one value into another."""
    if not isinstance(current, dict) or not isinstance(wanted, dict):
        return wanted
    return {name: _replacing(current.get(name), wanted.get(name)) for name in current | wanted}
