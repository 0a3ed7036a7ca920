"""A node that gets SIGKILL at any step of pruning still has every block, on its disk or in the bucket."""

import asyncio
import signal
import sys

import pytest

from agentworld_client.bucket.layout import blob_name, segment_folder
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from tests import processes
from tests.effort import few_of
from tests.integration.storage.pruning_victim import create_pruner
from tests.unit.node.backup.test_uploader import write_key
from tests.unit.node.maintenance.data_dirs import fill, long_chain

pytestmark = pytest.mark.integration

# For each of two pages: repair an object, publish the page, move the first height, and delete four blocks.
OPERATIONS = [3, 4, 5, 1, 2, *range(6, 15)]


@pytest.mark.parametrize("operation", few_of(OPERATIONS, 1, 3))
@pytest.mark.parametrize("layout", ["segments", pytest.param("objects", marks=pytest.mark.long)])
async def test_node_killed_while_pruning_loses_no_block(tmp_path, monkeypatch, operation, layout):
    chain, data = long_chain(), tmp_path / "data"
    write_key(tmp_path)
    await fill(data, chain, retain=2)
    ledger = Ledger.open(data, chain.genesis)
    await create_pruner(tmp_path, ledger, monkeypatch, layout).bucket.finish(seconds=60)
    ledger.close()
    for height in (2, 6):  # the index lists these blocks, so pruning that trusted it would lose their events
        if layout == "segments":
            (segment,) = (tmp_path / "bucket" / ledger.genesis_hash / segment_folder(height)).iterdir()
            segment.write_bytes(segment.read_bytes()[:-1])
        else:
            (tmp_path / "bucket" / blob_name(chain.bundles[height - 1].block.segments[0].content_hash)).unlink()

    command = [sys.executable, "-m", "tests.integration.storage.pruning_victim", str(operation), str(tmp_path), layout]
    victim = await asyncio.to_thread(processes.run, command)
    assert victim.returncode == -signal.SIGKILL, victim.stdout + victim.stderr

    assert check(data).is_intact
    ledger = Ledger.open(data, chain.genesis)
    try:
        assert (ledger.height, ledger.chain.state_root) == (13, chain.state.state_root)
        pruner = create_pruner(tmp_path, ledger, monkeypatch, layout)
        for height, bundle in enumerate(chain.bundles, 1):
            blob_ids = [link.blob_hash for link in result_refs(bundle.block)]
            if height < ledger.first_height:
                assert (await pruner.pruned.blobs(blob_ids)).keys() == set(blob_ids)
                assert await pruner.pruned.blocks(height, limit=1) == (bundle,)
            else:
                assert (ledger.bundle(height), ledger.missing_or_corrupt(blob_ids)) == (bundle, [])

        await pruner.bucket.finish(seconds=60)
        await pruner._check_and_prune()
        assert [height for height in range(1, 14) if ledger.block_hash(height)] == list(range(9, 14))
        assert not any(ledger.has_blob(bundle.block.journal_ref) for bundle in chain.bundles[:8])
    finally:
        ledger.close()
