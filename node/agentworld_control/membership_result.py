"""The input and the result of one membership reconcile."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import field

from agentworld_client.nodes.status import NodeStatus, in_step
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.membership.cosigning import MembershipHistory
from agentworld_core.membership.directory import find_member, trusted_key_ids
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.rotation import RefusedChange
from agentworld_core.messages import Directory, Genesis, Revocation
from agentworld_core.planning.member_changes import is_heard
from agentworld_core.planning.membership import MembershipPlan
from agentworld_core.planning.revocations import RevocationPlan
from agentworld_core.planning.topology import NodePlan, Topology


@dataclass(frozen=True, kw_only=True)
class Observation:
    """The observed state of a world, which is the input of one membership reconcile.

    Nodes are keyed by the name of their Validator resource or gateway, and ``now_ms`` is Unix time. ``statuses`` holds
    only the nodes that currently respond. ``peer_ids`` are the validators' stored network identities.
    ``members_known_at`` is a block height that the world has reached; nodes below it may know only an outdated
    membership.
    """

    topology: Topology
    genesis: Genesis | None
    statuses: Mapping[str, NodeStatus]
    peer_ids: Mapping[str, str]
    now_ms: int
    members_known_at: int = 0
    kept_key_ids: Collection[str] = ()
    """The IDs of the validator keys that the backend still stores.

    They identify a member as local even after its manifest is deleted, so that the backend can remove it.
    """
    unknown_key_ids: Collection[str] = ()
    """The entries of ``spec.revoked`` that matched no key when nodes last responded, if the backend stored them."""
    archived_key_ids: Collection[str] = ()
    """Likewise, the entries that were archived."""

    refuses_replaced_identities: bool = False
    """Whether a network identity that has been replaced is never listed again. The backend must report or renew it."""

    log_prefix: str = ""
    """The start of each log line, for a backend that runs several worlds."""


@dataclass(frozen=True, kw_only=True)
class Refusal:
    """A node's permanent rejection of a governance document.

    If ``node`` is empty, ``error`` is instead the reason why the document could not be signed.
    """

    error: AgentWorldError
    node: str = ""


@dataclass(frozen=True, kw_only=True)
class MembershipResult:
    """The result of one membership reconcile.

    ``directory`` is the latest verified membership directory, or None if no node responds. ``pending`` is the next
    directory, which is not active yet. ``active`` maps each MembershipKey in use to the ID of the key that it signs
    with. ``peer_ids`` maps each validator to its valid network identity. ``statements`` are the recent revocations
    by key ID (see ``select_recent``), and ``revocations`` is the plan for the requested ones.
    """

    directory: Directory | None = None
    behind: bool = False
    """Whether all nodes are missing blocks that are known to exist, so that ``directory`` may be outdated."""
    pending: Directory | None = None
    plan: MembershipPlan | None = None
    active: Mapping[str, str] = field(default_factory=dict)
    peer_ids: Mapping[str, str] = field(default_factory=dict)
    statements: Mapping[str, Revocation] = field(default_factory=dict)
    revocations: RevocationPlan = field(default_factory=RevocationPlan)
    wrong_keys: tuple[tuple[str, InvalidField], ...] = ()
    """(MembershipKey name, error) pairs for keys that are lost or cannot be created, or whose revocation failed."""
    lost: tuple[str, ...] = ()
    """The names of the MembershipKeys for which the backend has none of the private keys that the nodes trust."""
    refused_revocations: tuple[tuple[str, Refusal], ...] = ()
    """(key ID, rejection) pairs for the revocations that a node has permanently rejected."""
    refused_directory: Refusal | None = None
    refused_until_ms: int = 0
    """The time until which no new directory is signed, after the nodes have rejected one."""
    moved: bool = False
    """Whether this reconcile made a change that the nodes have to follow, so that another one should run soon."""
    due_ms: tuple[int, ...] = ()
    """The times at which a waiting key rotation can continue, or a scheduled one starts."""
    unsigned: tuple[Draft, ...] = ()
    """The documents that still need signatures from governance keys that the backend does not have."""
    elsewhere: tuple[str, ...] = ()
    """The IDs of the remote members, which another party or backend runs."""
    history: MembershipHistory = field(default_factory=MembershipHistory)
    """The key ownership and the last change of members, accumulated over all epochs up to ``directory``."""
    archived_key_ids: tuple[str, ...] = ()
    """The entries of ``spec.revoked`` that may be removed: they are in the ledger, and too old to be stored."""

    has_unknown_successor: bool = False
    """Whether the nodes may hold a next directory other than ``pending``, such as one that key holders submitted."""

    has_quorum: bool = False
    """Whether a quorum can vote. Without one, a directory can wait in the nodes' memory, where no status shows it."""

    unwanted_changes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For the file name of each outdated draft in ``unsigned``, the changes that the manifests no longer ask for."""

    approved: tuple[Draft, ...] = ()
    """The changes of members that this party has signed, and that the other parties can still complete."""

    delivered: frozenset[tuple[str, str]] = frozenset()
    """The (node name, key ID) pairs of the revocations that nodes have accepted in this reconcile."""

    @property
    def revoked_count(self) -> int:
        """The number of all revoked keys."""
        omitted = self.history.omitted
        return len(omitted) + len([key_id for key_id in self.statements if key_id not in omitted])

    def is_revoked(self, key_id: str) -> bool:
        """Return whether a key has a signed revocation, however old."""
        return key_id in self.statements or key_id in self.history.omitted or key_id in self.archived_key_ids

    def confirmed_by(self, status: NodeStatus) -> frozenset[str]:
        """Return the key IDs that a node reports as revoked, and those of ``statements`` that it no longer reports."""
        omitted, epoch = self.history.omitted, status.directory.epoch
        return frozenset([*status.revoked, *(item for item in self.statements if omitted.is_known_at(item, epoch))])

    @property
    def in_force(self) -> Directory | None:
        """The membership directory that decisions can be based on, or None if it is unknown or may be outdated."""
        return None if self.behind else self.directory

    @property
    def refused_change(self) -> RefusedChange | None:
        """The reason why a requested change of members cannot be made, or None if nothing was refused."""
        if self.plan is not None and isinstance(self.plan.members, RefusedChange):
            return self.plan.members
        return None

    def is_member(self, node: NodePlan) -> bool:
        """Return whether ``directory`` lists the node. The result is False while no node answers."""
        return self.directory is not None and find_member(self.directory, node.node_id) is not None

    @property
    def _known_directories(self) -> list[Directory]:
        """The active directory, and the known ones that can still become active."""
        candidates = [self.directory, self.pending, *(draft.document for draft in (*self.unsigned, *self.approved))]
        return [item for item in candidates if isinstance(item, Directory)]

    def needs_node(self, node_id: str, *, is_running: bool) -> bool:
        """Return whether a validator that the manifests have removed must run, because it is or may become a member.

        Taking back an edit does not take back the directory that it has caused. While the nodes may hold an unknown
        directory, a validator is neither stopped nor started.
        """
        if self.in_force is None or (self.has_unknown_successor and is_running):
            return True
        return any(find_member(directory, node_id) is not None for directory in self._known_directories)

    @property
    def allows_deletions(self) -> bool:
        """Whether all directories that can become active are known, so that the keys which none lists can go."""
        return self.in_force is not None and self.has_quorum and not self.has_unknown_successor

    @property
    def needed_key_ids(self) -> set[str]:
        """The IDs of the keys that the active directory or a known pending one trusts."""
        return set().union(*map(trusted_key_ids, self._known_directories))

    def has_never_joined(self, node_id: str) -> bool:
        """Return whether a validator has never been a member, so that its data has no vote and no block of its own."""
        return self.allows_deletions and node_id not in self.history.member_ids

    def can_vote(self, node: NodePlan, status: NodeStatus | None) -> bool:
        """Return whether a node is a member and reports in ``status`` that it is in sync and has a valid key."""
        if self.directory is None or status is None or not self.is_member(node):
            return False
        return status.in_sync and status.voting and is_heard(self.directory, node.node_id, status.peer_id)

    def present_elsewhere(self, statuses: Iterable[NodeStatus]) -> list[str]:
        """Return the sorted ids of the members that others run and that our nodes' statuses report as in sync."""
        return [member_id for member_id in in_step(statuses) if member_id in self.elsewhere]
