"""Hold on the time of a world of one machine: its supervisor writes it into a file, and all its nodes follow that."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from pathlib import Path

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Paused
from agentworld_node.config_files import WatchedFile, read_json
from agentworld_node.util.aio import rest

HOLD_FILE = "time.json"
"""It lies beside the ``peers_file``. Where there is none, as on Kubernetes, time cannot be held."""
LOOK_SECONDS = 0.05
WAIT_SECONDS = 5.0
"""After so long a client is told that the world is paused, well before it or a proxy would give the request up."""


@dataclass(frozen=True, kw_only=True)
class Hold:
    """How time goes, and the address at which that is changed. A ``recording`` has its blocks from elsewhere.

    A step lets actions in until ``open_ms`` of this machine's monotonic clock, and then the beats up to ``beat`` come.
    """

    paused: bool = False
    speed: int = 1
    open_ms: int = 0
    beat: int = 0
    control: str = ""
    recording: bool = False


class HeldTime:
    """The hold as a node follows it; without a file it never changes."""

    def __init__(self, path: Path | None = None):
        self.is_local = path is not None and path.exists()
        self.on_change: Callable[[], None] = lambda: None
        self._file = WatchedFile(str(path) if self.is_local else "", _read, initial=Hold())
        self._changed = asyncio.Event()
        self.look()

    @property
    def now(self) -> Hold:
        """What the file said at the last look."""
        return self._file.content

    def look(self) -> bool:
        """Reads the file if it has been written; True when it says something new."""
        before = self.now
        self._file.reload()
        if self.now == before:
            return False
        self.on_change()
        self._changed.set()
        self._changed.clear()
        return True

    async def run(self) -> None:
        """Follows the file, closely while the world is paused: otherwise each beat and each action has a look."""
        while self.is_local:
            await rest(LOOK_SECONDS if self.now.paused and self.now.control else 1.0)
            self.look()

    async def let_in(self) -> None:
        """Returns when actions may come in, for all in the order in which they came; Paused when that takes long."""
        self.look()
        step = self.now.open_ms
        if self._is_closed():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WAIT_SECONDS):
                    while self._is_closed() and self.now.open_ms == step:  # a busy node may see a step late
                        await self._changed.wait()
                return
            raise Paused("the world is paused", remedy="it goes on with: agentworld time run", retry_after_ms=10)

    def _is_closed(self) -> bool:
        return self.now.paused and monotonic_ms() >= self.now.open_ms


def _read(path: Path) -> Hold:
    return read_json(path, HOLD_FILE, lambda fields: Hold(**fields))


def encoded(hold: Hold) -> bytes:
    """Returns what the file holds."""
    return json.dumps(vars(hold)).encode()
