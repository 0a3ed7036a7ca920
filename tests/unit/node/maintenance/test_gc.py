"""``gc`` deletes only unreferenced blobs, and pins protect blobs from deletion."""

import random
from pathlib import Path

import pytest

from agentworld_core.errors import InvalidField, NotFound, StateMismatch
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.gc import collect
from agentworld_node.maintenance.inventory import Amount
from agentworld_node.maintenance.pins import add_pin, list_pins, remove_pin
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound, StorageFull
from agentworld_node.storage.world_file import WorldFile
from tests.unit.node.maintenance.data_dirs import contents, files_below, fill, needed_blobs, snapshot_of
from tests.unit.node.storage.damage import flip_blob, lose_blob


def litter(folder: Path, count: int = 20, size: int = 1_000) -> list[str]:
    """Store unreferenced blobs, and return their ids in insertion order."""
    rng = random.Random(1)
    with WorldFile(folder / "world.sqlite") as world:
        return world.put(rng.randbytes(size) for _ in range(count))


def test_unreferenced_blobs_are_deleted_and_the_file_shrinks(folder, chain):
    before, size = contents(folder), (folder / "world.sqlite").stat().st_size
    litter(folder, 300)
    assert collect(folder).removed == Amount(300, 300_000)
    assert contents(folder) == before
    assert (folder / "world.sqlite").stat().st_size <= size + 3 * 4096
    ledger = Ledger.open(folder, chain.genesis)
    assert ledger.chain.state_root == chain.state.state_root
    ledger.close()


def test_a_size_limit_deletes_only_as_many_of_the_oldest_blobs_as_necessary(folder):
    needed = contents(folder)
    loose = litter(folder)
    before = files_below(folder)
    limit = check(folder).stored.bytes - 6_500
    dry = collect(folder, max_bytes=limit, dry_run=True)
    assert files_below(folder) == before
    report = collect(folder, max_bytes=limit)
    assert (report.removed, report.left) == (dry.removed, dry.left) == (Amount(7, 7_000), check(folder).stored)
    assert contents(folder) == needed | set(loose[7:])
    assert collect(folder, max_bytes=0).is_over_limit
    assert contents(folder) == needed


def test_gc_deletes_in_smaller_batches_on_an_almost_full_disk(folder, monkeypatch):
    before, delete = contents(folder), WorldFile.delete
    litter(folder, 200)

    def full(world: WorldFile, names: list[str]) -> int:
        delete(world, names)
        if len(names) > 5:
            raise StorageFull("no room for so many at once")
        return len(names)

    monkeypatch.setattr(WorldFile, "delete", full)
    assert collect(folder).removed.blobs == 200
    assert contents(folder) == before


def test_nothing_is_deleted_if_a_snapshot_manifest_is_unreadable(folder, chain, text_snapshot):
    litter(folder)
    flip_blob(folder, needed_blobs(chain, 12)["manifest"])
    before = contents(folder)
    with pytest.raises(StateMismatch) as caught:
        collect(folder)
    assert "agentworld store repair" in caught.value.remedy
    assert caught.value.message == text_snapshot
    assert contents(folder) == before


async def test_a_pinned_block_keeps_its_parts_and_its_snapshot_while_the_node_runs(tmp_path, chain):
    await fill(tmp_path, chain, upto=4)
    ledger = Ledger.open(tmp_path, chain.genesis)
    ledger.retention.snapshots = 1
    pinned = add_pin(tmp_path, "3", note="mine")
    wanted = {*needed_blobs(chain, 3).values(), *snapshot_of(chain, 3)}
    assert (pinned.pin.hash, pinned.blobs, pinned.without_snapshot) == (
        needed_blobs(chain, 3)["block"], len(wanted), False,
    )  # fmt: skip
    for bundle in chain.bundles[4:]:
        await ledger.apply(bundle)
        await ledger.wait_until_idle()
    ledger.close()
    assert add_pin(tmp_path, needed_blobs(chain, 6)["block"]).without_snapshot
    assert collect(tmp_path).removed.blobs == 0
    assert wanted <= contents(tmp_path)
    assert [(item.pin.height, item.pin.note, item.blobs) for item in list_pins(tmp_path) if item.pin.note] == [
        (3, "mine", len(wanted))
    ]
    assert remove_pin(tmp_path, "3").note == "mine"
    assert collect(tmp_path).removed.blobs == len(set(snapshot_of(chain, 3)) - set(snapshot_of(chain, 12)))


def test_a_snapshot_and_any_blob_can_be_pinned(folder, chain):
    (loose,) = litter(folder, 1)
    assert [add_pin(folder, name).pin[1:3] for name in (loose, snapshot_of(chain, 9)[0])] == [
        ("blob", 0),
        ("manifest", 9),
    ]
    assert collect(folder).removed.blobs == 0
    remove_pin(folder, loose)
    assert collect(folder).removed.blobs == 1


def test_missing_damaged_and_invalid_targets_cannot_be_pinned(folder, chain):
    lose_blob(folder, needed_blobs(chain, 4)["receipts"])
    flip_blob(folder, needed_blobs(chain, 5)["receipts"])
    for target, error in (
        ("a" * 64, BlobNotFound), ("99", NotFound), ("4", BlobNotFound), ("5", BlobCorrupt),
        ("", InvalidField), ("-1", InvalidField), ("A" * 64, BlobNotFound), ("g" * 64, InvalidField),
    ):  # fmt: skip
        with pytest.raises(error):
            add_pin(folder, target)
    assert list_pins(folder) == []
    with pytest.raises(NotFound):
        remove_pin(folder, "4")
