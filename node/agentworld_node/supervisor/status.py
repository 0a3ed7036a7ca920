"""State of a local world as the control endpoint, the live table and ``agentworld status`` show it."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentworld_client.startup import round_progress
from agentworld_client.status import StorageSummary
from agentworld_control import conditions as reasons
from agentworld_core.dataclass import dataclass

UNSIGNED_PHASE = "Unsigned"
"""Phase of a world whose genesis waits for signatures."""
ANSWERING = ("Voting", "Serving", "Lagging", "Waiting", "Syncing", "Draining")
"""Phases of a node that runs and answers."""


@dataclass(frozen=True, kw_only=True)
class NodeState:
    """One node: its process, and what it said last; ``stuck`` when it ends at each start with the same words."""

    name: str
    node_id: str
    kind: str
    phase: str
    pid: int | None = None
    restarts: int = 0
    url: str = ""
    height: int = 0
    lag: int = 0
    state_root: str = ""
    epoch: int = 0
    active_key_id: str = ""
    message: str = ""
    stuck: bool = False
    is_loading: bool = False
    """Whether it is making progress with its data directory, as ``message`` describes."""
    regaining: bool = False
    """Whether it is restoring blocks from the bucket."""


@dataclass(frozen=True, kw_only=True)
class MemberState:
    """A member that another party runs: ``Voting``, ``Waiting`` for a quorum, ``Lagging`` or ``Away``."""

    node_id: str
    party: str
    weight: int
    address: str
    phase: str
    height: int


@dataclass(frozen=True, kw_only=True)
class MembershipKeyState:
    """One MembershipKey: its generations as (key id, generation, state), and what its rotation waits for."""

    name: str
    purpose: str
    validator: str
    active_key_id: str
    generations: tuple[Mapping[str, Any], ...] = ()
    waits_for: str = ""


@dataclass(frozen=True)
class RevocationState:
    """One revoked key and who has not confirmed it."""

    key_id: str
    reason: str
    applied_by: int
    pending_nodes: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class WorldState:
    """A whole world; ``problems`` need a person, ``notes`` say what is being waited for, or is good to know.

    Both begin with the reason that ``conditions`` have for it, which are spelt as on Kubernetes.
    """

    world: str
    world_id: str
    genesis_hash: str
    gateway: str
    data: str
    phase: str = "Starting"
    height: int = 0
    block_hash: str = ""
    state_root: str = ""
    writer: str = ""
    term: int = 0
    epoch: int = 0
    pending_epoch: int = 0
    voting: int = 0
    members: int = 0
    tolerates: int = 0
    nodes: tuple[NodeState, ...] = ()
    keys: tuple[MembershipKeyState, ...] = ()
    revocations: tuple[RevocationState, ...] = ()
    problems: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    conditions: tuple[Mapping[str, Any], ...] = ()
    waits: tuple[Mapping[str, Any], ...] = ()
    """The deadline of each wait in ``conditions``, like ``status.waits`` on Kubernetes."""
    settled: bool = False
    stalled: bool = False
    progress: str = ""
    storage: StorageSummary = dataclasses.field(default_factory=StorageSummary)
    shared: Mapping[str, str] = dataclasses.field(default_factory=dict)
    party: str = ""
    others: tuple[MemberState, ...] = ()

    @property
    def runs(self) -> bool:
        """True when the world decides and clients are served, or when it rests because a person wants it to.

        A party runs when its nodes do: the others come when they come.
        """
        if self.party and self.nodes and not any(node.phase in ("Starting", "Failed") for node in self.nodes):
            return True
        serving = all(node.phase == "Serving" for node in self.nodes if node.kind == "gateway")
        return self.phase == "Hibernated" or (self.phase not in ("Starting", UNSIGNED_PHASE, "NoQuorum") and serving)

    @property
    def obstacle(self) -> str:
        """Why the world cannot run, however long one waits; empty while it may."""
        if self.phase == UNSIGNED_PHASE:
            return "; ".join(self.problems)
        lost = [str(row["message"]) for row in self.conditions if row["reason"] == reasons.BLOCKS_LOST]
        # A node that is starting may have the blocks, and so may the bucket.
        if lost and not any(node.phase == "Starting" or node.regaining for node in self.nodes):
            return lost[0]
        stuck = [node for node in self.nodes if node.stuck]
        gateways = [node for node in stuck if node.kind == "gateway"]
        validators = [node for node in stuck if node.kind == "validator"]
        fatal = stuck if len(validators) > self.tolerates else gateways
        return "; ".join(f"{node.node_id} {node.message}" for node in fatal)

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> WorldState:
        """Returns the state of a JSON form; that of another version may have more fields, or fewer."""
        fields = known_fields(WorldState, data)
        kinds = {"nodes": NodeState, "keys": MembershipKeyState, "revocations": RevocationState, "others": MemberState}
        for name, cls in kinds.items():
            fields[name] = tuple(cls(**known_fields(cls, item)) for item in data.get(name, ()))
        fields["storage"] = StorageSummary(**known_fields(StorageSummary, data.get("storage", {})))
        return WorldState(**fields)


def known_fields(cls: type[Any], data: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields that a class of this version has, with its lists as tuples."""
    names = {field.name for field in dataclasses.fields(cls)}
    return {name: tuple(item) if isinstance(item, list) else item for name, item in data.items() if name in names}


def differences(before: WorldState, after: WorldState) -> list[str]:
    """Returns a sentence for each change that a person who watches wants to read; heights are not among them."""
    lines: list[str] = []
    old_nodes = {node.node_id: node for node in before.nodes}
    for node in after.nodes:
        old = old_nodes.get(node.node_id)
        if old is None or old.phase != node.phase or _has_advanced(old, node):
            lines.append(f"{node.kind} {node.node_id}: {node.phase.lower()}{_because(node.message)}")
        elif node.restarts > old.restarts:
            lines.append(f"{node.kind} {node.node_id} was started again{_because(node.message)}")
    gone = [node_id for node_id in old_nodes if node_id not in [node.node_id for node in after.nodes]]
    lines += [f"{old_nodes[node_id].kind} {node_id} has left" for node_id in gone]
    old_others = {member.node_id: member.phase for member in before.others}
    lines += [
        f"{item.node_id}: {item.phase.lower()}" for item in after.others if old_others.get(item.node_id) != item.phase
    ]
    # Where members propose in turn, another one writes each block.
    if after.writer and not after.party and (after.writer, after.term) != (before.writer, before.term):
        lines.append(f"{after.writer} writes, term {after.term}")
    if after.epoch > before.epoch > 0:
        lines.append(f"directory epoch {after.epoch} is in force")
    old_keys = {key.name: key for key in before.keys}
    for key in after.keys:
        was = old_keys.get(key.name)
        if was is not None and key.active_key_id and was.active_key_id not in ("", key.active_key_id):
            lines.append(f"{key.name} signs with the key {key.active_key_id}")
    lines += _revocation_lines(before, after)
    lines += [f"problem: {problem}" for problem in after.problems if problem not in before.problems]
    lines += [f"no longer: {problem}" for problem in before.problems if problem not in after.problems]
    lines += [note for note in after.notes if note not in before.notes]
    if before.stalled and not after.stalled:
        lines.append("no longer stalled")
    if after.phase != before.phase:
        lines.append(f"world {after.world}: {after.phase.lower()}")
    return lines


def _has_advanced(before: NodeState, after: NodeState) -> bool:
    return after.is_loading and round_progress(before.message) != round_progress(after.message)


def _revocation_lines(before: WorldState, after: WorldState) -> list[str]:
    lines = []
    known = {revocation.key_id: revocation for revocation in before.revocations}
    for revocation in after.revocations:
        old = known.get(revocation.key_id)
        if old is not None and revocation.pending_nodes == old.pending_nodes:
            continue
        waiting = ", ".join(revocation.pending_nodes)
        confirmed = f"not yet confirmed by {waiting}" if waiting else f"confirmed by all {revocation.applied_by} nodes"
        lines.append(f"key {revocation.key_id} is revoked, {confirmed}")
    return lines


def _because(message: str) -> str:
    return f" ({message})" if message else ""
