"""Build a proposer's blocks, and adapt each block to the outcome of the previous ones.

Block assembly itself is in ``agentworld_core.ledger.assembly``. This module keeps the state between blocks: the
adaptive limits on the size of a block, and whether the proposer has been so slow that it should step down.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Sequence

from agentworld_core.consensus.links import PreviewGate, TransferSizer
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.assembly import (
    PROPOSAL_BYTES,
    Assembly,
    Failure,
    assemble_block,
    count_fitting,
    time_before_beat,
)
from agentworld_core.ledger.block import HeaderInput, reissue_block
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.deadline import DEADLINE_MS, Clock
from agentworld_core.ledger.omissions import (
    Omission,
    describe_cause,
    describe_omission,
    omission_of,
)
from agentworld_core.ledger.pacing import BlockSizer, SlowLeaderDetector
from agentworld_core.messages import ActionEnvelope, Directory, Round
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.loading import warm_up
from agentworld_node.consensus.priority import PROCESS_CLOCK
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

CLOCK = Clock(wall_ms=monotonic_ms, cpu_ms=lambda: time.thread_time_ns() // 1_000_000)


@dataclass(frozen=True, kw_only=True)
class BlockPlan:
    """The inputs of the next block, chosen before it is executed. ``directory`` is a membership change to include."""

    header: HeaderInput
    actions: Sequence[ActionEnvelope]
    directory: Directory | None
    #: the number of actions that were ready, including any that do not fit into this block
    waiting: int


@dataclass(frozen=True, kw_only=True)
class BuiltBlock:
    """An assembled block, and what the proposer must do besides proposing it.

    ``omissions`` lists the actions and the timer event (beat) that were left out because executing them crashed or
    timed out.
    """

    assembly: Assembly
    omissions: tuple[Omission, ...]
    #: the proposer has been too slow for a while, and should release the leader lease
    should_step_down: bool = False


class BlockBuilder:
    """Builds the blocks of one proposer. ``build`` may run in a worker thread, but calls must not overlap."""

    def __init__(self) -> None:
        self._sizer = BlockSizer()
        self.transfers = TransferSizer(max_bytes=PROPOSAL_BYTES)
        self.preview_gate = PreviewGate()
        self._last_build_ms = 0
        self._detector = SlowLeaderDetector()
        self._slow_block: BuiltBlock | None = None
        self._actions_first = False

    def plan(
        self, chain: ChainState, header: HeaderInput, waiting: Sequence[ActionEnvelope], directory: Directory | None
    ) -> BlockPlan:
        """Choose the timestamp and the candidate actions for the next block, without executing anything."""
        if self._actions_first and waiting:
            # The last beat left no time for actions. If the next beat is already due, actions could starve, so this
            # block gets a timestamp before the beat.
            header = dataclasses.replace(header, timestamp_ms=time_before_beat(chain, header.timestamp_ms))
        now_ms = monotonic_ms()
        self.transfers.note_finished(now_ms)  # an earlier proposal that is still undecided has failed
        actions = waiting[: self._sizer.limit]
        return BlockPlan(
            header=header,
            actions=actions[: count_fitting(actions, self.transfers.limit(now_ms))],
            directory=directory,
            waiting=len(waiting),
        )

    def is_preview_useful(self, plan: BlockPlan) -> bool:
        """Return whether the links are fast enough to announce the planned actions before they are executed."""
        if self.transfers.is_limited(monotonic_ms()):
            return False
        return self.preview_gate.pays_off(len(plan.actions), execution_ms=self._last_build_ms)

    def build(self, chain: ChainState, plan: BlockPlan, signer: Ed25519Signer) -> BuiltBlock:
        """Execute and sign the next block, with as many of the planned actions as fit into it."""
        if chain.sandbox is not None:
            warm_up(chain.tree, chain.sandbox)  # otherwise compiling a module would count toward an action's deadline
        started_ms, started_cpu_ms = monotonic_ms(), PROCESS_CLOCK.cpu_ms()
        assembly = _assemble(chain, plan.actions, plan.header, signer, plan.directory)
        now_ms = monotonic_ms()
        self._sizer.record(assembly, waiting=plan.waiting)
        self._actions_first = assembly.beat_only
        omissions = tuple(_log_failure(failure, assembly.block.proposer_id) for failure in assembly.failures)
        wall_ms, cpu_ms = now_ms - started_ms, PROCESS_CLOCK.cpu_ms() - started_cpu_ms
        self._last_build_ms = wall_ms
        step_down = self._detector.should_step_down(now_ms, wall_ms=wall_ms, cpu_ms=cpu_ms, failures=assembly.failures)
        built = BuiltBlock(assembly=assembly, omissions=omissions, should_step_down=step_down)
        self._slow_block = built if wall_ms > DEADLINE_MS else None
        return built

    def reissue_slow_block(
        self, header: HeaderInput, directory: Directory | None, signer: Ed25519Signer
    ) -> BuiltBlock | None:
        """Sign the last built block again for a new round, if it was slow to build and is still undecided.

        Such a block has probably missed its round. Building it again would take just as long, and could miss every
        round. Return None if there is no such block, or if the signing key or the membership change differs.
        """
        if self._slow_block is None:
            return None
        slow = self._slow_block.assembly
        if (slow.block.height, slow.block.key_id, slow.batch.directory) != (header.height, header.key_id, directory):
            return None
        block, batch, execution = reissue_block(slow.batch, slow.execution, Round(header.term, header.attempt), signer)
        reissued = dataclasses.replace(slow, block=block, batch=batch, execution=execution)
        return BuiltBlock(assembly=reissued, omissions=self._slow_block.omissions)


def can_execute(chain: ChainState, action: ActionEnvelope, *, header: HeaderInput, signer: Ed25519Signer) -> bool:
    """Return whether this validator could propose an action in a block of its own. The block is discarded."""
    if chain.sandbox is not None:
        warm_up(chain.tree, chain.sandbox)
    assembly = assemble_block(chain, [action], header, signer, clock=CLOCK)
    omissions = [_log_failure(failure, header.proposer_id) for failure in assembly.failures]
    return all(omission.action_id is None for omission in omissions)


def _log_failure(failure: Failure, validator_id: str) -> Omission:
    """Log an action or timer event that has crashed or timed out during block assembly, and return its record."""
    omission = omission_of(failure)
    traceback = None if failure.timed_out else failure.error
    if (action := failure.action) is None:
        log.error("%s", describe_omission(omission, validator_id), exc_info=traceback)
    else:
        names = action.action_kind, action.action_id, action.actor_id, describe_cause(omission)
        log.error("failed to execute %s %s of agent %s: it %s", *names, exc_info=traceback)
    return omission


def _assemble(
    chain: ChainState,
    actions: Sequence[ActionEnvelope],
    header: HeaderInput,
    signer: Ed25519Signer,
    directory: Directory | None,
) -> Assembly:
    """Assemble a block. If that fails and it includes a membership change (``directory``), retry without it.

    There is no retry if the world was restored without its validators' keys, because the change that installs their new
    keys is mandatory.
    """
    try:
        return assemble_block(chain, actions, header, signer, directory=directory, clock=CLOCK)
    except AgentWorldError as error:
        if directory is None or chain.renewal is not None:
            raise
        log.warning(
            "failed to include membership directory epoch %d in block %d: %s", directory.epoch, header.height, error
        )
        return assemble_block(chain, actions, header, signer, clock=CLOCK)
