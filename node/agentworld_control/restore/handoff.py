"""A world on its way from a bucket to a cluster: the Secret by which `agentworld restore` hands it to the operator.

The operator makes Secrets and ConfigMaps of it, and the nodes take the blocks from the bucket themselves.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any

from agentworld_control.restore.key_backup import KeyBackup
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import as_manifest, read
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Genesis, Revocations
from agentworld_core.planning.topology import WORLD_LABEL

_KEYS, _GENESIS, _REVOCATIONS, _HEIGHT = "keys.json", "genesis.cbor", "revocations.cbor", "height"
_PAST, _RENEWAL = "from.json", "renewal.cbor"


def handoff_secret_name(world: str) -> str:
    """Returns the name of the Secret."""
    return f"{world}-restored"


@dataclass(frozen=True, kw_only=True)
class RestoreHandoff:
    """What the nodes of a world do not find in its bucket; ``height`` is that of the last block there.

    ``past`` is the bucket that has the blocks, where that is not the World's own. ``renewal`` is the directory of new
    validators, where the old ones have lost their keys.
    """

    genesis: Genesis
    kept: KeyBackup
    revocations: Revocations
    height: int
    past: RestoreSpec | None = None
    renewal: Draft | None = None

    def manifest(self, world: str) -> dict[str, Any]:
        """Returns the Secret for the World of this name."""
        entries = {
            _KEYS: self.kept.encode(),
            _GENESIS: encode(self.genesis),
            _REVOCATIONS: encode(self.revocations),
            _HEIGHT: str(self.height).encode(),
        }
        if self.past is not None:
            entries[_PAST] = json.dumps(as_manifest(self.past)).encode()
        if self.renewal is not None:
            entries[_RENEWAL] = self.renewal.encode()
        return {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": handoff_secret_name(world), "labels": {WORLD_LABEL: world}},
            "data": {name: base64.b64encode(data).decode() for name, data in entries.items()},
        }

    @staticmethod
    def read(entries: Mapping[str, bytes]) -> RestoreHandoff:
        """Returns what the entries of such a Secret say, or raises a typed error."""
        try:
            return RestoreHandoff(
                genesis=decode(Genesis, entries[_GENESIS]),
                kept=KeyBackup.decode(entries[_KEYS]),
                revocations=decode(Revocations, entries[_REVOCATIONS]),
                height=int(entries[_HEIGHT]),
                past=read(RestoreSpec, json.loads(entries[_PAST])) if _PAST in entries else None,
                renewal=read_draft(entries[_RENEWAL], file=_RENEWAL) if _RENEWAL in entries else None,
            )
        except (KeyError, ValueError) as error:
            remedy = "apply what `agentworld restore --manifests` prints"
            raise InvalidField("is no restored world", field="data", remedy=remedy) from error
