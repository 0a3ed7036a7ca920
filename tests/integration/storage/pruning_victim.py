"""A process that prunes a data directory and kills itself: ``pruning_victim.py OPERATION FOLDER LAYOUT``.

FOLDER contains the data directory ``data`` and the directory ``bucket``. Commits to the disk and writes to the bucket
count as operations; see ``victim.py``. A process that survives prints the number of operations.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest
from obstore.store import LocalStore

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.manifests.world_spec import StorageSpec
from agentworld_node.backup import index, segment_writer
from agentworld_node.backup.pruned_history import PrunedHistory
from agentworld_node.backup.pruning import Pruner
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.filesystem import FileSystem
from tests.integration.storage.victim import Countdown
from tests.unit.node.backup.test_pruning import use_small_pages
from tests.unit.node.backup.test_uploader import SPEC
from tests.unit.node.maintenance.data_dirs import long_chain
from tests.unit.node.material import settings_of


def create_pruner(folder: Path, ledger: Ledger, monkeypatch: pytest.MonkeyPatch, layout: str) -> Pruner:
    """Return a pruner whose bucket is a directory. ``layout`` is ``segments`` or ``objects``."""
    use_small_pages(monkeypatch)
    if layout == "objects":
        monkeypatch.setattr(segment_writer, "SEGMENTS_VERSION", sys.maxsize)
    monkeypatch.setattr("obstore.store.S3Store", lambda *_, **__: LocalStore(folder / "bucket", mkdir=True))
    monkeypatch.setattr("agentworld_node.backup.segment_index.READ_BACK_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(index, "READ_BACK_DELAY_SECONDS", 0.0)
    settings = settings_of(storage=StorageSpec(object_store=SPEC, prune_to_bucket=True), secrets_folder=str(folder))
    bucket = BucketUploader(ledger=ledger, settings=settings)
    return Pruner(ledger=ledger, bucket=bucket, pruned=PrunedHistory(ledger=ledger, bucket=bucket))


async def prune(folder: Path, operation: int, layout: str) -> None:
    ledger, monkeypatch = Ledger.open(folder / "data", long_chain().genesis), pytest.MonkeyPatch()
    pruner = create_pruner(folder, ledger, monkeypatch, layout)
    await pruner.bucket.finish(seconds=60)
    countdown = Countdown(operation)
    monkeypatch.setattr(FileSystem, "commit", countdown.wrapped(FileSystem.commit))
    monkeypatch.setattr(ObjectStore, "put", countdown.wrapped(ObjectStore.put))
    await pruner._check_and_prune()
    ledger.close()
    print(countdown.count)


if __name__ == "__main__":
    asyncio.run(prune(Path(sys.argv[2]), int(sys.argv[1]), sys.argv[3]))
