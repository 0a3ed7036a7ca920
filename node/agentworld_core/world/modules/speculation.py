"""Speculative execution of module calls.

Back-to-back calls are faster, because the module and the kernel do not evict each other from the CPU's caches. We
therefore run calls ahead, and record the input state, the reads and the scans of each. When the kernel reaches an
action, it uses the recorded result only if all three are unchanged; otherwise it repeats the call. Speculation never
affects the result of a block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from agentworld_core.world.modules.output import Trigger
from agentworld_core.world.modules.sandbox import SpeculativeResult
from agentworld_core.world.modules.state_reader import StateReader

MAX_CALLS_AHEAD = 128
"""The maximum number of calls in one speculative run, which also limits the number of stored outputs."""
_SEARCHED_PER_CALL = 8


class SpeculativeCalls:
    """The speculative results of one module for actions that the kernel has not reached yet.

    ``world`` reads the current state, and is None if modules cannot read it. The length of a speculative run adapts to
    how many results of the previous run were used.
    """

    def __init__(self, world: StateReader | None):
        self._world = world
        # Results are stored in reverse order, so that pop() returns the next one.
        self._results: list[tuple[Trigger, SpeculativeResult]] = []
        self._size, self._used = 8, 0
        self._excluded_kinds: set[tuple[str, ...]] = set()
        """The action kinds that get no more speculative calls in this block.

        A kind is excluded after its call has failed, or after a key range that its call scanned has changed.
        """

    def take(self, action: Trigger, state: bytes) -> SpeculativeResult | None:
        """Return the speculative result for an action and module state, or None if there is no valid one.

        A mismatch discards all stored results, because each builds on the previous one.
        """
        if not self._results or action.kinds in self._excluded_kinds:
            return None
        expected, result = self._results.pop()
        if expected is action and result.state == state and self._check_reads(action, result):
            self._used += 1
            return result
        self._results.clear()
        self._size = max(1, self._used)
        return None

    def _check_reads(self, action: Trigger, result: SpeculativeResult) -> bool:
        """Return whether the reads and scans of a speculative call would return the same data now."""
        if result.read is None:
            return True
        root = None if self._world is None else self._world.native_root()
        if root is None:
            return False
        if not result.read.scans_match(root):
            # A range changes more often than a key, for example whenever an agent moves in it. Further calls of this
            # kind would probably be discarded too, together with all calls after them.
            self._excluded_kinds.add(action.kinds)
            return False
        return result.read.reads_match(root)

    def speculate(
        self,
        action: Trigger,
        following: Iterable[Trigger],
        call: Callable[[Sequence[Trigger]], Sequence[SpeculativeResult]],
    ) -> SpeculativeResult | None:
        """Call the module ahead of time for ``action`` and some ``following`` actions, and return the first result.

        The other results are stored for ``take``. ``call`` runs the module for a list of actions, and may return fewer
        results than actions. Returns None if ``action`` needs a regular call instead.
        """
        if action.kinds in self._excluded_kinds:
            return None
        # Without a limit, each action could search the rest of the block and find only excluded kinds.
        nearby = islice(following, _SEARCHED_PER_CALL * self._size)
        others = (other for other in nearby if other.kinds not in self._excluded_kinds)
        actions = [action, *islice(others, self._size - 1)]
        if len(actions) < 2:
            self._size = 2
            return None
        results = call(actions)
        if len(results) < len(actions):
            self._excluded_kinds.add(actions[len(results)].kinds)
        if not results:
            return None
        self._size, self._used = min(2 * self._size, MAX_CALLS_AHEAD), 1
        self._results = list(zip(actions[1:], results[1:], strict=False))
        self._results.reverse()
        return results[0]
