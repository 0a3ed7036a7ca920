"""The scrub keeps its position and its findings across restarts, and a start reads only the newest blocks."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from agentworld_core.errors import NotFound
from agentworld_node.ledger.scrub_record import SCRUB, SUSPECT, ScrubRecord
from agentworld_node.sync import blob_repair
from agentworld_node.sync.blob_repair import BlobRepairer
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import register
from tests.unit.node.ledger.test_retention import grow, opened
from tests.unit.node.rig import background_tasks
from tests.waiting import eventually


@pytest.fixture(scope="module")
def chain() -> Chain:
    made = Chain()
    for number in range(20):
        made.commit(register(f"a{number}"))
    return made


@pytest.fixture
def start(tmp_path: Path, chain: Chain, monkeypatch: pytest.MonkeyPatch) -> Callable:
    """Return a context manager that runs a repairer without peers, and ends it as abruptly as a kill."""
    for name in ("STARTUP_BLOCKS", "SCRUB_BATCH_BLOCKS", "WIDESPREAD_BLOCKS"):
        monkeypatch.setattr(blob_repair, name, 2)
    monkeypatch.setattr(blob_repair, "SCRUB_STEP_SECONDS", 1)

    @asynccontextmanager
    async def run(*, lose: tuple[int, ...] = ()) -> AsyncIterator[BlobRepairer]:
        with closing(opened(tmp_path, chain, keeps_history=True)) as ledger:
            await grow(ledger, chain)
            ledger._world.delete([ledger.block(height).journal_ref for height in lose])
            ledger.find_damage = Mock(wraps=ledger.find_damage)
            repairer = BlobRepairer(ledger=ledger, content=Mock(store=AsyncMock(side_effect=NotFound("no peer"))))
            async with background_tasks() as tasks:
                repairer.start(tasks)
                yield repairer

    return run


def heights_read(repairer: BlobRepairer) -> set[int]:
    return {height for call in repairer.ledger.find_damage.call_args_list for height in call.args[0]}


async def test_a_start_reads_only_the_newest_blocks_and_the_round_resumes(start):
    async with start() as repairer:
        await eventually(lambda: repairer.is_intact)
        assert heights_read(repairer) == {1, 19, 20}
        await eventually(lambda: repairer.ledger.facts.scrub_record.position == 10)
    async with start() as repairer:
        await eventually(lambda: repairer.ledger.facts.scrub_record.position == 0)
        assert heights_read(repairer) == {*range(1, 11), 19, 20}


@pytest.mark.parametrize("is_reported", [False, True])
async def test_damage_is_remembered_until_it_is_repaired(start, is_reported):
    async with start() as repairer:
        blob_id = repairer.ledger.block(9).journal_ref
        blob = repairer.ledger.blob(blob_id)
    async with start(lose=(9,)) as repairer:
        if is_reported:
            repairer.ledger.on_damaged(blob_id)
        await eventually(lambda: repairer.ledger.facts.scrub_record.heights == (9,))
    async with start() as repairer:
        await eventually(lambda: repairer.is_intact or (repairer.missing and repairer._has_checked_newest))
        assert (repairer.is_intact, repairer.missing) == (False, 1)
        await repairer.ledger.store_blobs([blob])
        await eventually(lambda: repairer.is_intact and not repairer.ledger.facts.scrub_record.heights)


async def test_a_damaged_blob_that_no_block_needs_is_forgotten(start):
    async with start() as repairer:
        repairer._enqueue("a" * 64)
        await eventually(lambda: repairer.is_intact and not repairer.missing)


async def test_widespread_damage_has_all_blocks_read_without_pauses(start, monkeypatch):
    monkeypatch.setattr(blob_repair, "SCRUB_STEP_SECONDS", 10**6)
    async with start(lose=(5, 19, 20)) as repairer:
        await eventually(lambda: repairer.missing == 3)


async def test_a_suspect_directory_counts_as_a_copy_only_after_a_round(start):
    async with start() as repairer:
        await eventually(lambda: repairer.is_intact)
        repairer.ledger._world.set_facts(**{SCRUB: "{"})
        assert ScrubRecord.read(repairer.ledger._world) == SUSPECT
    async with start() as repairer:
        await eventually(lambda: repairer.is_intact)
        assert heights_read(repairer) == set(range(1, 21))
