"""Builders of small committed chains for tests: a signed genesis, and blocks with their batches and certificates."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

from agentworld_core.consensus.certificates import build_certificate
from agentworld_core.ledger.block import ChainState, Execution, HeaderInput, block_hash_of, execute
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.validate import replay_bundle
from agentworld_core.messages import (
    PRECOMMIT,
    ActionBatch,
    ActionEnvelope,
    BlockBundle,
    CommitCertificate,
    Directory,
    Genesis,
    Parameters,
    Vote,
    WorldBlock,
    WorldHeadAnnounce,
)
from agentworld_core.ordering.mempool import batch_id_of
from agentworld_core.signing import add_signature, sign
from agentworld_core.world.actions import make_action, sign_action
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.modules.state_records import read_manifest
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.unit.core.membership.worlds import WORLD, first_directory, signer

PARAMETERS = Parameters(
    block_interval_ms=100,
    max_batch_actions=16,
    max_batch_bytes=64 * 1024,
    journal_events_per_segment=3,
    snapshot_interval=3,
    leaseless=False,
    rules=MAX_PROTOCOL_VERSION,
)
VOTERS = ("a", "b", "c", "d")


def make_genesis(directory: Directory | None = None, parameters: Parameters = PARAMETERS) -> Genesis:
    """Return a genesis signed by the key ``gov``. By default it has the four validators a, b, c and d."""
    genesis = Genesis(
        world_id=WORLD,
        created_at_ms=1_000,
        parameters=parameters,
        directory=directory or first_directory(dict.fromkeys(VOTERS, 1)),
        signatures=(),
    )
    return add_signature(genesis, signer("gov"))


def make_batch(
    chain: ChainState,
    actions: Sequence[ActionEnvelope] = (),
    *,
    directory: Directory | None = None,
    proposer: str = "a",
    term: int = 0,
) -> ActionBatch:
    """Return a batch for the chain's next height, signed by ``proposer``."""
    batch = ActionBatch(
        world_id=chain.world_id,
        batch_id=batch_id_of(actions),
        actions=tuple(actions),
        proposer_id=proposer,
        timestamp_ms=1_500,
        signature=b"",
        term=term,
        height=chain.height + 1,
        key_id="",
        directory=directory,
    )
    return resign(batch, proposer)


def resign[T: (ActionBatch, WorldBlock)](document: T, name: str) -> T:
    """Return the block or batch signed again, with the test key of ``name``."""
    return sign(document, signer(name))


def header(chain: ChainState, *, proposer: str = "a", term: int = 0, attempt: int = 0) -> HeaderInput:
    """Return the header fields that a proposer chooses for the chain's next block, 100 ms after its parent."""
    return HeaderInput(
        height=chain.height + 1,
        term=term,
        attempt=attempt,
        proposer_id=proposer,
        key_id=signer(proposer).key_id,
        timestamp_ms=chain.time_ms + 100,
    )


def make_certificate(
    block: WorldBlock, *, voters: Sequence[str] = VOTERS, term: int | None = None, attempt: int | None = None
) -> CommitCertificate:
    """Return a commit certificate with the precommits of ``voters``, by default in the block's own round."""
    votes = []
    for name in voters:
        vote = Vote(
            world_id=block.world_id,
            height=block.height,
            term=block.term if term is None else term,
            attempt=block.attempt if attempt is None else attempt,
            phase=PRECOMMIT,
            block_hash=block_hash_of(block),
            directory_epoch=block.directory_epoch,
            validator_id=name,
            key_id="",
            signature=b"",
        )
        votes.append(sign(vote, signer(name)))
    return build_certificate(votes)


def make_head(bundle: BlockBundle, *, announcer: str = "a", timestamp_ms: int = 9_000) -> WorldHeadAnnounce:
    """Return a signed announcement of the bundle's block as the head of the chain."""
    block = bundle.block
    head = WorldHeadAnnounce(
        world_id=block.world_id,
        height=block.height,
        block_hash=block_hash_of(block),
        state_root=block.state_root,
        timestamp_ms=timestamp_ms,
        signature=b"",
        term=block.term,
        directory_epoch=block.directory_epoch,
        announcer_id=announcer,
        key_id="",
        certificate=bundle.certificate,
    )
    return sign(head, signer(announcer))


class Chain:
    """An in-memory chain that keeps the bundles, executions and blobs of all committed blocks."""

    def __init__(self, genesis: Genesis | None = None, *, sandbox: Sandbox | None = None):
        self.genesis = genesis or make_genesis()
        self.state = chain_from_genesis(self.genesis, sandbox=sandbox)
        self.bundles: list[BlockBundle] = []
        self.executions: list[Execution] = []
        self.blobs: dict[str, bytes] = {}

    def propose(
        self,
        *actions: ActionEnvelope,
        directory: Directory | None = None,
        proposer: str = "a",
        term: int | None = None,
        voters: Sequence[str] = VOTERS,
    ) -> BlockBundle:
        """Return a valid bundle for the next height without committing it."""
        return self.propose_with(
            lambda block: block, *actions, directory=directory, proposer=proposer, term=term, voters=voters
        )

    def propose_with(
        self,
        change: Callable[[WorldBlock], WorldBlock],
        *actions: ActionEnvelope,
        directory: Directory | None = None,
        proposer: str = "a",
        term: int | None = None,
        voters: Sequence[str] = VOTERS,
    ) -> BlockBundle:
        """Return a bundle for the next height whose block is passed through ``change`` before it is signed."""
        term = self.state.term if term is None else term
        batch = make_batch(self.state, actions, directory=directory, proposer=proposer, term=term)
        execution = execute(self.state, batch, header(self.state, proposer=proposer, term=term))
        block = resign(change(execution.block), proposer)
        return BlockBundle(block=block, batch=batch, certificate=make_certificate(block, voters=voters))

    def commit(
        self, *actions: ActionEnvelope, directory: Directory | None = None, term: int | None = None, proposer: str = "a"
    ) -> Execution:
        """Build and commit the next block, and return its execution."""
        bundle = self.propose(*actions, directory=directory, term=term, proposer=proposer)
        execution = execute(self.state, bundle.batch, HeaderInput.of(bundle.block))
        self.state = execution.chain_after(bundle.block)
        self.bundles.append(bundle)
        self.executions.append(execution)
        self.blobs.update(execution.blobs)
        return execution


def commit_agent_keys(chain: Chain, assignments: dict[str, bytes | None]) -> None:
    """Commit one block with all steps of the chain's first proposal."""
    created = {"base": read_manifest(chain.state.tree).hash, "changes": {"agent_keys": assignments}}
    steps = [
        ("author", "agent.register", {"position": [0, 0]}),
        ("second", "agent.register", {"position": [0, 0]}),
        ("author", "proposal.create", created),
        ("author", "proposal.shadow", {"proposal": 1}),
        ("second", "proposal.approve", {"proposal": 1}),
        ("author", "proposal.apply", {"proposal": 1}),
    ]
    drafts = [
        make_action(world_id=WORLD, actor_id=actor, kind=kind, payload=payload, nonce=nonce, timestamp_ms=1_000)
        for nonce, (actor, kind, payload) in enumerate(steps)
    ]
    execution = chain.commit(*[sign_action(draft, signer("gov")) for draft in drafts])
    assert all(receipt.ok for receipt in execution.receipts), execution.receipts


def with_fields(bundle: BlockBundle, part: str, **fields: object) -> BlockBundle:
    """Return the bundle with fields of one ``part`` (block, batch or certificate) replaced, without signing again."""
    changed = dataclasses.replace(getattr(bundle, part), **fields)
    return dataclasses.replace(bundle, **{part: changed})


def recertified(bundle: BlockBundle, **fields: object) -> BlockBundle:
    """Return the bundle with block fields replaced, signed again by its proposer and certified by all validators."""
    block = with_fields(bundle, "block", **fields).block
    block = resign(block, block.proposer_id)
    return dataclasses.replace(bundle, block=block, certificate=make_certificate(block))


def check_bundle(chain: ChainState, bundle: BlockBundle) -> ChainState:
    """Validate and execute the bundle, and return the new chain state. Raises AgentWorldError if it is invalid."""
    return replay_bundle(chain, bundle).chain_after(bundle.block)
