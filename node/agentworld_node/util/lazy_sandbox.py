"""Create a node's WebAssembly sandbox on first use, because wasmtime takes 8 MiB and many worlds have no modules."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agentworld_core.world.modules.sandbox import CallResult, ModuleCall, SpeculativeResult
    from agentworld_sandbox import WasmSandbox


class LazySandbox:
    """A thread-safe proxy that creates a WasmSandbox on first use. ``cache_folder`` holds its compiled modules."""

    def __init__(self, cache_folder: Path):
        self._cache_folder = cache_folder
        self._lock = threading.Lock()
        self._instance: WasmSandbox | None = None

    def check(self, code: bytes, entries: tuple[str, ...]) -> None:
        self._sandbox().check(code, entries)

    def has(self, artifact: str) -> bool:
        return self._instance is not None and self._instance.has(artifact)

    def load(self, artifact: str, code: bytes) -> None:
        self._sandbox().load(artifact, code)

    def call(self, call: ModuleCall) -> CallResult:
        return self._sandbox().call(call)

    def call_in_a_row(
        self, call: ModuleCall, inputs: Sequence[tuple[bytes, bytes]], *, rows: bytes, state: bytes
    ) -> Sequence[SpeculativeResult]:
        return self._sandbox().call_in_a_row(call, inputs, rows=rows, state=state)

    def _sandbox(self) -> WasmSandbox:
        with self._lock:
            if self._instance is None:
                from agentworld_sandbox import WasmSandbox

                self._instance = WasmSandbox(self._cache_folder)
            return self._instance
