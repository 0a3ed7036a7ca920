"""A simulated node's committed chain. It uses the production ledger code, with a cache shared by all nodes."""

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

MAX_BLOCK_ACTIONS = 8
Verdict = Execution | str


def genesis_state(directory: Directory, *, leaseless: bool, beat_ms: int) -> ChainState:
    """Return the chain state at height 0. If ``beat_ms`` is set, it has a module that subscribes to beats."""
    parameters = Parameters(
        block_interval_ms=0,
        max_batch_actions=MAX_BLOCK_ACTIONS,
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
    """Return the signed action with this number. It registers a new agent, so it is valid in any order."""
    unsigned = make_action(
        world_id=WORLD, actor_id=f"a{number}", kind=AGENT_REGISTER, payload={}, nonce=0, timestamp_ms=0
    )
    return sign_action(unsigned, signer("client"))


class Executions:
    """A cache of block validation results. All nodes share it, since a result depends only on block and parent."""

    def __init__(self) -> None:
        self._verdicts: dict[tuple[str, str, str], Verdict] = {}

    def validate(self, chain: ChainState, block: WorldBlock, batch: ActionBatch) -> Verdict:
        """Return the execution of a block on top of the chain, or an error message if the block is invalid."""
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
        """The latest membership directory on the chain, which may not be active yet."""
        return self.state.directories[-1].directory

    @property
    def revoked(self) -> frozenset[str]:
        """The ids of the revoked keys, from gossiped revocations and from the latest directory."""
        return self.revocations.key_ids.union(item.key_id for item in self.newest.revoked)

    def directory_at(self, height: int) -> Directory:
        """Return the membership directory that is active at a height, as far as the chain determines it so far."""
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
        """Build and sign a block on top of the head, and return it with its batch."""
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
        """Return the execution of a block on top of the head, or an error message if the block is invalid."""
        return self._executions.validate(self.state, block, batch)

    def append(self, bundle: BlockBundle) -> None:
        """Append a committed block. Raise StateMismatch if it is invalid."""
        verdict = self.validate(bundle.block, bundle.batch)
        if isinstance(verdict, str):
            raise StateMismatch(f"a committed block is wrong: {verdict}")
        self.state = verdict.chain_after(bundle.block)
        self.bundles.append(bundle)
        self.applied |= dict.fromkeys(action.action_id for action in bundle.batch.actions)
