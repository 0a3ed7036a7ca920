"""What a node has committed: the production ledger, with executions shared by all nodes, since they are the same."""

from __future__ import annotations

import functools

from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import Execution, HeaderInput, make_block
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.validate import check_block
from agentworld_core.membership.revocation import RevocationSet
from agentworld_core.messages import (
    ActionBatch,
    ActionEnvelope,
    BlockBundle,
    Directory,
    Genesis,
    Parameters,
    Round,
    WorldBlock,
)
from agentworld_core.signing import Signer, add_signature
from agentworld_core.world.actions import AGENT_REGISTER, make_action, sign_action
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.clock import CODE, clock
from tests.unit.core.membership.worlds import WORLD, signer
from tests.unit.core.world.modules.governed import FakeSandbox

ACTIONS_IN_A_BLOCK = 8
Verdict = Execution | str


def beginning(directory: Directory, *, leaseless: bool, beat_ms: int) -> ChainState:
    """Returns the chain of height 0, where all nodes begin; with beats it has a module that asks for them."""
    parameters = Parameters(
        block_interval_ms=0,
        max_batch_actions=ACTIONS_IN_A_BLOCK,
        max_batch_bytes=64 * 1024,
        journal_events_per_segment=8,
        snapshot_interval=1000,
        leaseless=leaseless,
        rules=MAX_PROTOCOL_VERSION,
        beat_ms=beat_ms,
    )
    sandbox = FakeSandbox()
    sandbox.add(CODE, lambda _given: {})
    modules = (clock(),) if beat_ms else ()
    unsigned = Genesis(WORLD, 0, parameters, directory=directory, signatures=(), modules=modules)
    return chain_from_genesis(add_signature(unsigned, signer("gov")), sandbox=sandbox)


@functools.lru_cache(20_000)
def action(number: int) -> ActionEnvelope:
    """Returns the signed action of that number: it registers an agent, whatever came before it."""
    made = make_action(world_id=WORLD, actor_id=f"a{number}", kind=AGENT_REGISTER, payload={}, nonce=0, timestamp_ms=0)
    return sign_action(made, signer("client"))


class Executions:
    """Executes and validates every block once, whoever asks: both depend on nothing but the block and its parent."""

    def __init__(self) -> None:
        self._verdicts: dict[tuple[str, str, str], Verdict] = {}

    def validate(self, chain: ChainState, block: WorldBlock, batch: ActionBatch) -> Verdict:
        """Returns the execution of a block that is right on top of the chain, or what is wrong with it."""
        key = (chain.block_hash, content_id(encode(block)), content_id(encode(batch)))
        verdict = self._verdicts.get(key)
        if verdict is None:
            try:
                verdict = check_block(chain, block, batch)
            except AgentWorldError as error:
                verdict = f"{error.code}: {error}"
            self._verdicts[key] = verdict
        return verdict


class Chain:
    """The blocks that one node has committed, and the revocations that it knows."""

    def __init__(self, start: ChainState, executions: Executions):
        self.state = start
        self.revocations = RevocationSet()
        self.bundles: list[BlockBundle] = []
        self.applied: dict[str, None] = {}
        self._executions = executions

    @property
    def height(self) -> int:
        """The last committed height."""
        return self.state.height

    @property
    def newest(self) -> Directory:
        """The last directory on the chain, which may not be in force yet."""
        return self.state.directories[-1].directory

    @property
    def revoked(self) -> frozenset[str]:
        """The keys that count for nothing live."""
        return self.revocations.key_ids.union(item.key_id for item in self.newest.revoked)

    def directory_at(self, height: int) -> Directory:
        """Returns the directory that governs a height, as far as the chain says so already."""
        first, *later = self.state.directories
        return next((entry for entry in reversed(later) if entry.effective_height <= height), first).directory

    def build(
        self,
        signer: Signer,
        round_: Round,
        *,
        proposer: str,
        time_ms: int,
        actions: tuple[ActionEnvelope, ...],
        directory: Directory | None,
    ) -> tuple[WorldBlock, ActionBatch]:
        """Makes a signed block of a batch on top of the head."""
        header = HeaderInput(
            height=self.height + 1,
            term=round_.term,
            attempt=round_.attempt,
            proposer_id=proposer,
            key_id=signer.key_id,
            timestamp_ms=max(time_ms, self.state.time_ms),
        )
        block, batch, _ = make_block(self.state, actions, header, signer, directory=directory)
        return block, batch

    def validate(self, block: WorldBlock, batch: ActionBatch) -> Verdict:
        """Returns the execution of a block that follows the head, or what is wrong with it."""
        return self._executions.validate(self.state, block, batch)

    def append(self, bundle: BlockBundle) -> None:
        """Takes a committed bundle as the new head."""
        verdict = self.validate(bundle.block, bundle.batch)
        if isinstance(verdict, str):
            raise StateMismatch(f"a committed block is wrong: {verdict}")
        self.state = verdict.chain_after(bundle.block)
        self.bundles.append(bundle)
        self.applied |= dict.fromkeys(action.action_id for action in bundle.batch.actions)
