"""Fake nodes that are as slow as real ones.

A pod takes steps to start and to catch up, and the kubelet refreshes its files late. A submitted membership directory
first waits in the nodes' memory, where no status shows it. A block then schedules it, and a later block activates it.
Revocations are stored on the volumes, and spread between the nodes. Storage nodes upload to the bucket that their
loaded settings name.
"""

from __future__ import annotations

import dataclasses
import zlib
from typing import Any

from agentworld_client.errors import GatewayError
from agentworld_client.nodes.status import NO_PEER, NOT_COMPARED, NodeStatus, SyncKind
from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.directory import (
    FORKED,
    check_next_directory,
    find_member,
    is_quorum,
    usable_governance,
)
from agentworld_core.membership.directory_chain import collect_omitted
from agentworld_core.messages import Directory, Revocation
from agentworld_operator.plan.pod_state import claim_of
from tests.unit.operator.fake_kube import FakeKube, Object
from tests.unit.operator.fake_nodes import FakeNodes, Node, refusal
from tests.unit.operator.troubles import Troubles


@dataclasses.dataclass(frozen=True)
class Delays:
    """The number of steps that each process takes."""

    start: int = 1
    sync: int = 1
    files: int = 2
    block: int = 1
    upload: int = 2


@dataclasses.dataclass
class Backup:
    """The content of one prefix of the bucket."""

    height: int = 0
    complete_ms: int = 0
    sealed: dict[str, str] = dataclasses.field(default_factory=dict)
    """The encrypted key backups by name."""


@dataclasses.dataclass
class Volume:
    """The part of a node's state that survives its pod."""

    height: int = 0
    epoch: int = 1
    revoked: dict[str, Revocation] = dataclasses.field(default_factory=dict)


def prefix_of(settings: dict[str, Any]) -> str | None:
    """Return the location of the backup in a World's spec or in node settings, or None without a bucket."""
    store = settings.get("storage", {}).get("objectStore")
    return f"{store['bucket']}/{store.get('prefix', '')}" if store else None


class SlowNodes(FakeNodes):
    """All nodes of one world, with delays. ``is_busy`` says whether a delayed process has yet to finish."""

    def __init__(self, kube: FakeKube, delays: Delays):
        super().__init__(kube)
        self.delays = delays
        self.waiting: Directory | None = None
        self.volumes: dict[str, Volume] = {}
        """The content of each volume, by the uid of its claim, or by the uid of a pod that has no claim."""
        self.backups: dict[str, Backup] = {}
        self.troubles = Troubles()
        self.is_syncing_held = False
        self.is_busy = False
        self._ages: dict[Any, int] = {}
        self._counted: set[Any] = set()
        self._files: dict[str, Any] = {}
        self._has_served: set[str] = set()
        self._uploaded: dict[str, tuple[str | None, int]] = {}

    def step(self) -> None:
        self.is_busy, self._counted = False, set()
        self._kubelet()
        self._mounts()
        if self._can_commit():
            self._elect()
            self._commit_directory()
        self._sync()
        self._upload()
        self._ages = {process: age for process, age in self._ages.items() if process in self._counted}

    def _has_taken(self, steps: int, *process: Any) -> bool:
        """Count a step for a process, and return whether it has finished. A process that is interrupted restarts."""
        if process not in self._counted:
            self._counted.add(process)
            self._ages[process] = self._ages.get(process, 0) + 1
        self.is_busy = self.is_busy or self._ages[process] <= steps + 1
        return self._ages[process] > steps

    def _can_start(self, pod: Object) -> bool:
        for volume in pod["spec"]["volumes"]:
            source = volume.get("secret") or {}
            is_required = source and not source.get("optional")
            if is_required and ("Secret", "default", source["secretName"]) not in self.kube.objects:
                return False
        return self._has_taken(self.delays.start, "start", pod["metadata"]["uid"])

    def _refreshes_files(self, node: Node) -> bool:
        names = (("ConfigMap", "aurora-config"), ("Secret", f"{node.pod}-keys"), ("Secret", "aurora-access"))
        versions = [self.kube.objects.get((kind, "default", name), {}).get("data") for kind, name in names]
        annotations = self.kube.read("Pod", node.pod)["metadata"].get("annotations")
        state, is_due = [versions, annotations], ("files", node.uid) in self._counted
        if not node.settings or (self._files.get(node.uid) == state and not is_due):
            self._files[node.uid] = state
            return True
        # Each kubelet has its own rhythm, so the nodes of a world disagree for a while.
        if self._has_taken(self.delays.files + zlib.crc32(node.pod.encode()) % 2, "files", node.uid):
            self._files[node.uid] = state
            return True
        return False

    def _sync(self) -> None:
        known = {key_id: item for node in self.nodes.values() for key_id, item in node.revoked.items()}
        for node in self.nodes.values():
            claim_key = ("PersistentVolumeClaim", "default", claim_of(self.kube.read("Pod", node.pod)))
            claim = self.kube.objects.get(claim_key)
            volume = self.volumes.setdefault(claim["metadata"]["uid"] if claim else node.uid, Volume())
            if not node.synced and not self.is_syncing_held:
                node.synced = self._has_taken(self.delays.sync, "sync", node.uid)
            self.claimed_heights[node.node_id] = volume.height
            if node.synced:
                self.is_busy = self.is_busy or volume.epoch < len(self.chain) or known.keys() > volume.revoked.keys()
                volume.height, volume.epoch = self.height, len(self.chain)
                volume.revoked.update(known | volume.revoked)
                del self.claimed_heights[node.node_id]
            node.epoch, node.revoked = volume.epoch, volume.revoked
        apart = [node for node in self.nodes.values() if self._contact_problem(node)]
        self._has_served |= {node.uid for node in self.nodes.values() if node.synced and node not in apart}
        # A gateway or an observer that has been ready keeps serving reads without a quorum.
        readiness = {node.pod: False for node in apart if self._roles(node) or node.uid not in self._has_served}
        self.is_busy = self.is_busy or readiness != self.readiness
        self.readiness = readiness

    def _commit_directory(self) -> None:
        if self.pending is not None:
            if self._has_taken(self.delays.block, "activate", self.pending.epoch):
                self.height += 2
                self.chain.append(self.pending)
                self.pending = None
        elif (waiting := self._valid_waiting()) and self._has_taken(self.delays.block, "schedule", waiting.epoch):
            self.height += 1
            self.pending, self.waiting = waiting, None

    def _valid_waiting(self) -> Directory | None:
        if not self.nodes or (self.waiting is not None and not self._has_enough_signers(self.waiting)):
            self.waiting = None
        return self.waiting

    def _has_enough_signers(self, directory: Directory) -> bool:
        latest = self.pending or self.chain[-1]
        revoked = {key_id for node in self.nodes.values() for key_id in node.revoked}
        usable = {key.key_id for key in usable_governance(latest, revoked)}
        return len([item for item in directory.signatures if item.key_id in usable]) >= latest.governance_threshold

    async def publish_directory(self, address: str, directory: Directory) -> None:
        self._at(address)
        committed = [*self.chain, *filter(None, [self.pending])]
        if directory in committed or directory == self._valid_waiting():
            return
        self.submitted.append(directory)
        if directory.epoch <= len(committed) or self.waiting is not None:
            raise GatewayError(
                {"code": "state_mismatch", "message": "the epoch is taken", "reason": FORKED}, status=409
            )
        try:
            check_next_directory(committed[-1], directory, omitted=collect_omitted(committed))
        except AgentWorldError as error:
            raise refusal(error.code, error.message) from error
        if not self._has_enough_signers(directory):
            raise refusal("key_revoked", "the signatures were made with revoked governance keys")
        self.waiting = directory

    def _is_quorum(self, nodes: list[Node]) -> bool:
        """Return whether these nodes form a quorum. The others drop the messages of an identity that is not listed."""
        current = self.chain[-1]
        members = [(node, find_member(current, node.node_id)) for node in nodes]
        heard = [node.node_id for node, member in members if member is not None and member.peer_id == node.peer_id]
        return is_quorum(current, heard) or any(is_quorum(current, [node.node_id]) for node in nodes)

    def _contact_problem(self, node: Node) -> str:
        """Return why a node cannot tell that it is in sync, or "" if it can.

        A node needs a quorum of the newest directory, even of a pending one. It counts itself under any identity, so a
        validator with a replaced identity can be ready while the others miss its votes.
        """
        if not self.chain or [member.member_id for member in self.chain[-1].members] == [node.node_id]:
            return ""
        peer_ids = {other.peer_id for other in self.nodes.values() if other is not node}
        if not peer_ids:
            return NO_PEER
        latest = self.pending or self.chain[-1]
        reached = [item.member_id for item in latest.members if item.peer_id in peer_ids]
        return "" if is_quorum(latest, {node.node_id, *reached}) else NOT_COMPARED

    def _can_commit(self) -> bool:
        able = [node for node in self.nodes.values() if node.synced and self._signing_key(node)]
        return bool(self.chain) and self._is_quorum(able)

    def _roles(self, node: Node) -> tuple[str, ...]:
        validator = self.kube.objects.get(("Validator", "default", node.pod))
        return tuple(validator["spec"].get("roles", ("validator", "storage"))) if validator else ()

    def _upload(self) -> None:
        for node in self.nodes.values():
            prefix = prefix_of(node.settings)
            if prefix is None or not node.synced or "storage" not in self._roles(node):
                continue
            backup, sealed = self.backups.setdefault(prefix, Backup()), node.settings.get("sealed")
            is_done = self._uploaded.get(node.uid) == (prefix, self.height)
            if is_done and (not sealed or sealed["name"] in backup.sealed):
                continue
            if self._has_taken(self.delays.upload, "upload", node.uid, prefix):
                if backup.height != self.height or not backup.complete_ms:
                    backup.height, backup.complete_ms = self.height, self.now_ms()
                backup.sealed |= {sealed["name"]: sealed["data"]} if sealed else {}
                self._uploaded[node.uid] = prefix, self.height

    def _status(self, node: Node) -> NodeStatus:
        status = dataclasses.replace(super()._status(node), roles=self._roles(node))
        if node.synced and (problem := self._contact_problem(node)):
            status = dataclasses.replace(
                status, sync_state="lagging", sync_reason=problem, sync_kind=SyncKind.NO_QUORUM
            )
        prefix, height = self._uploaded.get(node.uid, (None, 0))
        if prefix is None or prefix != prefix_of(node.settings):
            return self.troubles.add_to(status)
        backup, sealed = self.backups[prefix], node.settings.get("sealed", {}).get("name")
        status = dataclasses.replace(
            status,
            bucket_complete=not sealed or sealed in backup.sealed,
            bucket_keys=sealed in backup.sealed,
            bucket_height=height,
            bucket_complete_ms=backup.complete_ms,
            bucket_other_worlds=(),
        )
        return self.troubles.add_to(status)
