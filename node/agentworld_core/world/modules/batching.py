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


class BatchWindow:
    """The batching state of one module at one stage (such as ``pre_action``) while a block is executed.

    A batch call handles several triggers (actions or events) at once. This class stores the outputs until the kernel
    reaches their triggers, and chooses the size of the next batch.

    If all outputs of a batch were used, the batch size doubles. Otherwise it shrinks to the number of used outputs, so
    that at most about half of the work is wasted. A failed batch call disables batching for the rest of the block,
    because the trigger that caused the failure would probably be in the next batch too.
    """

    def __init__(self, module: ModuleManifest):
        self._module = module
        self._size = module.limits.max_batch
        self._disabled = False
        self.fuel_per_call = self._bytes_per_output = 0
        self._triggers: Sequence[Trigger] = ()
        self._outputs: Sequence[bytes] = ()
        self._requested = self._next_index = self._used = 0
        self._state: bytes | None = None

    def take_output(self, trigger: Trigger, state: bytes) -> bytes | None:
        """Return the output that an earlier batch call computed for this action or event, or None if there is none.

        ``state`` is the module's current state. If the batch assumed another trigger or state, all its remaining
        outputs are discarded. After using an output, the caller must pass the resulting module state to ``advance``.
        Otherwise the next output of a stateful module is discarded.
        """
        if self._next_index == len(self._outputs):
            return None
        index = self._find(trigger, state)
        if index is None:
            self._close()
            return None
        return self._take(index)

    def advance(self, state: bytes) -> None:
        """Record the module's state after the last output was applied.

        A stateful module's next stored output is used only if the module still has this state then.
        """
        self._state = state

    def plan(self, trigger: Trigger, upcoming: Iterable[Trigger]) -> list[Trigger]:
        """Choose the actions or events for the next module call: ``trigger``, then as many of ``upcoming`` as fit.

        The batch is limited by the current batch size, and by the expected fuel and bytes. A list of one trigger means
        an unbatched call. The first call in a block is always unbatched, because it measures the fuel and the output
        size of a call.
        """
        planned = [trigger]
        if self._disabled or self._size < 2 or not self.fuel_per_call:
            return planned
        limits = self._module.limits
        bytes_left = min(BATCH_BYTES, limits.max_mem_bytes // 4)
        max_triggers = min(
            self._size,
            limits.max_gas // (_MARGIN * self.fuel_per_call),
            bytes_left // (_MARGIN * self._bytes_per_output),
        )
        bytes_left -= len(trigger.encoded) + _HEADER_BYTES
        for follower in upcoming:
            if len(planned) >= max_triggers:
                break
            bytes_left -= len(follower.encoded) + _HEADER_BYTES
            if bytes_left < 0:
                break
            planned.append(follower)
        return planned

    def record_single_call(self, *, fuel: int, output_bytes: int) -> None:
        """Record the fuel and the output size of a single call.

        If the batch size had dropped to one, the next call tries a batch of two again.
        """
        self._record_cost(1, fuel, output_bytes)
        if self._size == 1:
            self._size = min(2, self._module.limits.max_batch)

    def store_batch(self, triggers: Sequence[Trigger], outputs: Sequence[bytes], *, fuel: int, state: bytes) -> bytes:
        """Store the outputs of a batch call, and return the first one.

        There may be fewer outputs than triggers. The first output builds on ``state``. In a reducer, each later output
        builds on the state that the previous one left.
        """
        self._triggers, self._outputs = triggers, outputs
        self._requested, self._next_index, self._used, self._state = len(triggers), 0, 0, state
        self._record_cost(len(outputs), fuel, sum(map(len, outputs)))
        return self._take(0)

    def disable(self) -> None:
        """Disable batching for the rest of the step."""
        self._disabled = True

    def _find(self, trigger: Trigger, state: bytes) -> int | None:
        """Return the index of the stored output for a trigger, or None.

        For a reducer only the next output is valid, because each output builds on the previous one.
        """
        if self._module.kind == REDUCER:
            matches = self._state == state and _same_input(self._triggers[self._next_index], trigger)
            return self._next_index if matches else None
        return next(
            (
                index
                for index in range(self._next_index, len(self._outputs))
                if _same_input(self._triggers[index], trigger)
            ),
            None,
        )

    def _take(self, index: int) -> bytes:
        output = self._outputs[index]
        self._next_index = index + 1
        self._used += 1
        self._state = None
        if self._next_index == len(self._outputs):
            self._close()
        return output

    def _close(self) -> None:
        """Drop the stored outputs, and adapt the batch size to how many of them were used."""
        if self._used < self._requested:
            self._size = max(1, self._used)
        else:
            self._size = min(2 * self._size, self._module.limits.max_batch)
        self._triggers = self._outputs = ()
        self._next_index = 0

    def _record_cost(self, calls: int, fuel: int, output_bytes: int) -> None:
        """Store the average fuel and output size of a call, rounded up."""
        self.fuel_per_call = max(1, -(-fuel // calls))
        self._bytes_per_output = max(1, -(-output_bytes // calls))


def _same_input(trigger: Trigger, other: Trigger) -> bool:
    """Return whether two triggers of the same stage give a module the same input."""
    return trigger.noun == other.noun and trigger.encoded == other.encoded
