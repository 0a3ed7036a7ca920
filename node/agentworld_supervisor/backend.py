"""The supervisor's implementation of the ``Backend`` interface, which it shares with the operator."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence

from agentworld_client.gateway import GatewayClient
from agentworld_control.backend import SignedDocuments
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import MembershipKey
from agentworld_core.membership.rotation import RotationProgress
from agentworld_core.messages import KeyEntry
from agentworld_core.planning.topology import NodePlan, Topology
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_supervisor.status_poller import StatusPoller
from agentworld_supervisor.world_dir import WorldDir

log = logging.getLogger(__name__)


class LocalBackend:
    """Gives the membership reconciler access to the keys and documents in a world directory, and to the local nodes.

    It implements ``agentworld_control.backend.Backend``. One instance serves one reconcile.
    """

    def __init__(self, world_dir: WorldDir, poller: StatusPoller, topology: Topology):
        self._world_dir = world_dir
        self.ring = world_dir.ring
        self.signers = world_dir.signers
        self.signed = world_dir.signed
        self._unsigned = world_dir.unsigned()
        self._poller = poller
        self._node_ids = {node.name: node.node_id for node in topology.nodes}

    async def recover(self, key: MembershipKey, trusted: Sequence[KeyEntry]) -> None:
        """Recover a validator's lost private keys from the copies in its node's key directory.

        Raise InvalidField, naming the lost file, if there is no copy or if the key does not belong to a validator.
        """
        node_id = self._node_ids.get(key.spec.validator, "")
        if node_id and self._world_dir.recover_keys(key.name, node_id, [entry.key_id for entry in trusted]):
            log.warning(
                "the keys of %s were missing and have been recovered from the key directory of node %s",
                key.name,
                node_id,
            )
            return
        lost_path = self._world_dir.lost_key_path(key.name, trusted[0].generation)
        remedy = (
            "restore it from a backup copy. Until then, the world keeps running, but its members and keys cannot change"
        )
        if node_id:
            remedy = (
                "restore it from a backup copy. Otherwise,"
                f" {node_id} gets a new key if enough other validators can vote"
            )
        raise InvalidField(f"{lost_path} is missing", remedy=remedy)

    async def make_key(self, key: MembershipKey, generation: int) -> None:
        """Create the key of one generation of a MembershipKey. Each key rotation adds a generation.

        If the manifest gives a public key, the private key is held offline, and only the public key is recorded.
        """
        if key.spec.public_key:
            self._world_dir.record_public_key(key.name, generation, key.spec.public_key, asked=key.spec.generation)
        else:
            self._world_dir.make_key(key.name, generation, asked=key.spec.generation)

    async def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        """Store the progress of a MembershipKey's rotation, and the ID of the key that it currently signs with."""
        self._world_dir.save_rotation(key, progress, active_key_id)

    async def write_key_folder(self, node: NodePlan, signers: Mapping[int, Ed25519Signer], active_key_id: str) -> None:
        """Write these private keys to a validator's key directory, and mark the one that the validator signs with."""
        self._world_dir.write_key_folder(node.node_id, signers, active_key_id)

    async def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Delete the given private keys of a MembershipKey. Their public keys stay in the key ring."""
        self._world_dir.destroy_keys(key, key_ids)

    async def forget_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Remove the given public keys from the key ring of a MembershipKey."""
        self._world_dir.forget_keys(key, key_ids)

    async def supplied_key_id(self, key: MembershipKey) -> str:
        """Return the ID of the key in ``spec.publicKey``, or an empty string."""
        return key_id_of(bytes.fromhex(key.spec.public_key)) if key.spec.public_key else ""

    async def store(self, signed: SignedDocuments) -> None:
        """Store the signed revocations and the pending membership directory."""
        self._world_dir.save_signed(signed)

    def unsigned(self) -> Mapping[str, bytes]:
        """Return the drafts that were waiting for signatures when this reconcile started, by file name."""
        return self._unsigned

    async def save_unsigned(self, files: Mapping[str, bytes]) -> None:
        """Store ``files``, by name, as the governance documents that are waiting for signatures.

        A file that has changed since this reconcile started is left alone, because a user may have just signed it.
        """
        self._world_dir.save_unsigned(files, before=self._unsigned)

    def client(self, node: str) -> GatewayClient:
        """Return an API client for the node with this resource name, which must have been polled."""
        return self._poller.client(self._node_ids[node])
