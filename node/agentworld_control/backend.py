"""The interface through which the control plane stores a world's keys and documents, and reaches its nodes.

The supervisor implements it with a directory on the local machine, and the operator with objects in a Kubernetes
namespace.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import field
from typing import Protocol

from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.directory import trusted_key_ids
from agentworld_core.membership.rotation import KeyRing, RotationProgress
from agentworld_core.messages import Directory, KeyEntry, Revocation
from agentworld_core.planning.topology import NodePlan
from agentworld_core.signing import Ed25519Signer

MAX_REVOCATION_BYTES = 96 * 1024
"""``kubectl apply`` copies a Secret into an annotation of at most 256 KiB, which must also hold the keys."""


@dataclass(frozen=True, kw_only=True)
class SignedDocuments:
    """The stored documents that governance has signed.

    ``revocations`` are keyed by the ID of the revoked key. ``directory`` is the next membership directory, which is not
    active yet, or None if no change is pending.

    When they are stored, the most important revocations come first, and a backend with little room may leave out the
    last ones. ``expired`` names the revocations that are in the ledger and too old to be stored any longer.
    ``active`` is the directory that the validators use now. A backend may record it, but does not return it.
    """

    revocations: Mapping[str, Revocation] = field(default_factory=dict)
    directory: Directory | None = None
    expired: Collection[str] = field(default=(), compare=False)
    active: Directory | None = field(default=None, compare=False)


def order_revocations(
    statements: Iterable[Revocation], directory: Directory, omitted: Container[str]
) -> dict[str, Revocation]:
    """Return revocations by key ID: first those of trusted keys, then those outside the ledger, each newest first."""
    trusted, listed = trusted_key_ids(directory), {entry.key_id for entry in directory.revoked}

    def rank(item: Revocation) -> tuple[bool, bool, int, str]:
        is_in_ledger = item.key_id in listed or item.key_id in omitted
        return item.key_id not in trusted, is_in_ledger, -item.revoked_at_ms, item.key_id

    return {item.key_id: item for item in sorted(statements, key=rank)}


def fit_revocations(statements: Iterable[Revocation]) -> list[Revocation]:
    """Return as many of the first revocations as a ConfigMap or a Secret has room for, sorted by key ID."""
    fitting, size = [], 0
    for statement in statements:
        size += len(encode(statement))
        if size > MAX_REVOCATION_BYTES:
            break
        fitting.append(statement)
    return sorted(fitting, key=lambda item: item.key_id)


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

    async def forget_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Remove the given generations of a MembershipKey from its key ring, unless they have a private key."""
        ...

    async def supplied_key_id(self, key: MembershipKey) -> str:
        """Return the ID of the user's key that ``make_key`` would store, or an empty string if it generates one."""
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
