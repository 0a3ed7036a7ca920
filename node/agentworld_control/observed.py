"""The observed state of a world, which is the input of the health checks."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Mapping

from agentworld_client import clock_skew
from agentworld_client.status import (
    CONTINUE_AT,
    MemberRevocations,
    NodeStatus,
    StorageSummary,
    storage_of,
)
from agentworld_control.membership import MembershipResult, Observation
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.rotation import RefusedChange
from agentworld_core.messages import Directory
from agentworld_core.planning.topology import NodePlan, tolerated_faults


@dataclass(frozen=True, kw_only=True)
class ObservedWorld(Observation):
    """What a home knows of its world at the end of a pass, and what it says in its own way."""

    membership: MembershipResult = dataclasses.field(default_factory=MembershipResult)
    genesis_hash: str = ""
    lost_keys: Mapping[str, InvalidField] = dataclasses.field(default_factory=dict)
    """Keys and documents that are gone or unusable, by resource, such as ``MembershipKey root``."""
    unsigned: tuple[Draft, ...] = ()
    """Documents that wait for signatures."""
    followers: tuple[str, ...] = ()
    """The gateways and observers that run."""
    serves_clients: bool = False
    """Whether a gateway is ready."""
    comparer: str = ""
    """The id of the validator that compares the revocations of all members."""
    double_votes: Collection[tuple[str, str]] = ()
    """Who has provably signed two different votes: validator ids, each with the id of the key."""
    missing_secrets: tuple[str, ...] = ()
    """What sinks of alerts need and is not there, each in a sentence."""
    dead_letters: Mapping[str, tuple[int, int]] = dataclasses.field(default_factory=dict)
    """How many alerts of each validator are dead letters, and how many wait, as it said last."""
    reached: int = 0
    """A height that the world is known to have had; 0 before its first block."""
    restarting: Collection[str] = ()
    """Validators that were stopped or started on purpose a moment ago, and have yet to answer."""
    startups: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The rounded progress of the nodes that are loading their data directories, by name."""
    outdated: tuple[str, ...] = ()
    """Pods and Deployments that run an older template."""

    def can_vote(self, node: NodePlan) -> bool:
        """True when the node is a member, at the head, and has a key that counts."""
        return self.membership.can_vote(node, self.statuses.get(node.name))

    @property
    def present(self) -> list[str]:
        """The ids of all members that can vote: those of this home, and those of others that its nodes see in step."""
        others = self.membership.present_elsewhere(self.statuses.values())
        return sorted({*others, *(node.node_id for node in self.validators if self.can_vote(node))})

    @property
    def available(self) -> list[str]:
        """The ids of the members to show as available: ``present``, and the members that only lack a quorum.

        Without a quorum the remaining nodes are not in sync either, so ``present`` alone would count them as failed.
        """
        answers = [self.statuses.get(node.name) for node in self.validators if self.is_member(node)]
        waiting = [status for status in answers if status is not None and status.awaits_quorum]
        own = [status.node_id for status in waiting if status.voting]
        seen = [member.node_id for status in waiting for member in status.members if member.in_step]
        member_ids = {*self.present, *own, *(name for name in seen if name in self.membership.elsewhere)}
        if self.directory is None or is_quorum(self.directory, member_ids):
            return self.present  # they are enough, but have yet to find each other
        return sorted(member_ids)

    @property
    def others_away(self) -> list[str]:
        """The ids of the members that others run and that cannot be counted on now."""
        present = self.present
        return [name for name in self.membership.elsewhere if name not in present]

    @property
    def tolerates(self) -> int:
        """How many members the whole world may lose, whichever they are."""
        if self.directory is None or not self.membership.elsewhere:
            return self.topology.tolerates
        return tolerated_faults((member.weight for member in self.directory.members), self.directory.fault_model)

    def is_ready(self, node: NodePlan) -> bool:
        """True when the node can vote and its home has nothing against it."""
        return self.can_vote(node)

    def is_away_by_plan(self, name: str) -> bool:
        """Return whether a validator is being restarted, or lacks its quorum while another one is."""
        status = self.statuses.get(name)
        return name in self.restarting or (bool(self.restarting) and status is not None and status.awaits_quorum)

    def describe_silent(self, node: NodePlan) -> str:
        """Returns the name of a node that does not answer, with what its home knows of it."""
        return f"{node.name} ({self.explain_silence(node.name)})"

    def explain_silence(self, name: str) -> str:
        """Return the known reason why a node does not answer."""
        return f"starting: {self.startups[name]}" if name in self.startups else "does not answer"

    def describe_own_skew(self, skew: clock_skew.ClockSkew) -> str:
        """Return the sentence about the wrong clock of one of this World's own nodes."""
        return skew.describe()

    def how_to_govern(self, step: str, proposal: int) -> str:
        """Return the command for a step of a proposal that needs a governance key."""
        return f"agentworld proposal {step} {proposal}"

    def how_to_sign(self, draft: Draft) -> str:
        """Returns the command with which a person signs a document that waits."""
        return f"agentworld governance sign {draft.file_name} --key KEY"

    def how_to_restore(self) -> str:
        """Returns what a person does when no node has a block any more."""
        return "restore the data folder of a validator from a backup"

    def how_to_continue(self, height: int) -> str:
        """Returns what a person does to let the world go on from an older block."""
        return f'give the World the annotation {CONTINUE_AT}: "{height}" and run `agentworld apply` with it'

    def how_to_ask_for_votes(self) -> str:
        """Returns the command that shows what a validator waits for."""
        return f"agentworld consensus status --node {self._to_ask}"

    @property
    def _to_ask(self) -> str:
        """The validator to ask, one that answers where there is any."""
        names = [node.name for node in self.validators]
        return next((name for name in names if name in self.statuses), names[0] if names else "NAME")

    @property
    def wrong_keys(self) -> dict[str, InvalidField]:
        """All keys and documents that are gone, unusable or cannot be made, by resource."""
        return {**self.lost_keys, **{f"MembershipKey {name}": error for name, error in self.membership.wrong_keys}}

    @property
    def directory(self) -> Directory | None:
        """The directory in force, None while no node answers."""
        return self.membership.directory

    @property
    def refusal(self) -> RefusedChange | None:
        """Why members that should leave may not, None when all may."""
        return self.membership.refused_change

    @property
    def storage(self) -> StorageSummary:
        """Who holds the whole world, and why its bucket does not."""
        members = {node.name: self.statuses.get(node.name) for node in self.topology.staying}
        return storage_of(members, self.topology.storing, has_own_keys=self.topology.has_own_keys)

    @property
    def validators(self) -> list[NodePlan]:
        """All validators, those that are leaving included."""
        return [node for node in self.topology.nodes if node.kind == "validator"]

    def is_member(self, node: NodePlan) -> bool:
        """True when the directory in force holds the node."""
        return self.membership.is_member(node)

    def is_suspended(self, node: NodePlan) -> bool:
        """True when a person has asked that the node stands still."""
        return self.topology.is_suspended(node)

    @property
    def listeners(self) -> list[str]:
        """The nodes that have to confirm what governance says: all that should run, by name."""
        names = [node.name for node in self.validators if not self.is_suspended(node) and not node.leaving]
        return [*names, *self.followers]

    @functools.cached_property
    def _confirmed(self) -> Mapping[str, frozenset[str]]:
        """The revoked keys that each node knows; there may be thousands."""
        return {name: frozenset(status.revoked) for name, status in self.statuses.items()}

    def unconfirmed(self, key_id: str) -> list[str]:
        """Returns the nodes that have not confirmed that a key is revoked."""
        return [name for name in self.listeners if key_id not in self._confirmed.get(name, ())]

    def behind_directory(self) -> list[str]:
        """Returns the nodes that do not apply the directory in force."""
        epoch = self.directory.epoch if self.directory else 0
        return [
            name for name in self.listeners if name not in self.statuses or self.statuses[name].directory.epoch < epoch
        ]

    @property
    def comparison(self) -> NodeStatus | None:
        """The validator whose turn it is to compare the revocations of all members; None until it says that it has.

        No other node is believed: a time that is given with a report proves nothing.
        """
        answers = [self.statuses[node.name] for node in self.validators if node.name in self.statuses]
        compared = [status for status in answers if status.reconciliation.compared_ms]
        return next((status for status in compared if status.node_id == self.comparer), None)

    def differing(self) -> dict[str, MemberRevocations]:
        """Returns the validators that did not agree in that comparison, by name."""
        latest = self.comparison
        if latest is None:
            return {}
        # What a node says now is newer than the comparison.
        agreeing = [item.node_id for item in self.statuses.values() if item.revoked_set_hash == latest.revoked_set_hash]
        found = {item.node_id: item for item in latest.reconciliation.members if item.state != "in_sync"}
        return {
            node.name: found[node.node_id]
            for node in self.validators
            if node.node_id in found and node.node_id not in agreeing
        }
