"""A search through the index of rows equals a scan of all blocks, and reads only the blocks of its answer."""

import itertools
import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from agentworld_client.audit.event_pages import read_pages
from agentworld_client.events import EVERYTHING, EventFilter
from agentworld_client.governance.client import Governor
from agentworld_client.query.search_keys import index_keys, search_keys
from agentworld_client.submit import Agent
from agentworld_core.codec import decode, encode
from agentworld_core.errors import NotFound
from agentworld_core.search_protocol import ROW_MARKER, FindBlocks, FoundBlocks
from agentworld_core.world.modules.apply import MODULE_ROWS_CHANGED
from agentworld_node.ledger import event_indexer
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.repair import repair
from tests.unit.core.world.modules.governed import LIMITS, FakeSandbox, manifest
from tests.unit.core.world.modules.test_rows import ROLLBACK, write_row
from tests.unit.node.api.test_subscribers import count_reads, search_blocks
from tests.unit.node.material import WORLD, signer
from tests.unit.node.running import MemoryWorld, RunningNode
from tests.waiting import eventually

ROWS = (
    "points/1",
    "tally.points/2",
    "tally/points/3",
    "row/tally/points/1",
    "points/",
    "row/tally/",
    "points/9",
    "a/b",
)
FILTERS = [EventFilter(agent=agent, row=row) for row in (*ROWS, None) for agent in (None, "author", "nobody")]


def test_every_row_that_a_filter_takes_has_one_of_its_keys():
    words, taken = ("row", "m", "m.t", "t", "t.k", ""), 0
    names = ["/".join(parts) for length in (2, 3, 4) for parts in itertools.product(words, repeat=length)]
    paths = [name for name in names if name[0] != "/" and name.count("/") < 3]
    for module_id, path in random.Random(1).sample([*itertools.product(("m", "row", "t"), paths)], 120):
        indexed = index_keys([(MODULE_ROWS_CHANGED, {"module_id": module_id, "rows": {path: 1}}, None)]).rows
        for wanted in (EventFilter(row=row) for row in (*names, f"row/{module_id}/{path}")):
            if wanted.takes_row(module_id, path):
                taken += 1
                assert not (keys := search_keys(wanted).rows) or set(keys) & indexed, (wanted, module_id, path)
    assert taken > 500


@pytest.fixture
async def running(alone: MemoryWorld) -> RunningNode:
    """A node whose module has changed three rows in turn, and was rolled back in the last block."""
    sandbox = FakeSandbox()
    artifact = sandbox.add(b"tally", write_row)
    alone.sandbox_of = lambda _name: sandbox
    (running,) = await alone.start("v0")
    author, approver = (Agent(signer("gov"), world_id=WORLD, actor_id=name) for name in ("author", "approver"))
    subscriptions = [{"action_kinds": ["agent.move"], "stage": "post_action"}]
    fields = {"kind": "reducer", "limits": {**LIMITS, "max_rows": 10}, "subscriptions": subscriptions}
    async with running.client() as client:
        governor, second = Governor(client, author), Governor(client, approver)
        await governor.register()
        await second.register()
        for version in "12":
            await governor.enact(b"tally", manifest("tally", artifact, version=version, **fields), approver=approver)
            for row in (1, 2, 3):
                await alone.commit("v0", [author.act("agent.move", {"to": [row * (1 if version == "1" else -1), 0]})])
        number = await governor.propose(ROLLBACK)
        await governor.shadow(number)
        await second.approve(number)
    await alone.commit("v0", [author.act("proposal.apply", {"proposal": number})])
    return running


async def read_directory(folder: str, wanted: EventFilter, heights: range) -> tuple[list, int]:
    """Return the matching blocks of a data directory, and the number of blocks that were read for them."""
    with closing(DataDirSource(Path(folder))) as source:
        read, find_blocks = [], source.find_blocks

        async def counting(*arguments):
            found = await find_blocks(*arguments)
            read.extend(found[0] if found else ())
            return found

        source.find_blocks = counting
        pages = read_pages(source, wanted, heights, unused_kinds=None)
        return [block async for blocks, _ in pages for block in blocks], len(read)


def change_database(folder: str, script: str) -> None:
    with closing(sqlite3.connect(Path(folder, "world.sqlite"))) as database:
        database.executescript(script)


async def check_answers(running: RunningNode, blocks: list, *, is_running: bool = True) -> None:
    for wanted in FILTERS:
        expected = [*filter(None, map(wanted.block, blocks))]
        found, _ = await read_directory(running.node.config.data_folder, wanted, range(1, len(blocks) + 1))
        assert found == expected, wanted
        assert not is_running or search_blocks(running.node.ledger, wanted) == expected, wanted


async def test_an_old_directory_gets_its_index_in_the_background(alone, running, monkeypatch):
    monkeypatch.setattr(event_indexer, "STEP_BLOCKS", 4)
    folder, height, row = running.node.config.data_folder, running.height, EventFilter(row="points/2")
    blocks = [running.node.ledger.block_events(number) for number in range(1, height + 1)]
    await check_answers(running, blocks)
    await running.stop()
    change_database(
        folder,
        "DROP TRIGGER unindexed; DROP TABLE changes;"
        " DELETE FROM kinds WHERE height % 2; DELETE FROM agents WHERE height > 9",
    )
    await check_answers(running, blocks, is_running=False)

    (running,) = await alone.start("v0")
    ledger = running.node.ledger
    assert len(ledger.unindexed_heights(1, height + 1, limit=height)) == height
    assert search_blocks(ledger, row) == [*filter(None, map(row.block, blocks))]
    await eventually(lambda: not ledger.unindexed_heights(1, height + 1, limit=1), what="the index", pause=0.5)
    await check_answers(running, blocks)

    read = count_reads(ledger, monkeypatch)
    answer = [block["height"] for block in search_blocks(ledger, row)]
    assert (read, len(answer)) == (answer, 3), "two changes and the rollback"
    assert (await read_directory(folder, row, range(1, height + 1)))[1] == 3
    keys = search_keys(row)
    request = FindBlocks(WORLD, 1, height + 1, (*keys.kinds, *(ROW_MARKER + key for key in keys.rows)), None)
    found = decode(FoundBlocks, await running.node.search._serve_search("", encode(request)))
    assert [bundle.block.height for bundle in found.bundles] == answer


async def test_the_index_neither_hides_a_missing_block_nor_outlives_a_deleted_one(running):
    folder, height = running.node.config.data_folder, running.height
    await running.stop()
    replacement = "UPDATE blocks SET hash = (SELECT hash FROM blocks WHERE height = 6)"
    for damage, filters in (
        (replacement, [EVERYTHING]),
        ("DELETE FROM blocks", [EVERYTHING, EventFilter(row="points/9")]),
    ):
        change_database(folder, f"{damage} WHERE height = 5")
        for wanted in filters:
            with pytest.raises(NotFound, match="block not found"):
                await read_directory(folder, wanted, range(1, height + 1))

    change_database(folder, "DELETE FROM blocks WHERE height > 3")  # as a release does that does not know the index
    with closing(sqlite3.connect(Path(folder, "world.sqlite"))) as database:
        for table in ("kinds", "agents", "changes"):
            assert database.execute(f"SELECT height FROM {table}").fetchall() == [(1,), (2,), (3,)]


async def test_check_finds_and_repair_corrects_an_entry_that_hides_events(running):
    folder, height = running.node.config.data_folder, running.height
    blocks = [running.node.ledger.block_events(number) for number in range(1, height + 1)]
    changed = next(block["height"] for block in blocks if EventFilter(row="points/2").block(block))
    await running.stop()
    change_database(folder, "DELETE FROM kinds WHERE height = 2")
    assert check(Path(folder)).is_intact, "a block without an entry is still searched"

    for table in ("kinds", "agents", "changes"):
        change_database(folder, f"UPDATE {table} SET marks = CAST(x'c2' || marks AS TEXT)")
        await check_answers(running, blocks, is_running=False)
    assert (await repair(Path(folder))).after.is_intact

    for table, marks in (("changes", "zeroblob(length(marks))"), ("agents", "x''"), ("kinds", "substr(marks, 4)")):
        change_database(folder, f"UPDATE {table} SET marks = {marks} WHERE height = {changed}")
        report = await repair(Path(folder))
        assert report.before.index_problems == (f"the event index omits events of block {changed}",)
        assert report.after.is_intact
        await check_answers(running, blocks, is_running=False)
