"""The observed state of a world, which is the input of the health checks."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Mapping, Sequence

from agentworld_client.nodes import clock_skew
from agentworld_client.nodes.status import (
    CONTINUE_AT,
    MemberRevocations,
    NodeStatus,
    StorageSummary,
    storage_of,
)
from agentworld_control.membership_result import MembershipResult, Observation
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.rotation import RefusedChange
from agentworld_core.messages import Directory
from agentworld_core.planning.topology import NodePlan, is_same_backup, tolerated_faults

_NO_BACKUP = {name: value for name, value in vars(NodeStatus()).items() if name.startswith("bucket_")}


def about_backup_of(status: NodeStatus, revision: str) -> NodeStatus:
    """Return a node's status without its statements about the bucket, if its settings have another backup."""
    if is_same_backup(status.settings_revision, revision):
        return status
    # The blocks that a restored node still needs are in the bucket of the restore, which the spec does not change.
    cleared = dataclasses.replace(status, **_NO_BACKUP)
    return dataclasses.replace(
        cleared, bucket_needed_blocks=status.bucket_needed_blocks, bucket_needed_ms=status.bucket_needed_ms
    )


@dataclass(frozen=True, kw_only=True)
class ObservedWorld(Observation):
    """Everything that a backend knows about a world at the end of a reconcile, as input for the health checks.

    A backend can override the ``describe_``, ``explain_`` and ``how_to_`` methods to add its own details and commands
    to the messages. Local members are the validators that this backend runs. Remote members are run by someone else,
    such as another party of a shared world.
    """

    membership: MembershipResult = dataclasses.field(default_factory=MembershipResult)
    genesis_hash: str = ""
    lost_keys: Mapping[str, InvalidField] = dataclasses.field(default_factory=dict)
    """The errors of missing or unusable keys and documents, by resource, such as ``MembershipKey root``."""
    unsigned: tuple[Draft, ...] = ()
    """The governance documents that still need signatures."""
    followers: tuple[str, ...] = ()
    """The names of the running gateways and observers."""
    serves_clients: bool = False
    """Whether at least one gateway is ready."""
    comparer: str = ""
    """The ID of the validator that is currently elected to compare the revoked keys of all members."""
    double_votes: Collection[tuple[str, str]] = ()
    """The (validator ID, key ID) pairs that have provably signed two conflicting votes."""
    missing_secrets: tuple[str, ...] = ()
    """One message for each secret that an alert sink needs and that is missing."""
    dead_letters: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The last reported number of undeliverable alerts (dead letters), by validator name."""
    reached: int = 0
    """A block height that the world is known to have reached, or 0 before its first block."""
    restarting: Collection[str] = ()
    """The names of the validators that were just stopped or started on purpose, and have not responded yet."""
    startups: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The rounded startup progress of each node that is loading its data directory, by node name."""
    outdated: tuple[str, ...] = ()
    """The names of the pods and Deployments that run an outdated template."""

    lacked_before: Mapping[str, Collection[str]] = dataclasses.field(default_factory=dict)
    """The previous result of ``lacking`` for each revocation that was known then, by key ID."""
    known_problems: Sequence[Mapping[str, str]] = ()
    """The rows that the previous reconcile has recorded. See the module ``known_problems``."""

    def can_vote(self, node: NodePlan) -> bool:
        """Return whether a validator is an active member, is in sync, and has a valid signing key."""
        return self.membership.can_vote(node, self.statuses.get(node.name))

    @property
    def present(self) -> list[str]:
        """The sorted IDs of all members that can vote now.

        A remote member is included if a local node reports it as in sync.
        """
        remote = self.membership.present_elsewhere(self.statuses.values())
        return sorted({*remote, *(node.node_id for node in self.validators if self.can_vote(node))})

    @property
    def present_or_restarting(self) -> set[str]:
        """The IDs of the members that count for fault tolerance: they can vote, or are in a planned restart."""
        restarting = [node for node in self.validators if node.name in self.restarting and not self.is_suspended(node)]
        return {*self.present, *(node.node_id for node in restarting)}

    @property
    def available(self) -> list[str]:
        """The IDs of the members to show as available: they can vote, or would be able to if there were a quorum.

        Without a quorum, even healthy nodes report that they are not in sync. Counting only the members that can vote
        would then show all of them as failed.
        """
        statuses = [self.statuses.get(node.name) for node in self.validators if self.is_member(node)]
        waiting = [status for status in statuses if status is not None and status.awaits_quorum]
        local = [status.node_id for status in waiting if status.voting]
        seen_in_sync = [member.node_id for status in waiting for member in status.members if member.in_step]
        member_ids = {*self.present, *local, *(name for name in seen_in_sync if name in self.membership.elsewhere)}
        if self.directory is None or is_quorum(self.directory, member_ids):
            return self.present  # they would form a quorum, but have not connected to each other yet
        return sorted(member_ids)

    @property
    def others_away(self) -> list[str]:
        """The IDs of the remote members (run by another party or backend) that cannot vote now."""
        present = self.present
        return [name for name in self.membership.elsewhere if name not in present]

    @property
    def tolerates(self) -> int:
        """The number of arbitrary members that can fail, including remote ones, without stopping the world."""
        if self.directory is None or not self.membership.elsewhere:
            return self.topology.tolerates
        return tolerated_faults((member.weight for member in self.directory.members), self.directory.fault_model)

    @property
    def best_height(self) -> int:
        """The greatest height that a responding node has, or 0."""
        return max((status.head.height for status in self.statuses.values()), default=0)

    @property
    def is_regaining_blocks(self) -> bool:
        """Whether no node has the newest blocks, and a node is fetching them from the bucket."""
        return self.best_height < self.reached and any(status.regaining for status in self.statuses.values())

    def is_ready(self, node: NodePlan) -> bool:
        """Return whether a validator is ready. By default it is if it can vote; a backend may add its own checks."""
        return self.can_vote(node)

    def is_away_by_plan(self, name: str) -> bool:
        """Return whether a planned restart explains why a validator cannot vote, so that this is not a fault.

        That is the case if the validator itself is restarting, or if it waits for a quorum while another one restarts.
        """
        status = self.statuses.get(name)
        return name in self.restarting or (bool(self.restarting) and status is not None and status.awaits_quorum)

    def describe_silent(self, node: NodePlan) -> str:
        """Return the name of an unresponsive node followed by the known cause, for use in a condition message."""
        return f"{node.name} ({self.explain_silence(node.name)})"

    def explain_silence(self, name: str) -> str:
        """Return why a node does not respond: its startup progress if it is starting, or else a generic text."""
        return f"starting: {self.startups[name]}" if name in self.startups else "not responding"

    def describe_own_skew(self, skew: clock_skew.ClockSkew) -> str:
        """Return the message that reports the clock skew of a local node."""
        return skew.describe()

    def how_to_govern(self, step: str, proposal: int) -> str:
        """Return the command that a user runs for the next step of a governance proposal, for use in a message.

        ``step`` is ``dry-run`` (try the proposal without changing anything), ``approve`` or ``apply``. ``proposal`` is
        the proposal's number.
        """
        return f"agentworld proposal {step} {proposal}"

    def how_to_sign(self, draft: Draft) -> str:
        """Return the command with which the holder of a governance key signs a draft."""
        return f"agentworld governance sign {draft.file_name} --key KEY"

    def how_to_discard(self, draft: Draft) -> str:
        """Return the command that deletes a draft."""
        return f"rm {draft.file_name}"

    def how_to_restore(self) -> str:
        """Return the instructions for restoring the world when all nodes have lost blocks."""
        return "restore the data directory of a validator from a backup"

    def how_to_continue(self, height: int) -> str:
        """Return the instructions for resuming the world from ``height``, giving up the lost later blocks."""
        return f'add the annotation {CONTINUE_AT}: "{height}" to the World\'s manifest and run `agentworld apply`'

    def how_to_ask_for_votes(self) -> str:
        """Return the command that shows which votes a validator is waiting for."""
        return f"agentworld consensus status --node {self._to_ask}"

    @property
    def _to_ask(self) -> str:
        """The name of the validator to use in a suggested command, preferably one that responds."""
        names = [node.name for node in self.validators]
        return next((name for name in names if name in self.statuses), names[0] if names else "NAME")

    @property
    def wrong_keys(self) -> dict[str, InvalidField]:
        """The errors of all keys and documents that are missing, unusable or cannot be created, by resource."""
        return {**self.lost_keys, **{f"MembershipKey {name}": error for name, error in self.membership.wrong_keys}}

    @property
    def directory(self) -> Directory | None:
        """The latest verified membership directory, or None if no node responds."""
        return self.membership.directory

    @property
    def refusal(self) -> RefusedChange | None:
        """The reason why a requested change of members, such as a removal, was refused, or None if none was."""
        return self.membership.refused_change

    @property
    def storage(self) -> StorageSummary:
        """A summary of the nodes that store the world's complete history, and of the state of its bucket backup."""
        members = {node.name: self.backup_reports.get(node.name) for node in self.topology.staying}
        return storage_of(members, self.topology.storage_node_names, has_own_keys=self.topology.has_own_keys)

    @functools.cached_property
    def backup_reports(self) -> Mapping[str, NodeStatus]:
        """The statuses of the nodes, without any statement about a bucket or key backup that the spec has replaced."""
        revision = self.topology.settings_revision
        return {name: about_backup_of(status, revision) for name, status in self.statuses.items()}

    def behind_settings(self) -> list[str]:
        """Return the names of the nodes that run with earlier settings."""
        revision = self.topology.settings_revision
        behind = {name for name, status in self.statuses.items() if status.settings_revision != revision}
        return [name for name in self.listeners if name in behind]

    @property
    def validators(self) -> list[NodePlan]:
        """All local validators, including the ones that are leaving."""
        return [node for node in self.topology.nodes if node.kind == "validator"]

    def is_member(self, node: NodePlan) -> bool:
        """Return whether the node is listed in the latest membership directory."""
        return self.membership.is_member(node)

    def is_suspended(self, node: NodePlan) -> bool:
        """Return whether the user has stopped the node, by suspending its Validator or by hibernating the World."""
        return self.topology.is_suspended(node)

    @property
    def listeners(self) -> list[str]:
        """The names of all local nodes that should be running, and so must confirm revocations and directories."""
        names = [node.name for node in self.validators if not self.is_suspended(node) and not node.leaving]
        return [*names, *self.followers]

    @functools.cached_property
    def _confirmed(self) -> Mapping[str, frozenset[str]]:
        """The revoked key IDs that each node reports, by node name. Cached as sets, because there may be thousands."""
        return {name: self.membership.confirmed_by(status) for name, status in self.statuses.items()}

    def lacking(self, key_id: str) -> list[str]:
        """Return the names of the nodes that have yet to confirm the revocation of a key, including stopped ones.

        Silence is not a denial, so a confirmation lasts until the node is in sync without the revocation and does not
        accept it either. A node that is added later fetches all revocations before it takes part.
        """
        names = [*(node.name for node in self.topology.staying), *self.followers]
        unreported = [name for name in names if key_id not in self._confirmed.get(name, ())]
        if key_id not in self.lacked_before:
            return unreported
        denying = [name for name, status in self.statuses.items() if status.in_sync]
        denying = [name for name in denying if (name, key_id) not in self.membership.delivered]
        return [name for name in unreported if name in self.lacked_before[key_id] or name in denying]

    def unconfirmed(self, key_id: str) -> list[str]:
        """Return the names of the nodes that should be running and have not confirmed the revocation of a key."""
        listeners = set(self.listeners)
        return [name for name in self.lacking(key_id) if name in listeners]

    def behind_directory(self) -> list[str]:
        """Return the names of the nodes that should be running and do not use the latest directory yet.

        A node reports the directory of its next block. If that directory raises the protocol version, the node refuses
        the actions of the new version until it has executed that block.
        """
        epoch = self.directory.epoch if self.directory else 0
        current = [
            name for name, item in self.statuses.items() if item.directory.epoch >= epoch and not item.upgrade_due
        ]
        return [name for name in self.listeners if name not in current]

    @property
    def comparison(self) -> NodeStatus | None:
        """The node status that holds the latest check of whether all members know the same revoked keys.

        One elected validator runs this check, and the value is None until it reports a result. Results from other nodes
        are ignored even if they claim to be newer, because a node can report any timestamp.
        """
        statuses = [self.statuses[node.name] for node in self.validators if node.name in self.statuses]
        compared = [status for status in statuses if status.reconciliation.compared_ms]
        return next((status for status in compared if status.node_id == self.comparer), None)

    def differing(self) -> dict[str, MemberRevocations]:
        """Return the local validators, by name, that failed the latest check of whether all members know the same
        revoked keys.

        This includes validators that did not respond to the check. It excludes validators that have caught up since.
        """
        latest = self.comparison
        if latest is None:
            return {}
        # A node's current status is newer than the comparison, so skip the nodes that agree by now.
        agreeing = [item.node_id for item in self.statuses.values() if item.revoked_set_hash == latest.revoked_set_hash]
        mismatches = {item.node_id: item for item in latest.reconciliation.members if item.state != "in_sync"}
        return {
            node.name: mismatches[node.node_id]
            for node in self.validators
            if node.node_id in mismatches and node.node_id not in agreeing
        }
