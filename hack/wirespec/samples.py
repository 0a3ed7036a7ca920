"""Sample values of the wire messages, for test vectors and tests.

Realistic samples come from ``SmallWorld``, which executes one real block. ``smallest`` builds the minimal valid value
of any message. All samples are deterministic, because keys are derived from names: the Ed25519 seed of ``ada`` is the
BLAKE3 hash of the text ``ada``.
"""

from __future__ import annotations

import dataclasses
import functools
import zlib
from collections.abc import Iterator
from typing import Any

from agentworld_core.alerts.commands import REPLAY, AlertsCommand
from agentworld_core.blob_protocol import Contents, GetContents
from agentworld_core.codec import encode, encode_value
from agentworld_core.consensus.certificates import build_certificate
from agentworld_core.consensus.compact_proposals import ProposalOffer
from agentworld_core.consensus.equivocation import build_evidence
from agentworld_core.consensus.height import draft_proposal, draft_vote
from agentworld_core.consensus.vote_reports import GetVotes, VoteReport
from agentworld_core.hashing import EMPTY_HASH, content_id, digest
from agentworld_core.ids import peer_id_of
from agentworld_core.ledger.block import Execution, HeaderInput, block_hash_of, make_block
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.dispute_notices import Dispute, DisputeNotice, DisputeSide
from agentworld_core.ledger.execution_report import FAILED, ExecutionReport
from agentworld_core.ledger.failure_notices import FailureNotice
from agentworld_core.ledger.fork_state import FirstState
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.journal import Journal
from agentworld_core.ledger.omissions import Omission, Omissions
from agentworld_core.ledger.preview import preview_of
from agentworld_core.ledger.snapshot import StateChunk, load_manifest
from agentworld_core.membership.checkpoints import RevocationCheckpoint
from agentworld_core.membership.directory import DirectoryChanges, key_entry, next_directory, revoked_key
from agentworld_core.membership.revocation import set_hash
from agentworld_core.messages import (
    PRECOMMIT,
    PREVOTE,
    ActionEnvelope,
    Actions,
    BlockBundle,
    Blocks,
    Directory,
    EventSegment,
    Genesis,
    GetBlocks,
    Member,
    Parameters,
    Proposal,
    ReceiptList,
    Revocation,
    Revocations,
    Round,
    SnapshotManifest,
    Vote,
    WorldEvent,
    WorldHeadAnnounce,
)
from agentworld_core.ordering.lease import WriterTransfer
from agentworld_core.ordering.origins import ActionOrigins
from agentworld_core.search_protocol import Activity, ActivitySpan, FindBlocks, FoundBlocks, GetActivity
from agentworld_core.set_reconciliation import CompareSet, SetDifference, cells_to_bytes, next_size, sketch
from agentworld_core.signing import Ed25519Signer, add_signature, sign
from agentworld_core.world.actions import make_action, sign_action
from agentworld_core.world.modules.state_records import EffectRecord, make_receipt, params_hash_of
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_core.world.tree import StateProof, Tree, TreeInner, parse_node
from agentworld_node.ledger.records import LogStart, StoredDirectory, StoredLock, StoredVote
from agentworld_node.sync.state_sync import SnapshotOffer
from wirespec.schema import FieldType, Message, all_messages

WORLD = "aurora"
VOTERS = ("a", "b", "c")
NAMES = ("gov", *VOTERS, "ada", "bob")
# A schemaless value with every supported type, and with integers and lengths at the boundaries of CBOR's encodings.
EVERY_KIND_OF_DATA: Any = {
    "": None,
    "b": [True, False],
    "int": [0, 23, 24, 255, 256, 65535, 65536, 2**32 - 1, 2**32, 2**63, 2**64 - 1],
    "neg": [-1, -24, -25, -256, -257, -65536, -65537, -(2**32), -(2**32) - 1, -(2**63)],
    "text": ["", "a" * 23, "a" * 24, "ключ", "\u0000\u2028", "😀"],
    "bytes": [b"", bytes(range(32))],
    "ü": {"z": {}, "aa": []},
}


@functools.cache
def signer(name: str) -> Ed25519Signer:
    """Return the deterministic signing key for a name. Its seed is the BLAKE3 hash of the name."""
    return Ed25519Signer(digest(name.encode()))


def signers() -> dict[str, Ed25519Signer]:
    """Return the signing keys of the sample world's governance, validators and agents, by key id."""
    return {signer(name).key_id: signer(name) for name in NAMES}


def make_signed_action(actor: str, kind: str, payload: dict[str, Any], nonce: int) -> ActionEnvelope:
    """Return an action for the sample world, signed with the actor's key."""
    draft = make_action(
        world_id=WORLD, actor_id=actor, kind=kind, payload=payload, nonce=nonce, timestamp_ms=1_767_225_600_000
    )
    return sign_action(draft, signer(actor))


def worked_action() -> ActionEnvelope:
    """Return the action of the worked example in wire-format.md: ada registers at position (3, -4)."""
    return make_signed_action("ada", "agent.register", {"position": [3, -4]}, 1)


def genesis() -> Genesis:
    """Return the signed genesis of the sample world, with the validators a, b and c and one governance key."""
    directory = Directory(
        world_id=WORLD,
        epoch=1,
        previous_hash="",
        members=tuple(
            Member(
                name, peer_id_of(signer(name).public_key), (key_entry(signer(name).public_key, 1),), 1, ("validator",)
            )
            for name in VOTERS
        ),
        fault_model="Crash",
        governance=(key_entry(signer("gov").public_key, 1),),
        governance_threshold=1,
        revoked=(),
        activation_delay=2,
        issued_at_ms=1_767_225_500_000,
        expires_at_ms=None,
        reason="genesis",
        signatures=(),
    )
    unsigned = Genesis(
        world_id=WORLD,
        created_at_ms=1_767_225_500_000,
        parameters=Parameters(1000, 512, 512 * 1024, 4, 1, leaseless=False, rules=MAX_PROTOCOL_VERSION, beat_ms=1000),
        directory=add_signature(directory, signer("gov")),
        signatures=(),
    )
    return add_signature(unsigned, signer("gov"))


class SmallWorld:
    """The sample world: a genesis and one committed block, with its proposal, votes and head announcement.

    The block has two successful actions and one refused action. It also carries a membership directory that removes
    validator c and revokes its key.
    """

    def __init__(self) -> None:
        self.genesis = genesis()
        self.chain: ChainState = chain_from_genesis(self.genesis)
        statement = Revocation(WORLD, signer("c").key_id, "leaked", 1_767_225_590_000, "operator", ())
        self.revocation = add_signature(statement, signer("gov"))
        changes = DirectoryChanges(
            members=self.genesis.directory.members[:2],
            revoked=[revoked_key(self.revocation)],
        )
        successor = next_directory(self.genesis.directory, changes, now_ms=1_767_225_595_000)
        self.successor = add_signature(dataclasses.replace(successor, expires_at_ms=1_767_312_000_000), signer("gov"))
        self.actions = (
            worked_action(),
            make_signed_action("ada", "object.create", {"object_id": "lamp", "data": {"lit": True, "hue": [1, 2]}}, 2),
            make_signed_action("bob", "agent.move", {"to": [0, 1]}, 1),
        )
        self.execution, self.bundle = self._block()
        block = self.bundle.block
        self.block_hash = block_hash_of(block)
        self.body = draft_proposal(
            self.genesis.directory,
            (block, self.bundle.batch),
            block_hash=self.block_hash,
            round_=Round(7, 1),
            polka_round=Round(7, 0),
            proposer_id="a",
        )
        self.body = dataclasses.replace(self.body, proposal=sign(self.body.proposal, signer("a")))
        self.polka = tuple(self.vote(name, PREVOTE, self.block_hash) for name in ("a", "b"))
        self.head = sign(
            WorldHeadAnnounce(
                world_id=WORLD,
                height=1,
                block_hash=self.block_hash,
                state_root=block.state_root,
                timestamp_ms=1_767_225_602_000,
                signature=b"",
                term=7,
                directory_epoch=1,
                announcer_id="b",
                key_id="",
                certificate=self.bundle.certificate,
            ),
            signer("b"),
        )

    def vote(self, name: str, phase: int, block_hash: str | None) -> Vote:
        """Return the signed vote of validator ``name`` at height 1, in term 7 and attempt 0."""
        draft = draft_vote(
            self.genesis.directory,
            validator_id=name,
            height=1,
            round_=Round(7, 0),
            phase=phase,
            block_hash=block_hash,
        )
        return sign(draft, signer(name))

    def proposal(self, name: str, block_hash: str) -> Proposal:
        """Return a proposal for ``block_hash``, signed by ``name``, with the height and round of block 1's proposal."""
        draft = dataclasses.replace(self.body.proposal, proposer_id=name, block_hash=block_hash)
        return sign(draft, signer(name))

    def _block(self) -> tuple[Execution, BlockBundle]:
        header = HeaderInput(
            height=1,
            term=7,
            attempt=0,
            proposer_id="a",
            key_id=signer("a").key_id,
            timestamp_ms=1_767_225_601_000,
        )
        block, batch, execution = make_block(self.chain, self.actions, header, signer("a"), directory=self.successor)
        certificate = build_certificate(self.vote(name, PRECOMMIT, block_hash_of(block)) for name in ("a", "b"))
        return execution, BlockBundle(block, batch, certificate)


def _comparison_samples(world: SmallWorld) -> Iterator[tuple[str, Any]]:
    revoked_set_hash = set_hash([world.revocation.key_id])
    checkpoint = RevocationCheckpoint(WORLD, "a", 1_767_225_600_000, 1, revoked_set_hash, "", b"")
    yield "a knows one revoked key", sign(checkpoint, signer("a"))
    command = AlertsCommand(WORLD, "a", REPLAY, (), 3, 1_767_225_500_000, True, 1_767_225_660_000, "", b"")
    yield "the third coordinator has a replay what is due", sign(command, signer("a"))
    yield "who knows none asks", CompareSet(digest=set_hash([]), known_cells=0, wanted=b"")
    cells = cells_to_bytes(sketch([int(world.revocation.key_id[:16], 16)], next_size(0)))
    yield "the first cells of the sketch of that key", SetDifference(digest=revoked_set_hash, cells=cells, items=())


def world_samples(world: SmallWorld) -> Iterator[tuple[str, Any]]:
    """Yield (description, message) for the sample world's messages. A message type may occur more than once."""
    directory, bundle, execution = world.genesis.directory, world.bundle, world.execution
    data = encode_value(EVERY_KIND_OF_DATA)
    for action in world.actions:
        yield f"{action.actor_id}: {action.action_kind}", action
    yield "the signature of governance under epoch 2", world.successor.signatures[0]
    yield "the governance key", directory.governance[0]
    yield "validator a", directory.members[0]
    yield "the key of c, revoked by epoch 2", world.successor.revoked[0]
    yield "epoch 1", directory
    yield "epoch 2: c is gone and its key revoked", world.successor
    yield "the key of c has leaked", world.revocation
    yield "the parameters of the world", world.genesis.parameters
    yield "the genesis document", world.genesis
    yield "the batch of block 1, with the directory it brings", bundle.batch
    yield "the first segment of block 1", bundle.block.segments[0]
    if bundle.block.directory_change is not None:
        yield "epoch 2 governs from height 3", bundle.block.directory_change
    yield "block 1", bundle.block
    for event in execution.events:
        yield f"event {event.event_id} of block 1", event
    yield "an event with every kind of data", WorldEvent(9, 2, content_id(data), "sample", EVERY_KIND_OF_DATA)
    for receipt in execution.receipts:
        yield f"the receipt at position {receipt.position} of block 1", receipt
    yield "the first segment's content", EventSegment(execution.events[:4])
    yield "the receipts of block 1", ReceiptList(execution.receipts)
    yield from _state_samples(world)
    yield from _effect_samples()
    yield "the block proposed again in a later attempt", world.body.proposal
    yield "the whole proposal", world.body
    yield from _offer_samples(world)
    yield from _content_samples(world)
    yield "a prevotes block 1", world.polka[0]
    yield "b prevotes for nothing", world.vote("b", PREVOTE, None)
    yield "a precommits block 1", world.vote("a", PRECOMMIT, world.block_hash)
    yield "the vote of a in the certificate", bundle.certificate.votes[0]
    yield "the certificate of block 1", bundle.certificate
    yield "the head of b", world.head
    yield "block 1 with all that proves it", bundle
    yield "blocks from height 1 on", GetBlocks(WORLD, 1, 64)
    yield "the answer", Blocks((bundle,))
    yield (
        "c voted twice",
        build_evidence(world.vote("c", PRECOMMIT, world.block_hash), world.vote("c", PRECOMMIT, EMPTY_HASH)),
    )
    yield "c proposed twice", build_evidence(*(world.proposal("c", value) for value in (world.block_hash, EMPTY_HASH)))
    transfer = WriterTransfer(WORLD, "b", 7, world.genesis.created_at_ms + 60_000, ())
    yield "governance wants b to write", add_signature(transfer, signer("gov"))
    yield "all that is revoked", Revocations(WORLD, (world.revocation,))
    yield from _comparison_samples(world)
    yield "two actions in one message", Actions(world.actions[:2])
    yield "the client and the sender of one key", ActionOrigins((world.actions[0].public_key,), (7,), (12,))
    yield "a block with one action", preview_of(7, world.actions[0].timestamp_ms, world.actions[:1])
    yield from _notice_samples(world)
    yield from _stored_samples(world)


def _notice_samples(world: SmallWorld) -> Iterator[tuple[str, Any]]:
    yield "a beat that timed out", Omissions(7, (Omission(None, "town", True),))
    yield "a failed action", FailureNotice(7, (Omission(world.actions[0].action_id, "town", False),), ())
    yield "a beat that raised an error", Omission(None, None, False)
    digest, engine = bytes(range(16)), "wasmtime 51.0.0 on x86_64"
    report = ExecutionReport(world.body.proposal.block_hash, engine, FAILED, digest, b"", digest, FAILED)
    yield "a block whose only action failed", report
    sides = (DisputeSide(("a", "b"), (engine,), False), DisputeSide(("c", "d"), (engine,), True))
    yield (
        "an action that failed on two validators",
        DisputeNotice((Dispute((world.actions[0].action_id,), None, sides),)),
    )
    yield "the votes of validator a", GetVotes(world.polka[0].world_id, "a")
    yield "a node that holds one prevote of a", VoteReport(world.polka[0].height, True, world.polka[:1], ())
    yield "the moves of ada in blocks 1 to 999", FindBlocks(world.polka[0].world_id, 1, 1000, ("agent.moved",), "ada")
    yield "no match before block 500", FoundBlocks(500, ())
    yield "blocks 1 to 100 as one span", GetActivity(world.polka[0].world_id, (1, 101))
    span = ActivitySpan(1_700_000_000_000, 120, 3)
    yield "120 actions, of which 3 were refused", span
    yield "one span, from a node that has all blocks", Activity(1, (span,))


def _stored_samples(world: SmallWorld) -> Iterator[tuple[str, Any]]:
    lock = StoredLock(7, 0, world.body, world.polka)
    yield "block 1 with the prevotes that lock a on it", lock
    yield "a's precommit with its lock", StoredVote(world.vote("a", PRECOMMIT, world.block_hash), lock)
    yield "a's prevote, without a lock", StoredVote(world.polka[0], None)
    carried = StoredDirectory(2, content_id(encode(world.genesis.directory)), 4)
    yield "a directory of epoch 2 that governs from height 4 on", carried
    yield (
        "what one needs behind the block with this directory",
        LogStart(world.chain.genesis_hash, (carried,)),
    )


def _offer_samples(world: SmallWorld) -> Iterator[tuple[str, Any]]:
    data = encode(world.body.batch)
    yield "the same proposal as an offer", ProposalOffer(world.body.proposal, world.body.block, len(data), ())


def _content_samples(world: SmallWorld) -> Iterator[tuple[str, Any]]:
    journal = encode(Journal(world.execution.block.segments))
    ids = content_id(journal), content_id(b"large")
    yield "block 1 with its snapshot, offered to a node without blocks", SnapshotOffer(world.bundle, ())
    yield "the journal of block 1 and a large blob, asked for", GetContents(WORLD, ids, None)
    yield "the answer: the journal, and which pieces the other one has", Contents((journal,), (content_id(b"piece"),))
    yield "the piece, asked for", GetContents(WORLD, (content_id(b"piece"),), ids[1])


def _effect_samples() -> Iterator[tuple[str, Any]]:
    effect = EffectRecord("courier", "mail.send", 7, "post", params_hash_of({"to": "x"}), 20, "letter 1")
    done = make_receipt(effect, world_id=WORLD, intent=1, status="done", result={"id": b"\x07"}, cost_cents=2)
    failed = make_receipt(effect, world_id=WORLD, intent=1, status="failed", result=None)
    yield "bob has sent the letter, for two cents", sign(done, signer("bob"))
    yield "bob has not", sign(failed, signer("bob"))


def _state_samples(world: SmallWorld) -> Iterator[tuple[str, Any]]:
    tree = world.execution.tree
    entries = list(tree.items())
    chunk = StateChunk(tuple(key for key, _ in entries), tuple(value for _, value in entries))
    snapshot_ref = world.execution.block.snapshot_ref
    manifest = SnapshotManifest(WORLD, 1, (), tree.root)
    if snapshot_ref is not None:
        manifest = load_manifest(snapshot_ref, world.execution.blobs.__getitem__)
        yield "the only chunk of the snapshot", manifest.chunks[0]
    yield "the snapshot of height 1", manifest
    yield "the state after block 1, one leaf", parse_node(tree.prove(b"meta").nodes[0])
    branching = Tree.of({b"agent/ada": b"a" * 2100, b"agent/bob": b"b" * 2100})
    inner = parse_node(branching.prove(b"nothing").nodes[0])
    assert isinstance(inner, TreeInner)
    yield "a branching where the keys agent/ada and agent/bob part", inner
    yield "proof that there is no key nothing", branching.prove(b"nothing")
    yield "proof of the object lamp", StateProof(tree.prove(b"object/lamp").nodes)
    yield "the state after block 1 as a chunk", chunk
    # Level 0 stores the data uncompressed, because compressed output can differ between zlib versions.
    packed = zlib.compress(encode(chunk), 0)
    first_state = FirstState(WORLD, world.chain.genesis_hash, 1, tree.root, (signer("gov").key_id,), packed)
    yield "the same for another world to begin with", first_state
    yield "the segments of block 1", Journal(world.execution.block.segments)


def smallest(message: Message) -> Any:
    """Return the minimal valid instance of a message type: zeros, nulls, empty lists and the shortest allowed
    strings.
    """
    return message.cls(*(_smallest_value(kind) for _, kind in message.fields))


_SMALLEST_TEXTS = ("", "a", "0" * 32, "0" * 64)
_SMALLEST_BYTES = (b"", bytes(32))


def _smallest_value(kind: FieldType) -> Any:
    if kind.optional or kind.kind == "value":
        return None
    if kind.kind == "list":
        return ()
    if kind.kind == "message":
        return smallest(_message_by_name(str(kind.of)))
    if kind.kind == "int":
        return 0
    if kind.kind == "bool":
        return False
    candidates: tuple[Any, ...] = _SMALLEST_TEXTS if kind.kind == "text" else _SMALLEST_BYTES
    return next(value for value in candidates if kind.allows(value))


def _message_by_name(name: str) -> Message:
    return next(message for message in all_messages().values() if message.name == name)
