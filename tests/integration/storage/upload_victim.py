"""A process with a ledger and a running uploader: ``upload_victim.py FOLDER PORT``.

It reads heights from its standard input. For each, it commits the blocks up to that height, and prints the backup's
state as a node's status would report it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import math
import sys
from pathlib import Path

import pytest

from agentworld_client.bucket import object_store
from agentworld_node.backup import uploader
from agentworld_node.backup.schedule import Backlog, Turn
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.snapshots import upload as snapshot_upload
from tests.integration.buckets import create_uploader
from tests.unit.node.maintenance.data_dirs import long_chain


def use_small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith("agentworld") and "PAGE_ROWS" in vars(module):
            monkeypatch.setattr(module, "PAGE_ROWS", 4)


async def serve(folder: Path, port: int) -> None:
    monkeypatch, chain = pytest.MonkeyPatch(), long_chain()
    use_small_pages(monkeypatch)
    monkeypatch.setattr(object_store, "RETRY_SECONDS", 0.3)
    monkeypatch.setattr(uploader, "RETRY_SECONDS", 0.05)
    monkeypatch.setattr(uploader, "MAX_POLL_SECONDS", 0.05)
    monkeypatch.setattr(Turn, "looks_first", True)  # otherwise this step is skipped at random
    monkeypatch.setattr(snapshot_upload, "is_worth_keeping", lambda **_: True)  # the blocks are tiny
    ledger = Ledger.open(folder / "data", chain.genesis)
    bucket = create_uploader(ledger, folder, port=port)
    bucket.settings.content = dataclasses.replace(bucket.settings.content, recovery_point_ms=100)
    running = None
    while line := await asyncio.to_thread(sys.stdin.readline):
        with monkeypatch.context() as committing:
            # If a write began between these blocks, its steps would depend on the speed of the machine.
            committing.setattr(Backlog, "due_at", lambda *_, **__: math.inf)
            for bundle in chain.bundles[ledger.height : int(line)]:
                await ledger.apply(bundle)
        running = running or asyncio.create_task(bucket.run())
        assert not running.done(), running.result()
        print(json.dumps([bucket.height, bucket.is_complete, bucket.problem]), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(Path(sys.argv[1]), int(sys.argv[2])))
