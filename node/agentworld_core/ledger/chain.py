"""The state of a chain at its newest block (the *head*), and the schedule of its membership directories.

A block can carry a new membership directory, which becomes active ``activation_delay`` blocks later. Only one such
change may be pending at a time. The exception is a *rekey*: a directory without an activation delay, which already
applies to the block that carries it. Governance uses a rekey to replace validators whose keys are lost.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable
from dataclasses import field, fields, replace
from functools import cached_property
from typing import Any

from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NewerFormat, NotFound, StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ledger.errors import DirectoryPending
from agentworld_core.membership.directory import (
    MAX_ACTIVATION_DELAY,
    check_next_directory,
    directory_hash,
    is_expired,
    usable_governance,
)
from agentworld_core.membership.directory_chain import share_entries
from agentworld_core.membership.omitted import NONE_OMITTED, OmittedRevocations
from agentworld_core.membership.parties import key_names
from agentworld_core.messages import Directory, DirectoryChange, Parameters, Round
from agentworld_core.world.modules.governance import Governance
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, DirectoryRecord, read_rules
from agentworld_core.world.sweep import is_sweeping
from agentworld_core.world.tree import Tree


@dataclass(frozen=True)
class ScheduledDirectory:
    """A membership directory with its hash and the first height at which it is active."""

    directory: Directory
    directory_hash: str
    effective_height: int
    omitted: OmittedRevocations = field(default=NONE_OMITTED, compare=False, repr=False)

    @cached_property
    def content_hash(self) -> str:
        """The content id of the directory with its signatures."""
        return content_id(encode(self.directory))

    def check_next(self, proposed: Directory) -> None:
        """Raise the errors of ``check_next_directory`` unless ``proposed`` is a valid successor."""
        check_next_directory(self.directory, proposed, omitted=self.omitted)

    def then(self, successor: Directory, effective_height: int) -> ScheduledDirectory:
        """Return the entry for a verified successor."""
        omitted = self.omitted.after(self.directory, successor)
        shared = share_entries(self.directory, successor)
        return ScheduledDirectory(shared, directory_hash(successor), effective_height, omitted)


@dataclass(frozen=True, kw_only=True)
class ChainLinks:
    """The head of a chain without the world state: enough to check the next block's links, signatures and certificate.

    ``round`` is the round in which the head block was built. ``directories`` are the membership directories, oldest
    first. The last one may not be active yet.
    """

    world_id: str
    genesis_hash: str
    parameters: Parameters
    height: int
    block_hash: str
    state_root: str
    round: Round
    time_ms: int
    directories: tuple[ScheduledDirectory, ...]

    @property
    def next_height(self) -> int:
        """The height of the block that follows the head."""
        return self.height + 1

    @property
    def term(self) -> int:
        """The leader lease term in which the latest block was built.

        Blocks and votes of lower terms are rejected.
        """
        return self.round.term

    @property
    def pending(self) -> ScheduledDirectory | None:
        """The membership directory that is scheduled but not yet active at the next height, or None."""
        last = self.directories[-1]
        return last if last.effective_height > self.next_height else None

    @property
    def renewal(self) -> ScheduledDirectory | None:
        """The rekey directory that the next block must carry, or None.

        A rekey is a membership directory without an activation delay. It replaces lost validator keys, and is active
        from the block that carries it (see ``with_rekey``).
        """
        last = self.directories[-1]
        return last if last.directory.activation_delay == 0 and last.effective_height == self.next_height else None

    @property
    def carried(self) -> tuple[ScheduledDirectory, ...]:
        """The membership directories that the genesis and the committed blocks contain.

        This excludes an emergency replacement of lost validator keys (``renewal``) whose block is not committed yet.
        That directory may not be stored on any node yet.
        """
        return self.directories if self.renewal is None else self.directories[:-1]

    def directories_after(self, scheduled: ScheduledDirectory | None) -> tuple[ScheduledDirectory, ...]:
        """Return the schedule of membership directories after the next block.

        ``scheduled`` is the directory that this block adds, or None if it adds none.
        """
        return self.directories if scheduled is None else (*self.carried, scheduled)

    @cached_property
    def horizon(self) -> int:
        """The greatest height whose membership directory is already certain, because no later block can change it."""
        return max(self.next_height, self.directories[-1].effective_height)

    @cached_property
    def member_peer_ids(self) -> frozenset[str]:
        """The peer ids in the next block's membership directory and in the latest one. A missing id is empty."""
        directories = (self.directory_at(self.next_height), self.directories[-1].directory)
        return frozenset([member.peer_id for directory in directories for member in directory.members])

    def scheduled_at(self, height: int) -> ScheduledDirectory:
        """Return the membership directory that is active at a height, together with its hash and first height.

        Raises NotFound if the height is below 1, or so far ahead that its directory may still change (see ``horizon``).
        """
        if not 1 <= height <= self.horizon:
            detail = f"the membership directory is known only for heights 1 to {self.horizon}"
            raise NotFound(detail, field="height", value=height)
        # A rekey can overtake a pending directory, so the heights ascend only to within the longest activation delay.
        index = len(self.directories)
        if self.directories[-1].effective_height > height:
            bound = height + MAX_ACTIVATION_DELAY
            index = bisect.bisect_right(self.directories, bound, key=lambda entry: entry.effective_height)
        for position in reversed(range(index)):
            if self.directories[position].effective_height <= height:
                return self.directories[position]
        raise NotFound("no membership directory is active at this height", field="height", value=height)

    def directory_at(self, height: int) -> Directory:
        """Return the membership directory that is active at a height.

        Raises NotFound if the height is below 1, or so far ahead that its directory may still change (see ``horizon``).
        """
        return self.scheduled_at(height).directory


@dataclass(frozen=True, kw_only=True)
class ChainState(ChainLinks):
    """The head of a chain together with the world state (``tree``): enough to execute the next block.

    ``snapshot_tree`` is the state at the last snapshot, whose chunks the next snapshot reuses. ``sandbox`` runs the
    world's modules on this machine. It is not part of the chain, and is ignored in comparisons.
    """

    tree: Tree
    snapshot_tree: Tree
    sandbox: Sandbox | None = field(default=None, compare=False, repr=False)

    @cached_property
    def is_upgrade_due(self) -> bool:
        """Whether the next block will raise the world's protocol version to the one in its membership directory."""
        version = self.directory_at(self.next_height).rules
        return version > 0 and version > read_rules(self.tree)

    @cached_property
    def needs_block(self) -> bool:
        """Whether a membership change, a protocol upgrade or the objects of a banned agent need another block."""
        return bool(self.pending or self.renewal) or self.is_upgrade_due or is_sweeping(self.tree)


def with_state(links: ChainLinks, tree: Tree, *, since: Tree, sandbox: Sandbox | None = None) -> ChainState:
    """Combine the head of a chain with its world state ``tree`` into a ChainState.

    ``since`` is the state at the last snapshot before the head.
    """
    at_snapshot = links.height % links.parameters.snapshot_interval == 0
    return ChainState(
        **_link_fields(links),
        tree=tree,
        snapshot_tree=tree if at_snapshot else since,
        sandbox=sandbox,
    )


def links_of(chain: ChainLinks) -> ChainLinks:
    """Return the head of a chain alone, even if it is a ChainState."""
    return ChainLinks(**_link_fields(chain))


def _link_fields(chain: ChainLinks) -> dict[str, Any]:
    return {item.name: getattr(chain, item.name) for item in fields(ChainLinks)}


def without_state(links: ChainLinks) -> ChainState:
    """Return a ChainState with an empty world state, for a node that stores blocks but does not execute them.

    Its ``tree`` does not match its ``state_root``.
    """
    return with_state(links, Tree.empty(), since=Tree.empty())


def governance_of(directory: Directory) -> Governance:
    """Extract from a membership directory the keys and the signature threshold that may change modules and rules."""
    keys = tuple([key.key_id for key in usable_governance(directory)])
    return Governance(keys, directory.governance_threshold, key_names(directory))


def with_rekey[Chain: ChainLinks](chain: Chain, carried: Directory | None) -> Chain:
    """Return the chain with ``carried`` active at the next height if it is a rekey, and otherwise unchanged.

    ``carried`` is the membership directory in the next block, if any. A rekey is a directory without an activation
    delay. It lets governance replace validators whose keys are lost, when no quorum is left to vote for a block that
    announces the change. Raises the errors of ``check_next_directory``.
    """
    if carried is None or carried.activation_delay > 0 or chain.renewal is not None:
        return chain
    chain.directories[-1].check_next(carried)
    rekey = chain.directories[-1].then(carried, chain.next_height)
    return replace(chain, directories=(*chain.directories, rekey))


def plan_directory_change(chain: ChainLinks, proposed: Directory | None, *, time_ms: int) -> ScheduledDirectory | None:
    """Validate the membership directory that the next block carries, and return it with its activation height.

    Return None if ``proposed`` is None. Raises DirectoryPending while another change is scheduled, InvalidField if the
    directory has expired at the block's time, NewerFormat if it needs an unknown protocol version, StateMismatch if the
    block must carry a different directory (a rekey), and the errors of ``check_next_directory``.
    """
    rekey = chain.renewal
    if rekey is not None and (proposed is None or directory_hash(proposed) != rekey.directory_hash):
        detail = f"must be epoch {rekey.directory.epoch}, which is active at height {chain.next_height}"
        raise StateMismatch(detail, field="directory", value=None if proposed is None else proposed.epoch)
    if proposed is None:
        return None
    if rekey is not None:
        chain.directories[-2].check_next(proposed)
        return chain.directories[-2].then(proposed, chain.next_height)
    # Only one change may be pending. Each height then has exactly one directory, which all members know in advance, so
    # a change needs no joint consensus as in Raft.
    if chain.pending is not None:
        epoch, height = chain.pending.directory.epoch, chain.pending.effective_height
        raise DirectoryPending(
            f"another change is pending: epoch {epoch} becomes active at height {height}",
            field="directory",
            value=epoch,
        )
    chain.directories[-1].check_next(proposed)
    if proposed.rules > MAX_PROTOCOL_VERSION:
        raise NewerFormat(
            "the protocol of this membership directory",
            proposed.rules,
            known=MAX_PROTOCOL_VERSION,
            field="directory.rules",
        )
    if is_expired(proposed, time_ms):
        raise InvalidField("has expired", field="expires_at_ms", value=proposed.expires_at_ms)
    return chain.directories[-1].then(proposed, chain.next_height + proposed.activation_delay)


def directory_change_of(scheduled: ScheduledDirectory) -> DirectoryChange:
    """Return the block header field that announces a scheduled membership directory: epoch, hash and first height."""
    return DirectoryChange(
        epoch=scheduled.directory.epoch,
        directory_hash=scheduled.directory_hash,
        effective_height=scheduled.effective_height,
    )


def directories_from_state(tree: Tree, directories: Iterable[Directory]) -> tuple[ScheduledDirectory, ...]:
    """Rebuild the schedule of membership directories from a world state, which records each epoch's hash and height.

    ``directories`` must be in order, starting at epoch 1. Epochs that the state does not know yet are left out. Raises
    StateMismatch if a directory is missing or has the wrong hash, and the errors of ``check_next_directory``.
    """
    schedule: list[ScheduledDirectory] = []
    for directory in directories:
        record = DirectoryRecord.read(tree, directory.epoch)
        if record is None:
            break
        if schedule:
            schedule[-1].check_next(directory)
            scheduled = schedule[-1].then(directory, record.effective_height)
        else:
            scheduled = ScheduledDirectory(directory, directory_hash(directory), record.effective_height)
        if record.directory_hash != scheduled.directory_hash:
            raise StateMismatch(
                "does not match the epoch that is recorded in the state", field="directory", value=directory.epoch
            )
        schedule.append(scheduled)
    last_epoch = schedule[-1].directory.epoch if schedule else 0
    if not schedule or DirectoryRecord.read(tree, last_epoch + 1) is not None:
        raise StateMismatch(f"epoch {last_epoch + 1} is missing", field="directory", value=last_epoch)
    return tuple(schedule)
