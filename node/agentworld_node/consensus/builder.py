"""Build a proposer's blocks, and adapt each block to the outcome of the previous ones.

Block assembly itself is in ``agentworld_core.ledger.assembly``. This module keeps the state between blocks: the
adaptive limits on the size of a block, the actions that were set aside because executing them crashed or timed out,
and whether the proposer has been so slow that it should step down.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Sequence

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.consensus.links import PreviewGate, TransferSizer
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.assembly import PROPOSAL_BYTES, Assembly, assemble_block, count_fitting, time_before_beat
from agentworld_core.ledger.block import HeaderInput, reissue_block
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.deadline import DEADLINE_MS, Clock
from agentworld_core.ledger.omissions import MAX_OMISSIONS, SET_ASIDE_MS, Omission, describe_omission, omission_of
from agentworld_core.ledger.pacing import BlockSizer, SlowLeaderDetector
from agentworld_core.messages import ActionEnvelope, Directory, Round
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.loading import warm_up
from agentworld_node.consensus.priority import PROCESS_CLOCK

log = logging.getLogger(__name__)

MAX_SET_ASIDE = 4096
CLOCK = Clock(wall_ms=monotonic_ms, cpu_ms=lambda: time.thread_time_ns() // 1_000_000)


@dataclass(frozen=True, kw_only=True)
class BlockPlan:
    """The inputs of the next block, chosen before it is executed. ``directory`` is a membership change to include."""

    header: HeaderInput
    actions: Sequence[ActionEnvelope]
    directory: Directory | None
    #: the number of actions that were ready, including any that do not fit into this block
    waiting: int
    #: the actions that were left out because they failed in an earlier block and are still set aside
    skipped: Sequence[Omission]


@dataclass(frozen=True, kw_only=True)
class BuiltBlock:
    """An assembled block, and what the proposer must do besides proposing it.

    ``omissions`` lists the actions and the timer event (beat) that were left out because executing them crashed or
    timed out.
    """

    assembly: Assembly
    omissions: tuple[Omission, ...]
    #: the proposer has been too slow for a while, and should release the sequencer lease
    should_step_down: bool = False


class BlockBuilder:
    """Builds the blocks of one proposer. ``build`` may run in a worker thread, but calls must not overlap."""

    def __init__(self) -> None:
        self._sizer = BlockSizer()
        self.transfers = TransferSizer(max_bytes=PROPOSAL_BYTES)
        self.preview_gate = PreviewGate()
        self._last_build_ms = 0
        self._detector = SlowLeaderDetector()
        self._set_aside: BoundedDict[str, tuple[int, Omission]] = BoundedDict(max_size=MAX_SET_ASIDE)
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
        waiting, skipped = self._skip_set_aside(waiting, now_ms)
        actions = waiting[: self._sizer.limit]
        return BlockPlan(
            header=header,
            actions=actions[: count_fitting(actions, self.transfers.limit(now_ms))],
            directory=directory,
            waiting=len(waiting),
            skipped=skipped,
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
        omissions = (*self._record_failures(assembly, now_ms), *plan.skipped)[:MAX_OMISSIONS]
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

    def _skip_set_aside(
        self, actions: Sequence[ActionEnvelope], now_ms: int
    ) -> tuple[Sequence[ActionEnvelope], list[Omission]]:
        """Filter out the actions that recently crashed or timed out in an earlier block (were *set aside*).

        Return the remaining actions, and an omission record for each action that was filtered out. Such an action is
        back in the mempool if its sender has submitted it again, or if its gateway has missed the notice of the
        failure. The failure is then reported again, without another execution.
        """
        if not self._set_aside:
            return actions, []
        set_aside = self._set_aside
        expired = [action_id for action_id, (until_ms, _) in set_aside.items() if until_ms <= now_ms]
        for action_id in expired:
            del set_aside[action_id]
        skipped = [set_aside[action.action_id][1] for action in actions if action.action_id in set_aside]
        return [action for action in actions if action.action_id not in set_aside], skipped

    def _record_failures(self, assembly: Assembly, now_ms: int) -> list[Omission]:
        """Log each action or timer event that crashed or timed out during block assembly, and return their records.

        The failed actions are also excluded from new blocks for ``SET_ASIDE_MS``.
        """
        omissions = []
        for failure in assembly.failures:
            omission = omission_of(failure)
            omissions.append(omission)
            description = describe_omission(omission, assembly.block.proposer_id)
            traceback = None if failure.timed_out else failure.error
            if (action := failure.action) is None:
                log.error("%s", description, exc_info=traceback)
                continue
            names = action.action_kind, action.action_id, action.actor_id
            log.error("%s (%s %s of agent %s)", description, *names, exc_info=traceback)
            self._set_aside[action.action_id] = now_ms + SET_ASIDE_MS, omission
        return omissions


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
