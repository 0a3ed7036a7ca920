"""Chain state at a height, directory changes, and the journal of a block."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import field, fields, replace
from functools import cached_property
from typing import TypeVar

from agentworld_core.codec import decode, decode_items, encode, estimate_decoded_bytes, message
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import HashMismatch, InvalidField, NewerFormat, NotFound, StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ledger.errors import DirectoryPending
from agentworld_core.membership.directory import check_next_directory, directory_hash, is_expired, usable_governance
from agentworld_core.membership.parties import key_names
from agentworld_core.messages import (
    Directory,
    DirectoryChange,
    EventSegment,
    JournalSegmentRef,
    Parameters,
    Receipt,
    ReceiptList,
    Round,
    WorldEvent,
)
from agentworld_core.world.modules.governance import Governance
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, DirectoryRecord, read_rules
from agentworld_core.world.tree import Tree


@dataclass(frozen=True, slots=True)
class ScheduledDirectory:
    """A directory epoch, its hash as named in blocks, and the first height at which it is in force."""

    directory: Directory
    directory_hash: str
    effective_height: int


@dataclass(frozen=True, kw_only=True)
class ChainLinks:
    """The head of a chain without its state: enough to check the links, signatures and certificate of the next block.

    ``round`` is the round in which the head was made. The directories are in order, oldest first. The last one may not
    be in force yet.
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
        """The lease term of the head. Blocks and votes of lower terms are fenced off."""
        return self.round.term

    @property
    def pending(self) -> ScheduledDirectory | None:
        """The directory that is scheduled and not in force at the next height, if any."""
        last = self.directories[-1]
        return last if last.effective_height > self.next_height else None

    @property
    def renewal(self) -> ScheduledDirectory | None:
        """The directory that governs the next height and that this very block has to carry, if any (``renewed``)."""
        last = self.directories[-1]
        return last if last.directory.activation_delay == 0 and last.effective_height == self.next_height else None

    @property
    def carried(self) -> tuple[ScheduledDirectory, ...]:
        """The directories that genesis and blocks have brought: all but a ``renewal``, which nobody may have stored."""
        return self.directories if self.renewal is None else self.directories[:-1]

    def directories_after(self, scheduled: ScheduledDirectory | None) -> tuple[ScheduledDirectory, ...]:
        """Returns the directories after the next block, which schedules this one or none."""
        return self.directories if scheduled is None else (*self.carried, scheduled)

    @cached_property
    def horizon(self) -> int:
        """The highest height whose directory no later block can change."""
        return max(self.next_height, self.directories[-1].effective_height)

    def scheduled_at(self, height: int) -> ScheduledDirectory:
        """Returns the directory that governs a height, with its hash; raises NotFound above the horizon and below 1."""
        if not 1 <= height <= self.horizon:
            says = f"the directory is known for heights 1 to {self.horizon}"
            raise NotFound(says, field="height", value=height)
        for entry in reversed(self.directories):
            if entry.effective_height <= height:
                return entry
        raise NotFound("no directory governs this height", field="height", value=height)

    def directory_at(self, height: int) -> Directory:
        """Returns the directory that governs a height; raises NotFound above the horizon and below 1."""
        return self.scheduled_at(height).directory


@dataclass(frozen=True, kw_only=True)
class ChainState(ChainLinks):
    """The head of a chain with its state, whose root is ``state_root``: enough to execute the next block as well.

    ``snapshot_tree`` is the state of the last snapshot, whose chunks the next one shares. ``sandbox`` runs the modules
    of the world on this machine. It is not part of the chain and does not count in comparisons.
    """

    tree: Tree
    snapshot_tree: Tree
    sandbox: Sandbox | None = field(default=None, compare=False, repr=False)

    @cached_property
    def is_upgrade_due(self) -> bool:
        """True if the next block raises the protocol version to that of its directory."""
        version = self.directory_at(self.next_height).rules
        return version > 0 and version > read_rules(self.tree)


def with_state(links: ChainLinks, tree: Tree, *, since: Tree, sandbox: Sandbox | None = None) -> ChainState:
    """Returns the head of a chain together with its state; ``since`` is the state of the last snapshot before it."""
    at_snapshot = links.height % links.parameters.snapshot_interval == 0
    return ChainState(
        **{item.name: getattr(links, item.name) for item in fields(ChainLinks)},
        tree=tree,
        snapshot_tree=tree if at_snapshot else since,
        sandbox=sandbox,
    )


def without_state(links: ChainLinks) -> ChainState:
    """Returns the head of a chain for a node that executes nothing; its state is empty, whatever its root says."""
    return with_state(links, Tree.empty(), since=Tree.empty())


def governance_of(directory: Directory) -> Governance:
    """Returns the keys and the threshold that change modules and rules while a directory is in force."""
    keys = tuple([key.key_id for key in usable_governance(directory)])
    return Governance(keys, directory.governance_threshold, key_names(directory))


_Chain = TypeVar("_Chain", bound=ChainLinks)


def renewed(chain: _Chain, carried: Directory | None) -> _Chain:
    """Returns the chain with the directory that governs its next height, where the next block itself carries it.

    So governance brings in other validators when the keys of the old ones are lost: nobody is left who could vote for a
    block that announces them. Such a directory has no activation delay. Any other ``carried`` changes nothing here.
    Raises the errors of ``check_next_directory``.
    """
    if carried is None or carried.activation_delay > 0 or chain.renewal is not None:
        return chain
    check_next_directory(chain.directories[-1].directory, carried)
    renewal = ScheduledDirectory(carried, directory_hash(carried), chain.next_height)
    return replace(chain, directories=(*chain.directories, renewal))


def plan_directory_change(chain: ChainLinks, proposed: Directory | None, *, time_ms: int) -> ScheduledDirectory | None:
    """Returns the schedule of the directory that the next block carries, None when it carries none.

    Raises DirectoryPending while another change is scheduled, InvalidField when the directory has expired at the
    block's time, StateMismatch when the block must carry another, and the errors of ``check_next_directory``.
    """
    renewal = chain.renewal
    if renewal is not None and (proposed is None or directory_hash(proposed) != renewal.directory_hash):
        says = f"must be epoch {renewal.directory.epoch}, which governs height {chain.next_height}"
        raise StateMismatch(says, field="directory", value=None if proposed is None else proposed.epoch)
    if proposed is None:
        return None
    if renewal is not None:
        check_next_directory(chain.directories[-2].directory, proposed)
        return ScheduledDirectory(proposed, renewal.directory_hash, chain.next_height)
    # One change at a time. Then each height has exactly one directory, which all members know before its first height,
    # and a change needs no joint quorum as in Raft.
    if chain.pending is not None:
        epoch, height = chain.pending.directory.epoch, chain.pending.effective_height
        raise DirectoryPending(f"epoch {epoch} comes into force at height {height}", field="directory", value=epoch)
    check_next_directory(chain.directories[-1].directory, proposed)
    if proposed.rules > MAX_PROTOCOL_VERSION:
        raise NewerFormat(
            "the set of rules of this directory", proposed.rules, known=MAX_PROTOCOL_VERSION, field="directory.rules"
        )
    if is_expired(proposed, time_ms):
        raise InvalidField("has expired", field="expires_at_ms", value=proposed.expires_at_ms)
    return ScheduledDirectory(proposed, directory_hash(proposed), chain.next_height + proposed.activation_delay)


def change_of(scheduled: ScheduledDirectory) -> DirectoryChange:
    """Returns the statement by which a block announces a scheduled directory."""
    return DirectoryChange(
        epoch=scheduled.directory.epoch,
        directory_hash=scheduled.directory_hash,
        effective_height=scheduled.effective_height,
    )


def directories_from_state(tree: Tree, directories: Iterable[Directory]) -> tuple[ScheduledDirectory, ...]:
    """Returns the directory schedule that a state records, given the directories from epoch 1 on, in order.

    The state has the hash and the first height of each epoch. Directories of later epochs are left out. Raises
    StateMismatch when a directory has another hash or is missing, and the errors of ``check_next_directory``.
    """
    found: list[ScheduledDirectory] = []
    for directory in directories:
        record = DirectoryRecord.read(tree, directory.epoch)
        if record is None:
            break
        if found:
            check_next_directory(found[-1].directory, directory)
        if record.directory_hash != directory_hash(directory):
            raise StateMismatch("is not the epoch that the state names", field="directory", value=directory.epoch)
        found.append(ScheduledDirectory(directory, record.directory_hash, record.effective_height))
    last = found[-1].directory.epoch if found else 0
    if not found or DirectoryRecord.read(tree, last + 1) is not None:
        raise StateMismatch(f"epoch {last + 1} is missing", field="directory", value=last)
    return tuple(found)


# Journal of a block: its events in segments, stored by content id.

# Decoding a whole segment is faster than decoding each event, so we do that up to this estimated size in memory.
# A full block of moves stays below it.
MAX_DECODED_SEGMENT_BYTES = 24 * 1024 * 1024
MAX_SEGMENTS = 4096
"""Largest number of segments that a block can name."""
SEGMENT_LIMIT = 256 * 1024 * 1024


@message(44, "journal")
class Journal:
    """The segments of one block in order; its content id is the block's ``journal_ref``."""

    segments: tuple[JournalSegmentRef, ...]  #: as in the block


@dataclass(frozen=True, kw_only=True)
class CutJournal:
    """The events of a block for storage: segment refs, the id of their list, the id of all events, and the blobs."""

    segments: tuple[JournalSegmentRef, ...]
    journal_ref: str
    event_root: str
    blobs: dict[str, bytes]


def segment_events(events: Sequence[WorldEvent], per_segment: int) -> CutJournal:
    """Returns the events of a block in segments of ``per_segment``, the last one shorter.

    The segments are longer if the block could not name so many of them.
    """
    per_segment = max(per_segment, -(-len(events) // MAX_SEGMENTS))
    refs: list[JournalSegmentRef] = []
    blobs: dict[str, bytes] = {}
    for start in range(0, len(events), per_segment):
        group = events[start : start + per_segment]
        data = encode(EventSegment(events=tuple(group)))
        ref = JournalSegmentRef(group[0].event_id, group[-1].event_id, content_id(data), len(data))
        refs.append(ref)
        blobs[ref.content_hash] = data
    index = encode(Journal(segments=tuple(refs)))
    journal_ref = content_id(index)
    blobs[journal_ref] = index
    # A single segment holds all events, so both ids are the same.
    event_root = refs[0].content_hash if len(refs) == 1 else event_root_of(events)
    return CutJournal(segments=tuple(refs), journal_ref=journal_ref, event_root=event_root, blobs=blobs)


def event_root_of(events: Sequence[WorldEvent]) -> str:
    """Returns the content id of the events of a block. It does not depend on their segments."""
    return content_id(encode(EventSegment(events=tuple(events))))


def receipts_blob(receipts: Sequence[Receipt]) -> tuple[str, bytes]:
    """Returns the receipts root of a block, and the blob with this content id."""
    data = encode(ReceiptList(receipts=tuple(receipts)))
    return content_id(data), data


def read_events(segments: Sequence[JournalSegmentRef], fetch: Callable[[str], bytes]) -> tuple[WorldEvent, ...]:
    """Returns the events of consecutive segments, of one block or more, each segment fetched by its content id.

    Raises HashMismatch for data with another id or size, StateMismatch when event ids differ from the refs or have a
    gap, and MalformedEncoding for data that is no segment.
    """
    return tuple(iter_events(segments, fetch, save_memory=False))


def iter_events(
    segments: Sequence[JournalSegmentRef], fetch: Callable[[str], bytes], *, save_memory: bool = True
) -> Iterator[WorldEvent]:
    """Yield the events that ``read_events`` returns, and raise the same errors when the iteration reaches them.

    With ``save_memory``, a segment that would take much memory as a whole is decoded event by event.
    """
    expected = segments[0].from_event_id if segments else 0
    for ref in segments:
        data = fetch(ref.content_hash)
        if content_id(data) != ref.content_hash or len(data) != ref.size_bytes:
            raise HashMismatch("a journal segment is not what its ref says", field="segment", value=ref.content_hash)
        events: Iterable[WorldEvent]
        if save_memory and estimate_decoded_bytes(data) > MAX_DECODED_SEGMENT_BYTES:
            events = decode_items(WorldEvent, data, container=EventSegment, limit=SEGMENT_LIMIT)
        else:
            events = decode(EventSegment, data, limit=SEGMENT_LIMIT).events
        first = expected
        for event in events:
            if event.event_id != expected:
                raise _wrong_events(first)
            expected += 1
            yield event
        if expected == first or expected - 1 != ref.to_event_id:
            raise _wrong_events(first)
        if first != ref.from_event_id:
            raise StateMismatch("a journal segment begins elsewhere", field="from_event_id", value=ref.from_event_id)


def _wrong_events(first_event_id: int) -> StateMismatch:
    return StateMismatch("a journal segment does not hold the events of its ref", field="segment", value=first_event_id)
