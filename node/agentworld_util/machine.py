"""The cores and the memory that this process may use. In a container, they are less than the machine has.

psutil does not know cgroups. ``loky.cpu_count`` reads only the topmost one, so it misses the CPU limit of a systemd
service or of any other group below the top.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

_ROOT = Path("/")
_NO_MEMORY_LIMIT = 2**62
"""Version 1 of cgroups reports a number above this if there is no limit."""


def usable_cores(root: Path = _ROOT) -> int:
    """Return the number of cores within the process's affinity and the CPU limits of its cgroups, rounded up."""
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for group in _cgroups(root, "cpu"):
        limit = _read(group / "cpu.max") or f"{_read(group / 'cpu.cfs_quota_us')} {_read(group / 'cpu.cfs_period_us')}"
        if match := re.fullmatch(r"([1-9]\d*) ([1-9]\d*)", limit):
            counts.append(math.ceil(int(match[1]) / int(match[2])))
    return min(counts)


def spare_memory_bytes(root: Path = _ROOT) -> int | None:
    """Return the memory that further processes can take, or None if it is unknown.

    Within a cgroup, the memory of all its processes counts. One of them may be the node of a pod.
    """
    amounts = []
    if available := _find_number(root / "proc/meminfo", "MemAvailable:"):
        amounts.append(available * 1024)
    elif hasattr(os, "sysconf"):  # macOS has no /proc, so assume that other programs use half of the memory
        amounts.append(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2)
    amounts += [max(0, limit - used) for used, limit in _limited_memory(root)]
    return min(amounts, default=None)


def memory_use(root: Path = _ROOT) -> tuple[int | None, int | None]:
    """Return the used bytes and the limit of this process's container. An unknown value is None.

    Without a limit, the used bytes are those of this process.
    """
    for used, limit in _limited_memory(root):
        return used or None, limit
    return _find_number(root / "proc/self/status", "RssAnon:") * 1024 or None, None


def peak_memory_bytes(root: Path = _ROOT) -> int:
    """Return the most resident memory that this process has had, or 0 if that is unknown."""
    return _find_number(root / "proc/self/status", "VmHWM:") * 1024


def _limited_memory(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the used bytes and the limit of each cgroup that limits this process's memory, the innermost first."""
    for group in _cgroups(root, "memory"):
        limit = _read(group / "memory.max") or _read(group / "memory.limit_in_bytes")
        if limit.isdecimal() and int(limit) < _NO_MEMORY_LIMIT:
            # The total usage would include cached files, which the kernel evicts when it needs the memory.
            yield _find_number(group / "memory.stat", "anon|total_rss"), int(limit)


def _cgroups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and of its ancestors, for versions 1 and 2.

    A container may see only its own cgroup, at the top of the mount, and then the longer paths do not exist.
    """
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            mount, path = root / "sys/fs/cgroup" / (controller if controllers else ""), PurePosixPath(name.lstrip("/"))
            yield from (mount / ancestor for ancestor in (path, *path.parents))


def _find_number(file: Path, names: str) -> int:
    match = re.search(rf"^(?:{names})[ \t]+(\d+)", _read(file), re.MULTILINE)
    return int(match[1]) if match else 0


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""  # each system has only some of these files
