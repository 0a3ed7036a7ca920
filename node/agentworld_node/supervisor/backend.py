"""Backend of the control plane for a world on this machine."""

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
from agentworld_core.signing import Ed25519Signer
from agentworld_node.supervisor.status_poller import StatusPoller
from agentworld_node.supervisor.world_dir import WorldFolder

log = logging.getLogger(__name__)


class MachineHome:
    """Gives the membership driver the keys and documents of a folder (``agentworld_control.backend.Home``)."""

    def __init__(self, folder: WorldFolder, poller: StatusPoller, topology: Topology):
        self._folder = folder
        self.ring = folder.ring
        self.signers = folder.signers
        self.signed = folder.signed
        self._unsigned = folder.unsigned()
        self._poller = poller
        self._node_ids = {node.name: node.node_id for node in topology.nodes}

    async def recover(self, key: MembershipKey, trusted: Sequence[KeyEntry]) -> None:
        """Copies the lost keys of a validator back from the folder of its node."""
        node_id = self._node_ids.get(key.spec.validator, "")
        if node_id and self._folder.recover_keys(key.name, node_id, [entry.key_id for entry in trusted]):
            log.warning("the keys of %s were gone, and come back from the folder of %s", key.name, node_id)
            return
        lost = self._folder.lost_key(key.name, trusted[0].generation)
        remedy = "put a copy of it back. Until then the world goes on, and its members and keys stay"
        if node_id:
            remedy = f"put a copy of it back. {node_id} gets another key if enough others can vote"
        raise InvalidField(f"{lost} is gone", remedy=remedy)

    async def make_key(self, key: MembershipKey, generation: int) -> None:
        """Makes the private key of a generation, or notes the public one of a key that is kept elsewhere."""
        if key.spec.public_key:
            self._folder.note_public_key(key.name, generation, key.spec.public_key, asked=key.spec.generation)
        else:
            self._folder.make_key(key.name, generation, asked=key.spec.generation)

    async def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        """Stores how far a rotation is, and which generation signs."""
        self._folder.save_rotation(key, progress, active_key_id)

    async def write_key_folder(self, node: NodePlan, signers: Mapping[int, Ed25519Signer], active_key_id: str) -> None:
        """Writes the key folder of a validator."""
        self._folder.write_key_folder(node.node_id, signers, active_key_id)

    async def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Deletes private keys."""
        self._folder.destroy_keys(key, key_ids)

    async def store(self, signed: SignedDocuments) -> None:
        """Stores the signed documents."""
        self._folder.save_signed(signed)

    def unsigned(self) -> Mapping[str, bytes]:
        """Returns the files that waited for signatures when this pass began."""
        return self._unsigned

    async def save_unsigned(self, files: Mapping[str, bytes]) -> None:
        """Leaves these files alone there."""
        self._folder.save_unsigned(files, before=self._unsigned)

    def client(self, node: str) -> GatewayClient:
        """Returns the connection to a node."""
        return self._poller.client(self._node_ids[node])
