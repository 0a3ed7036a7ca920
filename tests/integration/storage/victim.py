"""A process that kills itself at a disk operation: ``victim.py OPERATION (node | store …) FOLDER``.

Operations are counted from 1. SIGKILL comes before the operation if OPERATION is odd, and after it if it is even. With
0 the process runs to completion and prints the number of operations. The lines ``voted N`` and ``committed N``
acknowledge that a vote or block is durable.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agentworld_cli import main
from agentworld_core.messages import PREVOTE, Round
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import encode_vote
from agentworld_node.storage.filesystem import FileSystem
from tests.unit.core.consensus.bench import proposal, vote
from tests.unit.node.maintenance.data_dirs import long_chain


class Countdown:
    """Counts calls of the wrapped functions, and kills the process at call number `last`."""

    def __init__(self, last: int):
        self.count = 0
        self._last = last

    def wrapped(self, operation: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*arguments: Any, **options: Any) -> Any:
            self.count += 1
            is_last = self.count == self._last
            if is_last and self._last % 2:
                os.kill(os.getpid(), signal.SIGKILL)
            result = operation(*arguments, **options)
            if is_last:
                os.kill(os.getpid(), signal.SIGKILL)
            return result

        return counted


async def run_node(folder: Path) -> None:
    """Store a vote for each remaining block, and commit the block."""
    chain = long_chain()
    ledger = Ledger.open(folder, chain.genesis)
    for bundle in chain.bundles[ledger.height :]:
        body = proposal("a", Round(0, 0), height=bundle.block.height)
        await ledger.store_signed(encode_vote(vote("a", Round(0, 0), PREVOTE, body, height=bundle.block.height), None))
        print("voted", bundle.block.height, flush=True)
        await ledger.apply(bundle)
        print("committed", ledger.height, flush=True)
    await ledger.wait_until_idle()
    ledger.close()


def run() -> None:
    countdown = Countdown(int(sys.argv[1]))
    for name in ("commit", "rename", "sync_dir"):
        setattr(FileSystem, name, countdown.wrapped(getattr(FileSystem, name)))
    if sys.argv[2] == "node":
        asyncio.run(run_node(Path(sys.argv[-1])))
    else:
        sys.argv[1:] = [*sys.argv[2:-1], "--node-data", sys.argv[-1]]
        try:
            main()
        except SystemExit as ended:
            if ended.code:
                raise
    print("operations", countdown.count, flush=True)


if __name__ == "__main__":
    run()
