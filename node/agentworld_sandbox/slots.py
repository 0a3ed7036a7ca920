"""Share the places in wasmtime's pool of instances between threads, and make calls in them through Rust."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from itertools import starmap
from queue import SimpleQueue

from agentworld_core import native
from agentworld_core.world.modules.sandbox import CallResult, ModuleCall, SpeculativeResult
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_sandbox.engine import CompiledModule


class Slot:
    """The right to have one instance. The Rust extension keeps that of the last call, to reset it for the next."""

    __slots__ = ("_native", "module")

    def __init__(self) -> None:
        self.module: CompiledModule | None = None
        self._native: native.Slot | None = None

    def call(self, compiled: CompiledModule, call: ModuleCall, ticks: int) -> CallResult | int:
        """Make a call in Rust. If Python must make it instead, return its time limit, and leave the slot empty."""
        if (slot := self._open(compiled)) is not None:
            reader = call.world if isinstance(call.world, StateReader) else None
            output, number, has_read = slot.call(call, ticks, None if reader is None else reader.overlay())
            if output is not None:
                if has_read and reader is not None:
                    reader.used = True
                return CallResult(output=output, fuel_used=number)
            ticks = number
        self._clear()
        return ticks

    def call_in_a_row(
        self,
        compiled: CompiledModule,
        call: ModuleCall,
        inputs: Sequence[tuple[bytes, bytes]],
        *,
        ticks: int,
        rows: bytes,
        state: bytes,
    ) -> Sequence[SpeculativeResult]:
        """Make the calls of ``SpeculativeSandbox.call_in_a_row``."""
        if (slot := self._open(compiled)) is None:
            return ()
        world = call.world.overlay() if isinstance(call.world, StateReader) else None
        results = native.call_in_a_row(slot, call, ticks=ticks, world=world, rows=rows, state=state, inputs=inputs)
        return [*starmap(SpeculativeResult, results)]

    def _open(self, compiled: CompiledModule) -> native.Slot | None:
        """Return the extension's slot for a module, or None if Rust cannot call it."""
        if native.library is None or compiled.engine.may_hide_memory_faults:  # the extension does not look for those
            return None
        if self.module is not compiled or self._native is None:
            self._clear()
            self._native, self.module = native.library.Slot(*compiled.addresses), compiled
        return self._native

    def _clear(self) -> None:
        if self._native is not None:
            self._native.clear()  # the traceback of an interrupted call may still refer to it
        self._native = self.module = None


class Slots:
    """A fixed number of slots, for which threads wait."""

    def __init__(self, count: int):
        self._free = [Slot() for _ in range(count)]  # the longest unused comes first
        self._lock = threading.Lock()
        self._permits: SimpleQueue[None] = SimpleQueue()  # threading.Semaphore is ten times slower
        for _ in range(count):
            self._permits.put(None)

    def take(self, compiled: CompiledModule) -> Slot:
        """Wait for a slot, and prefer one that has an instance of the module. The caller must give it back."""
        self._permits.get()
        with self._lock:
            chosen = self._free[0]
            for slot in self._free:
                if slot.module is compiled:
                    chosen = slot
            self._free.remove(chosen)
        return chosen

    def give_back(self, slot: Slot) -> None:
        with self._lock:
            self._free.append(slot)
        self._permits.put(None)
