"""The example counter module that the test worlds have in their genesis, and its ConfigMap."""

from __future__ import annotations

from typing import Any

from tests.counter import EXAMPLE
from tests.e2e.kube import Namespace

COUNTER: dict[str, Any] = {
    "moduleId": "counter",
    "version": "1.0.0",
    "artifact": {"configMapKeyRef": {"name": "counter", "key": "counter.wasm"}},
}
"""The module's entry in ``spec.genesis.modules``."""


def create_counter_configmap(namespace: Namespace) -> None:
    """Create the module's ConfigMap with the documented command."""
    files = [f"--from-file={EXAMPLE / name}" for name in ("counter.wasm", "manifest.json")]
    namespace.kubectl("create", "configmap", "counter", *files)
