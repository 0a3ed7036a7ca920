"""Agents of the Python client, all in one process, that each call ``act`` in a loop.

That process runs this module, with the client of the version under test. It may therefore use only the part of the API
that the earlier release has too. It stays connected between loads, and takes the size of each from its standard input.
"""

from __future__ import annotations

import asyncio
import json
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from agentworld_client.agent import ConnectedAgent, connect
from agentworld_core.hashing import digest
from agentworld_core.signing import Ed25519Signer
from agentworld_util.os_errors import raise_open_file_limit
from tests.bench.processes import build_environment, stop_all

TIMEOUT_SECONDS = 300


class AgentProcess:
    """Starts the process.

    Unless the agents share the client of the first, each has its own, and they go to ``urls`` in turn.
    """

    def __init__(
        self,
        urls: Sequence[str],
        names: Sequence[str],
        *,
        tokens: Sequence[str],
        shares_client: bool,
        ca_file: Path | None,
        code: Sequence[Path],
    ):
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__],
            cwd=Path(__file__).parents[2],
            env=build_environment(code),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.pid = self._process.pid
        self._settings = {
            "urls": urls,
            "names": names,
            "tokens": tokens,
            "shares_client": shares_client,
            "ca_file": ca_file and str(ca_file),
        }

    def register(self) -> dict[str, Any]:
        """Connect and register the agents. Return the same report as ``move``."""
        return self._ask(self._settings)

    def warm_up(self) -> dict[str, Any]:
        """Let every agent move once. This reopens the connections that the clients have closed for being idle."""
        return self.move(1)

    def move(self, steps: int) -> dict[str, Any]:
        """Let every agent move ``steps`` times, and return the report of ``_act``."""
        return self._ask({"steps": steps})

    def close(self) -> None:
        with self._process:
            stop_all([self._process])

    def _ask(self, request: object) -> dict[str, Any]:
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        self._process.stdin.flush()
        if not select.select([self._process.stdout], [], [], TIMEOUT_SECONDS)[0]:
            raise TimeoutError(f"the agents have not finished after {TIMEOUT_SECONDS} s")
        if not (line := self._process.stdout.readline()):
            raise ChildProcessError("the process of the agents has exited; see its error above")
        return json.loads(line)


async def _act(agents: Sequence[ConnectedAgent], actions: Sequence[tuple[str, dict[str, Any]]]) -> None:
    """Let every agent commit the actions, one after the other, and print a report as a line of JSON."""
    ids, latencies = [], []

    async def live(agent: ConnectedAgent) -> None:
        for kind, payload in actions:
            called = time.perf_counter()
            ids.append((await agent.act(kind, **payload)).action_id)
            latencies.append(time.perf_counter() - called)

    cpu_before, started = time.process_time(), time.perf_counter()
    await asyncio.gather(*map(live, agents))
    seconds, cpu_used = time.perf_counter() - started, time.process_time() - cpu_before
    print(json.dumps({"seconds": seconds, "cpu_seconds": cpu_used, "ids": ids, "latencies": latencies}), flush=True)


async def _serve(
    urls: list[str], names: list[str], *, tokens: list[str], shares_client: bool, ca_file: str | None
) -> None:
    async with AsyncExitStack() as stack:
        if shares_client:
            shared = connect(urls[0], key=Ed25519Signer(bytes(32)), token=tokens[0], agents=names)
            agents = await stack.enter_async_context(shared)
        else:
            keys = (Ed25519Signer(digest(name.encode())) for name in names)
            clients = (
                connect(urls[number % len(urls)], key=key, token=token, ca_file=ca_file, agent=name)
                for number, (name, key, token) in enumerate(zip(names, keys, tokens, strict=True))
            )
            agents = [await stack.enter_async_context(client) for client in clients]
        await _act(agents, [("agent.register", {"position": [0, 0]})])
        # The event loop keeps running between loads, so that the clients answer the server's pings.
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            moves = [("agent.move", {"to": [step, 1]}) for step in range(request["steps"])]
            await _act(agents, moves)


if __name__ == "__main__":
    raise_open_file_limit()
    asyncio.run(_serve(**json.loads(sys.stdin.readline())))
