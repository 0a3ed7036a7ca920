"""Speculative execution of a block from its preview, while the proposer is still executing it.

A preview lists the ids of the actions that the proposer is about to execute. This node looks them up among its pending
actions and executes them in a worker thread. If the proposal then has the same actions and timestamp, its validation
reuses the result. See ``agentworld_core.ledger.preview``.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import EarlyExecution
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.preview import BlockPreview, PreviewOutcome, execute_early, preview_of
from agentworld_core.messages import ActionEnvelope, ProposalBody, Round
from agentworld_node.action_verifier import ActionVerifier
from agentworld_node.consensus.builder import CLOCK
from agentworld_node.consensus.priority import ExecutionPriority
from agentworld_node.metrics import Metrics
from agentworld_node.util.aio import Spawner

log = logging.getLogger(__name__)

MISSING_ACTION_RETRIES = 5
MISSING_ACTION_SECONDS = 0.01
"""The delay between lookups of a previewed action whose gossip has not arrived yet.

The preview is ignored after ``MISSING_ACTION_RETRIES`` retries in total.
"""


@dataclass(eq=False)
class _Attempt:
    """A block preview and the state of its speculative execution."""

    preview: BlockPreview
    outcome: PreviewOutcome = dataclasses.field(default_factory=PreviewOutcome)
    finished: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    is_executing: bool = False
    result: EarlyExecution | None = None


@dataclass(kw_only=True, eq=False)
class PreviewRunner:
    """Speculatively executes at most one block preview per round, and supplies the result to proposal validation."""

    find_action: Callable[[str], ActionEnvelope | None]
    verifier: ActionVerifier
    priority: ExecutionPriority
    metrics: Metrics
    _attempt: _Attempt | None = None
    _last_round: tuple[int, Round] | None = None

    def start(self, chain: ChainState, round_: Round, preview: BlockPreview, spawner: Spawner) -> None:
        """Start to execute the proposer's block preview in the background, replacing any earlier one.

        Do nothing if this round or a later one has already had a preview or a proposal.
        """
        if self._last_round is not None and (preview.height, round_) <= self._last_round:
            return
        self.discard()
        self._last_round = preview.height, round_
        self._attempt = _Attempt(preview)
        spawner.spawn(self._run(chain, self._attempt), name="execute-preview")

    def discard(self) -> None:
        """Cancel the execution of the current block preview, if any. Its thread stops after the current action."""
        if self._attempt is not None:
            self._attempt.outcome.is_cancelled = True
            self._attempt = None
            self.metrics.count("agentworld_block_previews_total", outcome="discarded")

    async def result_for(self, body: ProposalBody) -> EarlyExecution | None:
        """Wait for the speculative execution of a proposed block, and return its result.

        Return None if no matching preview has started to execute, or if its execution failed. The current preview is
        consumed either way.
        """
        block, attempt = body.block, self._attempt
        proposed_in = block.height, Round(body.proposal.term, body.proposal.attempt)
        self._last_round = max(proposed_in, self._last_round or proposed_in)
        if attempt is None:
            return None
        is_same_block = attempt.preview == preview_of(block.height, block.timestamp_ms, body.batch.actions)
        if not (attempt.is_executing and is_same_block):
            self.discard()
            return None
        self._attempt = None
        attempt.outcome.is_proposed = True
        await attempt.finished.wait()
        self.metrics.count("agentworld_block_previews_total", outcome="discarded" if attempt.result is None else "used")
        return attempt.result

    async def _run(self, chain: ChainState, attempt: _Attempt) -> None:
        try:
            actions = await self._find_actions(attempt)
            if actions is None:
                return
            attempt.is_executing = True
            with self.priority.executing():
                attempt.result = await asyncio.to_thread(
                    execute_early,
                    chain,
                    attempt.preview,
                    actions,
                    verified=self.verifier.is_verified,
                    clock=CLOCK,
                    outcome=attempt.outcome,
                )
            if attempt.result is not None:
                self.verifier.mark_verified(actions)
        except Exception as error:
            is_unexpected = not isinstance(error, AgentWorldError)
            log.info("the preview of block %d failed: %r", attempt.preview.height, error, exc_info=is_unexpected)
        finally:
            attempt.finished.set()

    async def _find_actions(self, attempt: _Attempt) -> list[ActionEnvelope] | None:
        """Look up the actions that a preview lists. Return None if one does not arrive in time, or on cancellation."""
        actions: list[ActionEnvelope] = []
        retries = MISSING_ACTION_RETRIES
        for action_id in attempt.preview.action_ids:
            while (action := self.find_action(action_id)) is None:
                if not retries:
                    return None
                retries -= 1
                await asyncio.sleep(MISSING_ACTION_SECONDS)
            actions.append(action)
        return None if attempt.outcome.is_cancelled else actions
