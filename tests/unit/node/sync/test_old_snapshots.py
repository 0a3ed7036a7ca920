"""Nodes compute the old snapshots that they lack, and find the nearest one for their clients."""

from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest

from agentworld_client.audit.checkpoint import chain_before
from agentworld_core.errors import NotFound
from agentworld_node.snapshots import replay as snapshot_builder
from agentworld_node.snapshots.finder import FIND_SNAPSHOT
from tests.unit.node.ledger.test_kept_snapshots import every_other_snapshot, remove_kept_snapshots
from tests.unit.node.running import MemoryWorld, RunningNode
from tests.unit.node.sync.test_state_sync import grow, join_late
from tests.waiting import eventually

__all__ = ["every_other_snapshot"]


@pytest.fixture
async def validator(alone: MemoryWorld, monkeypatch: pytest.MonkeyPatch, every_other_snapshot: None) -> RunningNode:
    monkeypatch.setattr(snapshot_builder.SnapshotBuilder, "run", mock.AsyncMock())
    (running,) = await alone.start("v0", retain_snapshots=1)
    await grow(alone, "v0", 19)
    await running.node.ledger.wait_until_idle()
    return running


async def starts(running: RunningNode, *heights: int) -> list[int]:
    """Return the heights from which a client starts, and check that the node's own rebuilds start there too."""
    async with running.client() as client:
        found = [(await chain_before(client, running.node.ledger.genesis, height)).height for height in heights]
    assert [(await running.node.past_states.nearest(height)).height for height in heights] == found
    return found


async def test_gateway_starts_from_the_snapshots_of_a_storage_node(alone, validator):
    gateway = await join_late(alone)
    assert gateway.node.ledger.first_height > 12
    for running in (validator, gateway):
        assert await starts(running, 5, 11, 17, 1000) == [0, 6, 12, 18]
    async with gateway.client() as client:
        assert await client.snapshot_before(11) == 6
    validator.network.serve(FIND_SNAPSHOT, mock.AsyncMock(side_effect=NotFound("no answer")))
    assert await starts(gateway, 5, 11, 17) == [0, 0, 0], "no snapshot is assumed on a silent peer"


@pytest.mark.usefixtures("validator")
@pytest.mark.parametrize("roles", [("storage",), ("storage", "executor")])
async def test_backfilled_node_computes_the_old_snapshots(alone, roles):
    (joined,) = await alone.start("g0", roles=roles, retain_snapshots=1)
    ledger = joined.node.ledger
    await eventually(lambda: (ledger.first_height, ledger.height) == (1, 19), what="the backfill")
    assert await starts(joined, 11, 17) == [6, 12], "meanwhile, its peer has them"
    await joined.node.snapshot_builder.complete()
    assert [ledger.snapshot_before(height) for height in (11, 17)] == [6, 12]


async def test_upgraded_node_computes_each_old_snapshot_once_and_again_if_it_is_lost(alone, validator):
    await alone.stop()
    remove_kept_snapshots(Path(validator.node.config.data_folder))
    replayed = []
    for results in ([mock.DEFAULT] * 6 + [NotFound("interrupts the first start")], None, None):
        await alone.stop()
        (running,) = await alone.start("v0", retain_snapshots=1)
        ledger = running.node.ledger
        with (
            mock.patch.object(ledger, "lazy_journal", wraps=ledger.lazy_journal, side_effect=results) as reads,
            suppress(NotFound),
        ):
            await running.node.snapshot_builder.complete()
        replayed.append(reads.call_count)
    assert replayed == [7, 9, 0]
    assert await starts(running, 11, 17) == [6, 12]

    ledger._world.delete_for_rewrite(ledger._world.kept_blobs(12, 13))
    assert await starts(running, 17) == [6]
    assert ledger.unreadable([12]) == [], "no peer needs to have it"
    await running.node.snapshot_builder.complete()
    assert await starts(running, 17) == [12]


@pytest.mark.usefixtures("every_other_snapshot")
async def test_upgraded_node_computes_the_old_snapshots_in_the_background(alone):
    (running,) = await alone.start("v0", retain_snapshots=1)
    await grow(alone, "v0", 13)
    await running.stop()
    remove_kept_snapshots(Path(running.node.config.data_folder))
    (running,) = await alone.start("v0", retain_snapshots=1)
    assert await starts(running, 11) == [0]
    await eventually(lambda: running.node.ledger.snapshot_before(11) == 6, what="the old snapshot", pause=0.5)
    assert await starts(running, 11) == [6]
