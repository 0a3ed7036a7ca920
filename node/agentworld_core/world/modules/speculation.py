"""Plan the runs in which a module is called, and keep their results until the kernel needs them.

Back-to-back calls are faster, because the module and the kernel do not evict each other from the CPU's caches. A run
therefore makes the call that is due together with those for the next actions, and records the input state, the reads
and the scans of each. When the kernel reaches an action, it uses the recorded result only if all three are unchanged.
Otherwise it repeats the call as a run of one. Speculation never affects the result of a block.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice

from agentworld_core.world.modules.output import Trigger
from agentworld_core.world.modules.sandbox import SpeculativeResult
from agentworld_core.world.modules.state_reader import StateReader

MAX_CALLS_AHEAD = 128
"""The maximum number of calls in one speculative run, which also limits the number of stored outputs."""
_SEARCHED_PER_CALL = 8
# A wasted call costs about as much as four used ones save.
_WASTE_PENALTY, _FIRST_CREDIT = 4, 8


class SpeculativeCalls:
    """The speculative results of one module for actions that the kernel has not reached yet.

    ``world`` reads the current state, and is None if modules cannot read it. The length of a speculative run adapts to
    how many results of the previous run were used.
    """

    def __init__(self, world: StateReader | None):
        self._world = world
        self._results: dict[str, tuple[Trigger, SpeculativeResult]] = {}
        self._size, self._used = 8, 0
        self._credit: defaultdict[tuple[str, ...], int] = defaultdict(lambda: _FIRST_CREDIT)
        """For each kind of action, the used results minus the penalties for wasted ones.

        A kind whose credit is negative gets no more speculative calls in this block.
        """

    def take(self, action: Trigger, state: bytes) -> SpeculativeResult | None:
        """Return the speculative result for an action and module state, or None if there is no valid one."""
        if (found := self._results.get(action.id)) is None:
            return None
        expected, result = found
        if result.state != state:  # the later calls have built on that state too
            self._results, self._size = {}, max(1, self._used)
            return None
        overlay = None if result.read is None or self._world is None else self._world.overlay()
        if expected is action and (result.read is None or (overlay is not None and result.read.matches(overlay))):
            self._used += 1
            self._credit[action.kinds] += 1
            return result
        self._credit[action.kinds] -= _WASTE_PENALTY
        return None

    def plan(self, action: Trigger, following: Iterable[Trigger]) -> list[Trigger]:
        """Return the actions of the next run: ``action``, for which ``take`` had no result, and some ``following``."""
        # Most results after an outdated one have not read the same rows, so they stay.
        if action.id in self._results or self._credit[action.kinds] < 0:
            return [action]
        # Without a limit, each action could search the rest of the block and find only excluded kinds.
        nearby = islice(following, _SEARCHED_PER_CALL * self._size)
        actions = [action, *islice((other for other in nearby if self._credit[other.kinds] >= 0), self._size - 1)]
        if len(actions) == 1:
            self._size = 2
        return actions

    def store(self, actions: Sequence[Trigger], results: Sequence[SpeculativeResult]) -> SpeculativeResult | None:
        """Keep the results of a run for ``take``, and return that of its first action, or None if that call failed.

        A run that ends later says nothing about the next action, because it may have reached its time limit.
        """
        self._results = {action.id: (action, result) for action, result in zip(actions[1:], results[1:], strict=False)}
        if not results:
            self._credit[actions[0].kinds] -= _WASTE_PENALTY
            self._size //= 2  # the calls of a run share their fuel
            return None
        self._size, self._used = min(2 * self._size, MAX_CALLS_AHEAD), 1
        return results[0]
