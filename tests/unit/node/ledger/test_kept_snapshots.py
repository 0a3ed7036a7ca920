"""Sparse snapshots stay on disk for as long as their blocks, and readers start from the nearest one."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from agentworld_client.audit.checkpoint import chain_before
from agentworld_core.ledger import snapshot
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.copy import copy_data_dir
from agentworld_node.maintenance.gc import collect
from agentworld_node.maintenance.repair import repair
from agentworld_node.snapshots import kept as kept_snapshots
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import action, register
from tests.unit.node.maintenance.data_dirs import change, fill, snapshot_of

pytestmark = pytest.mark.usefixtures("every_other_snapshot")

STARTS = [3, 3, 9, 9, 15, 18]
"""The nearest snapshots of the heights 3, 6 and so on."""


@pytest.fixture
def every_other_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a snapshot after six blocks with one action each, but not after three."""
    monkeypatch.setattr(kept_snapshots, "is_worth_keeping", lambda block_bytes, **_: block_bytes >= 7000)


@pytest.fixture(scope="module")
def chain() -> Iterator[Chain]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot, "CHUNK_BYTES", 64)
        chain = Chain()
        objects = [action("bob", "object.create", {"object_id": f"o{n}", "data": "x" * 4000}, n) for n in range(1, 5)]
        chain.commit(register("ada"), register("bob"), *objects)  # the chunks of the objects never change
        for nonce in range(1, 19):
            chain.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
        yield chain


def remove_kept_snapshots(folder: Path) -> None:
    """Make a data directory look like one of release 0.4.0."""
    with closing(sqlite3.connect(folder / "world.sqlite")) as world:
        world.executescript(
            "DELETE FROM blobs WHERE hash IN (SELECT hash FROM kept); DROP TABLE kept;"
            "DELETE FROM facts WHERE name LIKE 'examined%'"
        )


async def starts(folder: Path, chain: Chain) -> list[int]:
    with closing(DataDirSource(folder)) as source:
        return [(await chain_before(source, chain.genesis, height)).height for height in range(3, 19, 3)]


async def test_kept_snapshots_survive_a_restart_gc_and_a_copy(tmp_path, chain):
    await fill(tmp_path / "data", chain, retain=1, upto=10)
    await fill(tmp_path / "data", chain, retain=1)
    assert collect(tmp_path / "data").removed.blobs == 0
    copy_data_dir(tmp_path / "data", tmp_path / "copy")
    assert await starts(tmp_path / "copy", chain) == STARTS


async def test_retained_snapshots_of_an_older_directory_are_adopted(tmp_path, chain):
    await fill(tmp_path, chain)
    remove_kept_snapshots(tmp_path)
    (tmp_path / "states").mkdir()
    (tmp_path / "states" / "3").touch()
    assert check(tmp_path).is_intact
    assert await starts(tmp_path, chain) == [3, 6, 9, 12, 15, 18]
    with closing(Ledger.open(tmp_path, chain.genesis)) as ledger:
        ledger.retention.retain(1)
        assert ledger.kept.next_to_build() is None
    assert await starts(tmp_path, chain) == STARTS
    assert not (tmp_path / "states").exists()


@pytest.mark.parametrize("damage", ["DELETE FROM blobs", "UPDATE blobs SET size = 1"])
async def test_damaged_kept_snapshot_is_skipped_and_repaired(tmp_path, chain, damage):
    await fill(tmp_path, chain, retain=1)
    change(tmp_path, f"{damage} WHERE hash = x'{snapshot_of(chain, 9)[0]}'")
    assert await starts(tmp_path, chain) == [3, 3, 3, 3, 15, 18]
    assert collect(tmp_path).removed.blobs == 0
    report = await repair(tmp_path)
    assert (report.before.is_intact, report.after.is_intact) == (False, True)
    assert await starts(tmp_path, chain) == STARTS


@pytest.mark.quick
async def test_pruning_deletes_kept_snapshots_except_for_shared_chunks(tmp_path, chain):
    assert set(snapshot_of(chain, 3)) & set(snapshot_of(chain, 18))
    await fill(tmp_path, chain, retain=1)
    for height, nearest in ((8, 15), (16, 0)):
        with closing(Ledger.open(tmp_path, chain.genesis)) as ledger:
            await ledger.retention.prune_through(height)
            assert (ledger.snapshot_before(17), ledger.kept.examined) == (nearest, 0)
            assert not ledger.has_blob(snapshot_of(chain, 3)[0])
        report = check(tmp_path)
        assert (report.is_intact, report.unreferenced.blobs) == (True, 0)
