"""Test vectors for verifiers: valid and invalid blocks, membership directories and genesis documents.

Each invalid vector breaks one of the verification rules in docs/reference/wire-format.md. The enclosing signatures and
votes are then created again, so that only this rule can reject it. The expected verdicts come from our own verifier.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from agentworld_core.codec import encode
from agentworld_core.consensus.certificates import build_certificate
from agentworld_core.consensus.height import draft_vote
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import HeaderInput, action_root_of, block_hash_of, execute
from agentworld_core.ledger.chain import ChainState, with_rekey
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.validate import check_links, replay_bundle
from agentworld_core.membership.directory import directory_hash
from agentworld_core.messages import (
    PRECOMMIT,
    ActionEnvelope,
    BlockBundle,
    CertificateVote,
    CommitCertificate,
    Directory,
    DirectoryChange,
    Genesis,
    Round,
    WorldBlock,
)
from agentworld_core.ordering.mempool import draft_batch
from agentworld_core.signing import add_signature, sign
from agentworld_core.world.state import MAX_NONCE
from wirespec.samples import WORLD, SmallWorld, make_signed_action, signer

BASE_TIME_MS = 1_767_225_601_000
TERM = 7
Fields = dict[str, Any]


def make_bundle(
    chain: ChainState,
    actions: Sequence[ActionEnvelope] = (),
    *,
    directory: Directory | None = None,
    batch: Fields | None = None,
    block: Fields | None = None,
    round_: Round | None = None,
) -> BlockBundle:
    """Return the next block of ``chain``, proposed by validator a, with its batch and a commit certificate.

    ``batch`` and ``block`` override fields before signing, so the result is correctly signed even if it is invalid.
    ``directory`` is a membership directory for the block to carry. ``round_`` is the round of the precommits, which
    defaults to the block's own round.
    """
    height = chain.next_height
    unsigned_batch = draft_batch(
        WORLD,
        actions,
        height=height,
        term=TERM,
        proposer_id="a",
        timestamp_ms=BASE_TIME_MS + height,
        directory=directory,
    )
    header = HeaderInput(
        height=height,
        term=TERM,
        attempt=0,
        proposer_id="a",
        key_id=signer("a").key_id,
        timestamp_ms=BASE_TIME_MS + height,
    )
    with contextlib.suppress(AgentWorldError):
        chain = with_rekey(chain, directory)
    signed_batch = sign(dataclasses.replace(unsigned_batch, **(batch or {})), signer("a"))
    try:
        unsigned_block = execute(chain, signed_batch, header).block
    except AgentWorldError:
        # Execution rejects an invalid stop or membership directory. Execute without them, but still state them.
        unsigned_block = execute(chain, dataclasses.replace(signed_batch, directory=None, stopped_ms=0), header).block
    changes: Fields = {"action_root": action_root_of(signed_batch)}
    if directory is not None:
        effective_height = height + directory.activation_delay
        changes["directory_change"] = DirectoryChange(directory.epoch, directory_hash(directory), effective_height)
    signed_block = sign(dataclasses.replace(unsigned_block, **changes | (block or {})), signer("a"))
    return BlockBundle(signed_block, signed_batch, _certificate(chain, signed_block, round_))


def _certificate(chain: ChainState, block: WorldBlock, round_: Round | None) -> CommitCertificate:
    """Return a commit certificate for the block, with the precommits of validators a and b."""
    vote_round = round_ or Round(block.term, block.attempt)
    votes = [
        sign(
            draft_vote(
                chain.directory_at(chain.next_height),
                validator_id=name,
                height=block.height,
                round_=vote_round,
                phase=PRECOMMIT,
                block_hash=block_hash_of(block),
            ),
            signer(name),
        )
        for name in ("a", "b")
    ]
    return build_certificate(votes)


def block_vectors(world: SmallWorld) -> Iterator[dict[str, Any]]:
    """Yield the block vectors, each as {why, after, bundle, valid, replays, place, code}.

    ``after`` is the height of the sample chain that the block follows. ``valid`` says whether the block passes the
    checks that need no execution, and ``replays`` whether it also passes re-execution. For a rejected block, ``place``
    and ``code`` are the error's field and code.
    """
    at_genesis = world.chain
    after_first_block = replay_bundle(at_genesis, world.bundle).chain_after(world.bundle.block)
    for why, bundle in _block_cases(after_first_block):
        yield _block_vector(why, after_first_block, bundle)
    for why, directory in _directory_cases(world.genesis):
        yield _block_vector(f"a directory {why}", at_genesis, make_bundle(at_genesis, directory=directory))
    pending = _next_directory(world.successor)
    yield _block_vector(
        "a directory while another one is not in force yet",
        after_first_block,
        make_bundle(after_first_block, directory=pending),
    )


def invalid_genesis_vectors(world: SmallWorld) -> Iterator[dict[str, Any]]:
    """Yield {why, genesis, place, code} for genesis documents that are correctly signed but invalid."""
    genesis = world.genesis
    for name, value in (
        ("max_batch_actions", 0),
        ("max_batch_actions", 4097),
        ("max_batch_bytes", 1023),
        ("max_batch_bytes", 2**24 + 1),
        ("journal_events_per_segment", 0),
        ("snapshot_interval", 0),
        ("snapshot_interval", 2**32 + 1),
    ):
        changed: Fields = {name: value}
        parameters = dataclasses.replace(genesis.parameters, **changed)
        yield _genesis_vector(f"{name} {value}", dataclasses.replace(genesis, parameters=parameters, signatures=()))
    for why, changes in (
        ("a first directory of epoch 2", {"epoch": 2}),
        ("a first directory with a predecessor", {"previous_hash": "0" * 64}),
    ):
        yield _genesis_vector(
            why, dataclasses.replace(genesis, directory=_sign_directory(genesis.directory, **changes), signatures=())
        )


def _genesis_vector(why: str, unsigned: Genesis) -> dict[str, Any]:
    """Sign an invalid genesis and return its vector. Exit if the genesis is accepted."""
    document = add_signature(unsigned, signer("gov"))
    try:
        chain_from_genesis(document)
    except AgentWorldError as error:
        return {"why": why, "genesis": encode(document).hex(), "place": error.field, "code": error.code}
    raise SystemExit(f"{why}: begins a world")


def _block_cases(chain: ChainState) -> Iterator[tuple[str, BlockBundle]]:
    """Yield (description, bundle) for valid and invalid variants of the next block of ``chain``."""
    move = make_signed_action("ada", "agent.move", {"to": [4, 4]}, 3)

    def variant(**overrides: Any) -> BlockBundle:
        return make_bundle(chain, [move], **overrides)

    valid = variant()
    yield "right", valid
    yield "right: decided in a later round than it was made in", variant(round_=Round(TERM + 1, 0))
    yield "right: the votes are in another order", _with_votes(valid, tuple(reversed(valid.certificate.votes)))
    yield "right: the batch has another time", variant(batch={"timestamp_ms": 0})
    passed_ms = valid.block.timestamp_ms - chain.time_ms
    yield "right: the clock stood still since its parent", variant(batch={"stopped_ms": passed_ms})
    yield "the clock stood still for longer than since its parent", variant(batch={"stopped_ms": passed_ms + 1})
    yield "right: no actions", make_bundle(chain)
    yield "decided in an earlier round than it was made in", variant(block={"attempt": 1}, round_=Round(TERM, 0))
    yield "a time before that of its parent", variant(block={"timestamp_ms": chain.time_ms - 1})
    yield "a lower term than its parent", variant(batch={"term": TERM - 1}, block={"term": TERM - 1})
    yield "another parent", variant(block={"prev_block_hash": "0" * 64})
    yield "another state before it", variant(block={"prev_state_root": "0" * 64})
    yield "another height", variant(batch={"height": 3}, block={"height": 3})
    yield "another directory epoch", variant(block={"directory_epoch": 2})
    yield "no snapshot where one is due", variant(block={"snapshot_ref": None})
    yield "a journal that is not that of its segments", variant(block={"journal_ref": "0" * 64})
    yield (
        "a change of directory that the batch does not bring",
        variant(block={"directory_change": DirectoryChange(3, "0" * 64, 4)}),
    )
    yield "a batch of another proposer", variant(batch={"proposer_id": "b"})
    yield "a batch of another term", variant(batch={"term": TERM + 1})
    yield "an action twice in a batch", make_bundle(chain, [move, move])
    yield "a batch id of other actions", variant(batch={"batch_id": "0" * 64})
    yield (
        "an action whose payload has another hash",
        make_bundle(chain, [sign(dataclasses.replace(move, payload_hash="0" * 64), signer("ada"))]),
    )
    nonce_too_large = make_signed_action("ada", "agent.move", {"to": [4, 4]}, MAX_NONCE + 1)
    yield "an action with too large a nonce", make_bundle(chain, [nonce_too_large])
    votes = valid.certificate.votes
    yield "votes of one validator of three", _with_votes(valid, votes[:1])
    yield "the same vote twice", _with_votes(valid, (*votes, votes[0]))
    yield (
        "a bad signature beside a quorum",
        _with_votes(valid, (*votes, CertificateVote("c", signer("c").key_id, bytes(64)))),
    )
    yield (
        "a vote of a stranger beside a quorum",
        _with_votes(valid, (*votes, CertificateVote("ada", signer("ada").key_id, bytes(64)))),
    )
    yield "a state root that execution does not give", variant(block={"state_root": "0" * 64})
    yield "a tick that execution does not give", variant(block={"tick": 9})


def _with_votes(bundle: BlockBundle, votes: tuple[CertificateVote, ...]) -> BlockBundle:
    return dataclasses.replace(bundle, certificate=dataclasses.replace(bundle.certificate, votes=votes))


def _directory_cases(genesis: Genesis) -> Iterator[tuple[str, Directory]]:
    """Yield (description, directory) for valid and invalid successors of the genesis membership directory."""
    current = genesis.directory
    member = current.members[0]

    def members(change: Callable[[], Sequence[Any]]) -> Fields:
        return {"members": tuple(change())}

    yield "that is right", _next_directory(current)
    yield "that is right, and governs the block that carries it", _next_directory(current, activation_delay=0)
    for why, changes in (
        ("of an epoch too far", {"epoch": 3}),
        ("on another one", {"previous_hash": "0" * 64}),
        ("with a delay of 1025 blocks", {"activation_delay": 1025}),
        ("that needs more signatures than it has keys", {"governance_threshold": 2}),
        ("with an unknown fault model", {"fault_model": "Other"}),
        ("without members", {"members": ()}),
        ("with a member without weight", members(lambda: [dataclasses.replace(member, weight=0)])),
        ("with a member without keys", members(lambda: [dataclasses.replace(member, keys=())])),
        ("with a member twice", members(lambda: [member, member])),
        (
            "with a peer id twice",
            members(lambda: [member, dataclasses.replace(current.members[1], peer_id=member.peer_id)]),
        ),
        (
            "with a key of two members",
            members(lambda: [member, dataclasses.replace(current.members[1], keys=member.keys)]),
        ),
        ("that expires before it was issued", {"expires_at_ms": current.issued_at_ms}),
        ("that has expired at the time of its block", {"issued_at_ms": 0, "expires_at_ms": BASE_TIME_MS}),
    ):
        yield why, _next_directory(current, **changes)
    unsigned = dataclasses.replace(_next_directory(current), signatures=())
    yield "that nobody has signed", unsigned
    yield "that a stranger has signed as well", add_signature(_next_directory(current), signer("ada"))


def _next_directory(current: Directory, **changes: Any) -> Directory:
    """Return the next epoch of a membership directory, signed by governance, with ``changes`` applied to its fields."""
    successor_fields: Fields = {
        "epoch": current.epoch + 1,
        "previous_hash": directory_hash(current),
        "expires_at_ms": None,
    }
    return _sign_directory(current, **successor_fields | changes)


def _sign_directory(directory: Directory, **changes: Any) -> Directory:
    return add_signature(dataclasses.replace(directory, signatures=(), **changes), signer("gov"))


def _block_vector(why: str, chain: ChainState, bundle: BlockBundle) -> dict[str, Any]:
    """Verify a block and return its vector. Exit if the verdict contradicts the wording of the description ``why``."""
    vector: dict[str, Any] = {"why": why, "after": chain.height, "valid": True, "replays": True}
    for name, check in (("replays", replay_bundle), ("valid", check_links)):
        try:
            check(chain, bundle)
        except AgentWorldError as error:
            vector |= {name: False, "place": error.field, "code": error.code}
    if vector["valid"] is not ("right" in why or "execution does not give" in why):
        raise SystemExit(f"{why}: {vector}")
    return {**vector, "bundle": encode(bundle).hex()}
