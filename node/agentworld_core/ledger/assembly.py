"""Block assembly: choose the actions that the next block can hold.

The proposer executes its candidate actions as a trial. If the trial raises, passes a deadline, or exceeds the fuel or
size of a block, the proposer repeats it with fewer actions. The block that it returns has always been executed from
start to end, exactly as the other validators will execute it.

| the trial fails at | the proposer |
|---|---|
| a later action | cuts the batch before that action, which may come first in the next block |
| the first action, after a beat | proposes the beat alone, because the beat may be the cause |
| the first action | proposes an empty block and reports the action, so that the other validators try it |
| the beat | postpones the beat: the block gets a time just before the beat is due |

An unexpected exception never becomes a refusal in the block. A MemoryError or RecursionError may occur on one machine
only, and recording it would fork the world.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate

from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.block import Execution, HeaderInput, make_block
from agentworld_core.ledger.chain import ChainState, governance_of
from agentworld_core.ledger.deadline import (
    DEADLINE_MS,
    FINISH_MS,
    MIN_CPU_MS,
    TARGET_MS,
    TIMEOUT_MS,
    Clock,
    Deadline,
    DeadlineExceeded,
    TimedSandbox,
)
from agentworld_core.messages import ActionBatch, ActionEnvelope, Directory, WorldBlock
from agentworld_core.signing import Signer, key_id_of
from agentworld_core.world.actions import AGENT_REGISTER
from agentworld_core.world.modules.governance import GOVERNANCE_KINDS
from agentworld_core.world.modules.module_table import last_beat, open_table
from agentworld_core.world.modules.sandbox import Sandbox

PROPOSAL_BYTES = 960 * 1024
"""The size limit of a proposal, which must fit in one gossip message together with its envelope."""
_PROPOSAL_OVERHEAD_BYTES = 8 * 1024
"""The usual size of a proposal without its actions. The exact size is checked after the trial."""

# Values of ``_Trial.done`` before the first action: the kernel has not started, or it is executing the beat.
_NOT_STARTED, _BEFORE_ACTIONS = -2, -1


@dataclass(frozen=True, kw_only=True)
class Failure:
    """An action that the proposer could not execute while building a block.

    If ``action`` is None, the failure was in the *beat*, the world's periodic timer event. ``module_id`` names the
    module that was called last, and is empty if none was called.
    """

    action: ActionEnvelope | None
    module_id: str
    error: Exception

    @property
    def timed_out(self) -> bool:
        """Whether the cause was the time limit and not an exception."""
        return isinstance(self.error, DeadlineExceeded)


@dataclass(frozen=True, kw_only=True)
class Assembly:
    """A block that the proposer has built and signed, with its batch and execution result.

    It also holds the failures and timings of the build, from which the proposer chooses the size of its next block.
    """

    block: WorldBlock
    batch: ActionBatch
    execution: Execution
    failures: tuple[Failure, ...]
    #: the batch was cut because it exceeded the fuel, calls or bytes of a block
    overflowed: bool
    #: the beat left no fuel or time for the actions
    beat_only: bool
    #: the time from the first action to the finished block, in the last trial
    actions_ms: int


def time_before_beat(chain: ChainState, time_ms: int) -> int:
    """Return the latest block time up to ``time_ms`` that does not trigger the next beat (periodic timer event).

    Return ``time_ms`` if the beat cannot be postponed. Block times never decrease, so this happens when the world's
    time is already past the beat, as for the first beat after a module has subscribed to beats.
    """
    beat = last_beat(chain.tree)
    if beat is None or beat.due_ms <= chain.time_ms:
        return time_ms
    return min(time_ms, beat.due_ms - 1)


def assemble_block(
    chain: ChainState,
    actions: Sequence[ActionEnvelope],
    header: HeaderInput,
    signer: Signer,
    *,
    directory: Directory | None = None,
    clock: Clock | None = None,
) -> Assembly:
    """Build and sign the next block with the longest prefix of ``actions`` that fits its size, fuel and time limits.

    Without a ``clock`` there are no time limits. Raises the error of ``make_block`` if no choice of actions or block
    time avoids it, for example if the block cannot carry the new membership ``directory``.
    """
    failures: list[Failure] = []
    overflowed = beat_only = False
    is_timed = True
    actions = actions[: count_fitting(actions, PROPOSAL_BYTES)]
    while True:
        trial = _Trial(chain, actions, header, clock, is_timed=is_timed)
        try:
            block, batch, execution = make_block(chain, actions, header, signer, directory=directory, monitor=trial)
            if len(actions) > 1 and len(encode(block)) + len(encode(batch)) > PROPOSAL_BYTES:
                raise _Cut(len(actions) // 2, overflowed=True)
        except _Cut as cut:
            count = cut.count
            overflowed = overflowed or cut.overflowed
        except Exception as error:
            if trial.done == _NOT_STARTED:
                raise
            count = 0
            if trial.done == _BEFORE_ACTIONS or not actions:
                # No action is to blame, so retry without the beat.
                if not trial.can_postpone_beat:
                    raise
                failures.append(Failure(action=None, module_id=trial.last_module_id, error=error))
                header = replace(header, timestamp_ms=time_before_beat(chain, header.timestamp_ms))
                if isinstance(error, DeadlineExceeded):
                    # After a timeout the round has no time left, and the actions wait for the next block.
                    actions = ()
                beat_only = False
                is_timed = True
                continue
            if trial.done > 0 and len(actions) > 1:
                count = trial.count_before(error)
            elif not trial.has_beat:
                failures.append(Failure(action=actions[0], module_id=trial.last_module_id, error=error))
        else:
            return Assembly(
                block=block,
                batch=batch,
                execution=execution,
                failures=tuple(failures),
                overflowed=overflowed,
                beat_only=beat_only,
                actions_ms=trial.actions_ms(),
            )
        actions = actions[:count]
        beat_only = trial.has_beat and count == 0
        # The remaining actions have just been executed in time, so no timeout may interrupt the retry or blame an
        # action. The batch is still cut between two actions after the deadline, because the machine may have slowed
        # down since.
        is_timed = False


def count_fitting(actions: Sequence[ActionEnvelope], max_bytes: int) -> int:
    """Return how many leading actions fit in a proposal of ``max_bytes``, but at least 1.

    Checking this first avoids executing a batch that is too large to send.
    """
    sizes = list(accumulate(map(len, map(encode, actions))))
    return max(1, bisect_right(sizes, max_bytes - _PROPOSAL_OVERHEAD_BYTES))


class _Cut(Exception):
    """Raised to abort a trial execution, because the block can hold only its first ``count`` actions."""

    def __init__(self, count: int, *, overflowed: bool = False):
        self.count = count
        self.overflowed = overflowed


class _Trial:
    """Monitors a proposer's trial execution of a block, and aborts it at the time and fuel limits.

    The kernel, which executes the block, reports its progress to this object through the StepMonitor protocol. ``done``
    is the number of executed actions.
    """

    def __init__(
        self,
        chain: ChainState,
        actions: Sequence[ActionEnvelope],
        header: HeaderInput,
        clock: Clock | None,
        *,
        is_timed: bool,
    ):
        beat = last_beat(chain.tree)
        self.has_beat = beat is not None and header.timestamp_ms >= beat.due_ms
        self.can_postpone_beat = time_before_beat(chain, header.timestamp_ms) < header.timestamp_ms
        self.done = _NOT_STARTED
        self._chain = chain
        self._actions = actions
        self._clock = clock
        self._is_timed = is_timed  # whether the beat and single actions have timeouts
        self._sandbox: TimedSandbox | None = None
        self._started_ms = self._actions_started_ms = 0
        # The number of actions that were executed within ``TARGET_MS``. An overrunning batch is cut to this size.
        self._done_at_target = 1
        self._began_exhausted = False

    @property
    def last_module_id(self) -> str:
        """The id of the module that the current action or timer event called last, or "" if it called none."""
        table = open_table(self._chain.tree)
        if table is None or self._sandbox is None:
            return ""
        artifact = self._sandbox.last_artifact
        return next((module.module_id for module in table.modules if module.wasm_hash == artifact), "")

    def actions_ms(self) -> int:
        """Return the milliseconds since the first action of the trial started."""
        return self._now_ms() - self._actions_started_ms

    def count_before(self, error: Exception) -> int:
        """Return how many actions to retry with, after the trial has failed somewhere past its first action."""
        if isinstance(error, DeadlineExceeded):
            return self._done_at_target
        if self.done < len(self._actions):
            return self.done
        # The failure came after the last action, while the block was encoded or hashed. Any action may be the cause.
        return self.done // 2

    def start(self, sandbox: Sandbox | None) -> Sandbox | None:
        self.done = _BEFORE_ACTIONS
        self._started_ms = self._now_ms()
        self._sandbox = None if sandbox is None else TimedSandbox(sandbox)
        self._set_deadline(TIMEOUT_MS if self.can_postpone_beat else None, min_cpu_ms=MIN_CPU_MS)
        return self._sandbox

    def progress(self, done: int, *, exhausted: bool) -> None:
        self.done = done
        if done == 0:
            self._begin_actions(exhausted=exhausted)
            return
        # Once the modules have reached a limit of the step, they refuse correct actions that would succeed in the next
        # block. An action that reaches the limit in a block of its own would do so in any block, so it stays.
        if exhausted and not self._began_exhausted:
            if done > 1 or self.has_beat:
                raise _Cut(done - 1, overflowed=done > 1)
            if len(self._actions) > 1:
                raise _Cut(1, overflowed=True)
        if done == len(self._actions):
            return
        elapsed_ms = self.actions_ms()
        if elapsed_ms <= TARGET_MS:
            self._done_at_target = done
        elif elapsed_ms > DEADLINE_MS and elapsed_ms * len(self._actions) // done > FINISH_MS:
            raise _Cut(self._done_at_target)
        if done == 1:
            self._set_deadline(FINISH_MS - elapsed_ms)

    def _now_ms(self) -> int:
        return 0 if self._clock is None else self._clock.wall_ms()

    def _begin_actions(self, *, exhausted: bool) -> None:
        self._actions_started_ms = self._now_ms()
        if not self._actions:
            return
        is_late = self._is_timed and self._actions_started_ms - self._started_ms > DEADLINE_MS
        if self.has_beat and (exhausted or is_late):
            raise _Cut(0)
        # If the rules reach the limit before the first action of every block, waiting for a later block would not help.
        self._began_exhausted = exhausted
        # Governance actions have no time limit, because they must be able to replace faulty rules. Compiling an
        # uploaded module also takes seconds.
        self._set_deadline(None if self._is_governance(self._actions[0]) else TIMEOUT_MS, min_cpu_ms=MIN_CPU_MS)
        if self._sandbox is not None:
            self._sandbox.last_artifact = ""

    def _is_governance(self, action: ActionEnvelope) -> bool:
        if action.action_kind not in GOVERNANCE_KINDS and action.action_kind != AGENT_REGISTER:
            return False
        return key_id_of(action.public_key) in governance_of(self._chain.directory_at(self._chain.next_height)).key_ids

    def _set_deadline(self, limit_ms: int | None, *, min_cpu_ms: int = 0) -> None:
        if self._sandbox is None:
            return
        if self._clock is None or not self._is_timed or limit_ms is None:
            self._sandbox.deadline = None
        else:
            self._sandbox.deadline = Deadline(self._clock, limit_ms, min_cpu_ms=min_cpu_ms)
