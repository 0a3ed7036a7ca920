"""Read an external world from a program, to fork it or to run its actions again."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, TypeVar

from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.history import chain_at
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.errors import GatewayError, VerificationFailed, is_address
from agentworld_client.gateway import GatewayClient
from agentworld_client.source import WorldSource
from agentworld_client.util.child_process import agentworld_command
from agentworld_core.codec import decode
from agentworld_core.errors import InvalidField, NotAvailable, NotFound
from agentworld_core.ids import check_hash
from agentworld_core.ledger.fork_state import FirstState, export_fork_state
from agentworld_core.messages import GENESIS_LIMIT

_T = TypeVar("_T")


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
    options = {"height": height, "genesis-hash": genesis_hash}
    if bucket or place.startswith("s3://"):
        return _read_with_fork_command({"bucket": place, "region": region, **options})

    async def read() -> FirstState:
        async with open_source(place, token=token, ca_file=ca_file) as source:
            return export_fork_state(await chain_at(source, await check_trusted(source, genesis_hash), height))

    return run_to_completion(read())


def run_to_completion(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine from synchronous code, and return its result."""
    if not _has_event_loop():
        return asyncio.run(coroutine)
    with ThreadPoolExecutor(1) as thread:  # asyncio.run needs its own thread if a loop is running, as in a notebook
        return thread.submit(asyncio.run, coroutine).result()


def _has_event_loop() -> bool:
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False


@asynccontextmanager
async def open_source(place: str, *, token: str | None, ca_file: Path | str | None) -> AsyncIterator[WorldSource]:
    """Open a node's address, an archive or a data directory. Raises NotFound if ``place`` is none of these."""
    if bool(place) and await asyncio.to_thread(Path(place).is_dir):
        from agentworld_node.ledger.offline import DataDirSource  # it needs the extra `node`

        with closing(DataDirSource(Path(place))) as directory:
            yield directory
    elif await asyncio.to_thread(Path(place).is_file):
        with ArchiveSource(Path(place)) as archive:
            yield archive
    elif is_address(place):
        async with GatewayClient(place, token=token, ca_file=ca_file) as client:
            yield client
    else:
        remedy = "pass a node's address, a data directory or an archive"
        raise NotFound("no such file or directory", field="source", value=place, remedy=remedy)


def _read_with_fork_command(options: dict[str, object]) -> FirstState:
    """Read the state from a data directory or a bucket by running ``agentworld fork`` in a subprocess.

    Only the node package can read these formats. Errors of the subprocess are raised as the matching exceptions.
    """
    with tempfile.TemporaryDirectory() as temp_dir:
        flags = {**options, "as": "read-into-a-program", "data": Path(temp_dir, "world"), "output": "json"}
        arguments = [f"--{name}={value}" for name, value in flags.items() if value is not None]
        command = agentworld_command("fork", *arguments)
        process = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)  # noqa: S603
        if not process.returncode:
            sys.stderr.write(process.stderr)  # pass on its warnings
            (file,) = Path(temp_dir).glob("world/origin/*.state")
            return decode(FirstState, file.read_bytes(), limit=GENESIS_LIMIT)
    last_line = process.stderr.strip().rpartition("\n")[2]
    if not last_line.startswith('{"error"'):  # not a structured error, for example a missing dependency
        raise NotAvailable(f"`agentworld fork` exited with code {process.returncode}: {last_line}", field="source")
    error = json.loads(last_line)["error"]
    if error["code"] == VerificationFailed.code:
        raise VerificationFailed(
            error["message"], height=error["height"], cause_code=error["cause"], place=error.get("place")
        )
    raise GatewayError(error, status=0)
