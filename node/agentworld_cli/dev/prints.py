"""Show the output of ``print`` in the rules that ``dev`` has deployed.

A module discards that output, so each committed block runs again in CPython. This happens in a child process
(``print_worker``): a rule has no fuel limit there, and must not be able to block the supervisor of the world. The
process exists only while a deployed script uses ``print``.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import pickle
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.text import Text

from agentworld_cli.dev.event_lines import is_failure, print_message
from agentworld_cli.dev.log_throttle import LineThrottle
from agentworld_cli.dev.script_hints import uses_print
from agentworld_cli.formats import Output
from agentworld_client.access.credentials import find_replacement
from agentworld_core.dataclass import dataclass
from agentworld_core.world.modules.apply import STEP_BEAT
from agentworld_supervisor.module_files import ModuleFile

MAX_WAITING_BLOCKS = 64
MAX_SCRIPTS = 64
LINES_PER_INTERVAL = 100
"""The number of lines shown per throttle interval for each kind of action, and for the beat."""
REPLY_TIMEOUT_SECONDS = 120.0
CPU_SECONDS_PER_BLOCK = 15.0
_MAX_REPLY_BYTES = 16 * 1024 * 1024

Scripts = Mapping[str, tuple[Path, bytes, Mapping[str, bytes]]]
"""The path, the source and the local imports of scripts, by the hash of the module that each one builds."""


@dataclass
class _Deployed:
    """A version of a script. ``last_height`` is the block in which a later save has replaced it."""

    file: Path
    module: ModuleFile
    last_height: int | None = None


class PrintWorker:
    """The child process that runs blocks again. It starts with the first request."""

    def __init__(self, gateway: str):
        self._gateway = gateway
        self._process: asyncio.subprocess.Process | None = None

    async def request(self, height: int, scripts: Scripts) -> dict[str, Any] | None:
        """Return the ``calls`` of a block that print, and the reason for any ``skipped``. None means that it died."""
        if self._process is None:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", f"{__package__}.print_worker"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                limit=_MAX_REPLY_BYTES,
                start_new_session=True,  # Ctrl-C is for dev, which then stops this process
            )
        requests, replies = self._process.stdin, self._process.stdout
        assert requests
        assert replies
        is_owner = find_replacement(self._gateway) is not None
        try:
            async with asyncio.timeout(REPLY_TIMEOUT_SECONDS):
                requests.write(pickle.dumps((self._gateway, is_owner, height, scripts, CPU_SECONDS_PER_BLOCK)))
                await requests.drain()
                return dict(json.loads(await replies.readline()))
        except OSError, ValueError:
            await self.stop()
            return None

    async def stop(self) -> None:
        """End the process, if it runs."""
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


class RulePrints:
    """Queues the blocks in which a rule may have printed, and shows their output without delaying the events."""

    def __init__(self, worker: PrintWorker, output: Output):
        self._worker = worker
        self._output = output
        self._deployed: dict[str, _Deployed] = {}
        self._waiting = asyncio.Queue[tuple[int, Scripts]](MAX_WAITING_BLOCKS)
        self._throttle: LineThrottle[None] = LineThrottle()
        self._suspended: set[str] = set()

    def expect(self, file: Path, module: ModuleFile) -> None:
        """Remember a script before it is deployed, because its first calls can precede the end of the deployment."""
        # Only the version that this save replaces stays suspended, because it runs for a few more blocks.
        self._suspended &= {key for key, item in self._deployed.items() if item.file == file}
        self._suspended.discard(module.manifest["wasm_hash"])
        if any(map(uses_print, module.sources)):
            self._deployed[module.manifest["wasm_hash"]] = _Deployed(file, module)
        if len(self._deployed) > MAX_SCRIPTS:
            del self._deployed[next(iter(self._deployed))]

    def retire_others(self, file: Path, module: ModuleFile, *, height: int) -> None:
        """Note that the other versions of a file do not run after ``height``."""
        for wasm_hash, deployed in self._deployed.items():
            if deployed.file == file and wasm_hash != module.manifest["wasm_hash"] and deployed.last_height is None:
                deployed.last_height = height

    def add_block(self, block: Mapping[str, Any], *, quiet: bool) -> None:
        """Queue a block of the event stream. If too many are waiting, they are skipped in favor of this one."""
        if not self._deployed:
            return
        height, events = block["height"], block["events"]
        self._deployed = {
            key: item for key, item in self._deployed.items() if item.last_height is None or height <= item.last_height
        }
        has_calls = block["actions"] or any(event["kind"] == STEP_BEAT for event in events)
        is_wanted = any(map(is_failure, events)) if quiet else has_calls
        if self._deployed and not is_wanted:
            return
        if self._waiting.full():
            heights = [self._waiting.get_nowait()[0] for _ in range(self._waiting.qsize())]
            self._report_skipped(f"blocks {heights[0]} to {heights[-1]}", "the world is faster than their replay")
        scripts = {
            key: (item.file.absolute(), item.module.script.encode(), item.module.imports)
            for key, item in self._deployed.items()
        }
        self._waiting.put_nowait((height, scripts))

    async def show(self, *, everything: bool, quiet: bool) -> None:
        """Print the output of the queued blocks until cancelled. With ``quiet``, only that of failed calls."""
        try:
            while True:
                await self.show_next(everything=everything, quiet=quiet)
        finally:
            await self._worker.stop()

    async def show_next(self, *, everything: bool, quiet: bool) -> None:
        """Wait for a block, and print its output."""
        height, scripts = await self._waiting.get()
        scripts = {key: script for key, script in scripts.items() if key not in self._suspended}
        if not scripts:
            await self._worker.stop()
            return
        reply = await self._worker.request(height, scripts)
        if reply is None:
            # A rule for the beat would keep a core busy. A newer version of a file may already be the correction.
            oldest = {path: key for key, (path, _, _) in reversed(scripts.items())}
            self._suspended.update(oldest.values())
            self._report_skipped(f"block {height} and until the next save", "a rule did not finish in CPython")
            return
        for call in reply["calls"]:
            if call["failed"] or not quiet:
                self._print_call(height, call, everything=everything)
        if reply["skipped"] and self._passes_throttle(reply["skipped"], 1):
            self._report_skipped(f"block {height}", reply["skipped"])

    def _print_call(self, height: int, call: Mapping[str, Any], *, everything: bool) -> None:
        kind = call["kind"]
        label = f"{kind} by {call['actor']}" if call["actor"] else "beat"
        # A flood of successful calls must not hide the prints of a failure.
        key = f"{kind} {call['failed']}"
        for line in call["lines"]:
            if everything or self._passes_throttle(key, LINES_PER_INTERVAL):
                text = Text.assemble((f"{height}  ", "bold"), (f"{label} printed: ", "cyan"), line)
                print_message(self._output, {"height": height, "action_id": call["action_id"], "printed": line}, text)
            elif self._passes_throttle(f"notice {key}", 1):
                self._report_skipped(f"{kind} for some seconds", "there are too many; --all shows them")
        for note in call["notes"]:
            if self._passes_throttle(note, 1):
                print_message(self._output, {"notice": note}, Text(f"{height}  {note}", "dim"))

    def _passes_throttle(self, key: str, limit: int) -> bool:
        now = time.monotonic()
        self._throttle.due(now)
        return self._throttle.is_shown(key, None, now=now, limit=limit)

    def _report_skipped(self, subject: str, reason: str) -> None:
        notice = f"skipping prints of {subject}: {reason}"
        print_message(self._output, {"notice": notice}, Text(notice, "yellow"))
