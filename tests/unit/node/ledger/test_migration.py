"""Format 1 data directories are migrated completely despite interruptions, and damaged databases are salvaged."""

import asyncio
import contextlib
import itertools
import os
import random
import resource
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.messages import PRECOMMIT, PREVOTE, BlockBundle, Genesis
from agentworld_node.ledger.blocks import BEGUN_AT, GENESIS
from agentworld_node.ledger.data_dir import DataDir, read_votes, read_world
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import EVIDENCE, REVOCATION, votes_above
from agentworld_node.ledger.salvage import salvage
from agentworld_node.storage import format_v1
from agentworld_node.storage.errors import StorageFull, VotesMissing
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.world_file import FIRST, WORLD_DB, WorldFile
from tests.foreign_files import changed_files, scatter_foreign_files
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import action
from tests.unit.node.maintenance.data_dirs import files_below, fill, long_chain
from tests.unit.node.storage.damage import flip_page
from tests.unit.node.storage.format_v1_dirs import unpack

LAST = 28
NAMES = ("release", "whole", "behind", "pruned")


@pytest.fixture(scope="module")
def kept(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return unpack(tmp_path_factory.mktemp("kept"))


@pytest.fixture
def copied(tmp_path: Path, kept: dict[str, Path]) -> Callable[[str], Path]:
    return lambda name: shutil.copytree(kept[name], tmp_path / name)


def logged(folder: Path) -> dict[int, BlockBundle]:
    """Return the blocks in the log of a format 1 data directory, by height."""
    records = format_v1.log_records(folder, format_v1.LOG)
    bundles = [decode(BlockBundle, item.data) for item in records if item.kind in (format_v1.COMMIT, format_v1.HISTORY)]
    return {bundle.block.height: bundle for bundle in bundles}


def genesis_of(folder: Path) -> Genesis:
    with contextlib.closing(read_world(folder)) as world:
        return decode(Genesis, world.get(world.fact(GENESIS)))


def migrated_contents(folder: Path) -> dict[str, object]:
    with DataDir.open(folder) as data:
        return contents(data.world) | {"votes": data.votes.above(0)}


def contents(world: WorldFile) -> dict[str, object]:
    """Return the comparable contents of a world database, without the facts that depend on its location."""
    blobs = {entry.blob_hash: world.get(entry.blob_hash) for entry in world.blobs()}
    tables = {table: sorted(world._rows(f"SELECT * FROM {table}")) for table in ("blocks", "receipts", "statements")}
    facts = {name: world.fact(name) or 1 for name in (GENESIS, FIRST, BEGUN_AT)}
    lists = {"directories": world.directories(), "pins": world.pins(), "pinned": list(world.pinned())}
    return {"blobs": blobs, "snapshots": world.snapshots(), **facts, **tables, **lists}


@pytest.mark.parametrize(
    ("name", "first", "begun_at", "snapshots"),
    [("whole", 1, 1, [9, 21, 24, 27]), ("behind", 17, 18, [21, 24, 27]), ("pruned", 20, 20, [21, 24, 27])],
)
async def test_a_migrated_ledger_keeps_all_data_and_accepts_new_blocks(copied, name, first, begun_at, snapshots):
    folder = copied(name)
    bundles, genesis = logged(folder), genesis_of(folder)
    receipts = dict(format_v1.rows(folder / "index.sqlite", "SELECT action_id, height FROM receipts"))
    with contextlib.closing(Ledger.open(folder, genesis)) as ledger:
        assert (ledger.first_height, ledger.start_height, ledger.height) == (first, begun_at, LAST)
        assert [ledger.bundle(height) for height in range(first, LAST + 1)] == [
            bundles[height] for height in range(first, LAST + 1)
        ]
        assert ledger.unreadable(range(first, LAST + 1)) == []
        actions = [action.action_id for height in range(first, LAST + 1) for action in bundles[height].batch.actions]
        assert {action_id for action_id in actions if ledger.receipt(action_id).ok} == {
            action_id for action_id, height in receipts.items() if height >= first
        }
        assert ledger.activity([first, LAST + 1])[0].actions == len(actions)
        chain = Chain(genesis)
        chain.state = ledger.chain
        chain.commit(action("ada", "agent.move", {"to": [0, 0]}, LAST))
        assert await ledger.apply(chain.bundles[0])
    with contextlib.closing(read_world(folder)) as world:
        assert world.snapshots() == snapshots
    assert {path.name for path in folder.iterdir()} <= {"log", "votes.sqlite", "world.sqlite"}


@pytest.mark.parametrize("name", NAMES)
def test_a_migration_ignores_and_keeps_foreign_files(copied, name):
    folder = copied(name)
    height, genesis, own = (
        max(logged(folder)),
        genesis_of(folder),
        [*folder.glob("blobs/**/*"), folder / "index.sqlite"],
    )
    own = [path for path in own if path.is_file()]
    foreign = scatter_foreign_files(folder)
    for _ in range(2):
        with contextlib.closing(Ledger.open(folder, genesis)) as ledger:
            assert ledger.height == height
    assert (changed_files(foreign), [path for path in own if path.exists()]) == ([], [])


def test_votes_revocations_evidence_and_pins_are_migrated(copied):
    with DataDir.open(copied("whole")) as data:
        assert len(data.world.statements(REVOCATION)) == len(data.world.statements(EVIDENCE)) == 1
        signed = votes_above(data.votes, LAST)
        assert ([vote.phase for vote in signed.votes], len(signed.proposals)) == ([PREVOTE, PRECOMMIT], 1)
        assert data.votes.highest == LAST + 1
        assert [(pin.height, pin.note) for pin in data.world.pins()] == [(9, "kept")]
        assert data.world.missing_or_corrupt(link.blob_hash for link in data.world.pinned()) == []


@pytest.mark.parametrize("name", NAMES)
def test_read_only_access_gives_the_migrated_contents_and_changes_no_file(copied, kept, name):
    before = files_below(kept[name])
    with read_world(kept[name]) as world, read_votes(kept[name]) as votes:
        found = contents(world) | {"votes": votes.above(0)}
    assert files_below(kept[name]) == before
    assert found == migrated_contents(copied(name))


@pytest.mark.parametrize("name", ["release", "whole", "pruned"])
def test_a_missing_index_is_rebuilt_from_the_log(copied, kept, name):
    folder = copied(name)
    (folder / "index.sqlite").unlink()
    with read_world(kept[name]) as world:
        assert migrated_contents(folder).items() >= contents(world).items()


def test_a_damaged_index_does_not_change_the_result(copied):
    folder = copied("whole")
    index = folder / "index.sqlite"
    with read_world(folder) as world:
        expected = contents(world)
    whole = index.read_bytes()
    for begin in range(0, len(whole), 4096):
        index.write_bytes(whole[:begin] + b"\xa5" * 4096 + whole[begin + 4096 :])
        with read_world(folder) as world:
            assert contents(world) == expected


# Interruptions


class Killed(BaseException):
    """Simulates that the process was killed."""


class KillAfterWrites:
    """Allow the given number of writes, and raise ``Killed`` instead of every later one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, writes: int):
        self.left = writes
        for name in ("unlink", "rmdir", "rename"):
            monkeypatch.setattr(os, name, self._until_killed(getattr(os, name)))
        monkeypatch.setattr(FileSystem, "commit", self._until_killed(FileSystem.commit))

    def _until_killed(self, write: Callable[..., object]) -> Callable[..., object]:
        def wrapped(*given: object, **named: object) -> object:
            if self.left <= 0:
                raise Killed
            self.left -= 1
            return write(*given, **named)

        return wrapped


@pytest.mark.parametrize("name", ["behind", "pruned", pytest.param("whole", marks=pytest.mark.slow)])
def test_a_migration_resumes_after_a_kill_at_any_write(copied, kept, name):
    with read_world(kept[name]) as world, read_votes(kept[name]) as votes:
        expected = contents(world) | {"votes": votes.above(0)}
    folder = copied(name)
    for writes in itertools.count():
        shutil.rmtree(folder)
        if name == "pruned":  # the user downgraded by copying a backup over a migrated directory
            format_v1.install_guard(folder, files=LOCAL_FILES)
        shutil.copytree(kept[name], folder, dirs_exist_ok=True)
        with pytest.MonkeyPatch.context() as patched:
            KillAfterWrites(patched, writes)
            try:
                DataDir.open(folder).close()
                break
            except Killed:
                pass
        if writes % 10 == 0:
            with read_world(folder) as world, read_votes(folder) as votes:
                assert contents(world) | {"votes": votes.above(0)} == expected
        assert migrated_contents(folder) == expected
    assert writes > 30


# Damage


@pytest.mark.quick
def test_results_lost_in_a_crash_are_recomputed_by_replay(copied):
    folder = copied("whole")
    genesis, block = genesis_of(folder), encode(logged(folder)[LAST].block)
    last = next(path for path in format_v1.blob_locations(folder) if path.is_file() and block in path.read_bytes())
    os.truncate(last, last.read_bytes().index(block))
    (folder / "index.sqlite").unlink()
    with DataDir.open(folder) as data:
        assert (data.world.spans(), data.world.tip().actions) == ([(1, LAST)], 0)
    with contextlib.closing(Ledger.open(folder, genesis)) as ledger:
        assert (ledger.height, ledger.unreadable(range(1, LAST + 1))) == (LAST, [])
        assert ledger.activity([LAST, LAST + 1])[0].actions == 1


@pytest.mark.parametrize(
    ("name", "lost", "spans", "first", "last"),
    [
        ("whole", 27, [(28, 28), (1, 26)], 1, 26),  # no snapshot after the gap
        ("whole", 22, [(23, 28), (1, 21)], 23, 28),
        ("behind", 22, [(23, 28), (17, 21), (4, 9)], 23, 28),
        ("behind", 28, [(17, 27), (4, 9)], 17, 27),
        ("pruned", 27, [(28, 28), (20, 26)], 20, 26),
    ],
)
def test_blocks_after_the_last_gap_are_used_only_if_they_include_a_snapshot(copied, name, lost, spans, first, last):
    folder = copied(name)
    with read_world(folder) as world:
        block = world.get(world.block_at(lost).block_hash)
    for path in (*format_v1.segments(folder, format_v1.LOG), *(folder / "blobs" / "packs").iterdir()):
        path.write_bytes(path.read_bytes().replace(block, bytes(len(block))))
    with read_world(folder) as world:
        assert world.spans() == [span for span in spans if span[1] <= last]
        assert (world.fact(FIRST), world.tip().height) == (first, last)


def test_a_missing_or_damaged_vote_log_stops_the_migration(copied, text_snapshot):
    folder = copied("whole")
    votes = folder / "votes"
    aside = votes.rename(folder / "aside")
    before = files_below(folder / "blobs")
    with pytest.raises(VotesMissing):
        DataDir.open(folder)
    assert files_below(folder / "blobs") == before
    shutil.copytree(aside, votes)
    (segment,) = votes.glob("*.wal")
    data = bytearray(segment.read_bytes())
    data[200] ^= 1
    segment.write_bytes(data)
    with pytest.raises(VotesMissing) as caught:
        DataDir.open(folder)
    assert "record 1 " in caught.value.message
    assert caught.value.message == text_snapshot
    shutil.copytree(aside, votes, dirs_exist_ok=True)
    os.truncate(segment, segment.stat().st_size - 1)  # a vote whose write did not finish was never sent
    with DataDir.open(folder) as opened:
        assert len(opened.votes.above(LAST)) == 2


def test_the_migration_stops_if_both_logs_are_missing(copied):
    folder = copied("whole")
    shutil.rmtree(folder / "votes")
    shutil.rmtree(folder / "log")
    with pytest.raises(VotesMissing):
        DataDir.open(folder)


# A damaged world database


@pytest.fixture
def world_file(tmp_path: Path) -> Path:
    """Return the path of a closed world database, whose write-ahead log is empty."""
    asyncio.run(fill(tmp_path, long_chain(LAST)))
    return tmp_path / WORLD_DB


def salvaged_contents(path: Path) -> dict[str, object]:
    with WorldFile.temporary() as world:
        salvage(path, world)
        return contents(world)


def test_salvage_loses_only_the_blobs_stored_in_a_damaged_page(world_file):
    """The block rows, the receipt rows and the blob locations can be derived from the blobs."""
    with WorldFile.open_read_only(world_file) as world:
        before = contents(world)
    assert salvaged_contents(world_file) == before
    whole, pages = world_file.read_bytes(), world_file.stat().st_size // 4096
    costs = []
    for page in range(1, pages):
        world_file.write_bytes(whole[: page * 4096] + b"\xa5" * 4096 + whole[(page + 1) * 4096 :])
        after = salvaged_contents(world_file)
        lost = before["blobs"].keys() - after["blobs"].keys()
        assert lost or after == before
        assert after["blobs"].items() <= before["blobs"].items()
        costs.append(sum(len(before["blobs"][name]) for name in lost))
    assert sum(cost > 12_000 for cost in costs) == 1  # the root page of the content table


def test_nothing_is_salvaged_without_the_first_page(world_file):
    world_file.write_bytes(b"\xa5" * 4096 + world_file.read_bytes()[4096:])
    assert not salvaged_contents(world_file)["blobs"]


def test_a_rebuild_that_runs_out_of_disk_space_loses_no_data(world_file):
    with WorldFile(world_file) as world:
        world.insert("receipts", ((random.randbytes(32), 1, 1) for _ in range(20_000)))
        before = contents(world)
        (page,) = world._rows("SELECT rootpage FROM sqlite_schema WHERE name = 'blobs'")[0]
    flip_page(world_file, page=page)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    for limit in itertools.count(2**19, 2**16):
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
        try:
            DataDir.open(world_file.parent, force_check=True).close()
            break
        except StorageFull:
            pass
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    with WorldFile.open_read_only(world_file) as world:
        assert contents(world) == before
