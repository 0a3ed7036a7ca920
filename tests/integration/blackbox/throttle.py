"""A CPU limit for node processes that needs no control groups."""

from __future__ import annotations

import ctypes
import signal
import threading
import time
from dataclasses import dataclass

from tests.integration.node.cluster_of_nodes import NodeProcess

POLL_SECONDS = 0.004
# As with a CPU limit on Kubernetes, an idle process can save up the quota of one period and no more.
PERIOD_SECONDS = 0.1


@dataclass
class Quota:
    """The CPU time that a process may still use. It is negative while the process pays back an overrun."""

    cores: float
    wall_seconds: float
    cpu_seconds: float
    balance: float = 0.0

    def allows_running(self, *, wall_seconds: float, cpu_seconds: float) -> bool:
        """Account for the time since the last call, and return whether the process may run now."""
        earned = self.cores * (wall_seconds - self.wall_seconds)
        used = cpu_seconds - self.cpu_seconds
        self.balance = min(self.balance + earned - used, self.cores * PERIOD_SECONDS)
        self.wall_seconds, self.cpu_seconds = wall_seconds, cpu_seconds
        return self.balance >= 0


class Throttle:
    """Holds a process to a number of cores with SIGSTOP and SIGCONT, from now until `stop`.

    The quota counts the CPU time that the process has really used, so other work on the machine does not change it.
    """

    def __init__(self, node: NodeProcess, cores: float):
        self._node = node
        self._cores = cores
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Remove the limit and let the process continue."""
        self._stopping.set()
        self._thread.join()
        self._node.signal(signal.SIGCONT)

    def _run(self) -> None:
        quota: Quota | None = None
        running = True
        while not self._stopping.wait(POLL_SECONDS):
            cpu_seconds = _cpu_seconds(self._node.pid)
            if cpu_seconds is None:
                return
            quota = quota or Quota(self._cores, time.monotonic(), cpu_seconds)
            allowed = quota.allows_running(wall_seconds=time.monotonic(), cpu_seconds=cpu_seconds)
            if allowed != running:
                self._node.signal(signal.SIGCONT if allowed else signal.SIGSTOP)
                running = allowed


_LIBC = ctypes.CDLL(None)


def _cpu_seconds(pid: int) -> float | None:
    """Return the CPU time of all threads of a process, or None if the process has exited."""
    clock = ctypes.c_int()
    if _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)) != 0:
        return None
    try:
        return time.clock_gettime(clock.value)
    except OSError:
        return None
