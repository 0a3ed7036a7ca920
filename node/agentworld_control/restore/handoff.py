"""The Secret through which ``agentworld restore`` hands a restored world to the Kubernetes operator.

The operator creates the World's Secrets and ConfigMaps from it. The nodes fetch the blocks from the bucket themselves.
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
from agentworld_core.manifests.fields import as_manifest, read_spec
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Genesis, Revocations
from agentworld_core.planning.topology import WORLD_LABEL

# The keys of the Secret's entries. The last three are optional.
_KEYS, _GENESIS, _REVOCATIONS, _HEIGHT = "keys.json", "genesis.cbor", "revocations.cbor", "height"
_MEMBERS, _PAST, _RENEWAL = "members", "from.json", "renewal.cbor"


def handoff_secret_name(world: str) -> str:
    """Return the name of the Secret that hands a restore to the operator, for the World with the given name."""
    return f"{world}-restored"


@dataclass(frozen=True, kw_only=True)
class RestoreHandoff:
    """The data that the operator needs to start a restored world, apart from the blocks in the bucket.

    ``kept`` holds the keys and manifests, and ``height`` is the last block to restore. ``past`` is the bucket with the
    blocks, if that is not the World's own bucket. ``renewal`` is the membership directory that installs new validator
    keys, if the old ones are lost. ``members`` names the validators that must start whatever the number of replicas.
    """

    genesis: Genesis
    kept: KeyBackup
    revocations: Revocations
    height: int
    members: tuple[str, ...] = ()
    past: RestoreSpec | None = None
    renewal: Draft | None = None

    def manifest(self, world: str) -> dict[str, Any]:
        """Build the manifest of the Secret that holds this restore data, for the World with the given name."""
        entries = {
            _KEYS: self.kept.encode(),
            _GENESIS: encode(self.genesis),
            _REVOCATIONS: encode(self.revocations),
            _HEIGHT: str(self.height).encode(),
            _MEMBERS: " ".join(self.members).encode(),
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
        """Parse the decoded entries of a handoff Secret. Raise an AgentWorldError if one is missing or malformed."""
        try:
            return RestoreHandoff(
                genesis=decode(Genesis, entries[_GENESIS]),
                kept=KeyBackup.decode(entries[_KEYS]),
                revocations=decode(Revocations, entries[_REVOCATIONS]),
                height=int(entries[_HEIGHT]),
                members=tuple(entries.get(_MEMBERS, b"").decode().split()),
                past=read_spec(RestoreSpec, json.loads(entries[_PAST])) if _PAST in entries else None,
                renewal=read_draft(entries[_RENEWAL], file=_RENEWAL) if _RENEWAL in entries else None,
            )
        except (KeyError, ValueError, RecursionError) as error:
            remedy = "apply the output of `agentworld restore --manifests`"
            raise InvalidField("does not contain a restored world", field="data", remedy=remedy) from error
