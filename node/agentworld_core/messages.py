"""The messages of the wire protocol and the ledger.

Schema numbers, fields and field order never change. New fields are appended and may be absent, and numbers are never
reused; 34 and 35 are retired. Times (``*_ms``) are integer milliseconds since the Unix epoch. Heights, terms, epochs
and nonces are unsigned 64-bit integers. Content ids are 64 hex digits, and keys and signatures are raw bytes.

The class docstrings and the field comments are published in docs/reference/wire-messages.md. Run
``hack/generate-docs`` after changing them.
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
    UserData,
    Value,
    bytes_up_to,
    decode,
    decode_without_floats,
    encode_value,
    items_up_to,
    message,
    schema_number,
    schema_table,
    text_up_to,
)
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.values import EVENT_PAYLOAD, ITEMS_AS_GIVEN

__all__ = [
    "ActionEnvelope",
    "BlockBundle",
    "Directory",
    "Genesis",
    "GenesisModule",
    "Receipt",
    "Revocation",
    "Revocations",
    "WorldHeadAnnounce",
]

PREVOTE = 1
PRECOMMIT = 2
MAX_PAYLOAD_BYTES = 64 * 1024
MAX_ACTIONS_PER_BATCH = 4096
MIN_BATCH_BYTES, MAX_BATCH_BYTES = 1024, 16 * 1024 * 1024
MAX_MEMBERS = 256
MAX_MEMBER_KEYS = 16
MAX_REVOKED = 4096
MAX_SEED_CHARACTERS = 256


class Round(NamedTuple):
    """A consensus round: one attempt to decide a height.

    ``term`` is the term of the leader lease, which determines the proposer. ``attempt`` counts the rounds within
    that term.
    """

    term: int
    attempt: int


@message(1, "action", keeps_encoding=True)
class ActionEnvelope:
    """An action that an agent has signed: its request to change the world."""

    world_id: Id
    action_id: HashOrEmpty  #: content id of the action, computed with this field and the signature empty
    actor_id: Id  #: agent that performs the action
    action_kind: Kind  #: type of the action, such as agent.move
    payload_cbor: Annotated[bytes, bytes_up_to(MAX_PAYLOAD_BYTES)]  #: arguments of the action, encoded separately
    payload_hash: Hash  #: content id of payload_cbor
    nonce: U64  #: can be used only once per agent and key
    timestamp_ms: I64  #: time at which the agent signed; informational only
    signature: Signature
    public_key: PublicKey


@message(2, "key_signature")
class KeySignature:
    """One signature of a document that several keys sign."""

    key_id: KeyId
    signature: Signature


@message(3, "key")
class KeyEntry:
    """A public key that a membership directory trusts."""

    key_id: KeyId  #: first 16 bytes of the BLAKE3 hash of public_key
    public_key: PublicKey
    generation: U64  #: generation of the key within its MembershipKey


@message(4, "member")
class Member:
    """A validator in a membership directory, with its network identity, signing keys and voting weight."""

    member_id: Id
    peer_id: ShortText  #: libp2p identity of its node
    keys: Annotated[tuple[KeyEntry, ...], items_up_to(MAX_MEMBER_KEYS)]  #: keys that may sign for the member
    weight: U64  #: voting weight
    #: roles of its node; a member votes regardless of its roles
    roles: Annotated[tuple[ShortText, ...], items_up_to(16)]


@message(5, "revoked_key")
class RevokedKey:
    """An entry of a membership directory that records the revocation of a key."""

    key_id: KeyId  #: revoked key
    statement: Hash  #: content id of the revocation without its signatures


@message(6, "directory")
class Directory:
    """The membership directory of one epoch: the validators and the governance keys of a world."""

    world_id: Id
    epoch: U64  #: sequence number of the directory; 1 in the genesis
    previous_hash: HashOrEmpty  #: hash of the previous epoch's directory; empty in epoch 1
    members: Annotated[tuple[Member, ...], items_up_to(MAX_MEMBERS)]
    fault_model: ShortText  #: Byzantine or Crash; determines the size of a quorum
    governance: Annotated[tuple[KeyEntry, ...], items_up_to(64)]  #: keys that may sign directories and revocations
    governance_threshold: U64  #: number of governance keys that must sign
    #: permanently revoked keys, sorted by key id; from protocol version 7, it may omit those of earlier epochs
    revoked: Annotated[tuple[RevokedKey, ...], items_up_to(MAX_REVOKED)]
    #: number of blocks from the block that carries this directory to the first block that it governs. With 0 it governs
    #: the carrying block itself, so that new validators can continue a world whose validators have lost their keys
    activation_delay: U64
    issued_at_ms: I64
    expires_at_ms: I64 | None  #: no block with this timestamp or a later one may carry the directory
    reason: ShortText | None  #: human-readable reason for the change
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]
    #: protocol version that applies after the first block that this directory governs; 0 keeps the current version
    rules: Annotated[U64, APPENDED] = 0


@message(7, "revocation")
class Revocation:
    """A statement, signed by the governance keys, that permanently revokes a key. It is valid from any sender."""

    world_id: Id
    key_id: KeyId  #: key to revoke
    reason: ShortText  #: human-readable reason
    revoked_at_ms: I64
    requester_id: Id  #: MembershipKey that requested the revocation
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]


def directory_or_revocation(data: bytes, *, limit: int) -> Directory | Revocation:
    """Decode a governance document, which is either a directory or a revocation. Raises the errors of ``decode``."""
    if schema_table().get(schema_number(data) or 0) is Revocation:
        return decode(Revocation, data, limit=limit)
    return decode(Directory, data, limit=limit)


@message(8, "parameters")
class Parameters:
    """The settings on which all nodes of a world must agree. The genesis fixes them."""

    block_interval_ms: U64  #: minimum time between two blocks
    max_batch_actions: U64  #: maximum number of actions in a block
    max_batch_bytes: U64  #: maximum size of a block's encoded actions
    journal_events_per_segment: U64  #: number of events in a full journal segment
    snapshot_interval: U64  #: number of blocks between snapshots
    leaseless: bool  #: if true, the members propose round-robin and there is no leader lease
    #: [protocol version](protocol-versions.md), which defines the result of every action
    rules: Annotated[U64, APPENDED] = 0
    #: time from one [beat](modules.md#time) to the next; 0 for a world without beats
    beat_ms: Annotated[U64, APPENDED] = 0
    #: initial [maximum size](../operations/sizing.md#change-the-state-limit) of the state; 0 for the default
    max_state_bytes: Annotated[U64, APPENDED] = 0
    #: [seed](../concepts/determinism.md#randomness) of the random numbers; if empty, a fork keeps its parent's seed
    random_seed: Annotated[str, text_up_to(MAX_SEED_CHARACTERS), APPENDED] = ""
    #: [fuel](limits.md#the-fuel-limit) for one call of a rule; 0 for the default, or in a fork for the parent's limit
    fuel_limit: Annotated[U64, APPENDED] = 0


@message(9, "genesis")
class Genesis:
    """The first document of a world: its parameters, first directory and initial modules.

    Its content id is the parent hash of block 1.
    """

    world_id: Id
    created_at_ms: I64
    parameters: Parameters
    directory: Directory  #: directory of epoch 1
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]
    #: modules that are active from block 1, sorted by id, followed by the [initial state](wire-format.md#genesis)
    modules: Annotated[tuple[GenesisModule, ...], items_up_to(MAX_GENESIS_ENTRIES)] = ()


@message(10, "batch", keeps_encoding=True)
class ActionBatch:
    """The ordered list of actions that one block executes."""

    world_id: Id
    batch_id: Hash  #: content id of the ordered list of the signed actions' content ids
    actions: Annotated[tuple[ActionEnvelope, ...], items_up_to(MAX_ACTIONS_PER_BATCH)]  #: in execution order
    proposer_id: Id
    timestamp_ms: I64
    signature: Signature
    term: U64
    height: U64
    key_id: KeyId
    directory: Directory | None  #: next membership directory, if this block carries one
    #: for how many milliseconds since the parent block [the world's clock](wire-format.md#the-clock) stood still
    stopped_ms: Annotated[U64, APPENDED] = 0


@message(11, "journal_segment_ref")
class JournalSegmentRef:
    """A reference to a blob that holds consecutive events of one block."""

    from_event_id: U64  #: id of the first event
    to_event_id: U64  #: id of the last event (inclusive)
    content_hash: Hash  #: content id of the events message
    size_bytes: U64  #: size of the encoded events message


@message(12, "directory_change")
class DirectoryChange:
    """A block's announcement that a new membership directory becomes active at a given height."""

    epoch: U64  #: epoch of the directory in the batch
    directory_hash: Hash  #: hash of that directory
    effective_height: U64  #: first height that the directory governs


@message(13, "block", keeps_encoding=True)
class WorldBlock:
    """A block header: the hashes of a batch and of its results, with the consensus round and the directory."""

    world_id: Id
    height: U64
    prev_block_hash: Hash  #: hash of the parent block, or of the genesis for block 1
    action_root: Hash  #: content id of the signed batch
    event_root: Hash  #: content id of a single events message with all events of the block
    state_root: Hash  #: root of the state tree after the block
    journal_ref: Hash  #: content id of the journal message
    snapshot_ref: Hash | None  #: content id of the snapshot_manifest, at snapshot heights
    receipts_root: Hash  #: content id of the receipts message
    proposer_id: Id
    timestamp_ms: I64  #: time of the block; never earlier than that of its parent
    signature: Signature
    term: U64
    attempt: U64
    directory_epoch: U64
    directory_hash: Hash  #: hash of the active directory
    prev_state_root: Hash  #: state_root of the parent block
    segments: Annotated[tuple[JournalSegmentRef, ...], items_up_to(4096)]  #: segments of the block's journal, in order
    tick: U64  #: number of executed steps; modules see it as `time`
    directory_change: DirectoryChange | None  #: set when the batch carries a directory
    key_id: KeyId


@message(14, "event")
class WorldEvent:
    """A change to the world, caused by an action or by the execution of the block itself."""

    event_id: U64  #: sequence number among all events of the world
    tick: U64  #: tick of the event's block
    caused_by: HashOrEmpty  #: id of the action; empty if the block itself caused the event
    kind: Kind
    payload: Annotated[UserData, EVENT_PAYLOAD]  #: see [events](events.md#events)


@message(15, "receipt")
class Receipt:
    """The result of a committed action. An action that the world refused has a receipt too."""

    action_id: Hash
    height: U64
    position: U64  #: zero-based index of the action in the batch
    ok: bool  #: false if the world refused the action
    code: ShortText  #: [refusal code](events.md#refusals); empty if ok
    message: LongText  #: human-readable reason for the refusal
    first_event_id: U64  #: id of the first event that the action caused
    event_count: U64  #: number of events that the action caused
    #: map from module id to the module's result; null if there is none
    results: Annotated[UserData, ITEMS_AS_GIVEN, APPENDED] = None


@message(16, "events")
class EventSegment:
    """The content of a journal segment."""

    events: tuple[WorldEvent, ...]


@message(17, "receipts")
class ReceiptList:
    """All receipts of a block in batch order; its content id is the block's ``receipts_root``."""

    receipts: tuple[Receipt, ...]  #: in batch order


@message(18, "state_chunk_ref")
class StateChunkRef:
    """A reference to a leaf of the state tree: its first key, content id and size."""

    first_key: Annotated[bytes, bytes_up_to(256)]  #: lowest key in the chunk
    content_hash: Hash  #: content id of the state_chunk
    size_bytes: U64  #: size of the encoded state_chunk


@message(19, "snapshot_manifest")
class SnapshotManifest:
    """The leaves of the state tree at one height, from which the state root can be recomputed."""

    world_id: Id
    epoch: U64  #: height of the snapshot
    chunks: tuple[StateChunkRef, ...]  #: in key order
    state_root: Hash


@message(20, "proposal")
class Proposal:
    """A proposer's signed proposal of a block for a consensus round."""

    world_id: Id
    height: U64
    term: U64
    attempt: U64
    valid_term: U64 | None  #: term of the earlier round in which a quorum prevoted for this block, if any
    valid_attempt: U64 | None  #: attempt of that round
    block_hash: Hash
    directory_epoch: U64
    proposer_id: Id
    key_id: KeyId
    signature: Signature


@message(21, "proposal_body")
class ProposalBody:
    """A proposal together with the block and the batch that it refers to."""

    proposal: Proposal
    block: WorldBlock
    batch: ActionBatch


@message(22, "vote")
class Vote:
    """A validator's signed prevote or precommit, for a block or for no block (a nil vote)."""

    world_id: Id
    height: U64
    term: U64
    attempt: U64
    phase: U64  #: 1 prevote, 2 precommit
    block_hash: Hash | None  #: null for a nil vote: decide no block in this round
    directory_epoch: U64
    validator_id: Id  #: member that votes
    key_id: KeyId
    signature: Signature


@message(23, "certificate_vote")
class CertificateVote:
    """One precommit in a certificate. The other fields of the vote are taken from the certificate."""

    validator_id: Id  #: member that precommitted
    key_id: KeyId
    signature: Signature  #: signature of the complete vote, with phase 2


@message(24, "certificate")
class CommitCertificate:
    """Proof that a quorum of an epoch's validators precommitted a block. It can be verified offline."""

    world_id: Id
    height: U64
    term: U64
    attempt: U64
    block_hash: Hash
    directory_epoch: U64
    #: precommits whose weights reach the quorum, in any order
    votes: Annotated[tuple[CertificateVote, ...], items_up_to(MAX_MEMBERS)]


@message(25, "head")
class WorldHeadAnnounce:
    """A node's signed announcement of its latest committed block, with the commit certificate as proof."""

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
    """A block with its batch and certificate, which suffice to verify and re-execute one height."""

    block: WorldBlock
    batch: ActionBatch
    certificate: CommitCertificate


@message(27, "get_blocks")
class GetBlocks:
    """A request for up to `limit` consecutive block bundles."""

    world_id: Id
    from_height: U64  #: first requested height
    limit: U64  #: maximum number of blocks


@message(28, "blocks")
class Blocks:
    """The response to GetBlocks, in order of height. It is empty if the peer has none of the blocks."""

    bundles: Annotated[tuple[BlockBundle, ...], items_up_to(1024)]  #: consecutive heights


@message(29, "equivocation")
class Equivocation:
    """Evidence of double signing: two conflicting votes, or two conflicting proposals, of one validator.

    It can be verified by any node or client.
    """

    first: Vote | Proposal  #: a signed message
    second: Vote | Proposal  #: a conflicting message of the same member, for the same height, round and phase


@message(30, "revocations")
class Revocations:
    """A set of revocation statements, sorted by key id."""

    world_id: Id
    statements: Annotated[tuple[Revocation, ...], items_up_to(65_536)]


@message(31, "actions")
class Actions:
    """Several actions in one gossip message or one submission."""

    actions: Annotated[tuple[ActionEnvelope, ...], items_up_to(MAX_ACTIONS_PER_BATCH)]


# Modules in the genesis.
#
# The genesis embeds the code of its modules. A node therefore needs only the genesis to execute the world from block 1,
# and the genesis hash covers both the manifests and the code.

MAX_GENESIS_MODULES = 64
MAX_GENESIS_ENTRIES = MAX_GENESIS_MODULES + 18
"""The limit for the modules together with the pieces of an initial state."""
MAX_MANIFEST_BYTES = 8 * 1024
MAX_CODE_BYTES = 4 * 1024 * 1024
MAX_GENESIS_MODULE_BYTES = 896 * 1024
"""The limit for the code and manifests of all modules together, so that the genesis fits in a ConfigMap (1 MiB).

From protocol version 8, a genesis that no ConfigMap stores can have as much code as a running world.
"""


@message(32, "genesis_module")
class GenesisModule:
    """A module that is active from block 1: its encoded manifest and its WebAssembly code."""

    #: the module's [manifest](modules.md#manifest), encoded as schemaless data
    manifest_cbor: Annotated[bytes, bytes_up_to(MAX_MANIFEST_BYTES)]
    code: Annotated[bytes, bytes_up_to(MAX_CODE_BYTES)]  #: WebAssembly binary


def genesis_module(manifest: Mapping[str, Value], code: bytes) -> GenesisModule:
    """Build a genesis entry from a module's manifest and code, without checking that they match."""
    return GenesisModule(encode_value(dict(manifest)), code)


def manifest_of(module: GenesisModule, field: str) -> dict[str, Value]:
    """Decode the manifest of a genesis module. Raises InvalidField for ``field`` if it is not an encoded map."""
    try:
        manifest = decode_without_floats(module.manifest_cbor, limit=MAX_MANIFEST_BYTES)
    except MalformedEncoding as error:
        raise InvalidField(f"is not an encoded document: {error.message}", field=field) from error
    if not isinstance(manifest, dict):
        raise InvalidField("must be a map", field=field)
    return manifest


# Initial state in the genesis.
#
# The state is split into pieces, which follow the modules as pseudo-modules.

GENESIS_LIMIT = 80 * 1024 * 1024
"""The maximum size of a genesis in bytes: 64 MiB of code, 15 MiB of state, the manifests and the directory."""

_STATE_PIECE_MANIFEST = encode_value({"module_id": "first-state", "version": "0"})


def pieces_of(state: bytes) -> tuple[GenesisModule, ...]:
    """Split a fork's encoded initial state into pieces that its genesis stores as if they were modules."""
    size = MAX_GENESIS_MODULE_BYTES
    return tuple(
        [GenesisModule(_STATE_PIECE_MANIFEST, state[start : start + size]) for start in range(0, len(state), size)]
    )


def split_modules(entries: Sequence[GenesisModule]) -> tuple[tuple[GenesisModule, ...], bytes]:
    """Separate the module entries of a genesis into the real modules and the encoded initial state of a fork.

    That state is stored in pieces that are disguised as modules. It is empty if the genesis has none.
    """
    modules = tuple([item for item in entries if item.manifest_cbor != _STATE_PIECE_MANIFEST])
    return modules, b"".join([item.code for item in entries if item.manifest_cbor == _STATE_PIECE_MANIFEST])
