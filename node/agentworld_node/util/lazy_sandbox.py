"""Create a node's WebAssembly sandbox on first use, because wasmtime takes 8 MiB and many worlds have no modules."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agentworld_core.world.modules.sandbox import CallResult, ModuleCall, SpeculativeResult
    from agentworld_sandbox import WasmSandbox


class LazySandbox:
    """A thread-safe proxy that creates a WasmSandbox on first use, for the node with this data directory."""

    def __init__(self, data_dir: Path):
        self._data_dir = data_dir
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

                self._instance = WasmSandbox(_choose_cache_folder(self._data_dir))
            return self._instance


def _choose_cache_folder(data_dir: Path) -> Path:
    """Return the user's cache, so that the nodes and commands on a machine compile a module only once.

    A node falls back to its data directory without a writable user cache, and in a pod, whose home does not last.
    """
    from agentworld_sandbox.cache import user_cache_folder

    shared = None if "KUBERNETES_SERVICE_HOST" in os.environ else user_cache_folder()
    return shared if shared and os.access(shared, os.W_OK) else data_dir / "native-modules"
