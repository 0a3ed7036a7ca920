"""A data directory is a source of blocks, even if its node is running or started from a snapshot."""

import pytest

from agentworld_client.audit.verifier import Verifier
from agentworld_core.errors import AgentWorldError, HashMismatch, NotFound
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.storage.errors import StorageFailed
from tests.unit.node.maintenance.data_dirs import begin_at, long_chain, needed_blobs
from tests.unit.node.storage.damage import flip_blob, lose_blob

pytestmark = pytest.mark.quick


FIRST, LAST = 6, 13


async def test_a_data_directory_serves_its_blocks_and_reports_missing_or_damaged_ones(tmp_path, text_snapshot):
    chain, data = long_chain(LAST), tmp_path / "nodes" / "a" / "data"
    ledger = Ledger.open(data, chain.genesis)
    source = DataDirSource(tmp_path)
    with pytest.raises(NotFound) as caught:
        await source.genesis()
    assert caught.value.field == "source"
    assert str(caught.value) == text_snapshot
    await begin_at(ledger, chain, FIRST)
    for bundle in chain.bundles[FIRST:]:
        await ledger.apply(bundle)

    assert await source.genesis() == chain.genesis
    assert (await source.tip()).height == LAST
    assert await source.blocks(FIRST, limit=99) == tuple(chain.bundles[FIRST - 1 :])
    assert await source.blocks(LAST + 1) == ()
    assert await source.block(7) == await source.block(needed_blobs(chain, 7)["block"]) == chain.bundles[6]
    assert await source.height_of_action(chain.bundles[7].batch.actions[0].action_id) == 8
    assert await source.directory(1) == chain.genesis.directory
    assert await source.directory(2) == await source.directory() == chain.bundles[1].batch.directory
    for ask, what in (
        (source.blocks, FIRST - 1), (source.block, FIRST - 1), (source.block, LAST + 1), (source.block, "a" * 64),
        (source.directory, 3), (source.height_of_action, "a" * 64), (source.blob, "a" * 64),
    ):  # fmt: skip
        with pytest.raises(NotFound):
            await ask(what)
    report = await Verifier(chain.genesis, replay=True).verify(source, start=FIRST + 1)
    assert (report.height, report.state_root) == (LAST, chain.state.state_root)
    source.close()
    ledger.close()

    lose_blob(data, needed_blobs(chain, 7)["batch"])
    flip_blob(data, needed_blobs(chain, 9)["manifest"])
    damaged = DataDirSource(data)
    with pytest.raises(StorageFailed) as caught:
        await damaged.block(7)
    assert ("block 7" in caught.value.message, "agentworld store repair" in caught.value.remedy) == (True, True)
    assert str(caught.value) == text_snapshot
    with pytest.raises(HashMismatch):
        await damaged.blob(needed_blobs(chain, 9)["manifest"])
    damaged.close()


@pytest.mark.slow
def test_a_directory_of_neither_a_world_nor_a_node_is_refused(tmp_path, text_snapshot):
    with pytest.raises(AgentWorldError) as caught:
        DataDirSource(tmp_path)
    assert caught.value.field == "source"
    assert str(caught.value) == text_snapshot
