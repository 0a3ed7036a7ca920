"""Read an external world, for the commands and for programs that fork it or run its actions again."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, asynccontextmanager, closing
from pathlib import Path
from typing import Any

from agentworld.file_tracking import find_trackers, untracked
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.history import chain_at
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.audit.latest import wait_for_blocks
from agentworld_client.errors import GatewayError, VerificationFailed, is_address
from agentworld_client.gateway_source import GatewaySource
from agentworld_client.source import WorldSource
from agentworld_core.codec import decode
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, NotFound
from agentworld_core.ids import check_hash
from agentworld_core.ledger.fork_state import FirstState, export_fork_state
from agentworld_core.messages import GENESIS_LIMIT
from agentworld_util.child_process import agentworld_command
from agentworld_util.extras import how_to_install
from agentworld_util.os_errors import system_refused


def read_state(
    place: str,
    *,
    height: int | None,
    genesis_hash: str | None,
    bucket: bool,
    region: str,
    token: str | None = None,
    ca_file: Path | str | None = None,
) -> FirstState:
    """Return the verified state after ``height``, or after the newest block if it is None.

    ``place`` is a node's address, an archive, a data directory or a bucket URL. The other arguments are as for
    ``World.from_source``.
    """
    if height is not None and (type(height) is not int or height < 0):
        raise InvalidField("must be a whole number, 0 or more", field="height", value=height)
    if genesis_hash is not None:
        check_hash(genesis_hash, field="genesis_hash")
    if bucket or place.startswith("s3://"):
        return _read_bucket({"bucket": place, "region": region, "height": height, "genesis-hash": genesis_hash})

    async def read() -> FirstState:
        async with open_source(place, token=token, ca_file=ca_file) as source:
            genesis = await check_trusted(source, genesis_hash)
            await wait_for_blocks(source, height)
            return export_fork_state(await chain_at(source, genesis, height))

    try:
        return run_to_completion(read())
    except AgentWorldError as error:
        lacks_packages = isinstance(error.__cause__, ImportError)
        if lacks_packages or isinstance(error, VerificationFailed) or not os.path.isdir(place):
            raise
        raise GatewayError(error.as_dict(), status=0) from error  # programs catch this class for a data directory


def run_to_completion[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine from synchronous code, and return its result."""
    result: T = _call_outside_loop(asyncio.run, coroutine)
    return result


def run_in_steps[T](items: AsyncGenerator[T], take: Callable[[T], object]) -> None:
    """Pass each item to ``take``, from synchronous code. In a notebook, an interrupt then waits for only one."""

    async def step() -> bool:
        async for item in items:
            take(item)
            return True
        return False

    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    try:
        while _call_outside_loop(runner.run, step()):
            pass
    finally:
        _call_outside_loop(runner.run, items.aclose())
        _call_outside_loop(runner.close)


def _call_outside_loop[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function that runs an event loop. It needs its own thread if a loop is running, as in a notebook."""
    if not _has_event_loop():
        return function(*arguments)
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


def _has_event_loop() -> bool:
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False


@asynccontextmanager
async def open_source(
    place: str, *, token: str | None = None, ca_file: Path | str | None = None
) -> AsyncIterator[WorldSource]:
    """Open a node's address, an archive or a data directory. Raises NotFound if ``place`` is none of these."""
    if _is_remote(place):
        async with GatewaySource(place, token=token, ca_file=ca_file) as client:
            yield client
    else:
        with _open_path(place) as source:
            yield source


def _is_remote(place: str) -> bool:
    return place.lower().startswith(("http://", "https://")) or (not Path(place).exists() and is_address(place))


def _open_path(place: str) -> AbstractContextManager[WorldSource]:
    if Path(place).is_file():
        return ArchiveSource(Path(place))
    if not os.path.isdir(place):
        remedy = "pass a node's address, a data directory or an archive"
        raise NotFound("no such file or directory", field="source", value=place, remedy=remedy)
    try:
        from agentworld_node.ledger.offline import DataDirSource
    except ImportError as error:
        message = f"reading a data directory needs the packages of a node: {error}"
        remedy = f"install them{how_to_install('node')}"
        raise NotAvailable(message, field="source", value=place, remedy=remedy) from error
    # The input of a sweep is the whole directory, because another node in it may be the furthest ahead next time. If
    # the sweep saw our connection to the database, it would stop at the next block of a running world.
    trackers = find_trackers()
    try:
        with untracked():
            for tracker in trackers:
                tracker.note("database", place)
            return closing(DataDirSource(Path(place)))
    except OSError as error:
        raise system_refused(error) from error


def _read_bucket(options: dict[str, object]) -> FirstState:
    """Read the state from a bucket by running ``agentworld fork`` in a subprocess.

    In this process, a thread of obstore could abort the program at its exit.
    """
    with tempfile.TemporaryDirectory() as temp_dir:
        flags = {**options, "as": "read-into-a-program", "data": Path(temp_dir, "world"), "output": "json"}
        arguments = [f"--{name}={value}" for name, value in flags.items() if value is not None]
        command = agentworld_command("fork", *arguments)
        process = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)  # noqa: S603
        check_child(process, "fork")
        (file,) = Path(temp_dir).glob("world/origin/*.state")
        return decode(FirstState, file.read_bytes(), limit=GENESIS_LIMIT)


def check_child(process: subprocess.CompletedProcess[str], command: str) -> None:
    """Pass on the warnings of a finished command with JSON output, or raise its error as the matching exception."""
    if not process.returncode:
        sys.stderr.write(process.stderr)
        return
    last_line = process.stderr.strip().rpartition("\n")[2]
    if not last_line.startswith('{"error"'):  # not a structured error, for example a missing dependency
        raise NotAvailable(f"`agentworld {command}` exited with code {process.returncode}: {last_line}", field="source")
    error = json.loads(last_line)["error"]
    if error["code"] == VerificationFailed.code:
        raise VerificationFailed(
            error["message"], height=error["height"], cause_code=error["cause"], place=error.get("place")
        )
    raise GatewayError(error, status=0)
