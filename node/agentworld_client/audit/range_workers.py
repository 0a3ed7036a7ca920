"""Worker processes that verify ranges of blocks for a ``ParallelVerifier``, and the program that each of them runs.

A worker opens the source itself, so the parent passes no blocks. It says nothing about a failure except that it has
failed. A thread of the parent serves each worker, because the parent's event loop is busy with its own blocks.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import pickle
import queue
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

from agentworld_client.access.credentials import Endpoint, set_endpoint_finder
from agentworld_client.access.token_scope import command_gateway
from agentworld_client.audit.archive import ignore_archive_index
from agentworld_client.audit.checkpoint import chain_at_snapshot
from agentworld_client.audit.rule_history import ParameterReader
from agentworld_client.audit.verifier import BundleStore, VerificationReport, Verifier
from agentworld_client.gateway_source import GatewaySource
from agentworld_client.source import WorldSource
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.chain import ChainLinks, links_of
from agentworld_core.messages import Genesis
from agentworld_core.world.modules.sandbox import Sandbox

_log = logging.getLogger(__name__)

_EXIT_SECONDS = 10.0


class WorkerSetup(NamedTuple):
    """How a worker opens the source, and the sandbox if it replays. All functions must be picklable.

    ``open_source`` gets the argument ``genesis_hash``, because a bucket can hold several worlds.
    """

    open_source: Callable[..., AbstractAsyncContextManager[WorldSource]]
    create_sandbox: Callable[[], Sandbox] | None = None
    store: Path | None = None
    endpoint_finder: Callable[[str], Endpoint | None] | None = None
    token_gateway: str = ""
    read_parameters: ParameterReader | None = None


class VerifiedRange(NamedTuple):
    """The result of a worker: if ``before`` is the true chain, then the range is valid, and leads to ``after``."""

    before: ChainLinks
    after: ChainLinks
    report: VerificationReport


class RangeWorkers:
    """Verifies ``ranges`` from the last one backward, until it reaches a range that the parent has taken."""

    def __init__(self, setup: WorkerSetup, genesis_hash: str, ranges: Sequence[range]):
        self.verified_blocks = 0
        self._greeting = (setup, genesis_hash)
        self._lock = threading.Lock()
        self._waiting = list(ranges)
        self._results: dict[range, Future[VerifiedRange | None]] = {}
        self._processes: list[subprocess.Popen[bytes]] = []
        self._threads: list[threading.Thread] = []
        self._is_closed = False

    def start(self, count: int) -> None:
        """Start worker processes. If the system refuses one, the others do its work."""
        try:
            for _ in range(count):
                self._start_worker()
        except (OSError, RuntimeError) as error:
            _log.warning("continuing with fewer jobs, because one could not be started: %s", error)

    def _start_worker(self) -> None:
        # For -P, see ``agentworld_command``. In a session of its own, a worker does not get Ctrl-C.
        process = subprocess.Popen(  # noqa: S603 - our own program
            [sys.executable, "-P", "-c", f"import {__name__} as worker; worker.main()"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=None if os.environ.get("AGENTWORLD_DEBUG") else subprocess.DEVNULL,
            start_new_session=True,
        )
        self._processes.append(process)
        thread = threading.Thread(target=self._serve, args=(process,), name="agentworld-worker", daemon=True)
        thread.start()
        self._threads.append(thread)

    async def take(self, heights: range) -> VerifiedRange | None:
        """Return the result of a worker, or None if the caller must verify this range itself."""
        with self._lock:
            if heights in self._waiting:
                self._waiting.remove(heights)
                return None
        return await asyncio.wrap_future(self._results.pop(heights))

    def close(self) -> None:
        """Kill all workers, and wait for them."""
        self._is_closed = True
        for process in self._processes:
            process.kill()
        for thread in self._threads:
            thread.join(_EXIT_SECONDS)
        for process in self._processes:
            with suppress(BrokenPipeError), process:  # closes the pipes, and waits
                pass

    def _serve(self, process: subprocess.Popen[bytes]) -> None:
        result: Future[VerifiedRange | None] | None = None
        try:
            # A range is assigned only to a worker that is ready, so the parent never waits for one to start.
            _ask(process, self._greeting)
            while assignment := self._assign():
                heights, result = assignment
                verified = _ask(process, heights)
                with self._lock:
                    self.verified_blocks += len(heights) if verified else 0
                result.set_result(verified)
            process.kill()  # frees its memory
        except EOFError, OSError, pickle.UnpicklingError:
            if not self._is_closed:
                _log.warning(
                    "continuing without a job that has ended early. If it was killed for lack of memory, use fewer"
                    " --jobs. AGENTWORLD_DEBUG=1 shows any other cause"
                )
        finally:
            if result is not None and not result.done():
                result.set_result(None)

    def _assign(self) -> tuple[range, Future[VerifiedRange | None]] | None:
        with self._lock:
            if not self._waiting:
                return None
            heights, result = self._waiting.pop(), Future[VerifiedRange | None]()
            result.set_running_or_notify_cancel()  # Ctrl-C could otherwise cancel it before its result is set
            self._results[heights] = result
            return heights, result


def _ask(process: subprocess.Popen[bytes], request: object) -> Any:
    assert process.stdin is not None
    assert process.stdout is not None
    _send(process.stdin, request)
    return pickle.load(process.stdout)  # noqa: S301 - from our own worker


def _send(pipe: IO[bytes], message: object) -> None:
    pipe.write(pickle.dumps(message))
    pipe.flush()


# The worker's side


async def verify_range(
    source: WorldSource,
    genesis: Genesis,
    heights: range,
    *,
    sandbox: Sandbox | None,
    store: Path | None,
    read_parameters: ParameterReader | None = None,
) -> VerifiedRange | None:
    """Verify a range from the snapshot before it, with a replay if there is a sandbox. Return None on any failure."""
    try:
        before = await chain_at_snapshot(source, genesis, heights.start - 1, sandbox=sandbox)
        if before is None:
            return None
        cache = None if store is None else BundleStore(store)
        verifier = Verifier(
            genesis, replay=sandbox is not None, store=cache, sandbox=sandbox, read_parameters=read_parameters
        )
        verifier.chain, links = before, links_of(before)
        del before  # a large state would otherwise stay in memory twice
        report = await verifier.verify(source, up_to=heights[-1])
    except AgentWorldError as error:
        _log.debug("the parent must verify heights %d to %d: %s", heights.start, heights[-1], error)
        return None
    return VerifiedRange(links, links_of(verifier.chain), report)


async def _work(requests: queue.SimpleQueue[Any], replies: IO[bytes]) -> None:
    setup, genesis_hash = requests.get()
    set_endpoint_finder(setup.endpoint_finder)
    sandbox = None if setup.create_sandbox is None else setup.create_sandbox()
    with command_gateway(setup.token_gateway):
        async with setup.open_source(genesis_hash=genesis_hash) as source:
            if isinstance(source, GatewaySource):
                source.trust_address()
            genesis = Verifier(await source.genesis(), trusted_genesis=genesis_hash).genesis
            ignore_archive_index(source)
            _send(replies, None)
            while True:
                heights = await asyncio.to_thread(requests.get)
                result = await verify_range(
                    source, genesis, heights, sandbox=sandbox, store=setup.store, read_parameters=setup.read_parameters
                )
                _send(replies, result)


def main() -> None:
    """Answer requests until the parent closes the pipe, which also happens if the parent is killed."""
    gc.set_threshold(30_000)
    replies, sys.stdout = sys.stdout.buffer, sys.stderr
    requests = queue.SimpleQueue[Any]()

    def read_requests() -> None:
        try:
            while True:
                requests.put(pickle.load(sys.stdin.buffer))  # noqa: S301 - from our own parent
        finally:
            os._exit(0)

    threading.Thread(target=read_requests, daemon=True).start()
    try:
        # After an error, ``asyncio.run`` would wait for the thread that waits for the next request.
        asyncio.new_event_loop().run_until_complete(_work(requests, replies))
    except Exception:  # noqa: BLE001 - the parent warns of the exit, and does the work itself
        traceback.print_exc()
    finally:
        os._exit(1)  # Python aborts if it shuts down while a thread reads from standard input
