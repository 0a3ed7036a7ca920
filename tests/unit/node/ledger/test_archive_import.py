"""An imported data directory equals the exported world byte for byte, and an interrupted import resumes."""

import asyncio
import dataclasses
import json
import subprocess
import sys
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.audit.export import export
from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import VerificationFailed
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_node.ledger import archive_import
from agentworld_node.ledger.archive_import import import_archive
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.storage.errors import DataDirLocked, StorageFailed, StorageFull
from agentworld_node.storage.filesystem import LOCAL_FILES, create_dirs, sync_tree
from agentworld_node.storage.world_file import WorldFile
from tests.unit.client.chain_source import ChainSource, a_chain
from tests.unit.core.ledger.chains import Chain
from tests.unit.node.material import registrations

pytestmark = pytest.mark.quick


HEIGHT = 8


@pytest.fixture(scope="module")
def chain() -> Chain:
    return a_chain()


@pytest.fixture
async def archive(chain: Chain, tmp_path: Path) -> Path:
    await export(ChainSource(chain), tmp_path / "world.tar")
    (tmp_path / "world.tar.engine").unlink()  # an import does not need it
    return tmp_path / "world.tar"


def names_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def damage(path: Path, offset: int | None = None) -> None:
    data = bytearray(path.read_bytes())
    data[offset or len(data) * 2 // 3] ^= 1
    path.write_bytes(data)


async def interrupt(archive: Path, folder: Path, height: int) -> None:
    def stop(done: int, _goal: int) -> None:
        if done == height:
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await import_archive(archive, folder, progress=stop)
    assert folder.name not in names_in(folder.parent)


class TestSuccessfulImport:
    @pytest.mark.slow
    async def test_the_directory_equals_the_source_and_exports_to_the_same_archive(self, chain, archive, tmp_path):
        report = await import_archive(archive, tmp_path / "data", trusted_genesis=genesis_hash(chain.genesis))
        assert (report.height, report.state_root, report.replayed) == (HEIGHT, chain.state.state_root, True)
        assert names_in(tmp_path) == ["data", "world.tar"]
        with pytest.raises(InvalidField, match="data_folder"):
            Ledger.open(tmp_path / "data", dataclasses.replace(chain.genesis, signatures=()))
        with closing(DataDirSource(tmp_path / "data")) as source:
            assert await source.genesis() == chain.genesis
            assert (await Verifier(chain.genesis, replay=True).verify(source)).height == HEIGHT
            await export(source, tmp_path / "again.tar")
        assert (tmp_path / "again.tar").read_bytes() == archive.read_bytes()
        with closing(Ledger.open(tmp_path / "data", chain.genesis)) as ledger:
            assert list(ledger.chain.tree.items()) == list(chain.state.tree.items())
            assert ledger.chain == chain.state
            assert [ledger.bundle(height) for height in range(1, HEIGHT + 1)] == chain.bundles
            assert {blob: ledger.blob(blob) for blob in chain.blobs} == chain.blobs
            assert ledger.receipt(chain.bundles[6].batch.actions[0].action_id).code == "unauthorized"

    async def test_a_world_without_blocks_is_imported(self, chain, tmp_path):
        await export(ChainSource(chain), tmp_path / "empty.tar", height=0)
        assert (await import_archive(tmp_path / "empty.tar", tmp_path / "data")).height == 0
        with closing(DataDirSource(tmp_path / "data")) as source:
            assert await source.tip() is None

    @pytest.mark.slow
    async def test_a_node_continues_from_an_imported_directory(self, alone, tmp_path):
        (first,) = await alone.start("v0")
        agents, actions = registrations(3)
        await alone.commit("v0", actions)
        for number in range(4):
            await alone.commit("v0", [agents[0].act("agent.move", {"to": [number, 1]})])
        height, tree = first.height, first.node.ledger.chain.tree
        async with first.client() as client:
            report = await export(client, tmp_path / "world.tar")
        await first.stop()
        assert (report.height, report.state_root) == (height, tree.root)

        (tmp_path / "data").mkdir()
        await import_archive(tmp_path / "world.tar", tmp_path / "data")
        (again,) = await alone.start("v0", data_folder=str(tmp_path / "data"))
        assert (again.height, list(again.node.ledger.chain.tree.items())) == (height, list(tree.items()))
        assert [json.loads(line)["kind"] for line in again.node.audit.lines(0, 1)] == ["restore"]
        await alone.commit("v0", [agents[0].act("agent.move", {"to": [9, 9]})])
        assert again.height == height + 1


class TestFailedImport:
    async def test_an_invalid_archive_leaves_no_files(self, archive, tmp_path):
        with pytest.raises(VerificationFailed):
            await import_archive(archive, tmp_path / "data", trusted_genesis="a" * 64)
        damage(archive)
        with pytest.raises(VerificationFailed):
            await import_archive(archive, tmp_path / "data")
        assert names_in(tmp_path) == ["world.tar"]

    async def test_a_resumed_import_still_checks_the_snapshot(self, archive, tmp_path):
        await interrupt(archive, tmp_path / "data", HEIGHT)
        with tarfile.open(archive) as entries:
            last_chunk = entries.getmembers()[-1]
        damage(archive, last_chunk.offset_data)
        with pytest.raises(VerificationFailed, match="snapshot"):
            await import_archive(archive, tmp_path / "data")
        assert names_in(tmp_path) == ["world.tar"]

    @pytest.mark.parametrize("part", ["put", "put_block"])
    async def test_a_full_disk_is_reported_and_leaves_no_files(self, archive, tmp_path, monkeypatch, part):
        def full(*_: object, **__: object) -> None:
            raise StorageFull("no space is left", field="path", value=tmp_path)

        monkeypatch.setattr(WorldFile, part, full)
        with pytest.raises(StorageFull):
            await import_archive(archive, tmp_path / "data")
        assert names_in(tmp_path) == ["world.tar"]

    @pytest.mark.parametrize("what", ["file", "folder"])
    async def test_an_existing_file_or_nonempty_directory_is_not_overwritten(
        self, archive, tmp_path, what, text_snapshot
    ):
        place = tmp_path / "data"
        if what == "file":
            place.write_text("mine")
        else:
            create_dirs(LOCAL_FILES, place / "mine")
        before = names_in(tmp_path)
        with pytest.raises(InvalidField) as caught:
            await import_archive(archive, place)
        assert caught.value.field == "data"
        assert caught.value.message == text_snapshot
        assert names_in(tmp_path) == before

    async def test_a_concurrent_import_into_the_same_directory_is_refused(self, archive, tmp_path):
        create_dirs(LOCAL_FILES, tmp_path / ".data.import")
        lock = LOCAL_FILES.lock(tmp_path / ".data.import" / "lock")
        with pytest.raises(DataDirLocked):
            await import_archive(archive, tmp_path / "data")
        assert names_in(tmp_path) == [".data.import", "world.tar"]
        lock.close()
        await import_archive(archive, tmp_path / "data")
        assert names_in(tmp_path) == ["data", "world.tar"]


KILLED = """
import asyncio, os, signal, sys
from pathlib import Path
from agentworld_node.ledger import archive_import
from agentworld_node.ledger.archive_import import import_archive

def die(done, goal):
    if done == 6:
        os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(import_archive(Path(sys.argv[1]), Path(sys.argv[2]), progress=die))
"""


@pytest.mark.slow
async def test_a_killed_import_leaves_no_data_directory_and_the_next_one_resumes(chain, archive, tmp_path):
    words: list[Any] = [sys.executable, "-c", KILLED, archive, tmp_path / "data"]
    ended = await asyncio.to_thread(subprocess.run, words, timeout=60)
    assert ended.returncode == -9
    assert "data" not in names_in(tmp_path)
    report = await import_archive(archive, tmp_path / "data")
    assert (report.state_root, report.stored_blocks, report.fetched_blocks) == (chain.state.state_root, 6, 2)
    assert names_in(tmp_path) == ["data", "world.tar"]


@pytest.mark.slow
async def test_the_blocks_survive_ctrl_c_and_a_mistyped_genesis_hash(archive, tmp_path):
    await interrupt(archive, tmp_path / "data", 5)
    with pytest.raises(VerificationFailed):
        await import_archive(archive, tmp_path / "data", trusted_genesis="a" * 64)
    assert (await import_archive(archive, tmp_path / "data")).stored_blocks == 5
    await export(source := DataDirSource(tmp_path / "data"), tmp_path / "again.tar")
    source.close()
    assert (tmp_path / "again.tar").read_bytes() == archive.read_bytes()


@pytest.mark.slow
async def test_the_directory_is_renamed_only_after_it_is_synced(archive, tmp_path, monkeypatch):
    synced: list[list[str]] = []

    def note(folder: Path) -> None:
        synced.append(names_in(tmp_path))
        sync_tree(folder)

    monkeypatch.setattr(archive_import, "sync_tree", note)
    await import_archive(archive, tmp_path / "data")
    assert synced == [[".data.import", "world.tar"]]

    def fail(folder: Path) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(archive_import, "sync_tree", fail)
    with pytest.raises(StorageFailed):
        await import_archive(archive, tmp_path / "other")
    assert names_in(tmp_path) == ["data", "world.tar"]


@pytest.mark.slow
async def test_the_directory_is_deleted_if_its_rename_cannot_be_synced(archive, tmp_path, monkeypatch):
    sync_folder = LOCAL_FILES.sync_dir

    def fail(folder: Path) -> None:
        if (tmp_path / "data").exists():
            raise OSError(5, "Input/output error")
        sync_folder(folder)

    monkeypatch.setattr(LOCAL_FILES, "sync_dir", fail)
    with pytest.raises(StorageFailed):
        await import_archive(archive, tmp_path / "data")
    assert names_in(tmp_path) == ["world.tar"]
    monkeypatch.undo()
    await import_archive(archive, tmp_path / "data")
