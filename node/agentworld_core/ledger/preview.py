"""Block previews: speculative execution that lets all validators execute a block at the same time.

A proposal states the results of its block, so the proposer can send it only after the execution. If the other
validators started then, every block would take two consecutive executions. The proposer therefore first gossips a
preview, which lists the actions that it is about to execute. The others execute them meanwhile, and cache the result.

A preview is only a hint, and decides nothing. The proposal is still checked in full, and the speculative result
replaces its execution only if the actions and the time are the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from agentworld_core.codec import I64, U64, Hash, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.block import EarlyExecution, HeaderInput, execute
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.deadline import FINISH_MS, Clock, Deadline, DeadlineExceeded, TimedSandbox
from agentworld_core.ledger.validate import Verified, check_actions
from agentworld_core.messages import MAX_ACTIONS_PER_BATCH, ActionEnvelope
from agentworld_core.ordering.mempool import draft_batch
from agentworld_core.world.modules.sandbox import Sandbox

PREVIEW_BYTES = 512 * 1024


@message(81, "block_preview")
class BlockPreview:
    """The actions that a proposer is about to execute, so that other validators can execute them at the same time."""

    height: U64  #: the height of the block
    timestamp_ms: I64  #: the time of the block
    action_ids: Annotated[tuple[Hash, ...], items_up_to(MAX_ACTIONS_PER_BATCH)]  #: its actions, in order


@dataclass(eq=False)
class PreviewOutcome:
    """Whether a block that its proposer announced in advance has since been proposed or dropped.

    Another thread sets these flags while the block is being executed speculatively.
    """

    is_proposed: bool = False
    is_cancelled: bool = False


def preview_of(height: int, timestamp_ms: int, actions: Sequence[ActionEnvelope]) -> BlockPreview:
    """Build the message that announces the height, time and action ids of the block that is about to be executed."""
    return BlockPreview(height, timestamp_ms, tuple([action.action_id for action in actions]))


def execute_early(
    chain: ChainState,
    preview: BlockPreview,
    actions: Sequence[ActionEnvelope],
    *,
    verified: Verified,
    clock: Clock,
    outcome: PreviewOutcome,
) -> EarlyExecution | None:
    """Verify and speculatively execute the actions that a proposer has announced for its next block.

    Return None if the execution was abandoned, which happens when ``outcome`` is canceled. It also happens when the
    actions exceed a block's resource limits (such as fuel) or ``FINISH_MS`` of CPU time, because the proposer would
    then shorten the block. Once the block has been proposed, the execution runs to its end.

    Raises the errors of ``check_block`` for invalid actions or an invalid time.
    """
    # The proposer and the round are not inputs to the kernel. ``EarlyExecution`` takes them from the proposed block.
    header = HeaderInput(
        height=preview.height, term=chain.term, attempt=0, proposer_id="", key_id="", timestamp_ms=preview.timestamp_ms
    )
    batch = draft_batch(
        chain.world_id,
        actions,
        height=header.height,
        term=header.term,
        proposer_id="",
        timestamp_ms=header.timestamp_ms,
    )
    check_actions(batch, chain.parameters, verified)
    try:
        execution = execute(chain, batch, header, action_root=batch.batch_id, monitor=_Monitor(clock, outcome))
    except _Abandoned, DeadlineExceeded:
        return None
    return EarlyExecution(batch_id=batch.batch_id, execution=execution)


class _Abandoned(Exception):
    """Raised to abort a speculative execution whose result will not be needed."""


class _Monitor:
    """Aborts the speculative execution of a block if it is canceled, or exceeds a block's time or resource limits.

    Once the block has been proposed, the execution is left to finish.
    """

    def __init__(self, clock: Clock, outcome: PreviewOutcome):
        # The limit is in CPU time, because a validator that is short of CPU can least afford to execute a block twice.
        self._deadline = Deadline(clock, FINISH_MS, min_cpu_ms=FINISH_MS)
        self._outcome = outcome
        self._sandbox: TimedSandbox | None = None

    def start(self, sandbox: Sandbox | None) -> Sandbox | None:
        if sandbox is not None:
            self._sandbox = TimedSandbox(sandbox)
            self._sandbox.deadline = self._deadline
        return self._sandbox

    def progress(self, done: int, *, exhausted: bool) -> None:
        if self._outcome.is_proposed:
            # The validation waits for this result, and would have to repeat the work without any time limit.
            if self._sandbox is not None:
                self._sandbox.deadline = None
            return
        if exhausted or self._outcome.is_cancelled:
            raise _Abandoned(done)
        self._deadline.check()
