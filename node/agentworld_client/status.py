"""Status document of a node (``GET /v1/status``): nodes write it, and the homes of a world act on it.

Each field of the dataclasses says where it stands in the document and how it is read, so that both ways agree.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from agentworld_client.clock_skew import ClockSkew, find_skews
from agentworld_core.consensus.status import ProgressVerdict, world_verdict
from agentworld_core.dataclass import dataclass
from agentworld_core.ids import is_hash, is_key_id
from agentworld_core.membership.directory import is_quorum, quorum_weight
from agentworld_core.messages import Directory

IN_SYNC, LAGGING, SYNCING = "in_sync", "lagging", "syncing"
"""States of a node's sync: at the head, behind it, or without an answer from any peer yet."""

# Values of ``sync.reason`` that the operator and the supervisor recognize. Version 0.1.0 uses the same texts.
STOPPING = "stopping"
NO_PEER = "no peer is connected"
NOT_COMPARED = "it has not compared its revocations with a quorum of the members yet"

NEARLY_FULL_PERCENT = 80
"""From here on a volume should grow: that takes a while, and blocks come on meanwhile."""

_MAX_ITEMS = 4096
_MAX_NAME, _MAX_SENTENCE = 256, 1024
_VERDICT_STATE = re.compile(r"[A-Z][A-Za-z0-9]{0,63}")

_T = TypeVar("_T")


def _said(read: Callable[[object], _T], place: str = "", *, nullable: bool = False) -> _T:
    """Returns a field of the document that stands at ``place``, such as ``sync.lag``; by default at its own name.

    ``read`` checks what a node says; of nothing, and of what makes no sense, it makes the field's default. An empty
    text is written as null where the field is ``nullable``.
    """
    return dataclasses.field(default=read(None), metadata={"read": read, "place": place, "nullable": nullable})


def _part(kind: Callable[..., _T]) -> Callable[[object], _T]:
    """Returns the reader of a dataclass whose fields are ``_said``."""

    def read(value: object) -> _T:
        fields: tuple[dataclasses.Field[Any], ...] = dataclasses.fields(kind)  # type: ignore[arg-type]
        return kind(**{field.name: field.metadata["read"](_at(value, _place(field))) for field in fields})

    return read


def _place(field: dataclasses.Field[Any]) -> str:
    return field.metadata["place"] or field.name


def _at(value: object, place: str) -> object:
    for name in place.split("."):
        value = value.get(name) if isinstance(value, Mapping) else None
    return value


def _items(value: object) -> list[Any]:
    return value[:_MAX_ITEMS] if isinstance(value, list) else []


def _number(value: object) -> int:
    return value if type(value) is int and 0 <= value < 2**53 else 0


def _offset(value: object) -> int | None:
    return value if type(value) is int and abs(value) < 2**53 else None


def _flag(value: object) -> bool:
    return value is True


def _text(value: object, *, limit: int = _MAX_NAME) -> str:
    return value[:limit] if isinstance(value, str) else ""


def _sentence(value: object) -> str:
    return _text(value, limit=_MAX_SENTENCE)


def _hash(value: object) -> str:
    return str(value) if is_hash(value) else ""


def _hash_or_none(value: object) -> str | None:
    return _hash(value) or None


def _key_id(value: object) -> str:
    return str(value) if is_key_id(value) else ""


def _key_ids(value: object) -> tuple[str, ...]:
    return tuple(sorted({str(item) for item in _items(value) if is_key_id(item)}))


def _texts(value: object) -> tuple[str, ...]:
    return tuple(_text(item) for item in _items(value) if isinstance(item, str))


def _sentences(value: object) -> tuple[str, ...]:
    return tuple(_sentence(item) for item in _items(value) if isinstance(item, str))


def _progress(value: object) -> ProgressVerdict | None:
    state = _text(_at(value, "state"))
    if not _VERDICT_STATE.fullmatch(state):
        return None
    return ProgressVerdict(state=state, message=_sentence(_at(value, "message")), stalled=_flag(_at(value, "stalled")))


@dataclass(frozen=True, kw_only=True)
class Head:
    """Newest block that a node has committed; ``signers`` is the number of votes in its certificate."""

    height: int = _said(_number)
    block_hash: str = _said(_hash)
    state_root: str = _said(_hash)
    time_ms: int = _said(_number)
    term: int = _said(_number)
    signers: int = _said(_number)


@dataclass(frozen=True, kw_only=True)
class Epoch:
    """Directory epoch, and the first height at which it is in force."""

    epoch: int = _said(_number)
    hash: str = _said(_hash)
    effective_height: int = _said(_number)


def _pending(value: object) -> Epoch | None:
    return _part(Epoch)(value) if isinstance(value, Mapping) else None


@dataclass(frozen=True, kw_only=True)
class EvidenceSummary:
    """Proof that a validator signed two different votes; a block hash is None where that vote was for no block."""

    hash: str = _said(_hash)
    validator_id: str = _said(_text)
    key_id: str = _said(_key_id)
    height: int = _said(_number)
    term: int = _said(_number)
    attempt: int = _said(_number)
    phase: int = _said(_number)
    first_block_hash: str | None = _said(_hash_or_none)
    second_block_hash: str | None = _said(_hash_or_none)


def _evidence(value: object) -> tuple[EvidenceSummary, ...]:
    return tuple(item for item in map(_part(EvidenceSummary), _items(value)) if item.hash)


@dataclass(frozen=True, kw_only=True)
class MemberRevocations:
    """Whether a member knows the same revocations (``in_sync``, ``diverged``, ``silent``, ``rejected``), since when."""

    node_id: str = _said(_text)
    state: str = _said(_text)
    since_ms: int = _said(_number)


def _members(value: object) -> tuple[MemberRevocations, ...]:
    return tuple(map(_part(MemberRevocations), _items(value)))


@dataclass(frozen=True, kw_only=True)
class Reconciliation:
    """Latest comparison of the members' revocations that this node has made; times are 0 when it has made none."""

    compared_ms: int = _said(_number)
    next_ms: int = _said(_number)
    members: tuple[MemberRevocations, ...] = _said(_members)
    merged: int = _said(_number)
    """How many revocations this node learned by it."""

    def named(self, state: str) -> tuple[str, ...]:
        """Returns the members in a state."""
        return tuple(member.node_id for member in self.members if member.state == state)


@dataclass(frozen=True, kw_only=True)
class MemberSeen:
    """Another member as a node sees it; ``height`` is that of the last head heard from it.

    It is ``in_step`` while it can be counted on to vote: it is there, has a key that is not revoked, and has all blocks
    but those of the last seconds.
    """

    node_id: str = _said(_text)
    height: int = _said(_number)
    connected: bool = _said(_flag)
    in_step: bool = _said(_flag)
    clock_offset_ms: int | None = _said(_offset)
    """How far its clock is ahead of this node's; None if it is not connected, or runs version 0.1.0."""
    other_genesis_hash: str = _said(_hash)
    """The genesis hash that it last reported, if that differs from this node's."""


def _members_seen(value: object) -> tuple[MemberSeen, ...]:
    return tuple(map(_part(MemberSeen), _items(value)))


@dataclass(frozen=True, kw_only=True)
class OpenProposal:
    """A proposal that can still be applied, with the governance keys that have created or approved it."""

    number: int = _said(_number)
    state: str = _said(_text)
    key_ids: tuple[str, ...] = _said(_key_ids)


def _proposals(value: object) -> tuple[OpenProposal, ...]:
    return tuple(map(_part(OpenProposal), _items(value)))


@dataclass(frozen=True, kw_only=True)
class LastAlert:
    """An alert that is not over: the node that it is about, its code, and when it was raised last."""

    node_id: str = _said(_text)
    code: str = _said(_text)
    raised_ms: int = _said(_number)


def _last_alerts(value: object) -> tuple[LastAlert, ...]:
    return tuple(map(_part(LastAlert), _items(value)))


@dataclass(frozen=True, kw_only=True)
class SinkState:
    """One sink of a node, and why it does not take alerts now; an empty ``error`` when it does."""

    name: str = _said(_text)
    error: str = _said(_sentence)


def _sinks(value: object) -> tuple[SinkState, ...]:
    return tuple(map(_part(SinkState), _items(value)))


@dataclass(frozen=True, kw_only=True)
class ReplayState:
    """Replay of a node's dead letters: its record, and the term of who ran it last; times are 0 for never.

    ``next_ms`` is 0 while there is nothing to replay.
    """

    last_ms: int = _said(_number)
    next_ms: int = _said(_number)
    prefer_capacity_evicted: bool = _said(_flag)
    replayed: int = _said(_number)
    term: int = _said(_number)
    decision: str = _said(_sentence)
    """What the advisor did last; empty without one."""


@dataclass(frozen=True, kw_only=True)
class AlertsState:
    """Alerts of a node, counted once for each sink: accepted = delivered + pending + dead + dropped."""

    accepted: int = _said(_number)
    delivered: int = _said(_number)
    pending: int = _said(_number)
    dead: int = _said(_number)
    dropped: int = _said(_number)
    suppressed: int = _said(_number)
    last: tuple[LastAlert, ...] = _said(_last_alerts)
    sinks: tuple[SinkState, ...] = _said(_sinks)
    replay: ReplayState = _said(_part(ReplayState))

    @property
    def refusing(self) -> tuple[str, ...]:
        """The sinks that do not take alerts now."""
        return tuple(sink.name for sink in self.sinks if sink.error)


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """State of a node in its own words; empty texts, zeros and None stand for what it does not know or say."""

    world_id: str = _said(_text)
    node_id: str = _said(_text)
    roles: tuple[str, ...] = _said(_texts)
    peer_id: str = _said(_text)
    version: str = _said(_text)
    rules: int = _said(_number)
    """The newest rules of worlds that it knows; those of earlier releases do not say it."""
    data_format: int = _said(_number)
    """The format of its data directory; 0.1.0 does not report it."""
    genesis_hash: str = _said(_hash)
    uptime_ms: int = _said(_number)
    head: Head = _said(_part(Head))
    first_height: int = _said(_number)
    """The first block that the node has itself; it asks its peers for earlier ones."""
    directory: Epoch = _said(_part(Epoch))
    """The epoch in force at the next height."""
    pending: Epoch | None = _said(_pending, "pending_directory")
    """The epoch that a block has announced."""
    revoked_set_hash: str = _said(_hash, "revocations.set_hash")
    revoked: tuple[str, ...] = _said(_key_ids, "revocations.key_ids")
    checkpoint_ms: int = _said(_number, "revocations.checkpoint_ms")
    """When the node last signed what it knows of revocations."""
    reconciliation: Reconciliation = _said(_part(Reconciliation), "revocations.reconciliation")
    active_key_id: str = _said(_key_id, "signing.active_key_id", nullable=True)
    available_key_ids: tuple[str, ...] = _said(_key_ids, "signing.available_key_ids")
    key_problems: tuple[str, ...] = _said(_sentences, "signing.problems")
    voting: bool = _said(_flag, "signing.voting")
    writer: str = _said(_text, "writer.holder", nullable=True)
    writer_term: int = _said(_number, "writer.term")
    sync_state: str = _said(_text, "sync.state")
    sync_reason: str = _said(_sentence, "sync.reason", nullable=True)
    lag: int = _said(_number, "sync.lag")
    regaining: bool = _said(_flag, "sync.regaining")
    """Whether it takes blocks that no node has any more from the bucket."""
    network_height: int = _said(_number, "sync.network_height")
    progress: ProgressVerdict | None = _said(_progress, "consensus")
    beat_problem: str = _said(_sentence, "proposer.beat_problem")
    """Why the next beat is postponed; empty if it is not."""
    action_problem: str = _said(_sentence, "proposer.action_problem")
    """Why the leader set an action aside in the last five minutes; empty if it did not."""
    mempool_actions: int = _said(_number, "mempool.actions")
    connected_peers: tuple[str, ...] = _said(_texts, "peers.connected")
    expected_peers: int = _said(_number, "peers.expected")
    members: tuple[MemberSeen, ...] = _said(_members_seen)
    """The other members of the directory in force; nodes of earlier releases name none."""
    storage_state: str = _said(_text, "storage.state")
    storage_used_percent: int = _said(_number, "storage.used_percent")
    """How full the disk with the data folder is; 0 when that is not known."""
    storage_checked: bool = _said(_flag, "storage.checked")
    """Whether the node has read all that it should have since its start, and found it whole."""
    storage_missing: int = _said(_number, "storage.missing")
    """How many blocks and blobs it fetches from others, because it should have them."""
    bucket_complete: bool = _said(_flag, "storage.bucket_complete")
    """Whether the bucket of the object store has all that the node has."""
    bucket_problem: str = _said(_sentence, "storage.bucket_problem")
    bucket_keys: bool = _said(_flag, "storage.bucket_keys")
    """Whether it has the keys of the world too, encrypted for people."""
    bucket_complete_ms: int = _said(_number, "storage.bucket_complete_ms")
    """When it was last seen to have all."""
    bucket_height: int = _said(_number, "storage.bucket_height")
    """The last block up to which it has all."""
    bucket_late: str = _said(_sentence, "storage.bucket_late")
    """Why the node's newest blocks are not there, though the bucket takes them."""
    state_bytes: int = _said(_number, "state.bytes")
    """The size of the world's state, as its limit counts it."""
    state_limit_bytes: int = _said(_number, "state.limit_bytes")
    """The maximum state size; 0 before protocol version 4."""
    open_proposals: tuple[OpenProposal, ...] = _said(_proposals)
    evidence: tuple[EvidenceSummary, ...] = _said(_evidence)
    alerts: AlertsState = _said(_part(AlertsState))

    @property
    def in_sync(self) -> bool:
        """True when the node is at the head as far as it knows."""
        return self.sync_state == IN_SYNC

    @property
    def awaits_quorum(self) -> bool:
        """True when the node has all blocks that it knows of, and is out of sync only because it reaches no quorum."""
        return self.lag == 0 and self.sync_reason.startswith((NO_PEER, NOT_COMPARED))

    @property
    def clock_skews(self) -> list[ClockSkew]:
        """The clocks that differ from the majority, as this node has measured them."""
        offsets = {one.node_id: one.clock_offset_ms for one in self.members if one.clock_offset_ms is not None}
        return find_skews(self.node_id, offsets)

    @property
    def nearly_full(self) -> bool:
        """True when the node needs a larger disk soon."""
        return self.storage_state == "full" or self.storage_used_percent >= NEARLY_FULL_PERCENT

    @property
    def is_holder(self) -> bool:
        """True when the node has all blocks from block 1 on, with all that belongs to them."""
        return "storage" in self.roles and self.storage_checked and not self.storage_missing

    @property
    def proofs(self) -> tuple[str, ...]:
        """Content ids of the proofs that the node says it holds."""
        return tuple(sorted(item.hash for item in self.evidence))

    def to_json(self) -> dict[str, Any]:
        """Returns the released document."""
        document: dict[str, Any] = {}
        values = dataclasses.asdict(self)
        for field in dataclasses.fields(self):
            group, _, name = _place(field).rpartition(".")
            value = values[field.name]
            if field.metadata["nullable"]:
                value = value or None
            part = document.setdefault(group, {}) if group else document
            part[name] = list(value) if isinstance(value, tuple) else value
        return document

    @classmethod
    def from_json(cls, data: object) -> NodeStatus:
        """Reads the document of a node of any version; a field that is missing or malformed counts as not said."""
        return _part(cls)(data)


WANTED_HOLDERS = 3
"""Holders of all blocks that a world should have: where it has as many validators, any two disks may be lost."""


@dataclass(frozen=True, kw_only=True)
class StorageSummary:
    """How many validators hold the whole world, and what they lack; ``pending_nodes`` should hold it and do not yet.

    The bucket of the object store is one more holder when a world can begin from it: when it is complete, and has the
    keys too, unless people keep them. ``bucket_problem`` says why it is not, or why new blocks do not get there.
    ``bucket_height`` is the last block up to which it has all.
    """

    holders: int = 0
    wanted: int = 0
    missing: int = 0
    pending_nodes: tuple[str, ...] = ()
    bucket_complete: bool = False
    bucket_problem: str = ""
    bucket_complete_ms: int = 0
    bucket_height: int = 0


NO_KEYS = (
    "no world could begin from the bucket alone, which lacks the keys: name a public key of age in"
    " spec.backup.recipients, or keep a copy of the keys yourself"
)


def storage_of(
    members: Mapping[str, NodeStatus | None], storing: Iterable[str], *, has_own_keys: bool = False
) -> StorageSummary:
    """Returns who holds a world, from what its validators say, by name; ``storing`` are those that are to hold it.

    Of a validator that does not answer, None, nothing is known. ``has_own_keys``: people have brought all of them.
    """
    answers = {name: status for name, status in members.items() if status is not None}
    holders = [name for name, status in answers.items() if status.is_holder]
    bucket_complete = any(answers[name].bucket_complete for name in holders)
    lacks_keys = bucket_complete and not has_own_keys and not any(answers[name].bucket_keys for name in holders)
    problems = [status.bucket_problem for status in answers.values() if status.bucket_problem]
    # One node that puts new blocks is enough.
    late = [status.bucket_late for status in answers.values() if "storage" in status.roles]
    problems += late[:1] if all(late) else []
    return StorageSummary(
        holders=len(holders) + (bucket_complete and not lacks_keys),
        wanted=min(WANTED_HOLDERS, len(members)),
        missing=sum(status.storage_missing for status in answers.values()),
        pending_nodes=tuple(name for name in storing if name not in holders),
        bucket_complete=bucket_complete,
        bucket_problem=(problems or [NO_KEYS if lacks_keys else ""])[0],
        # A copy without the keys is none, however new its blocks are.
        bucket_complete_ms=max(
            (status.bucket_complete_ms for status in answers.values() if has_own_keys or status.bucket_keys), default=0
        ),
        bucket_height=max((status.bucket_height for status in answers.values()), default=0),
    )


def in_step(statuses: Iterable[NodeStatus], directory: Directory | None) -> list[str]:
    """Returns the members that can be counted on to vote, as any of these nodes sees them that is at the head.

    A node of an earlier release says only with whom it is connected.
    """
    answers = [status for status in statuses if status.in_sync]
    peers = {peer_id for status in answers if not status.members for peer_id in status.connected_peers}
    connected = [member.member_id for member in (directory.members if directory else ()) if member.peer_id in peers]
    return sorted({*connected, *(item.node_id for status in answers for item in status.members if item.in_step)})


def have_all(directory: Directory | None, statuses: Sequence[NodeStatus]) -> bool:
    """True when these nodes are enough to vote, and one of them holds all blocks: nothing is lost with any other."""
    able = [status.node_id for status in statuses if status.in_sync and status.voting]
    if directory is None or not any(status.is_holder for status in statuses if status.in_sync):
        return False
    return is_quorum(directory, able)


def progress_of(statuses: Iterable[NodeStatus], directory: Directory | None) -> ProgressVerdict | None:
    """Returns why a world moves or does not, as the members of its directory say; None when none of them does."""
    members = [] if directory is None else [member.member_id for member in directory.members]
    return world_verdict(
        (status.head.height, status.node_id, status.progress)
        for status in statuses
        if status.progress is not None and status.node_id in members
    )


CONTINUE_AT = "agentworld.dev/continue-at"
"""Annotation of a World whose newest blocks are lost: the block from which a person lets it go on."""


def height_to_have(known: int, statuses: Iterable[NodeStatus], annotations: Mapping[str, str]) -> int:
    """Returns the height that a validator needs before it votes: the one that the world is known to have had.

    Where those blocks are lost, a person may let the world go on from the newest one that is left. She names it, so
    that an annotation which stays behind allows no other loss.
    """
    answers = list(statuses)
    left = max((status.head.height for status in answers), default=0)
    accepted = 0 < left < known and annotations.get(CONTINUE_AT, "").strip() == str(left)
    accepted = accepted and not any(status.regaining for status in answers)
    return left if accepted else known


def reached_height(statuses: Iterable[NodeStatus], directory: Directory | None) -> int:
    """Returns the height that a quorum of the members says it has; 0 while too few answer.

    One alone may lie. It may also be lost with the only copy of the first block, and the others must decide that again.
    """
    if directory is None:
        return 0
    heights = {status.node_id: status.head.height for status in statuses}
    left = quorum_weight(directory)
    for member in sorted(directory.members, key=lambda member: -heights.get(member.member_id, 0)):
        left -= member.weight
        if left <= 0:
            return heights.get(member.member_id, 0)
    return 0
