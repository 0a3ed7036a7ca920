"""The node's side of time control: pausing, single-stepping and speeding up a world that runs on one machine.

The supervisor writes the desired state to ``time.json``, and every node of the world polls that file. While the world
is paused, submitted actions wait and no beats (periodic timer events) occur.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from pathlib import Path

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Paused
from agentworld_node.config_files import WatchedFile, read_json
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms

TIME_FILE = "time.json"
"""The time control file, next to the peers file. If it does not exist, as on Kubernetes, time control is disabled."""
PAUSED_POLL_SECONDS = 0.05
PAUSED_TIMEOUT_SECONDS = 5.0
"""How long a submission waits in a paused world before it is refused. This is well below client and proxy timeouts."""


@dataclass(frozen=True, kw_only=True)
class TimeState:
    """The content of ``time.json``: whether the world is paused, and how fast it runs.

    ``speed`` multiplies the rate of beats, the periodic timer events of the modules. A paused world can advance by a
    single step. It then accepts actions until ``open_ms`` on this machine's monotonic clock, and runs the beats up to
    number ``beat``.

    ``control`` is the address of the supervisor endpoint that changes this state. ``recording`` is true if the node
    only plays back recorded blocks. ``started_ms`` is the Unix time at which the supervisor started.
    """

    paused: bool = False
    speed: int = 1
    open_ms: int = 0
    beat: int = 0
    control: str = ""
    recording: bool = False
    started_ms: int = 0


class TimeControl:
    """Tracks a node's time control file. Without the file, the world always runs at normal speed."""

    def __init__(self, path: Path | None = None):
        self.is_enabled = path is not None and path.exists()
        self.on_change: Callable[[], None] = lambda: None
        self._file = WatchedFile(str(path) if self.is_enabled else "", _read_time_state, initial=TimeState())
        self._changed = asyncio.Event()
        self.reload()

    @property
    def state(self) -> TimeState:
        """The state as of the last reload."""
        return self._file.content

    def reload(self) -> bool:
        """Reload the file, and return whether the state changed. A change calls ``on_change`` and wakes the waiters."""
        previous = self.state
        self._file.reload()
        if self.state == previous:
            return False
        self.on_change()
        self._changed.set()
        self._changed.clear()
        return True

    async def run(self) -> None:
        """Poll the file until canceled, or return immediately if time control is disabled.

        Polling is fast only while the world is paused. In a running world, every beat and every submission also reloads
        the file.
        """
        while self.is_enabled:
            await sleep_aligned(PAUSED_POLL_SECONDS if self.state.paused and self.state.control else 1.0)
            self.reload()

    def is_open(self) -> bool:
        """Reload the file, and return whether the world accepts actions now."""
        self.reload()
        return not self._is_closed()

    async def wait_until_open(self) -> None:
        """Wait until the world accepts actions, because it is running or a step has begun.

        Waiters resume in the order of their arrival. Raises Paused after PAUSED_TIMEOUT_SECONDS.
        """
        self.reload()
        previous_open_ms = self.state.open_ms
        if self._is_closed():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PAUSED_TIMEOUT_SECONDS):
                    # A busy node may notice a step only after its window has closed, so any new step ends the wait.
                    while self._is_closed() and self.state.open_ms == previous_open_ms:
                        await self._changed.wait()
                return
            raise paused_error(retry_after_ms=10)

    def _is_closed(self) -> bool:
        return self.state.paused and monotonic_ms() >= self.state.open_ms


def paused_error(*, retry_after_ms: int) -> Paused:
    """Build the error for an action that cannot wait any longer for the end of a pause."""
    return Paused("the world is paused", remedy="to resume it, run: agentworld time run", retry_after_ms=retry_after_ms)


def _read_time_state(path: Path) -> TimeState:
    return read_json(path, TIME_FILE, lambda fields: TimeState(**fields))


def encode_time_state(state: TimeState) -> bytes:
    """Serialize a state as the content of ``time.json``."""
    return json.dumps(vars(state)).encode()
