"""Start, measure and stop the processes of a benchmark."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class LoadRun:
    """The outcome of a load. ``cpu_seconds`` is the sum over all nodes, and there is one latency for each request.

    ``generator_cpu_seconds`` is the CPU time of the program that sent the load.
    """

    committed: int
    seconds: float
    cpu_seconds: float
    generator_cpu_seconds: float = 0.0
    latencies: Sequence[float] = ()

    @property
    def rate(self) -> float:
        return self.committed / self.seconds

    @property
    def cpu_per_action(self) -> float:
        return self.cpu_seconds / self.committed

    def latency(self, quantile: float) -> float:
        ordered = sorted(self.latencies)
        return ordered[min(len(ordered) - 1, int(quantile * len(ordered)))]


def build_environment(code: Sequence[Path] = ()) -> dict[str, str]:
    """Return the environment of a process that imports from the directories ``code`` instead of this checkout."""
    path = [*map(str, code), os.environ.get("PYTHONPATH", "")]
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, path))}


def start(command: Sequence[str | Path], log_file: Path, *, code: Sequence[Path] = ()) -> subprocess.Popen[bytes]:
    """Start a process with an empty cache of its own. A node then compiles its modules, as it does in a new pod."""
    environment = build_environment(code) | {"XDG_CACHE_HOME": str(log_file.absolute().with_suffix(".cache"))}
    with log_file.open("ab") as log:
        return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def stop_all(processes: Sequence[subprocess.Popen[bytes]], *, seconds: float = 10.0) -> None:
    """Terminate the processes, and kill any that are still running after the grace period."""
    for process in processes:
        process.terminate()
    deadline = time.monotonic() + seconds
    for process in processes:
        try:
            process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def free_ports(count: int, *, host: str = "127.0.0.1") -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((host, 0))).getsockname()[1] for _ in range(count)]


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the user and system time that these processes have used so far, in all their threads."""
    # This is the clock that clock_getcpuclockid returns on Linux. /proc/PID/stat counts only in steps of 10 ms.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def memory_mib(pid: int, field: str = "VmRSS") -> float:
    """Return a memory size from /proc/PID/status, by default the resident memory."""
    lines = Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith(field))
