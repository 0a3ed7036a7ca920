"""The child process of ``dev`` that runs committed blocks again, to collect the output of ``print``.

It reads pickled requests from its parent, and answers each with a line of JSON. Only the scripts in a request run in
CPython, and only for blocks in which their modules were active.
"""

from __future__ import annotations

import asyncio
import json
import pickle
import resource
import signal
import sys
import warnings
from typing import Any

from agentworld.debugging.block import rerun_block
from agentworld.debugging.local_rules import LocalRules
from agentworld.debugging.results import Rerun
from agentworld.modules import ScriptSource
from agentworld_cli.dev.prints import Scripts
from agentworld_cli.output import value_text
from agentworld_cli.owner_access import find_owner_endpoint
from agentworld_client.access.credentials import set_endpoint_finder
from agentworld_client.audit.history import Step, chain_at, walk
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.chain import ChainState
from agentworld_core.world.modules.module_table import open_table

MAX_LINES_PER_CALL = 200
MAX_LINES_PER_BLOCK = 1000
MAX_LINE_LENGTH = 1000
_MAX_MEMORY_BYTES = 4 * 1024**3
_MAX_WALKED_BLOCKS = 500
"""After a longer gap, the state is loaded from a snapshot."""


class BlockRunner:
    """Runs blocks in ascending order, and keeps the state and the built rules between them."""

    def __init__(self) -> None:
        self._chain: ChainState | None = None
        self._hashes: list[str] = []
        self._rules = LocalRules()

    async def fetch(self, gateway: str, height: int) -> Step:
        """Return a verified block with the state before it."""
        async with GatewayClient(gateway) as client:
            if self._chain is None or not 0 < height - self._chain.height <= _MAX_WALKED_BLOCKS:
                self._chain = await chain_at(client, await client.genesis(), height - 1)
            async for step in walk(client, self._chain, height):
                self._chain = step.chain
        return step

    def run(self, step: Step, scripts: Scripts) -> list[Rerun]:
        """Run a block with the scripts that were active at its start."""
        table = open_table(step.before)
        hashes = [module.wasm_hash for module in table.modules if module.wasm_hash in scripts] if table else []
        if hashes != self._hashes:
            self._hashes, self._rules = hashes, LocalRules([ScriptSource(*scripts[key]) for key in hashes])
        return rerun_block(step, self._rules) if hashes else []


def build_reply(reruns: list[Rerun]) -> dict[str, Any]:
    """Return the printed lines of a block's calls, within the limits."""
    calls, remaining, skipped = [], MAX_LINES_PER_BLOCK, ""
    for rerun in reruns:
        lines = rerun.prints.splitlines()
        shown = [value_text(line, limit=MAX_LINE_LENGTH) for line in lines[: min(remaining, MAX_LINES_PER_CALL)]]
        remaining -= len(shown)
        if len(shown) < len(lines):
            skipped = f"only {MAX_LINES_PER_CALL} lines of a call and {MAX_LINES_PER_BLOCK} of a block are shown"
        if shown:
            call = {"action_id": rerun.action_id, "actor": rerun.actor, "kind": rerun.kind, "notes": rerun.notes}
            calls.append({**call, "failed": bool(rerun.recorded.failures), "lines": shown})
    return {"calls": calls, "skipped": skipped}


def main() -> None:
    """Answer requests until the parent closes the pipe."""
    replies, sys.stdout = sys.stdout, sys.stderr
    warnings.simplefilter("ignore")  # dev has shown the warnings of the build
    if sys.platform == "linux" and resource.getrlimit(resource.RLIMIT_DATA)[0] == resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_DATA, (_MAX_MEMORY_BYTES, resource.RLIM_INFINITY))
    runner = BlockRunner()
    while True:
        try:
            gateway, is_owner, height, scripts, cpu_seconds = pickle.load(sys.stdin.buffer)  # noqa: S301 - from dev
        except EOFError:
            return
        set_endpoint_finder(find_owner_endpoint if is_owner else None)
        try:
            step = asyncio.run(runner.fetch(gateway, height))
            # The timer's signal ends this process even in a loop in C code, and even if dev has been killed.
            signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
            reply = build_reply(runner.run(step, scripts))
        except AgentWorldError as error:
            reply = {"calls": [], "skipped": str(error)}
        signal.setitimer(signal.ITIMER_PROF, 0)
        replies.write(f"{json.dumps(reply)}\n")
        replies.flush()


if __name__ == "__main__":
    main()
