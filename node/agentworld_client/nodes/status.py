"""The status document of a node (``GET /v1/status``), and summaries of the statuses of several nodes.

Nodes write the document, and the operator and the supervisor act on it. Each dataclass field declares its JSON path and
its parser, so that writing and reading cannot disagree. Parsing never fails: a missing or malformed value becomes the
field's default, and texts and lists are truncated, because the node may be faulty or of another release.
"""

from __future__ import annotations

import dataclasses
import enum
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from agentworld_client.nodes.clock_skew import ClockSkew, find_skews
from agentworld_client.nodes.disk_time import shortest_time_left
from agentworld_core.consensus.status import ProgressVerdict, world_verdict
from agentworld_core.dataclass import dataclass
from agentworld_core.ids import is_hash, is_key_id
from agentworld_core.membership.directory import is_quorum, quorum_weight
from agentworld_core.messages import Directory
from agentworld_core.terminal import printable
from agentworld_util.nested import value_at

ISSUER_PENDING = "pending"
"""The value of ``issuer_problem`` until the node has tried to fetch the issuer's keys."""
IN_SYNC, LAGGING, SYNCING = "in_sync", "lagging", "syncing"
"""A node's sync states: at the head, behind the head, or still waiting for the first response from a peer."""

# Beginnings of ``sync.reason``.
STOPPING = "stopping"
NO_PEER = "no peer is connected"
NOT_COMPARED = "it has not compared its revocations with a quorum of the members yet"


class SyncKind(enum.StrEnum):
    """The kinds of reasons why a node is not in sync, in the order in which a node checks them."""

    STOPPING = enum.auto()
    SEARCHING = enum.auto()
    """The node's party was restored, and the other parties look for its original."""
    DUPLICATE = enum.auto()
    """Another instance of the node's party is alive."""
    CANNOT_STORE = enum.auto()
    NO_QUORUM = enum.auto()
    NO_ANSWER = enum.auto()
    """The node is connected, but no peer has told it the height."""
    BEHIND = enum.auto()
    MAY_NOT_VOTE = enum.auto()
    VOTES_LOST = enum.auto()
    LACKS_OLD_BLOCKS = enum.auto()


MAX_MISSED_BLOCKS = 8
"""A gateway may miss this many blocks when the validators fail. If it misses more, the world runs without it."""

NEARLY_FULL_PERCENT = 80
"""The disk usage at which a volume should be enlarged. Resizing takes time, and new blocks keep arriving."""

_MAX_ITEMS = 4096
_MAX_NAME_LENGTH, _MAX_SENTENCE_LENGTH = 256, 1024
_MAX_ENGINE_LENGTH = 128
_VERDICT_STATE = re.compile(r"[A-Z][A-Za-z0-9]{0,63}")

_PARSERS: dict[object, Callable[[object], Any]] = {}


def _json_field[T](parse: Callable[[object], T], path: str = "", *, nullable: bool = False) -> T:
    """Declare a dataclass field that is stored at a JSON path such as ``sync.lag``, by default at the field's name.

    ``parse`` validates the node's value, and returns the field's default for a missing or malformed one. If the field
    is ``nullable``, an empty string is written as null.
    """
    return dataclasses.field(default=parse(None), metadata={"read": parse, "place": path, "nullable": nullable})


def _parser_for[T](kind: Callable[..., T]) -> Callable[[object], T]:
    """Return a parser for a dataclass whose fields are declared with ``_json_field``."""
    if kind in _PARSERS:
        return _PARSERS[kind]
    fields: tuple[dataclasses.Field[Any], ...] = dataclasses.fields(kind)  # type: ignore[arg-type]
    sections: dict[tuple[str, ...], list[tuple[str, str, Callable[[object], object]]]] = {}
    for field in fields:
        *parents, key = _path_of(field).split(".")
        sections.setdefault(tuple(parents), []).append((field.name, key, field.metadata["read"]))

    def read(value: object) -> T:
        present = {}
        for parents, readers in sections.items():
            if isinstance(section := value_at(value, *parents), dict):
                for name, key, parse in readers:
                    if (item := section.get(key)) is not None:
                        present[name] = parse(item)
        return kind(**present)

    _PARSERS[kind] = read
    return read


def _path_of(field: dataclasses.Field[Any]) -> str:
    return field.metadata["place"] or field.name


def _items(value: object) -> list[Any]:
    return value[:_MAX_ITEMS] if isinstance(value, list) else []


def _number(value: object) -> int:
    return value if type(value) is int and 0 <= value < 2**53 else 0


def _number_or_none(value: object) -> int | None:
    return value if type(value) is int and 0 <= value < 2**53 else None


def _offset(value: object) -> int | None:
    return value if type(value) is int and abs(value) < 2**53 else None


def _flag(value: object) -> bool:
    return value is True


def _text(value: object, *, limit: int = _MAX_NAME_LENGTH) -> str:
    return value[:limit] if isinstance(value, str) else ""


def _sentence(value: object) -> str:
    return _text(value, limit=_MAX_SENTENCE_LENGTH)


def _engine(value: object) -> str:
    return printable(_text(value))[:_MAX_ENGINE_LENGTH]


def _hash(value: object) -> str:
    return str(value) if is_hash(value) else ""


def _hash_or_none(value: object) -> str | None:
    return _hash(value) or None


def _hashes_or_none(value: object) -> tuple[str, ...] | None:
    return tuple(str(item) for item in _items(value) if is_hash(item)) if isinstance(value, list) else None


def _key_id(value: object) -> str:
    return str(value) if is_key_id(value) else ""


def _key_ids(value: object) -> tuple[str, ...]:
    return tuple(sorted({str(item) for item in _items(value) if is_key_id(item)}))


def _texts(value: object) -> tuple[str, ...]:
    return tuple(_text(item) for item in _items(value) if isinstance(item, str))


def _sentences(value: object) -> tuple[str, ...]:
    return tuple(_sentence(item) for item in _items(value) if isinstance(item, str))


def _progress(value: object) -> ProgressVerdict | None:
    state = _text(value_at(value, "state"))
    if not _VERDICT_STATE.fullmatch(state):
        return None
    return ProgressVerdict(
        state=state, message=_sentence(value_at(value, "message")), stalled=_flag(value_at(value, "stalled"))
    )


@dataclass(frozen=True, kw_only=True)
class Head:
    """The latest block that a node has committed. ``signers`` is the number of votes in its certificate."""

    height: int = _json_field(_number)
    block_hash: str = _json_field(_hash)
    state_root: str = _json_field(_hash)
    time_ms: int = _json_field(_number)
    term: int = _json_field(_number)
    signers: int = _json_field(_number)


@dataclass(frozen=True, kw_only=True)
class Epoch:
    """An epoch of the membership directory, and the first height at which it is active."""

    epoch: int = _json_field(_number)
    hash: str = _json_field(_hash)
    effective_height: int = _json_field(_number)


def _pending(value: object) -> Epoch | None:
    return _parser_for(Epoch)(value) if isinstance(value, Mapping) else None


@dataclass(frozen=True, kw_only=True)
class EvidenceSummary:
    """A summary of the evidence that a validator signed two conflicting votes.

    A block hash is None if that vote was for no block.
    """

    hash: str = _json_field(_hash)
    validator_id: str = _json_field(_text)
    key_id: str = _json_field(_key_id)
    height: int = _json_field(_number)
    term: int = _json_field(_number)
    attempt: int = _json_field(_number)
    phase: int = _json_field(_number)
    first_block_hash: str | None = _json_field(_hash_or_none)
    second_block_hash: str | None = _json_field(_hash_or_none)


def _evidence(value: object) -> tuple[EvidenceSummary, ...]:
    return tuple(item for item in map(_parser_for(EvidenceSummary), _items(value)) if item.hash)


@dataclass(frozen=True, kw_only=True)
class MemberRevocations:
    """The result of comparing this node's list of revoked keys with that of one other member.

    ``state`` is ``in_sync``, ``diverged``, ``silent`` (unresponsive) or ``rejected``, and has held since ``since_ms``.
    """

    node_id: str = _json_field(_text)
    state: str = _json_field(_text)
    since_ms: int = _json_field(_number)


def _members(value: object) -> tuple[MemberRevocations, ...]:
    return tuple(map(_parser_for(MemberRevocations), _items(value)))


@dataclass(frozen=True, kw_only=True)
class Reconciliation:
    """A node's latest comparison of its revocations with those of the other members. Times are 0 before the first."""

    compared_ms: int = _json_field(_number)
    next_ms: int = _json_field(_number)
    members: tuple[MemberRevocations, ...] = _json_field(_members)
    merged: int = _json_field(_number)
    """The number of revocations that this node learned from the comparison."""

    def named(self, state: str) -> tuple[str, ...]:
        """Return the ids of the members whose comparison ended in ``state``."""
        return tuple(member.node_id for member in self.members if member.state == state)


@dataclass(frozen=True, kw_only=True)
class MemberSeen:
    """A node's view of another member. ``height`` is the last head that the member announced.

    ``in_step`` means that the member can be relied on to vote: it is reachable, has an unrevoked key, and lags by at
    most a few seconds.
    """

    node_id: str = _json_field(_text)
    height: int = _json_field(_number)
    connected: bool = _json_field(_flag)
    in_step: bool = _json_field(_flag)
    clock_offset_ms: int | None = _json_field(_offset)
    """The milliseconds by which the member's clock is ahead of this node's.

    None if the member is not connected.
    """
    other_genesis_hash: str = _json_field(_hash)
    """The genesis hash that it last reported, if that differs from this node's."""


def _members_seen(value: object) -> tuple[MemberSeen, ...]:
    return tuple(map(_parser_for(MemberSeen), _items(value)))


@dataclass(frozen=True, kw_only=True)
class UnrecordedBan:
    """A ban in the ledger for which the node's access policy does not revoke the agents' tokens yet."""

    ban_id: str = _json_field(_text)
    agent_ids: tuple[str, ...] = _json_field(_texts)


def _bans(value: object) -> tuple[UnrecordedBan, ...]:
    return tuple(map(_parser_for(UnrecordedBan), _items(value)))


@dataclass(frozen=True, kw_only=True)
class OpenProposal:
    """A proposal that can still be applied, with the governance keys that have created or approved it."""

    number: int = _json_field(_number)
    state: str = _json_field(_text)
    key_ids: tuple[str, ...] = _json_field(_key_ids)


def _proposals(value: object) -> tuple[OpenProposal, ...]:
    return tuple(map(_parser_for(OpenProposal), _items(value)))


@dataclass(frozen=True, kw_only=True)
class FailingRule:
    """A place at which calls of a module fail. It omits the error's message, which can quote private state."""

    trigger: str = _json_field(_text)
    """The cause of the calls: ``beat``, ``event``, ``action`` or ``view``."""
    code: str = _json_field(_text)
    """The code of the event ``module.call_failed``, such as ``trap`` or ``out_of_fuel``."""
    place: str = _json_field(_text)
    """The file, line and function of a Python rule; empty if they are unknown."""
    error: str = _json_field(_text)
    """The type of the exception in a Python rule; empty if there is none."""

    def describe(self) -> str:
        """Describe the failure, as in ``beats fail with KeyError at File "town.py", line 9, in grow``."""
        place = f" at {self.place}" if self.place else ""
        return f"{self.trigger}s fail with {self.error or self.code}{place}"


def _failing_rules(value: object) -> tuple[FailingRule, ...]:
    return tuple(map(_parser_for(FailingRule), _items(value)))


@dataclass(frozen=True, kw_only=True)
class ActiveModule:
    """The active version of a module, and its rules that have failed and have not been seen to work since."""

    module_id: str = _json_field(_text)
    version: str = _json_field(_text)
    since_height: int = _json_field(_number)
    failing_rules: tuple[FailingRule, ...] = _json_field(_failing_rules)
    hides: tuple[str, ...] = _json_field(_texts)
    """The parts of the module's data that players do not see: ``state``, ``rows`` and ``events``."""


def _modules(value: object) -> tuple[ActiveModule, ...] | None:
    return tuple(map(_parser_for(ActiveModule), _items(value))) if isinstance(value, list) else None


@dataclass(frozen=True, kw_only=True)
class FuelUse:
    """The fuel of the most expensive call of a module's active version in the last hour, and the limit of a call."""

    module_id: str = _json_field(_text)
    peak: int = _json_field(_number)
    limit: int = _json_field(_number)


def _fuel_uses(value: object) -> tuple[FuelUse, ...]:
    return tuple(map(_parser_for(FuelUse), _items(value)))


@dataclass(frozen=True, kw_only=True)
class LastAlert:
    """An unresolved alert: the node that it concerns, its code, and the time when it was last raised."""

    node_id: str = _json_field(_text)
    code: str = _json_field(_text)
    raised_ms: int = _json_field(_number)


def _last_alerts(value: object) -> tuple[LastAlert, ...]:
    return tuple(map(_parser_for(LastAlert), _items(value)))


@dataclass(frozen=True, kw_only=True)
class SinkState:
    """The state of one alert sink of a node. ``error`` says why deliveries fail, and is empty if they succeed."""

    name: str = _json_field(_text)
    error: str = _json_field(_sentence)


def _sinks(value: object) -> tuple[SinkState, ...]:
    return tuple(map(_parser_for(SinkState), _items(value)))


@dataclass(frozen=True, kw_only=True)
class ReplayState:
    """The state of the periodic replay of a node's dead letters (undelivered alerts).

    ``last_ms`` is 0 if no replay has run, and ``next_ms`` is 0 while there is nothing to replay. ``term`` is the lease
    term of the node that ran the last replay.
    """

    last_ms: int = _json_field(_number)
    next_ms: int = _json_field(_number)
    prefer_capacity_evicted: bool = _json_field(_flag)
    replayed: int = _json_field(_number)
    term: int = _json_field(_number)
    decision: str = _json_field(_sentence)
    """The latest decision of the advisor, which tunes the replay limits automatically; empty if it is not in use."""


@dataclass(frozen=True, kw_only=True)
class AlertsState:
    """A node's alert counters, in which an alert counts once per sink.

    Invariant: accepted = delivered + pending + dead + dropped.
    """

    accepted: int = _json_field(_number)
    delivered: int = _json_field(_number)
    pending: int = _json_field(_number)
    dead: int = _json_field(_number)
    dropped: int = _json_field(_number)
    suppressed: int = _json_field(_number)
    last: tuple[LastAlert, ...] = _json_field(_last_alerts)
    sinks: tuple[SinkState, ...] = _json_field(_sinks)
    replay: ReplayState = _json_field(_parser_for(ReplayState))

    @property
    def refusing(self) -> tuple[str, ...]:
        """The names of the sinks to which deliveries currently fail."""
        return tuple(sink.name for sink in self.sinks if sink.error)


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """The status that a node reports about itself. An empty string, zero or None means unknown or not reported."""

    world_id: str = _json_field(_text)
    node_id: str = _json_field(_text)
    roles: tuple[str, ...] = _json_field(_texts)
    peer_id: str = _json_field(_text)
    version: str = _json_field(_text)
    rules: int = _json_field(_number)
    """The highest protocol version that the node supports."""
    data_format: int = _json_field(_number)
    """The format of its data directory."""
    engine: str = _json_field(_engine)
    """The WebAssembly engine and the CPU, such as ``wasmtime 51.0.0 on x86_64``."""
    engine_problem: str = _json_field(_sentence)
    """Why the engine has failed its test at the start of the node, which then cannot run modules."""
    genesis_hash: str = _json_field(_hash)
    uptime_ms: int = _json_field(_number)
    peak_memory_bytes: int = _json_field(_number)
    """The most resident memory that its process has had."""
    head: Head = _json_field(_parser_for(Head))
    first_height: int = _json_field(_number)
    """The first block that the node stores. It fetches earlier blocks from its peers."""
    directory: Epoch = _json_field(_parser_for(Epoch))
    """The membership directory that is active at the next height."""
    pending: Epoch | None = _json_field(_pending, "pending_directory")
    """The next membership directory, if a block has announced one."""
    upgrade_due: bool = _json_field(_flag)
    """Whether the node's next block raises the world's protocol version."""
    revoked_set_hash: str = _json_field(_hash, "revocations.set_hash")
    revoked: tuple[str, ...] = _json_field(_key_ids, "revocations.key_ids")
    """The revoked keys. From protocol version 7, old ones are left out; ``revoked_count`` counts them too."""
    revoked_count: int = _json_field(_number, "revocations.count")
    checkpoint_ms: int = _json_field(_number, "revocations.checkpoint_ms")
    """The time when the node last signed a summary (count and hash) of the revoked keys that it knows."""
    reconciliation: Reconciliation = _json_field(_parser_for(Reconciliation), "revocations.reconciliation")
    active_key_id: str = _json_field(_key_id, "signing.active_key_id", nullable=True)
    available_key_ids: tuple[str, ...] = _json_field(_key_ids, "signing.available_key_ids")
    key_problems: tuple[str, ...] = _json_field(_sentences, "signing.problems")
    voting: bool = _json_field(_flag, "signing.voting")
    leader: str = _json_field(_text, "writer.holder", nullable=True)
    leader_term: int = _json_field(_number, "writer.term")
    sync_state: str = _json_field(_text, "sync.state")
    sync_reason: str = _json_field(_sentence, "sync.reason", nullable=True)
    sync_kind: str = _json_field(_sentence, "sync.kind", nullable=True)
    """The ``SyncKind`` of the reason."""
    lag: int = _json_field(_number, "sync.lag")
    behind: bool = _json_field(_flag, "sync.behind")
    """Whether the node may lack the latest blocks. It can also be out of sync because it lacks old ones."""
    regaining: bool = _json_field(_flag, "sync.regaining")
    """Whether the node is restoring blocks from the bucket because no peer has them."""
    network_height: int = _json_field(_number, "sync.network_height")
    progress: ProgressVerdict | None = _json_field(_progress, "consensus")
    beat_problem: str = _json_field(_sentence, "proposer.beat_problem")
    """The reason why the next beat (the periodic timer event) is postponed; empty if it is not."""
    action_problem: str = _json_field(_sentence, "proposer.action_problem")
    """The reason why an action was left out of a block and dropped, such as a crash or timeout while executing it.

    Empty if that has not happened in the last five minutes.
    """
    mempool_actions: int = _json_field(_number, "mempool.actions")
    throttled_players: tuple[str, ...] = _json_field(_texts, "mempool.throttled_players")
    """The first 64 players whose actions wait for a turn after expensive calls."""
    connected_peers: tuple[str, ...] = _json_field(_texts, "peers.connected")
    expected_peers: int = _json_field(_number, "peers.expected")
    link_problem: str = _json_field(_sentence, "peers.link_problem")
    """The slow links that delay the node's blocks, with their figures; empty if the node has found none."""
    members: tuple[MemberSeen, ...] = _json_field(_members_seen)
    """The other members of the active membership directory."""
    storage_state: str = _json_field(_text, "storage.state")
    storage_used_percent: int = _json_field(_number, "storage.used_percent")
    """The usage of the disk that holds the data directory; 0 if unknown."""
    storage_seconds_left: int | None = _json_field(_number_or_none, "storage.seconds_left")
    """The time until the data directory is full at the recent rate, up to one year; None if unknown."""
    storage_checked: bool = _json_field(_flag, "storage.checked")
    """Whether the node has checked its newest blocks since it started, and its scrub has left no damage."""
    storage_missing: int = _json_field(_number, "storage.missing")
    """The number of blocks and blobs that the node should have and is still fetching."""
    bucket_complete: bool = _json_field(_flag, "storage.bucket_complete")
    """Whether the bucket has all the data that the node has, except for the blocks within the recovery point."""
    bucket_problem: str = _json_field(_sentence, "storage.bucket_problem")
    bucket_damaged: bool = _json_field(_flag, "storage.bucket_damaged")
    """Whether the node has found damage in the bucket that it could not repair. ``bucket_problem`` describes it."""
    bucket_keys: bool = _json_field(_flag, "storage.bucket_keys")
    """Whether the bucket also has an encrypted key backup."""
    bucket_complete_ms: int = _json_field(_number, "storage.bucket_complete_ms")
    """The time when the bucket was last seen to be complete."""
    bucket_height: int = _json_field(_number, "storage.bucket_height")
    """The height up to which the bucket is complete."""
    bucket_late: str = _json_field(_sentence, "storage.bucket_late")
    """The reason why the node's latest blocks are not in the bucket, although the bucket accepts uploads."""
    bucket_needs_takeover: bool = _json_field(_flag, "storage.bucket_needs_takeover")
    """Whether the node has blocks that the bucket lacks, and waits to take over the backup from another instance."""
    bucket_needed_blocks: int = _json_field(_number, "storage.bucket_needed_blocks")
    """The number of old blocks that a storage node with a bucket has yet to fetch. Pruned blocks do not count."""
    bucket_needed_ms: int = _json_field(_number, "storage.bucket_needed_ms")
    """The estimated time until it has them; 0 if unknown, or while it makes no progress."""
    recovery_point_ms: int = _json_field(_number, "storage.recovery_point_ms")
    """The longest time that a block waits for its upload; 0 if the node has no bucket."""
    bucket_other_worlds: tuple[str, ...] | None = _json_field(_hashes_or_none, "storage.bucket_other_worlds")
    """The genesis hashes of other worlds of this name in the bucket; None if the node has not listed the bucket."""
    state_bytes: int = _json_field(_number, "state.bytes")
    """The size of the world's state, as counted toward its limit."""
    state_limit_bytes: int = _json_field(_number, "state.limit_bytes")
    """The maximum state size; 0 before protocol version 4."""
    fuel_limit: int = _json_field(_number, "fuel.limit")
    """The world's fuel limit; 0 if the node does not execute blocks."""
    fuel_uses: tuple[FuelUse, ...] = _json_field(_fuel_uses, "fuel.modules")
    open_proposals: tuple[OpenProposal, ...] = _json_field(_proposals)
    modules: tuple[ActiveModule, ...] | None = _json_field(_modules)
    """The active modules; None if the node does not execute blocks."""
    evidence: tuple[EvidenceSummary, ...] = _json_field(_evidence)
    alerts: AlertsState = _json_field(_parser_for(AlertsState))
    access_revision: str = _json_field(_text)
    """The revision of the access policy that the node enforces; empty if it has none."""
    issuer_problem: str = _json_field(_sentence)
    """Why the node has failed to fetch the signing keys of the players' issuer, or ``pending`` before its first try."""
    unrecorded_bans: tuple[UnrecordedBan, ...] = _json_field(_bans)
    """The bans for which the control plane has yet to revoke player tokens."""
    settings_revision: str = _json_field(_text)
    """The revision of the settings that the node has loaded; empty if they have none.

    The ``bucket_`` fields describe the bucket and the key backup of these settings.
    """

    @property
    def in_sync(self) -> bool:
        """Whether the node is at the head of the chain, as far as it knows."""
        return self.sync_state == IN_SYNC

    @property
    def awaits_quorum(self) -> bool:
        """Whether the node has all known blocks, and is out of sync only because it cannot reach a quorum."""
        return self.lag == 0 and self.is_out_of_sync(SyncKind.NO_QUORUM)

    def is_out_of_sync(self, kind: SyncKind) -> bool:
        """Return whether the node is out of sync for this kind of reason."""
        return self.sync_kind == kind

    @property
    def clock_skews(self) -> list[ClockSkew]:
        """The clocks that differ from the majority, as this node has measured them."""
        offsets = {
            member.node_id: member.clock_offset_ms for member in self.members if member.clock_offset_ms is not None
        }
        return find_skews(self.node_id, offsets)

    @property
    def nearly_full(self) -> bool:
        """Whether the node's disk is full or will need to be enlarged soon."""
        return self.storage_state == "full" or self.storage_used_percent >= NEARLY_FULL_PERCENT

    @property
    def is_holder(self) -> bool:
        """Whether the node is a storage node with a complete, checked copy of all blocks and their blobs."""
        return "storage" in self.roles and self.storage_checked and not self.storage_missing

    @property
    def proofs(self) -> tuple[str, ...]:
        """The content hashes of the equivocation evidence that the node reports, sorted."""
        return tuple(sorted(item.hash for item in self.evidence))

    def to_json(self) -> dict[str, Any]:
        """Return the JSON document that ``GET /v1/status`` serves."""
        document: dict[str, Any] = {}
        values = dataclasses.asdict(self)
        for field in dataclasses.fields(self):
            group, _, name = _path_of(field).rpartition(".")
            value = values[field.name]
            if field.metadata["nullable"]:
                value = value or None
            part = document.setdefault(group, {}) if group else document
            part[name] = list(value) if isinstance(value, tuple) else value
        return document

    @classmethod
    def from_json(cls, data: object) -> NodeStatus:
        """Parse the status document of a node. A missing or malformed field gets its default."""
        return _parser_for(cls)(data)


WANTED_HOLDERS = 3
"""The desired number of complete copies of the ledger. With three, any two disks can be lost."""


@dataclass(frozen=True, kw_only=True)
class StorageSummary:
    """How well a world's ledger is replicated.

    ``holders`` is the number of complete copies, and ``wanted`` the desired number. ``missing`` counts the blocks and
    blobs that validators are still fetching. ``pending_nodes`` should have a complete copy and do not have one yet.

    The bucket counts as a copy if the world can be restored from it. It must be complete for that. It must also have a
    key backup, except where the user keeps the keys elsewhere. ``bucket_problem`` says why it does not count, or why
    new blocks do not reach it. ``bucket_height`` is the height up to which it is complete. ``recovery_point_ms`` is the
    longest one that a node applies, or 0 if none reports it.

    After a restore from a snapshot, no running node has the oldest ``bucket_needed_blocks``. ``bucket_needed_ms`` is
    the estimated time until one has them, or 0 if unknown.
    """

    holders: int = 0
    wanted: int = 0
    missing: int = 0
    pending_nodes: tuple[str, ...] = ()
    bucket_complete: bool = False
    bucket_problem: str = ""
    bucket_complete_ms: int = 0
    bucket_height: int = 0
    recovery_point_ms: int = 0
    seconds_left: int | None = None
    """The time until the first validator is full, rounded down; None if unknown."""
    bucket_needed_blocks: int = 0
    bucket_needed_ms: int = 0


BACKUP_DAMAGED = "the backup is damaged"
"""The words that introduce damage in a bucket problem, and in the log of a node."""
NO_KEYS = (
    "the bucket has no key backup, so the world cannot be restored from the bucket alone: add an age public key to"
    " spec.backup.recipients"
)


def storage_of(
    members: Mapping[str, NodeStatus | None], storing: Iterable[str], *, has_own_keys: bool = False
) -> StorageSummary:
    """Summarize the replication of a world's ledger from the statuses of its validators.

    ``members`` maps each validator's name to its status, or to None if it did not respond. ``storing`` names the
    validators that should have a complete copy. ``has_own_keys`` means that the user has supplied all keys, so the
    bucket needs no key backup.
    """
    statuses = {name: status for name, status in members.items() if status is not None}
    holders = [name for name, status in statuses.items() if status.is_holder]
    late_reason = _late_backup_reason(statuses.values())
    # Each node reads other parts of the bucket, so one node that has found damage overrules the others.
    damaged = [status for status in statuses.values() if status.bucket_damaged]
    bucket_complete = not (late_reason or damaged) and any(statuses[name].bucket_complete for name in holders)
    lacks_keys = bucket_complete and not has_own_keys and not any(statuses[name].bucket_keys for name in holders)
    problems = [status.bucket_problem for status in damaged or statuses.values() if status.bucket_problem]
    if late_reason:
        problems.append(late_reason)
    if lacks_keys:
        problems.append(NO_KEYS)
    copies = len(holders)
    if bucket_complete and not lacks_keys:
        copies += 1
    storage_nodes = [status for status in statuses.values() if "storage" in status.roles]
    fullest = min(storage_nodes, key=lambda status: status.bucket_needed_blocks, default=NodeStatus())
    return StorageSummary(
        bucket_needed_blocks=fullest.bucket_needed_blocks,
        bucket_needed_ms=fullest.bucket_needed_ms,
        holders=copies,
        wanted=min(WANTED_HOLDERS, len(members)),
        missing=sum(status.storage_missing for status in statuses.values()),
        pending_nodes=tuple(name for name in storing if name not in holders),
        bucket_complete=bucket_complete,
        bucket_problem=problems[0] if problems else "",
        # Without the keys, the world cannot be restored from the bucket, however recent its blocks are.
        bucket_complete_ms=max(
            (
                status.bucket_complete_ms
                for status in damaged or statuses.values()
                if has_own_keys or status.bucket_keys
            ),
            default=0,
        ),
        bucket_height=max((status.bucket_height for status in statuses.values()), default=0),
        recovery_point_ms=max((status.recovery_point_ms for status in statuses.values()), default=0),
        seconds_left=shortest_time_left([item.storage_seconds_left if item else None for item in members.values()]),
    )


def _late_backup_reason(statuses: Iterable[NodeStatus]) -> str:
    """Return why the backup is late, or an empty string if any storage node uploads in time, because one is enough.

    A node that has fallen behind finds all of its own blocks in the bucket, so it does not overrule the nodes in sync.
    """
    uploaders = [status for status in statuses if "storage" in status.roles]
    witnesses = [status for status in uploaders if status.in_sync] or uploaders
    reasons = [status.bucket_late for status in witnesses]
    return reasons[0] if reasons and all(reasons) else ""


def in_step(statuses: Iterable[NodeStatus]) -> list[str]:
    """Return the sorted ids of the members that can be relied on to vote, according to any node that is in sync."""
    return sorted({item.node_id for status in statuses if status.in_sync for item in status.members if item.in_step})


def have_all(directory: Directory | None, statuses: Sequence[NodeStatus]) -> bool:
    """Return whether the nodes with these statuses can run the world alone, so that any other node may be lost.

    That is the case if the in-sync voting nodes form a quorum, and an in-sync node has a complete copy of the ledger.
    """
    voters = [status.node_id for status in statuses if status.in_sync and status.voting]
    if directory is None or not any(status.is_holder for status in statuses if status.in_sync):
        return False
    return is_quorum(directory, voters)


def progress_of(statuses: Iterable[NodeStatus], directory: Directory | None) -> ProgressVerdict | None:
    """Return the combined verdict of the directory's members on why consensus progresses or stalls.

    Returns None if no member reports a verdict.
    """
    members = [] if directory is None else [member.member_id for member in directory.members]
    return world_verdict(
        (status.head.height, status.node_id, status.progress)
        for status in statuses
        if status.progress is not None and status.node_id in members
    )


CONTINUE_AT = "agentworld.dev/continue-at"
"""The annotation with which an administrator accepts the loss of a World's latest blocks.

Its value is the height from which the world continues.
"""


def height_to_have(known: int, statuses: Iterable[NodeStatus], annotations: Mapping[str, str]) -> int:
    """Return the height that a validator must reach before it may vote.

    This is normally ``known``, the highest height that the world is known to have reached.

    If the latest blocks are lost, an administrator can accept the loss with the World's annotation
    ``agentworld.dev/continue-at``. The result is then the highest height that any node still has. The annotation must
    name exactly that height, so that a forgotten annotation cannot approve a later loss. It is ignored while a node is
    restoring blocks from the bucket.
    """
    all_statuses = list(statuses)
    highest_remaining = max((status.head.height for status in all_statuses), default=0)
    accepted = 0 < highest_remaining < known and annotations.get(CONTINUE_AT, "").strip() == str(highest_remaining)
    accepted = accepted and not any(status.regaining for status in all_statuses)
    return highest_remaining if accepted else known


def reached_height(statuses: Iterable[NodeStatus], directory: Directory | None) -> int:
    """Return the highest height that a quorum of the members reports to have reached, or 0 if too few respond.

    The report of a single member is not enough, because it may lie. It may also be lost together with the only copy of
    the first block, and then the others must be free to decide that block again.
    """
    if directory is None:
        return 0
    heights = {status.node_id: status.head.height for status in statuses}
    missing_weight = quorum_weight(directory)
    for member in sorted(directory.members, key=lambda member: -heights.get(member.member_id, 0)):
        missing_weight -= member.weight
        if missing_weight <= 0:
            return heights.get(member.member_id, 0)
    return 0
