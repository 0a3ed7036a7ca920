"""Batched module calls: one call for the current trigger and for the triggers that are expected to follow.

A call is a pure function of its input, so it can be made ahead of time. The exact input behind each output of a batch
is known: the trigger, and the module state that it builds on. When the kernel reaches a trigger, it uses the stored
output only if a single call would get the same input, and discards it otherwise. A wrong prediction therefore costs
fuel, but never leads to a wrong output. The batch size adapts to how many outputs of the previous batch were used.

Everything here depends only on the state and on the actions of the block, so every node makes the same calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from agentworld_core.world.modules.manifest import REDUCER, ModuleManifest
from agentworld_core.world.modules.output import Trigger

BATCH_BYTES = 1024 * 1024
"""The size limit for the triggers in one batch call, and for the total output that the call is expected to return."""

_MARGIN = 2  # safety factor on the measured fuel and output size of a call
_HEADER_BYTES = 5  # the longest CBOR header of a byte string below 4 GiB


class Window:
    """The unused outputs of a module's last batch call at one stage of a step, and the size of its next batch.

    If all outputs of a batch were used, the batch size doubles. Otherwise it shrinks to the number of used outputs, so
    that at most about half of the work is wasted. A failed batch call disables batching for the rest of the step,
    because the trigger that caused the failure would probably be in the next batch too.
    """

    def __init__(self, module: ModuleManifest):
        self._module = module
        self._size = module.limits.max_batch
        self._failed = False
        self._fuel = self._output = 0
        self._triggers: Sequence[Trigger] = ()
        self._answers: Sequence[bytes] = ()
        self._asked = self._at = self._used = 0
        self._state: bytes | None = None

    def answer(self, trigger: Trigger, state: bytes) -> bytes | None:
        """Return the stored output for a trigger and module state, or None. A mismatch discards all stored outputs.

        The caller must then pass the resulting module state to ``advance``, or a reducer's next output is discarded.
        """
        if self._at == len(self._answers):
            return None
        at = self._find(trigger, state)
        if at is None:
            self._close()
            return None
        return self._take(at)

    def advance(self, state: bytes) -> None:
        """Record the module state that resulted from the last output, on which the next stored output builds."""
        self._state = state

    def plan(self, trigger: Trigger, ahead: Iterable[Trigger]) -> list[Trigger]:
        """Return the triggers for the next call: ``trigger``, followed by as many from ``upcoming`` as fit.

        A list of one trigger means a single call. The first call of a step is always single, because it measures the
        fuel and the output size of a call.
        """
        planned = [trigger]
        if self._failed or self._size < 2 or not self._fuel:
            return planned
        limits = self._module.limits
        room = min(BATCH_BYTES, limits.max_mem_bytes // 4)
        most = min(self._size, limits.max_gas // (_MARGIN * self._fuel), room // (_MARGIN * self._output))
        room -= len(trigger.encoded) + _HEADER_BYTES
        for follower in ahead:
            if len(planned) >= most:
                break
            room -= len(follower.encoded) + _HEADER_BYTES
            if room < 0:
                break
            planned.append(follower)
        return planned

    def called(self, *, fuel: int, output_bytes: int) -> None:
        """Record the fuel and the output size of a single call, and allow a batch of two if the size had dropped to
        one.
        """
        self._measured(1, fuel, output_bytes)
        if self._size == 1:
            self._size = min(2, self._module.limits.max_batch)

    def open(self, triggers: Sequence[Trigger], answers: Sequence[bytes], *, fuel: int, state: bytes) -> bytes:
        """Store the outputs of a batch call, and return the first one.

        There may be fewer outputs than triggers. The first output builds on ``state``. In a reducer, each later output
        builds on the state that the previous one left.
        """
        self._triggers, self._answers = triggers, answers
        self._asked, self._at, self._used, self._state = len(triggers), 0, 0, state
        self._measured(len(answers), fuel, sum(map(len, answers)))
        return self._take(0)

    def fail(self) -> None:
        """Disable batching for the rest of the step."""
        self._failed = True

    def _find(self, trigger: Trigger, state: bytes) -> int | None:
        """Return the index of the stored output for a trigger, or None.

        For a reducer only the next output is valid, because each output builds on the previous one.
        """
        if self._module.kind == REDUCER:
            fits = self._state == state and _same(self._triggers[self._at], trigger)
            return self._at if fits else None
        return next((at for at in range(self._at, len(self._answers)) if _same(self._triggers[at], trigger)), None)

    def _take(self, at: int) -> bytes:
        found = self._answers[at]
        self._at = at + 1
        self._used += 1
        self._state = None
        if self._at == len(self._answers):
            self._close()
        return found

    def _close(self) -> None:
        """Drop the stored outputs, and adapt the batch size to how many of them were used."""
        if self._used < self._asked:
            self._size = max(1, self._used)
        else:
            self._size = min(2 * self._size, self._module.limits.max_batch)
        self._triggers = self._answers = ()
        self._at = 0

    def _measured(self, calls: int, fuel: int, output_bytes: int) -> None:
        """Store the average fuel and output size of a call, rounded up."""
        self._fuel = max(1, -(-fuel // calls))
        self._output = max(1, -(-output_bytes // calls))


def _same(one: Trigger, other: Trigger) -> bool:
    """Return whether two triggers of the same stage give a module the same input."""
    return one.noun == other.noun and one.encoded == other.encoded
