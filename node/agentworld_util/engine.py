"""Name the WebAssembly engine of this machine, without loading it."""

from __future__ import annotations

import functools
import platform
from importlib import metadata


@functools.cache
def engine_name() -> str:
    """Return the engine's version and the CPU architecture, such as ``wasmtime 51.0.0 on x86_64``."""
    try:
        engine = f"wasmtime {metadata.version('wasmtime')}"
    except metadata.PackageNotFoundError:
        engine = "no engine"
    return f"{engine} on {platform.machine()}"
