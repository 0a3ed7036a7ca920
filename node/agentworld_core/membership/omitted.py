"""The revocations that earlier membership directories have listed, and that later ones omit.

Up to protocol version 6, each directory repeats all revocations, so their total size is quadratic. From version 7, a
directory may omit the revocations of its predecessor. They still apply: every reader verifies the directories in
order, collects the omitted entries, and refuses a directory that trusts one of their keys.
"""

from __future__ import annotations

from agentworld_core.dataclass import dataclass
from agentworld_core.messages import MAX_REVOKED, Directory, RevokedKey

OMISSION_VERSION = 7
OMIT_AT = 16
"""The number of listed revocations from which our next directory omits them. This is not a validity rule."""
_MAX_WITH_OMISSION = 32_768
"""The size of the largest set that a new node can reliably fetch by set reconciliation."""


def allows_omission(directory: Directory) -> bool:
    """Return whether the successor of this directory may omit its revocations."""
    return directory.rules >= OMISSION_VERSION


def repeated_revocations(directory: Directory) -> tuple[RevokedKey, ...]:
    """Return the revocations of a directory that we repeat in its successor."""
    return () if allows_omission(directory) and len(directory.revoked) >= OMIT_AT else directory.revoked


def revocation_limit(directory: Directory) -> int:
    """Return how many keys a world with this directory can revoke in total."""
    return _MAX_WITH_OMISSION if allows_omission(directory) else MAX_REVOKED


@dataclass(frozen=True, slots=True)
class OmittedRevocations:
    """An immutable set of the revoked key ids that the directories up to one epoch have omitted.

    Every epoch has such a set, so they share their memory. Each layer maps key ids to their entry and the last epoch
    that listed it. A layer is more than twice as large as the next, which keeps their number logarithmic.
    """

    layers: tuple[dict[str, tuple[RevokedKey, int]], ...] = ()

    def __len__(self) -> int:
        return sum(map(len, self.layers))

    def __contains__(self, key_id: object) -> bool:
        return any(key_id in layer for layer in self.layers)

    def get(self, key_id: str) -> RevokedKey | None:
        """Return the omitted entry of a key, or None."""
        return next((layer[key_id][0] for layer in self.layers if key_id in layer), None)

    def is_known_at(self, key_id: str, epoch: int) -> bool:
        """Return whether the key is in this set, and a node that has reached ``epoch`` has seen its entry."""
        return any(key_id in layer and layer[key_id][1] <= epoch for layer in self.layers)

    def with_listed(self, directory: Directory) -> tuple[RevokedKey, ...]:
        """Return all revocations up to ``directory``, which is the directory of this set, sorted by key id."""
        entries = {key_id: entry for layer in self.layers for key_id, (entry, _) in layer.items()}
        entries |= {entry.key_id: entry for entry in directory.revoked}
        return tuple(entries[key_id] for key_id in sorted(entries))

    def after(self, current: Directory, successor: Directory) -> OmittedRevocations:
        """Return the set of ``successor``, given that this is the set of ``current``."""
        if not allows_omission(current):
            return self
        repeated_ids = {entry.key_id for entry in successor.revoked}
        layer = {
            entry.key_id: (entry, current.epoch)
            for entry in current.revoked
            if entry.key_id not in repeated_ids and entry.key_id not in self
        }
        if not layer:
            return self
        layers = list(self.layers)
        while layers and len(layers[-1]) <= 2 * len(layer):
            layer = layers.pop() | layer
        return OmittedRevocations((*layers, layer))


NONE_OMITTED = OmittedRevocations()
