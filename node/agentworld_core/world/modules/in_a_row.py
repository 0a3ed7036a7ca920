"""Calls of a module for the actions of a step, made in a row before the turn of each.

A processor that has just made a call has all at hand for the next one, which then takes a third less. A call is a
function of what it is given and of what it reads: at its turn an answer counts only if both are still the same, and
otherwise the call is made again. So what a step comes to does not depend on guesses, as it does not with batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from agentworld_core.world.modules.output import Trigger
from agentworld_core.world.modules.sandbox import EarlyAnswer

MOST = 128
"""How many calls are made in a row: so many outputs wait at most."""
_SEARCHED_PER_CALL = 8


class CallsInARow:
    """The answers of one module that wait for their turn.

    ``make`` makes the calls for some actions, as far as that is quick; ``read`` says what a key has now. How many are
    asked for follows what became of the last ones.
    """

    def __init__(
        self,
        make: Callable[[Sequence[Trigger], bytes], Sequence[EarlyAnswer]],
        read: Callable[[bytes], bytes | None],
    ):
        self._make, self._read = make, read
        self._waiting: list[tuple[Trigger, EarlyAnswer]] = []  # the next one last
        self._size, self._used = 8, 0
        self._alone: set[tuple[str, ...]] = set()
        """Kinds of actions that need calls of their own in this step, as those do whose rules look around."""

    def answer(self, action: Trigger, state: bytes, following: Iterable[Trigger]) -> EarlyAnswer | None:
        """Returns what the module answers to an action in this state; None where it needs a call of its own."""
        if action.kinds in self._alone:
            return None
        if self._waiting:
            expected, answer = self._waiting.pop()
            if expected is action and answer.state == state and self._reads_the_same(answer):
                self._used += 1
                return answer
            self._waiting.clear()
            self._size = max(1, self._used)
        return self._ask(action, state, following)

    def _reads_the_same(self, answer: EarlyAnswer) -> bool:
        read = self._read
        return all(read(key) == found for key, found in answer.read)

    def _ask(self, action: Trigger, state: bytes, following: Iterable[Trigger]) -> EarlyAnswer | None:
        # Without a limit, each action could search the rest of the block and find only kinds that are called alone.
        nearby = islice(following, _SEARCHED_PER_CALL * self._size)
        others = (other for other in nearby if other.kinds not in self._alone)
        actions = [action, *islice(others, self._size - 1)]
        if len(actions) < 2:
            self._size = 2
            return None
        answers = self._make(actions, state)
        if len(answers) < len(actions):
            self._alone.add(actions[len(answers)].kinds)
        if not answers:
            return None
        self._size, self._used = min(2 * self._size, MOST), 1
        self._waiting = [*zip(actions, answers, strict=False)][:0:-1]
        return answers[0]
