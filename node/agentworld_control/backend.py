"""The interface through which the control plane stores a world's keys and documents, and reaches its nodes.

The supervisor implements it with a directory on the local machine, and the operator with objects in a Kubernetes
namespace.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import field
from typing import Protocol

from agentworld_client.gateway import GatewayClient
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.rotation import KeyRing, RotationProgress
from agentworld_core.messages import Directory, KeyEntry, Revocation
from agentworld_core.planning.topology import NodePlan
from agentworld_core.signing import Ed25519Signer


@dataclass(frozen=True, kw_only=True)
class SignedDocuments:
    """The stored documents that governance has signed.

    ``revocations`` are keyed by the ID of the revoked key. ``directory`` is the next membership directory, which is not
    active yet, or None if no change is pending.
    """

    revocations: Mapping[str, Revocation] = field(default_factory=dict)
    directory: Directory | None = None


class HasSigners(Protocol):
    """Read access to the private keys of one world."""

    def signers(self, key: str) -> Mapping[int, Ed25519Signer]:
        """Return the available private keys of the MembershipKey named ``key``, by generation number."""
        ...


class Backend(HasSigners, Protocol):
    """Storage for one world's private keys and governance documents, and access to its nodes.

    Keys are addressed by the name of their MembershipKey resource. Each rotation of a key adds a new generation.
    """

    def ring(self, key: str) -> KeyRing:
        """Return the key ring of a MembershipKey: its public keys by generation, and the state of its rotation."""
        ...

    async def recover(self, key: MembershipKey, trusted: Sequence[KeyEntry]) -> None:
        """Recover a lost private key of a MembershipKey from a copy, so that ``signers`` returns it again.

        ``trusted`` lists the generations that the nodes trust, newest first; any one of them is enough. If there is no
        copy, raise InvalidField with instructions on what to restore.
        """
        ...

    async def make_key(self, key: MembershipKey, generation: int) -> None:
        """Create and store one generation of a key, unless it already exists.

        Raise InvalidField if that is impossible.
        """
        ...

    async def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        """Store the progress of a MembershipKey's rotation, and the ID of the key that it currently signs with."""
        ...

    async def write_key_folder(self, node: NodePlan, signers: Mapping[int, Ed25519Signer], active_key_id: str) -> None:
        """Write private keys, given by generation number, to the folder from which a validator loads its keys.

        The key ``active_key_id`` is marked as the one that the validator signs with.
        """
        ...

    async def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Delete the given private keys of a MembershipKey. Their public keys stay in the key ring."""
        ...

    def signed(self) -> SignedDocuments:
        """Return the revocations and the pending membership directory that were last stored."""
        ...

    async def store(self, signed: SignedDocuments) -> None:
        """Persist the revocations and the pending membership directory, if they differ from the stored ones."""
        ...

    def unsigned(self) -> Mapping[str, bytes]:
        """Return the contents of the stored drafts (documents that still need signatures), by file name.

        The contents are untrusted, because anyone may have written them.
        """
        ...

    async def save_unsigned(self, files: Mapping[str, bytes]) -> None:
        """Replace the stored drafts with exactly these files.

        A file that someone else has written since the last call of ``unsigned`` is preserved for the next reconcile.
        """
        ...

    def client(self, node: str) -> GatewayClient:
        """Return an API client for the named node, which must have reported its status."""
        ...


def key_reuse_error(key: str, key_id: str, generation: int) -> InvalidField:
    """Build the error for a new key generation whose public key is already used by an earlier generation."""
    return InvalidField(
        f"generation {generation} of {key} needs a new key, because an earlier generation already uses key {key_id}",
        field="spec.publicKey",
        remedy=f"set generation to {generation}, and publicKey to the public key of a new key pair",
    )
