"""Serve a data directory to the parent process on stdin and stdout. ``agentworld.data_directory`` is the other end."""

from __future__ import annotations

import asyncio
import pickle
import sys
from pathlib import Path

from agentworld_core.errors import AgentWorldError
from agentworld_node.ledger.offline import DataDirSource


async def _serve(path: Path) -> None:
    source = None
    while True:
        try:
            name, arguments, options = pickle.load(sys.stdin.buffer)  # noqa: S301 - our parent has written it
        except EOFError:
            return
        try:
            source = source or DataDirSource(path)
            response = pickle.dumps(await getattr(source, name)(*arguments, **options))
        except AgentWorldError as error:
            response = pickle.dumps(error)
        sys.stdout.buffer.write(len(response).to_bytes(8) + response)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    asyncio.run(_serve(Path(sys.argv[1])))
