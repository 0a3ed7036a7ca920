"""Reading an action and its state costs the same at any age of a world, and a wrong index changes no state."""

import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from agentworld_client.audit import archive_file, archive_index
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.archive_file import ArchiveDamaged
from agentworld_client.audit.archive_index import index_path
from agentworld_client.audit.history import chain_at
from agentworld_client.audit.id_search import ACTION, find_id
from agentworld_client.errors import VerificationFailed
from agentworld_client.source import WorldSource
from agentworld_core.errors import NotFound
from agentworld_core.ledger.audit_files import block_name
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.storage.world_file import WorldFile
from tests.unit.client.audit.test_archive import checked, exported, names_in, read
from tests.unit.core.ledger.chains import Chain, with_fields
from tests.unit.core.world.agents import action, register

YOUNG, OLD = 11, 41  # both are two blocks after a snapshot


@pytest.fixture(scope="module")
def chain() -> Chain:
    chain = Chain()
    chain.commit(register("ada"))
    for nonce in range(1, OLD):
        chain.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
    return chain


@pytest.fixture(autouse=True)
def _index_short_archives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_index, "MIN_BLOCKS", YOUNG)


@pytest.fixture
async def archive(chain: Chain, tmp_path: Path) -> Path:
    return (await exported(chain, tmp_path / "young ?#%.tar", height=YOUNG)).file


async def check_action(source: WorldSource, chain: Chain, height: int) -> None:
    """Find the action at a height by its ID, and read its receipt and the state before it."""
    bundle = chain.bundles[height - 1]
    action_id = bundle.batch.actions[0].action_id
    assert await source.height_of_action(action_id) == height
    assert await find_id(source, ACTION, action_id[:8]) == (action_id, height)
    before = await chain_at(source, await source.genesis(), height - 1)
    assert before.state_root == chain.executions[height - 1].chain.state_root
    assert await source.blob(bundle.block.receipts_root) == chain.blobs[bundle.block.receipts_root]


async def count_archive_reads(path: Path, chain: Chain, height: int) -> int:
    counting = mock.patch.object(archive_file, "read_bytes", wraps=archive_file.read_bytes)
    with counting as reads, ArchiveSource(path) as source:
        await check_action(source, chain, height)
    return reads.call_count


def change_index(archive: Path, script: str) -> None:
    with closing(sqlite3.connect(index_path(archive))) as database:
        database.executescript(script)


async def test_reads_of_an_archive_do_not_grow_with_its_age(chain, archive, tmp_path):
    old = (await exported(chain, tmp_path / "old.tar")).file
    expected = await count_archive_reads(archive, chain, 8)
    assert [await count_archive_reads(old, chain, height) for height in (8, 23, OLD - 3)] == [expected] * 3
    index_path(old).unlink()
    assert await count_archive_reads(old, chain, 23) > 5 * expected


async def test_reads_of_a_data_directory_do_not_grow_with_its_age(chain, tmp_path):
    counts = []
    with closing(Ledger.open(tmp_path, chain.genesis)) as ledger:
        for height in (YOUNG, OLD):
            for bundle in chain.bundles[ledger.height : height]:
                await ledger.apply(bundle)
                await ledger.wait_until_idle()
            with (
                mock.patch.object(WorldFile, "_rows", autospec=True, side_effect=WorldFile._rows) as reads,
                closing(DataDirSource(tmp_path)) as source,
            ):
                await check_action(source, chain, height)
            counts.append(reads.call_count)
    assert counts[0] == counts[1] > 0


async def test_snapshots_of_a_large_state_are_thinned_out(tmp_path):
    chain = Chain()
    chain.commit(register("ada"))
    for nonce in range(1, 24):
        payload = {"object_id": f"o{nonce}", "data": "x" * (1_000 if nonce < 6 else 1)}
        chain.commit(action("ada", "object.create", payload, nonce))
    with ArchiveSource((await exported(chain, tmp_path / "world.tar")).file) as source:
        assert 1 < len({source.snapshot_before(height) for height in range(3, 24, 3)}) < 7
        for height in range(1, 25):
            await check_action(source, chain, height)


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE archive SET size = size + 512",
        "UPDATE archive SET block_hash = 'other'",
        "UPDATE blocks SET end_offset = end_offset + 512",
        "UPDATE blocks SET end_offset = end_offset + 512 WHERE height = 7",
        "UPDATE blocks SET end_offset = -1 WHERE height = 6",
        "UPDATE actions SET height = 2",
        "UPDATE actions SET height = 99",
        "UPDATE actions SET height = 'text'",
        "UPDATE snapshots SET height = 5 WHERE height = 6",
        "UPDATE blobs SET data = x'00'",
        "DROP TABLE blobs",
        (
            "DROP TABLE snapshots; CREATE VIEW snapshots AS "
            "WITH RECURSIVE n(height) AS (SELECT 1 UNION ALL SELECT height + 1 FROM n) SELECT height FROM n"
        ),
    ],
)
async def test_wrong_index_is_ignored_with_a_warning(chain, archive, damage, caplog):
    change_index(archive, damage)
    with ArchiveSource(archive) as source:
        await check_action(source, chain, 8)
    assert caplog.text.count(f"ignoring {index_path(archive)}") == 1


@pytest.mark.quick
async def test_verification_starts_at_the_nearest_intact_snapshot_of_the_index(chain, archive):
    assert (await checked(archive, start=8)).from_height == 7
    with closing(sqlite3.connect(index_path(archive), isolation_level=None)) as database:
        database.execute("UPDATE blobs SET data = x'00' WHERE hash = ?", [chain.bundles[5].block.snapshot_ref])
    assert (await checked(archive, start=8)).from_height == 4


async def test_index_hides_no_damage_of_the_last_snapshot(chain, archive):
    with archive.open("r+b") as file:
        file.seek(read(archive).rindex(chain.blobs[chain.bundles[8].block.snapshot_ref or ""]))
        file.write(b"x")
    with pytest.raises(VerificationFailed):
        await checked(archive, start=10, up_to=10)


async def test_action_that_the_index_lacks_is_reported_with_the_index(archive):
    with ArchiveSource(archive) as source, pytest.raises(NotFound) as caught:
        await source.height_of_action("a" * 64)
    assert str(index_path(archive)) in str(caught.value)


async def test_index_hides_no_damage_from_a_verification(archive):
    with archive.open("r+b") as file:
        file.seek(read(archive).index(block_name(2).encode()))
        file.write(b"x")
    with pytest.raises(ArchiveDamaged):
        await checked(archive, start=10, up_to=10)


async def test_foreign_file_is_kept_and_the_archive_is_the_same_without_an_index(chain, archive, tmp_path, caplog):
    other = tmp_path / "other.tar"
    index_path(other).write_bytes(b"notes")
    await exported(chain, other, height=YOUNG)
    assert "another file has that name" in caplog.text
    assert (read(other), read(index_path(other))) == (read(archive), b"notes")
    with ArchiveSource(other) as source:
        await check_action(source, chain, 8)


async def test_failed_export_leaves_no_index(chain, tmp_path):
    forged = Chain(chain.genesis)
    forged.bundles = [*chain.bundles[:YOUNG], with_fields(chain.bundles[YOUNG], "block", tick=99)]
    with pytest.raises(VerificationFailed):
        await exported(forged, tmp_path / "world.tar")
    assert names_in(tmp_path) == []
