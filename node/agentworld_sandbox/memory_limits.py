"""Tell a module's own memory limit from a machine that has run out of memory.

In both cases ``memory.grow`` answers -1, and the module carries on. Only the first may become a result.
"""

from __future__ import annotations

import functools
import sys
from pathlib import Path

from agentworld_core.world.modules.sandbox import PAGE_BYTES, SandboxFault

_OVERCOMMIT = Path("/proc/sys/vm/overcommit_memory")
_NEVER_OVERCOMMIT = "2"


def is_memory_rationed() -> bool:
    """Return whether the system may refuse to extend a memory. Otherwise it grants pages until it kills the process."""
    if sys.platform == "win32":
        return True
    import resource

    return resource.getrlimit(resource.RLIMIT_DATA)[0] != resource.RLIM_INFINITY or _is_overcommit_off()


@functools.cache
def _is_overcommit_off() -> bool:
    try:
        return _OVERCOMMIT.read_text(encoding="ascii").strip() == _NEVER_OVERCOMMIT
    except OSError:
        return sys.platform == "linux"  # the setting is hidden, and other systems do not have it


def create_memory_fault(pages: int) -> SandboxFault:
    """Return the error for a memory that could not grow to a size that its call allows."""
    return SandboxFault(
        f"this machine cannot give a module the {pages * PAGE_BYTES} bytes of memory that it may use",
        remedy="free some memory, or raise the limit of this process (ulimit -d)",
    )
