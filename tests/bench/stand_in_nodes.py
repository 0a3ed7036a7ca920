"""The nodes of one World in the stand-in: the fake nodes of the operator's unit tests, with the status of a town."""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import os
import ssl
from collections.abc import Sequence
from typing import Any

from agentworld_client.nodes.status import (
    ActiveModule,
    AlertsState,
    MemberRevocations,
    MemberSeen,
    NodeStatus,
    Reconciliation,
    SinkState,
)
from agentworld_control.modules.build import BuiltModule
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.state_records import ActiveRecord, RegistryRecord
from agentworld_node.access_file import _create_internal_context
from agentworld_operator.resources.objects import NODE_ID, annotation, name_of, uid_of
from agentworld_util.clock import unix_ms
from tests.unit.operator.fake_kube import FakeKube, Object
from tests.unit.operator.fake_nodes import FakeNodes, Node, read_key

WORLD = "town"
LEADER = f"{WORLD}-0"
COMPARISON_MS = 60_000
"""The interval at which the nodes compare their revocations."""


def build_state(modules: Sequence[BuiltModule]) -> dict[str, bytes]:
    """Return the state entries by which the operator recognizes that these modules are active."""
    state = {}
    for module in modules:
        version = str(module.manifest["version"])
        state[ActiveRecord.key(module.module_id).decode()] = ActiveRecord(version).encode()
        state[RegistryRecord.key(module.module_id, version).decode()] = RegistryRecord(module.manifest, 1, 1).encode()
    return state


class TownNodes(FakeNodes):
    """The nodes of one World. ``kube`` holds copies of the objects that their pods mount.

    ``FakeNodes`` validates and activates membership directories and revocations. A status is built once after each such
    change, and a request only fills in the fields that change with every block.
    """

    def __init__(self, modules: Sequence[BuiltModule]):
        super().__init__(FakeKube(), WORLD)
        self.term = 1
        self.data_format = 2
        self.state_bytes, self.state_limit_bytes = 64_000, 128 * 1024 * 1024
        self.identities: dict[str, Ed25519Signer] = {}
        self._modules = tuple(
            ActiveModule(module_id=module.module_id, version=str(module.manifest["version"]), since_height=1)
            for module in modules
        )
        self._started_ms = unix_ms()
        self._documents: dict[str, dict[str, Any]] = {}

    def can_start(self, pod: Object) -> bool:
        """Return whether the genesis and the Secrets that a pod mounts have arrived."""
        volumes = pod["spec"]["volumes"]
        secrets = [volume["secret"] for volume in volumes if volume["name"] in ("identity", "keys", "access")]
        mounts = [("ConfigMap", f"{WORLD}-genesis"), *(("Secret", secret["secretName"]) for secret in secrets)]
        return all((kind, "default", name) in self.kube.objects for kind, name in mounts)

    def start_node(self, pod: Object) -> tuple[Node, ssl.SSLContext | None]:
        """Start the node of a pod. Return it, and the context of its internal port, which the release's pods lack.

        A validator uses the identity that it mounts, and a gateway generates one.
        """
        name, identity = name_of(pod), Ed25519Signer(os.urandom(32))
        for secret in (volume["secret"] for volume in pod["spec"]["volumes"] if volume["name"] == "identity"):
            stored = self.kube.read("Secret", secret["secretName"])["data"][secret["items"][0]["key"]]
            identity = read_key(base64.b64decode(stored))
        node_id = annotation(pod, NODE_ID) or name
        self.roles[node_id] = ("validator", "storage", "sequencer") if annotation(pod, NODE_ID) else ("gateway",)
        self.identities[name] = identity
        peer_id = peer_id_of(identity.public_key)
        node = self.nodes[name] = Node(pod=name, uid=uid_of(pod), node_id=node_id, address="", peer_id=peer_id)
        self.refresh_access(pod)
        return node, node.access and _create_internal_context(identity.seed, node.access.key)

    def refresh_access(self, pod: Object) -> None:
        self._load_access(self.nodes[name_of(pod)], pod)

    def step(self) -> None:
        super().step()
        super().step()  # The first step commits a pending directory, and the second one activates it.
        self._documents.clear()

    async def build_status(self, node: Node, height: int) -> dict[str, Any]:
        """Return the status document of a node at a height."""
        if node.pod not in self._documents:
            self._documents[node.pod] = await self._build_document(node)
        document, now_ms = self._documents[node.pod], unix_ms()
        digest = hashlib.sha256(f"{document['genesis_hash']}{height}".encode()).hexdigest()
        document["uptime_ms"] = now_ms - self._started_ms
        document["head"].update(height=height, block_hash=digest, state_root=digest[::-1], time_ms=now_ms)
        document["sync"]["network_height"] = height
        for member in document["members"]:
            member["height"] = height
        compared_ms = now_ms - document["uptime_ms"] % COMPARISON_MS
        document["revocations"]["checkpoint_ms"] = compared_ms
        if self._compares(node):
            document["revocations"]["reconciliation"].update(
                compared_ms=compared_ms, next_ms=compared_ms + COMPARISON_MS
            )
        return document

    async def _build_document(self, node: Node) -> dict[str, Any]:
        status = NodeStatus.from_json(await self.status(f"{node.address}:"))
        running = {other.node_id for other in self.nodes.values()}
        others = [member.member_id for member in self.chain[-1].members if member.member_id != node.node_id]
        compared = [MemberRevocations(node_id=name, state="in_sync", since_ms=self._started_ms) for name in others]
        return dataclasses.replace(
            status,
            world_id=WORLD,
            first_height=1,
            expected_peers=len(others),
            storage_state="ok",
            progress=ProgressVerdict(state="NoProposal", message=f"waiting for a proposal from {LEADER}"),
            members=tuple(
                MemberSeen(node_id=name, connected=name in running, in_step=name in running, clock_offset_ms=0)
                for name in others
            ),
            reconciliation=Reconciliation(members=tuple(compared) if self._compares(node) else ()),
            modules=self._modules,
            alerts=AlertsState(sinks=(SinkState(name="log"),)),
        ).to_json()

    def _compares(self, node: Node) -> bool:
        return node.node_id == LEADER or "gateway" in self.roles[node.node_id]

    def _kubelet(self) -> None:
        """Do nothing, because the stand-in starts the nodes from the pods of a real API server."""

    def _holder(self) -> str:
        return LEADER
