"""Messages of the wire and of the ledger: their numbers, fields and order, which never change.

New fields are appended and may be absent, numbers are never reused. Times are integer milliseconds since the Unix epoch
(``*_ms``); heights, terms, epochs and nonces are unsigned 64-bit; content ids are 64 hex digits; keys and signatures
are raw bytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, NamedTuple

from agentworld_core.codec import (
    APPENDED,
    I64,
    U64,
    Hash,
    HashOrEmpty,
    Id,
    KeyId,
    Kind,
    LongText,
    PublicKey,
    ShortText,
    Signature,
    Value,
    bytes_up_to,
    decode,
    decode_value,
    encode_value,
    items_up_to,
    message,
    schema_number,
    schema_table,
)
from agentworld_core.errors import InvalidField, MalformedEncoding

__all__ = [
    "GENESIS_LIMIT",
    "MAX_ACTIONS_PER_BATCH",
    "MAX_GENESIS_MODULES",
    "MAX_GENESIS_MODULE_BYTES",
    "MAX_MANIFEST_BYTES",
    "MAX_MEMBERS",
    "MAX_MEMBER_KEYS",
    "MAX_PAYLOAD_BYTES",
    "MAX_REVOKED",
    "PRECOMMIT",
    "PREVOTE",
    "ActionBatch",
    "ActionEnvelope",
    "Actions",
    "BlockBundle",
    "Blocks",
    "CertificateVote",
    "CommitCertificate",
    "Directory",
    "DirectoryChange",
    "Equivocation",
    "EventSegment",
    "Genesis",
    "GenesisModule",
    "GetBlocks",
    "JournalSegmentRef",
    "KeyEntry",
    "KeySignature",
    "Member",
    "Parameters",
    "Proposal",
    "ProposalBody",
    "Receipt",
    "ReceiptList",
    "Revocation",
    "Revocations",
    "RevokedKey",
    "Round",
    "SnapshotManifest",
    "StateChunkRef",
    "Vote",
    "WorldBlock",
    "WorldEvent",
    "WorldHeadAnnounce",
    "directory_or_revocation",
    "genesis_module",
    "manifest_of",
    "pieces_of",
    "split_modules",
]

PREVOTE = 1
PRECOMMIT = 2
MAX_PAYLOAD_BYTES = 64 * 1024
MAX_ACTIONS_PER_BATCH = 4096
MAX_MEMBERS = 256
MAX_MEMBER_KEYS = 16
MAX_REVOKED = 4096


class Round(NamedTuple):
    """One attempt to decide a height: the lease term chooses the proposer, the attempt counts its tries."""

    term: int
    attempt: int


@message(1, "action", keeps_encoding=True)
class ActionEnvelope:
    """A signed request of one actor; ``action_id`` is the content id of all but itself and the signature."""

    world_id: Id
    action_id: HashOrEmpty  #: content id of the action with this field and the signature empty
    actor_id: Id  #: agent that acts
    action_kind: Kind  #: what it does, such as agent.move
    payload_cbor: Annotated[bytes, bytes_up_to(MAX_PAYLOAD_BYTES)]  #: data of the kind, encoded by itself
    payload_hash: Hash  #: content id of payload_cbor
    nonce: U64  #: counts once for an agent and key
    timestamp_ms: I64  #: when the agent signed; decides nothing
    signature: Signature
    public_key: PublicKey


@message(2, "key_signature")
class KeySignature:
    """One of several signatures under a document."""

    key_id: KeyId
    signature: Signature


@message(3, "key")
class KeyEntry:
    """A public key that a directory trusts, with the generation of the MembershipKey that it comes from."""

    key_id: KeyId  #: first 16 bytes of the BLAKE3 of public_key
    public_key: PublicKey
    generation: U64  #: number of the key among those of its MembershipKey


@message(4, "member")
class Member:
    """One member of a world: who it is on the network, which keys sign for it, and with what weight it votes."""

    member_id: Id
    peer_id: ShortText  #: libp2p identity of its node
    keys: Annotated[tuple[KeyEntry, ...], items_up_to(MAX_MEMBER_KEYS)]  #: keys that may sign for it
    weight: U64  #: share of the votes
    roles: Annotated[tuple[ShortText, ...], items_up_to(16)]  #: what its node is started for; every member votes


@message(5, "revoked_key")
class RevokedKey:
    """A key that no longer counts, with the unsigned id of the statement that says so."""

    key_id: KeyId  #: the key
    statement: Hash  #: content id of the revocation without its signatures


@message(6, "directory")
class Directory:
    """One epoch of membership, signed by the governance of its predecessor (and its own, where that changed)."""

    world_id: Id
    epoch: U64  #: number of the directory; the genesis has 1
    previous_hash: HashOrEmpty  #: hash of the epoch before, empty in epoch 1
    members: Annotated[tuple[Member, ...], items_up_to(MAX_MEMBERS)]
    fault_model: ShortText  #: Byzantine or Crash: how large a quorum is
    governance: Annotated[tuple[KeyEntry, ...], items_up_to(64)]  #: keys that may sign directories and revocations
    governance_threshold: U64  #: how many of them must sign
    #: keys that never count again, sorted by key id
    revoked: Annotated[tuple[RevokedKey, ...], items_up_to(MAX_REVOKED)]
    #: blocks from the one that carries this directory to the first that it governs. With 0 it governs this very block,
    #: so that others can go on with a world whose validators have lost their keys
    activation_delay: U64
    issued_at_ms: I64
    expires_at_ms: I64 | None  #: latest time of a block that may carry it
    reason: ShortText | None  #: for people
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]
    #: number of the rules that the world goes on by after the first block that it governs; 0: by those it has
    rules: Annotated[U64, APPENDED] = 0


@message(7, "revocation")
class Revocation:
    """A statement of the governance keys that a key must never count again; it proves itself and cannot be undone."""

    world_id: Id
    key_id: KeyId  #: key that is revoked
    reason: ShortText  #: for people
    revoked_at_ms: I64
    requester_id: Id  #: MembershipKey that asked for it
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]


def directory_or_revocation(data: bytes, *, limit: int) -> Directory | Revocation:
    """Returns the one of the two documents of governance that the bytes encode; the errors of ``decode``."""
    if schema_table().get(schema_number(data) or 0) is Revocation:
        return decode(Revocation, data, limit=limit)
    return decode(Directory, data, limit=limit)


@message(8, "parameters")
class Parameters:
    """The rules of a world that all nodes must share; fixed by the genesis document."""

    block_interval_ms: U64  #: shortest time between two blocks
    max_batch_actions: U64  #: most actions of a block
    max_batch_bytes: U64  #: most bytes of its encoded actions
    journal_events_per_segment: U64  #: events of a full journal segment
    snapshot_interval: U64  #: every so many blocks there is a snapshot
    leaseless: bool  #: the members propose round-robin, without a writer lease
    #: [protocol version](upgrading.md#protocol-versions), which defines the result of every action
    rules: Annotated[U64, APPENDED] = 0
    #: time from one [beat](modules.md#time) to the next; 0 for a world without beats
    beat_ms: Annotated[U64, APPENDED] = 0
    #: initial [maximum size](state-size.md) of the state; 0 for the default
    max_state_bytes: Annotated[U64, APPENDED] = 0


@message(9, "genesis")
class Genesis:
    """Where a world begins: parameters, first directory, first modules; its content id is the parent of block 1."""

    world_id: Id
    created_at_ms: I64
    parameters: Parameters
    directory: Directory  #: epoch 1
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]
    #: modules in force from block 1 on, sorted by module id; behind them the [state](wire.md#genesis) to begin with
    modules: Annotated[tuple[GenesisModule, ...], items_up_to(MAX_GENESIS_MODULES)] = ()


@message(10, "batch", keeps_encoding=True)
class ActionBatch:
    """The ordered input of one block; ``batch_id`` is the content id of the ordered ids of its signed actions."""

    world_id: Id
    batch_id: Hash  #: content id of the list of its actions' content ids
    actions: Annotated[tuple[ActionEnvelope, ...], items_up_to(MAX_ACTIONS_PER_BATCH)]  #: in the order of execution
    proposer_id: Id
    timestamp_ms: I64
    signature: Signature
    term: U64
    height: U64
    key_id: KeyId
    directory: Directory | None  #: next membership directory, if this block carries one


@message(11, "journal_segment_ref")
class JournalSegmentRef:
    """Consecutive events of one block, stored as one blob; both ids are inclusive."""

    from_event_id: U64  #: first event
    to_event_id: U64  #: last event
    content_hash: Hash  #: content id of the events message
    size_bytes: U64  #: length of its encoding


@message(12, "directory_change")
class DirectoryChange:
    """A block's statement that a directory epoch governs from a later height on."""

    epoch: U64  #: epoch of the directory in the batch
    directory_hash: Hash  #: its hash
    effective_height: U64  #: first height that it governs


@message(13, "block", keeps_encoding=True)
class WorldBlock:
    """One step of a world: what went in, what came out, under which round and directory."""

    world_id: Id
    height: U64
    prev_block_hash: Hash  #: hash of the parent; of the genesis for block 1
    action_root: Hash  #: content id of the signed batch
    event_root: Hash  #: content id of one events message of all its events
    state_root: Hash  #: root of the state tree after the block
    journal_ref: Hash  #: content id of the journal message
    snapshot_ref: Hash | None  #: content id of the snapshot_manifest, at snapshot heights
    receipts_root: Hash  #: content id of the receipts message
    proposer_id: Id
    timestamp_ms: I64  #: time of the block, never below that of its parent
    signature: Signature
    term: U64
    attempt: U64
    directory_epoch: U64
    directory_hash: Hash  #: hash of the directory in force
    prev_state_root: Hash  #: state_root of the parent
    segments: Annotated[tuple[JournalSegmentRef, ...], items_up_to(4096)]  #: the journal, in order
    tick: U64  #: counts executed steps; `time` for modules
    directory_change: DirectoryChange | None  #: set when the batch carries a directory
    key_id: KeyId


@message(14, "event")
class WorldEvent:
    """One change of the world, caused by an action or by the step itself."""

    event_id: U64  #: counts all events of the world
    tick: U64  #: that of its block
    caused_by: HashOrEmpty  #: id of the action, empty for the step itself
    kind: Kind
    payload: Value  #: see [events](events.md#events)


@message(15, "receipt")
class Receipt:
    """What became of one committed action; ``ok`` false means it was executed and refused, with code and message."""

    action_id: Hash
    height: U64
    position: U64  #: place of the action in the batch, from 0
    ok: bool  #: false when the world refused the action
    code: ShortText  #: [refusal code](events.md#refusals), empty when ok
    message: LongText  #: the reason in words
    first_event_id: U64  #: first event that the action caused
    event_count: U64  #: how many it caused
    results: Annotated[Value, APPENDED] = None  #: map of what modules answered, by module id; null when none did


@message(16, "events")
class EventSegment:
    """The content of a journal segment."""

    events: tuple[WorldEvent, ...]


@message(17, "receipts")
class ReceiptList:
    """All receipts of a block in batch order; its content id is the block's ``receipts_root``."""

    receipts: tuple[Receipt, ...]  #: in the order of the batch


@message(18, "state_chunk_ref")
class StateChunkRef:
    """A leaf of the state tree: its first key, content id and size."""

    first_key: Annotated[bytes, bytes_up_to(256)]  #: lowest key in the chunk
    content_hash: Hash  #: content id of the state_chunk
    size_bytes: U64  #: length of its encoding


@message(19, "snapshot_manifest")
class SnapshotManifest:
    """The leaves of the state tree at a height (its ``epoch``), enough to rebuild the state root."""

    world_id: Id
    epoch: U64  #: height of the snapshot
    chunks: tuple[StateChunkRef, ...]  #: in the order of their keys
    state_root: Hash


@message(20, "proposal")
class Proposal:
    """A proposer's signed word for a block in a round, with the earlier round that had a quorum for it, if any."""

    world_id: Id
    height: U64
    term: U64
    attempt: U64
    valid_term: U64 | None  #: term of the earlier round in which a quorum prevoted this block, if any
    valid_attempt: U64 | None  #: attempt of that round
    block_hash: Hash
    directory_epoch: U64
    proposer_id: Id
    key_id: KeyId
    signature: Signature


@message(21, "proposal_body")
class ProposalBody:
    """A proposal together with the block and batch that it names."""

    proposal: Proposal
    block: WorldBlock
    batch: ActionBatch


@message(22, "vote")
class Vote:
    """A validator's signed prevote (``phase`` 1) or precommit (2).

    ``block_hash`` null is a vote against deciding in this round.
    """

    world_id: Id
    height: U64
    term: U64
    attempt: U64
    phase: U64  #: 1 prevote, 2 precommit
    block_hash: Hash | None  #: null: no block in this round
    directory_epoch: U64
    validator_id: Id  #: member that votes
    key_id: KeyId
    signature: Signature


@message(23, "certificate_vote")
class CertificateVote:
    """One precommit inside a certificate; the voted values are those of the certificate."""

    validator_id: Id  #: member that precommitted
    key_id: KeyId
    signature: Signature  #: of its whole vote with phase 2


@message(24, "certificate")
class CommitCertificate:
    """Proof that a quorum of a directory epoch precommitted a block; anyone can check it offline."""

    world_id: Id
    height: U64
    term: U64
    attempt: U64
    block_hash: Hash
    directory_epoch: U64
    #: precommits that reach the quorum, in any order
    votes: Annotated[tuple[CertificateVote, ...], items_up_to(MAX_MEMBERS)]


@message(25, "head")
class WorldHeadAnnounce:
    """A node's signed word on the newest committed block it has, with the certificate that proves it."""

    world_id: Id
    height: U64
    block_hash: Hash
    state_root: Hash
    timestamp_ms: I64
    signature: Signature
    term: U64
    directory_epoch: U64
    announcer_id: Id  #: node that has this block
    key_id: KeyId
    certificate: CommitCertificate


@message(26, "block_bundle")
class BlockBundle:
    """All that is needed to verify and re-execute one height."""

    block: WorldBlock
    batch: ActionBatch
    certificate: CommitCertificate


@message(27, "get_blocks")
class GetBlocks:
    """Asks for up to ``limit`` consecutive bundles from a height on."""

    world_id: Id
    from_height: U64  #: first height wanted
    limit: U64  #: most blocks wanted


@message(28, "blocks")
class Blocks:
    """The answer to GetBlocks, in order of height; empty when there is none."""

    bundles: Annotated[tuple[BlockBundle, ...], items_up_to(1024)]  #: consecutive heights


@message(29, "equivocation")
class Equivocation:
    """Two votes, or two proposals, of one validator that contradict each other; anyone can check it."""

    first: Vote | Proposal  #: one signed message
    second: Vote | Proposal  #: another for the same place, by the same member


@message(30, "revocations")
class Revocations:
    """A set of revocation statements, sorted by key id."""

    world_id: Id
    statements: Annotated[tuple[Revocation, ...], items_up_to(MAX_REVOKED)]


@message(31, "actions")
class Actions:
    """Several actions in one gossip message or one submission."""

    actions: Annotated[tuple[ActionEnvelope, ...], items_up_to(MAX_ACTIONS_PER_BATCH)]


# Module entry of a genesis document, code included.
#
# The code is in the document itself and nowhere else, so a node with the genesis can execute the world from block 1 on,
# and the hash of the genesis stands for manifests and code alike.

MAX_GENESIS_MODULES = 64
MAX_MANIFEST_BYTES = 8 * 1024
MAX_GENESIS_MODULE_BYTES = 896 * 1024
"""Of all modules together, code and manifests: the document must fit a ConfigMap (1 MiB) with its directory."""


@message(32, "genesis_module")
class GenesisModule:
    """A module that is active from block 1 on: its manifest, an encoded document, and its WebAssembly code."""

    #: its [manifest](modules.md#manifest), encoded as data
    manifest_cbor: Annotated[bytes, bytes_up_to(MAX_MANIFEST_BYTES)]
    code: Annotated[bytes, bytes_up_to(MAX_GENESIS_MODULE_BYTES)]  #: its WebAssembly


def genesis_module(manifest: Mapping[str, Value], code: bytes) -> GenesisModule:
    """Returns the message of a manifest and the code that it names; ``world.modules.genesis_modules`` checks them."""
    return GenesisModule(encode_value(dict(manifest)), code)


def manifest_of(module: GenesisModule, field: str) -> dict[str, Value]:
    """Returns the manifest as the document that it is; raises InvalidField when it is none."""
    try:
        found = decode_value(module.manifest_cbor, limit=MAX_MANIFEST_BYTES)
    except MalformedEncoding as error:
        raise InvalidField(f"is not an encoded document: {error.message}", field=field) from error
    if not isinstance(found, dict):
        raise InvalidField("must be a map", field=field)
    return found


# State to begin with, in a genesis document.
#
# It lies in pieces behind the modules. Versions that do not know it can read such a document, and say that the rules of
# the world are newer; a field of its own would be damage to them.

GENESIS_LIMIT = 16 * 1024 * 1024
"""Bytes of a genesis document. Without a state it has less than 1 MiB."""

_PIECE = encode_value({"module_id": "first-state", "version": "0"})


def pieces_of(state: bytes) -> tuple[GenesisModule, ...]:
    """Returns the entries of a genesis that carry a state."""
    size = MAX_GENESIS_MODULE_BYTES
    return tuple([GenesisModule(_PIECE, state[start : start + size]) for start in range(0, len(state), size)])


def split_modules(entries: Sequence[GenesisModule]) -> tuple[tuple[GenesisModule, ...], bytes]:
    """Returns the modules among the entries of a genesis, and the state that the others carry: empty without one."""
    modules = tuple([item for item in entries if item.manifest_cbor != _PIECE])
    return modules, b"".join([item.code for item in entries if item.manifest_cbor == _PIECE])
