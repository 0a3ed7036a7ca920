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
from agentworld_core.world.modules.sandbox import EarlyAnswer
from agentworld_core.world.modules.state_reader import Reader

MOST = 128
"""The maximum number of calls in one speculative run, which also limits the number of stored outputs."""
_SEARCHED_PER_CALL = 8


class CallsInARow:
    """The speculative results of one module for actions that the kernel has not reached yet.

    ``world`` reads the current state, and is None if modules cannot read it. The length of a speculative run adapts to
    how many results of the previous run were used.
    """

    def __init__(self, world: Reader | None):
        self._world = world
        self._waiting: list[tuple[Trigger, EarlyAnswer]] = []  # in reverse order, so that pop() returns the next one
        self._size, self._used = 8, 0
        self._alone: set[tuple[str, ...]] = set()
        """Action kinds that are not speculated on in this step, because a call failed or a scan was outdated."""

    def take(self, action: Trigger, state: bytes) -> EarlyAnswer | None:
        """Return the speculative result for an action and module state, or None if there is no valid one.

        A mismatch discards all stored results, because each builds on the previous one.
        """
        if not self._waiting or action.kinds in self._alone:
            return None
        expected, answer = self._waiting.pop()
        if expected is action and answer.state == state and self._check_reads(action, answer):
            self._used += 1
            return answer
        self._waiting.clear()
        self._size = max(1, self._used)
        return None

    def _check_reads(self, action: Trigger, answer: EarlyAnswer) -> bool:
        """Return whether the reads and scans of a speculative call would return the same data now."""
        if answer.read is None:
            return True
        root = None if self._world is None else self._world.native_root()
        if root is None:
            return False
        if not answer.read.scans_match(root):
            # A range changes more often than a key, for example whenever an agent moves in it. Further calls of this
            # kind would probably be discarded too, together with all calls after them.
            self._alone.add(action.kinds)
            return False
        return answer.read.reads_match(root)

    def speculate(
        self, action: Trigger, following: Iterable[Trigger], call: Callable[[Sequence[Trigger]], Sequence[EarlyAnswer]]
    ) -> EarlyAnswer | None:
        """Call the module for an action and for some that follow, and return the first result.

        Returns None if the action needs a call of its own. ``call`` may stop before the last action.
        """
        if action.kinds in self._alone:
            return None
        # Without a limit, each action could search the rest of the block and find only excluded kinds.
        nearby = islice(following, _SEARCHED_PER_CALL * self._size)
        others = (other for other in nearby if other.kinds not in self._alone)
        actions = [action, *islice(others, self._size - 1)]
        if len(actions) < 2:
            self._size = 2
            return None
        answers = call(actions)
        if len(answers) < len(actions):
            self._alone.add(actions[len(answers)].kinds)
        if not answers:
            return None
        self._size, self._used = min(2 * self._size, MOST), 1
        self._waiting = list(zip(actions[1:], answers[1:], strict=False))
        self._waiting.reverse()
        return answers[0]
