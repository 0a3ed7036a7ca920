"""The status of a local world, as the control endpoint returns it and the live table and ``agentworld status`` show it.

The dataclasses are serialized to JSON by field name, so their fields are the keys of ``status -o json``.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_client.nodes.startup import round_progress
from agentworld_client.nodes.status import StorageSummary
from agentworld_control import conditions as reasons
from agentworld_control.last_known import is_last_known
from agentworld_control.limits.status import STALLED_REASONS
from agentworld_control.proposals.status import WARNING_CONDITIONS
from agentworld_core.dataclass import dataclass
from agentworld_supervisor.summaries import group_alike
from agentworld_util.text import listing

UNSIGNED_PHASE = "Unsigned"
"""The phase of a world that cannot start until governance has signed its genesis or, after a restore, its new keys."""
STOPPING_PHASE = "Stopping"
"""The phase of a world that has begun to stop, and of its nodes until they have exited."""
RESPONSIVE_PHASES = ("Voting", "Serving", "Lagging", "Waiting", "Syncing", "Draining")
"""The phases of a node that is running and responds to requests."""


@dataclass(frozen=True, kw_only=True)
class NodeState:
    """The status of one local node: the state of its process, and the values that it last reported.

    ``stuck`` means that restarting will not help, for example because the node exits with the same error every time.
    """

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
    """Whether the node is loading its data directory and making progress, which ``message`` describes."""
    regaining: bool = False
    """Whether the node is restoring blocks from the bucket."""
    engine: str = ""
    """The node's WebAssembly engine and CPU architecture; empty if it has not reported them."""


@dataclass(frozen=True, kw_only=True)
class MemberState:
    """The status of a validator that another party of a shared world runs.

    ``phase`` is ``Voting``, ``Waiting`` (for a quorum), ``Lagging`` or ``Away`` (not connected).
    """

    node_id: str
    party: str
    weight: int
    address: str
    phase: str
    height: int


@dataclass(frozen=True, kw_only=True)
class MembershipKeyState:
    """The status of one MembershipKey.

    Each of ``generations`` has a ``key_id``, a ``generation`` and a ``state``. ``waits_for`` explains why a rotation is
    waiting, if it is.
    """

    name: str
    purpose: str
    validator: str
    active_key_id: str
    generations: tuple[Mapping[str, Any], ...] = ()
    waits_for: str = ""


@dataclass(frozen=True)
class RevocationState:
    """The status of one revoked key: how many nodes have applied the revocation, and which have not."""

    key_id: str
    reason: str
    applied_by: int
    pending_nodes: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class ModuleState:
    """The status of one WorldModule, with the same values as on Kubernetes.

    ``phase`` is ``Active``, ``Progressing``, ``Waiting`` (for an approval, for signatures or for a paused world) or
    ``Stalled``. ``version``, ``source_hash``, ``built_by`` and ``since_height`` describe the active code.
    """

    name: str
    module_id: str
    phase: str = "Progressing"
    reason: str = ""
    message: str = ""
    version: str = ""
    source_hash: str = ""
    built_by: str = ""
    since_height: int = 0
    proposal: int = 0
    for_clients: tuple[str, ...] = ()
    build_warnings: tuple[str, ...] = ()
    missing_signatures: tuple[str, ...] = ()
    failure: str = ""
    """The message about the failing rules of the active code; empty if none are known."""
    warning: str = ""
    """The message of the condition SecurityFixMissing, if the module has it."""

    def __str__(self) -> str:
        return f"{self.reason}: WorldModule {self.name}: {self.message}"


@dataclass(frozen=True, kw_only=True)
class AgentKeyState:
    """The status of one AgentKey, with the same values as on Kubernetes and the phases of a ``ModuleState``."""

    name: str
    agent_id: str
    phase: str = "Progressing"
    reason: str = ""
    message: str = ""
    since_height: int = 0
    registered: bool | None = None
    proposal: int = 0
    missing_signatures: tuple[str, ...] = ()
    warning: str = ""
    """The message of the condition KeyReused, if the AgentKey has it."""


_PARTICULARS = re.compile(r"height [0-9]+|[0-9a-f]{64}")


def _describe_agent_keys(keys: Iterable[AgentKeyState]) -> list[str]:
    """Return the message of each key. One stands for many that differ only in the agent, its key and the height."""
    groups = group_alike(keys, lambda key: (key.reason, _PARTICULARS.sub("", key.message).replace(key.agent_id, "")))
    lines = []
    for first, *others in groups:
        likewise = f" (and likewise {listing([key.name for key in others], limit=3)})" if others else ""
        lines.append(f"{first.reason}: AgentKey {first.name}{likewise}: {first.message}")
    return lines


def _warnings_of(keys: Iterable[AgentKeyState]) -> list[AgentKeyState]:
    return [dataclasses.replace(key, reason=reasons.KEY_REUSED, message=key.warning) for key in keys if key.warning]


_WAITING_REASONS = (reasons.APPROVAL_PENDING, reasons.SIGNATURES_MISSING, reasons.HIBERNATED, reasons.PAUSED)


def _phase_of_limits(reason: str) -> str:
    if reason in (*STALLED_REASONS, reasons.SUPERVISOR_FAILED):
        return "Stalled"
    return "Waiting" if reason in _WAITING_REASONS else "Progressing"


def _common_fields(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that a ModuleState and an AgentKeyState take from a Kubernetes status."""
    conditions = {row["type"]: row for row in status["conditions"]}
    summary = conditions.get(reasons.READY) or conditions[reasons.RECONCILING]
    if conditions[reasons.STALLED]["status"] == reasons.TRUE:
        phase = "Stalled"
    elif (summary["type"], summary["status"]) == (reasons.READY, reasons.TRUE):
        phase = "Active"
    elif summary["reason"] in _WAITING_REASONS:
        phase = "Waiting"
    else:
        phase = "Progressing"
    return {
        "phase": phase,
        "reason": summary["reason"],
        "message": summary["message"],
        "since_height": status.get("sinceHeight", 0),
        "proposal": status.get("proposal", 0),
        "missing_signatures": tuple(status.get("missingSignatures", ())),
        "warning": "; ".join(conditions[kind]["message"] for kind in WARNING_CONDITIONS if kind in conditions),
    }


def build_agent_key_state(name: str, agent_id: str, *, status: Mapping[str, Any]) -> AgentKeyState:
    """Convert the Kubernetes status of an AgentKey to its row in the status of a world."""
    return AgentKeyState(name=name, agent_id=agent_id, registered=status.get("registered"), **_common_fields(status))


def build_module_state(name: str, module_id: str, *, status: Mapping[str, Any]) -> ModuleState:
    """Convert the Kubernetes status of a WorldModule to its row in the status of a world."""
    degraded = {row["type"]: row for row in status["conditions"]}.get(reasons.DEGRADED, {})
    return ModuleState(
        name=name,
        module_id=module_id,
        **_common_fields(status),
        version=status.get("version", ""),
        source_hash=status.get("sourceHash", ""),
        built_by=status.get("builtBy", ""),
        for_clients=tuple(status.get("forClients", ())),
        build_warnings=tuple(status.get("buildWarnings", ())),
        failure=degraded["message"] if degraded.get("status") == reasons.TRUE else "",
    )


@dataclass(frozen=True, kw_only=True)
class WorldState:
    """The status of a whole world, with its nodes, keys and health.

    ``problems`` require action by the user. ``notes`` describe waits and other useful information. Both start with the
    reason of the matching entry in ``conditions``, which are spelled as on Kubernetes. ``settled`` means that the world
    has converged on its manifests.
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
    voting: int | None = 0
    """None while the operator does not poll the nodes."""
    members: int = 0
    tolerates: int = 0
    nodes: tuple[NodeState, ...] = ()
    keys: tuple[MembershipKeyState, ...] = ()
    revocations: tuple[RevocationState, ...] = ()
    problems: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    conditions: tuple[Mapping[str, Any], ...] = ()
    waits: tuple[Mapping[str, Any], ...] = ()
    """The deadline of each operation that ``conditions`` reports as pending, like a World's ``status.waits``."""
    known_problems: tuple[Mapping[str, str], ...] = ()
    """The problems that outlast their nodes, like a World's ``status.knownProblems``."""
    settled: bool = False
    stalled: bool = False
    progress: str = ""
    storage: StorageSummary = dataclasses.field(default_factory=StorageSummary)
    shared: Mapping[str, str] = dataclasses.field(default_factory=dict)
    party: str = ""
    others: tuple[MemberState, ...] = ()
    modules: tuple[ModuleState, ...] = ()
    agent_keys: tuple[AgentKeyState, ...] = ()
    undeclared_modules: tuple[str, ...] = ()
    """The IDs of the active modules that neither a WorldModule nor the genesis declares."""
    may_have_secrets: bool = True
    """False only if no module of this world has ever hidden data from players, and none is being deployed."""
    access: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The World's ``status.access`` as on Kubernetes. Each token also has the ``file`` that holds it."""

    @property
    def access_problems(self) -> list[str]:
        """The ``problems`` that concern the world's certificate and tokens."""
        kinds = (reasons.ACCESS_APPLIED, reasons.CERTIFICATE_VALID)
        prefixes = tuple(f"{row['reason']}: " for row in self.conditions if row["type"] in kinds)
        return [problem for problem in self.problems if problem.startswith(prefixes)]

    @property
    def has_tickets(self) -> bool:
        """Whether the World sets ``gateway.access.players``, so that each player needs a token of its own."""
        return "players" in self.access

    def describe_resources(self, phase: str) -> list[str]:
        """Return the reason and message of each WorldModule, AgentKey and unapplied limit in this phase."""
        modules = [str(module) for module in self.modules if module.phase == phase]
        keys = _describe_agent_keys(key for key in self.agent_keys if key.phase == phase)
        return modules + keys + self.describe_limits(phase)

    def count_progressing(self) -> int:
        """Return the number of WorldModules, AgentKeys and limits that are being brought into effect."""
        phases = [item.phase for item in self.modules] + [item.phase for item in self.agent_keys]
        return phases.count("Progressing") + len(self.describe_limits("Progressing"))

    def describe_limits(self, *phases: str) -> list[str]:
        """Return the reason and message of the condition LimitsApplied if it is False, and in one of these phases."""
        rows = [row for row in self.conditions if (row["type"], row["status"]) == (reasons.LIMITS_APPLIED, "False")]
        return [f"{row['reason']}: {row['message']}" for row in rows if _phase_of_limits(row["reason"]) in phases]

    def describe_unregistered(self) -> list[str]:
        """Return the message of each AgentKey that is in effect for an ID that no agent has registered."""
        return _describe_agent_keys(key for key in self.agent_keys if key.phase == "Active" and not key.registered)

    def describe_warnings(self) -> list[str]:
        """Return the warnings about source code, about builds that lack a security fix, and about reused keys."""
        modules = [item for item in self.modules if item.warning]
        lines = [f"{reasons.SECURITY_FIX_MISSING}: WorldModule {item.name}: {item.warning}" for item in modules]
        lines += [f"WorldModule {item.name}: {text}" for item in self.modules for text in item.build_warnings]
        return lines + _describe_agent_keys(_warnings_of(self.agent_keys))

    @property
    def is_up(self) -> bool:
        """Whether startup is complete.

        It is once the gateways serve clients and the world has a quorum or is paused. A hibernated world, whose nodes
        are deliberately stopped, also counts. A party of a shared world only needs its own nodes to be running, because
        it cannot control when the other parties start.
        """
        if self.phase == STOPPING_PHASE:
            return False
        if self.party and self.nodes and not any(node.phase in ("Starting", "Failed") for node in self.nodes):
            return True
        serving = all(node.phase == "Serving" for node in self.nodes if node.kind == "gateway")
        return self.phase == "Hibernated" or (self.phase not in ("Starting", UNSIGNED_PHASE, "NoQuorum") and serving)

    @property
    def blocker(self) -> str:
        """The fault that keeps the world from running until the user acts, or an empty string if there is none."""
        if self.phase == UNSIGNED_PHASE:
            return "; ".join(self.problems)
        block_loss_messages = [str(row["message"]) for row in self.conditions if row["reason"] == reasons.BLOCKS_LOST]
        block_loss_messages = [message for message in block_loss_messages if not is_last_known(message)]
        # A node that is still starting may have the blocks, and so may the bucket.
        if block_loss_messages and not any(node.phase == "Starting" or node.regaining for node in self.nodes):
            return block_loss_messages[0]
        stuck = [node for node in self.nodes if node.stuck]
        gateways = [node for node in stuck if node.kind == "gateway"]
        validators = [node for node in stuck if node.kind == "validator"]
        fatal = stuck if len(validators) > self.tolerates else gateways
        return "; ".join(f"{node.node_id} {node.message}" for node in fatal)

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> WorldState:
        """Parse a status from its JSON form, which may come from a release with more or fewer fields."""
        fields = known_fields(WorldState, data)
        row_classes = {
            "nodes": NodeState,
            "keys": MembershipKeyState,
            "revocations": RevocationState,
            "others": MemberState,
            "modules": ModuleState,
            "agent_keys": AgentKeyState,
        }
        for name, cls in row_classes.items():
            fields[name] = tuple(cls(**known_fields(cls, item)) for item in data.get(name, ()))
        fields["storage"] = StorageSummary(**known_fields(StorageSummary, data.get("storage", {})))
        return WorldState(**fields)


def known_fields(cls: type[Any], data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of ``data`` that are fields of the dataclass ``cls``, with lists converted to tuples."""
    names = {field.name for field in dataclasses.fields(cls)}
    return {name: tuple(item) if isinstance(item, list) else item for name, item in data.items() if name in names}


def phase_text(phase: str) -> str:
    """Return a phase as lower-case words, such as "no quorum" for ``NoQuorum``."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", phase).lower()


def describe_changes(before: WorldState, after: WorldState) -> list[str]:
    """Return a line of text for each notable change between two statuses of a world. New block heights are left out."""
    lines: list[str] = []
    old_nodes = {node.node_id: node for node in before.nodes}
    for node in after.nodes:
        if after.phase == STOPPING_PHASE and node.phase in (STOPPING_PHASE, "Stopped"):
            continue  # the line about the world's phase is enough
        old = old_nodes.get(node.node_id)
        if old is None or old.phase != node.phase or _has_advanced(old, node):
            lines.append(f"{node.kind} {node.node_id}: {node.phase.lower()}{_in_parentheses(node.message)}")
        elif node.restarts > old.restarts:
            lines.append(f"{node.kind} {node.node_id} was restarted{_in_parentheses(node.message)}")
    removed = [node_id for node_id in old_nodes if node_id not in [node.node_id for node in after.nodes]]
    lines += [f"{old_nodes[node_id].kind} {node_id} has left" for node_id in removed]
    old_others = {member.node_id: member.phase for member in before.others}
    lines += [
        f"{item.node_id}: {item.phase.lower()}" for item in after.others if old_others.get(item.node_id) != item.phase
    ]
    # In a shared world the members propose in turn, so this would print a line for every block.
    if after.writer and not after.party and (after.writer, after.term) != (before.writer, before.term):
        lines.append(f"{after.writer} is the leader (term {after.term})")
    if after.epoch > before.epoch > 0:
        lines.append(f"membership directory epoch {after.epoch} is active")
    old_keys = {key.name: key for key in before.keys}
    for key in after.keys:
        old_key = old_keys.get(key.name)
        if old_key is not None and key.active_key_id and old_key.active_key_id not in ("", key.active_key_id):
            lines.append(f"{key.name} now signs with key {key.active_key_id}")
    lines += _revocation_lines(before, after)
    lines += _module_lines(before, after)
    old_limits = before.describe_limits("Waiting", "Stalled")
    lines += [line for line in after.describe_limits("Waiting", "Stalled") if line not in old_limits]
    old_agent_keys = {key.name: key for key in before.agent_keys}
    changed_keys = (
        key for key in after.agent_keys if key.phase != "Progressing" and key != old_agent_keys.get(key.name)
    )
    lines += _describe_agent_keys(changed_keys)
    old_warnings = set(before.describe_warnings())
    lines += [warning for warning in after.describe_warnings() if warning not in old_warnings]
    lines += [f"problem: {problem}" for problem in after.problems if problem not in before.problems]
    lines += [f"resolved: {problem}" for problem in before.problems if problem not in after.problems]
    lines += [note for note in after.notes if note not in before.notes]
    if before.stalled and not after.stalled:
        lines.append("the world is no longer stalled")
    if after.phase != before.phase:
        lines.append(f"world {after.world}: {phase_text(after.phase)}")
    return lines


def _has_advanced(before: NodeState, after: NodeState) -> bool:
    """Return whether a node that is loading its data has made enough progress to print a new line about it."""
    return after.is_loading and round_progress(before.message) != round_progress(after.message)


def _revocation_lines(before: WorldState, after: WorldState) -> list[str]:
    """Return a line for each revocation that is new, or whose list of unconfirmed nodes has changed."""
    lines = []
    old_revocations = {revocation.key_id: revocation for revocation in before.revocations}
    for revocation in after.revocations:
        old = old_revocations.get(revocation.key_id)
        if old is not None and revocation.pending_nodes == old.pending_nodes:
            continue
        waiting = ", ".join(revocation.pending_nodes)
        confirmed = f"not yet confirmed by {waiting}" if waiting else f"confirmed by all {revocation.applied_by} nodes"
        lines.append(f"key {revocation.key_id} is revoked, {confirmed}")
    return lines


def _module_lines(before: WorldState, after: WorldState) -> list[str]:
    """Return a line for each module that has been activated or deactivated, has stalled, or has started to wait."""
    lines = []
    old_modules = {module.module_id: module for module in before.modules}
    for module in after.modules:
        old = old_modules.pop(module.module_id, None)
        # Failing rules are announced by a note of the world.
        if (old and dataclasses.replace(old, failure=module.failure)) == module or module.phase == "Progressing":
            continue
        if module.phase == "Active":
            lines.append(f"module {module.module_id} {module.version} is active since height {module.since_height}")
        else:
            lines.append(str(module))
    return lines + [f"module {module_id} is no longer managed by a WorldModule" for module_id in old_modules]


def _in_parentheses(message: str) -> str:
    return f" ({message})" if message else ""
