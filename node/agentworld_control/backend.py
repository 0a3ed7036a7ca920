"""What the home of a world keeps: a folder on one machine, or a namespace on Kubernetes."""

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
    """Documents that governance has signed: revocations by key id, and the directory that is on its way."""

    revocations: Mapping[str, Revocation] = field(default_factory=dict)
    directory: Directory | None = None


class HasSigners(Protocol):
    """Private keys of one world, by name of the MembershipKey."""

    def signers(self, key: str) -> Mapping[int, Ed25519Signer]:
        """Returns the private keys that exist, by generation."""
        ...


class Backend(HasSigners, Protocol):
    """Private keys, signed documents and nodes of one world; keys go by name of the MembershipKey."""

    def ring(self, key: str) -> KeyRing:
        """Returns the generations of a key."""
        ...

    async def recover(self, key: MembershipKey, trusted: Sequence[KeyEntry]) -> None:
        """Takes up a copy of one of these keys, which nodes trust and ``signers`` lacks, the newest first.

        Where there is none InvalidField says what to restore.
        """
        ...

    async def make_key(self, key: MembershipKey, generation: int) -> None:
        """Makes and stores the private key of a generation; one that exists stays. InvalidField when it cannot be."""
        ...

    async def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        """Stores how far a rotation is, and which generation signs."""
        ...

    async def write_key_folder(self, node: NodePlan, signers: Mapping[int, Ed25519Signer], active_key_id: str) -> None:
        """Makes a validator's key folder hold these private keys, and name the one to sign with."""
        ...

    async def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Destroys private keys; their public halves stay known."""
        ...

    def signed(self) -> SignedDocuments:
        """Returns the documents as stored last."""
        ...

    async def store(self, signed: SignedDocuments) -> None:
        """Stores the documents, where they differ."""
        ...

    def unsigned(self) -> Mapping[str, bytes]:
        """Returns the files where documents wait for signatures, by name; anybody may have written them."""
        ...

    async def save_unsigned(self, files: Mapping[str, bytes]) -> None:
        """Leaves these files alone there; one that was written since ``unsigned`` stays for the next pass."""
        ...

    def client(self, node: str) -> GatewayClient:
        """Returns the connection to a node that has reported."""
        ...


def key_reuse_error(key: str, key_id: str, generation: int) -> InvalidField:
    """Returns the error that a generation cannot be made of the public key that another one has."""
    return InvalidField(
        f"generation {generation} of {key} needs another key than {key_id}, which an earlier one has",
        field="spec.publicKey",
        remedy=f"set generation to {generation}, and publicKey to that of a new key",
    )
