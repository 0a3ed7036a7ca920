"""A world whose modules take time, raise errors or use up the block's fuel on request, with a simulated clock."""

from __future__ import annotations

from typing import Any

import wasmtime

from agentworld_core.codec import encode_value
from agentworld_core.hashing import content_id
from agentworld_core.ledger.deadline import Clock
from agentworld_core.messages import GenesisModule
from agentworld_core.world.modules.execution import STEP_FUEL
from agentworld_core.world.modules.sandbox import CallResult, CallTimedOut, ModuleCall
from tests.unit.core.world.modules.governed import LIMITS, FakeSandbox, manifest

SUBSCRIPTIONS = {
    "clock": [{"event_kinds": ["step.beat"]}],
    "jobs": [{"action_kinds": ["job.*"], "stage": "post_action"}],
}
CODE = {
    name: bytes(
        wasmtime.wat2wasm(f"""(module (memory (export "memory") 1) (data (i32.const 0) "{name}")
          (func (export "alloc") (param i32) (result i32) (unreachable))
          (func (export "reduce") (param i32 i32) (result i64) (unreachable)))""")
    )
    for name in SUBSCRIPTIONS
}
"""Valid code, which a genesis requires. The sandbox runs Python functions in its place."""
MODULES = [
    GenesisModule(
        encode_value(
            manifest(
                name,
                content_id(CODE[name]),
                kind="reducer",
                exports=["reduce"],
                subscriptions=subscriptions,
                limits={**LIMITS, "max_call_rate": 4096},
            )
        ),
        CODE[name],
    )
    for name, subscriptions in SUBSCRIPTIONS.items()
]
ALL_FUEL = STEP_FUEL


class CostlySandbox(FakeSandbox):
    """Run the modules `jobs` and `clock`.

    The payload of a job, or the attribute ``beat``, gives the cost of a call: ``ms`` of CPU time, ``fuel``, and
    ``fail`` to raise an exception. Time passes only in calls, and ``slowdown`` times as fast on the wall clock.
    """

    def __init__(self) -> None:
        super().__init__()
        self.beat: dict[str, Any] = {}
        self.slowdown = 1
        self.wall_ms = self.cpu_ms = 0
        self.clock = Clock(wall_ms=lambda: self.wall_ms, cpu_ms=lambda: self.cpu_ms)
        self.add(CODE["jobs"], lambda given: self._spend(given["action"]["payload"]))
        self.add(CODE["clock"], lambda _given: self._spend(self.beat))
        self._timeout_ms: int | None = None

    def call(self, call: ModuleCall) -> CallResult:
        self._timeout_ms = call.timeout_ms
        return super().call(call)

    def _spend(self, cost: dict[str, Any]) -> dict[str, Any]:
        needed_ms = cost.get("ms", 0) * self.slowdown
        spent_ms = needed_ms if self._timeout_ms is None else min(needed_ms, self._timeout_ms + 1)
        self.wall_ms += spent_ms
        self.cpu_ms += spent_ms // self.slowdown
        if spent_ms < needed_ms:
            raise CallTimedOut("the call was interrupted by the watchdog")
        if cost.get("fail"):
            raise RecursionError("a bug in the kernel")
        self.fuel = cost.get("fuel", 10)
        return {}
