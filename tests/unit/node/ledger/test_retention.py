"""A node that does not store the history deletes the blocks before its oldest snapshot, which bounds its disk use."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.errors import NotFound
from agentworld_core.messages import BlockBundle
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.retention import _never_stored_elsewhere
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.pins import add_pin
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.membership.worlds import statement
from tests.unit.core.world.agents import action
from tests.unit.node.maintenance.data_dirs import long_chain, needed_blobs
from tests.unit.node.running import PATIENCE

pytestmark = pytest.mark.quick


LAST = 40


@pytest.fixture(scope="module")
def chain() -> Chain:
    """Return 40 blocks with a snapshot at every third height.

    Every tenth block is empty, and the second one carries a membership directory.
    """
    made = long_chain(10)
    for nonce in range(10, LAST):
        made.commit(*([] if nonce % 10 == 0 else [action("bob", "agent.move", {"to": [nonce, 0]}, nonce - 9)]))
    return made


async def is_stored_elsewhere(_first: int, _last: int) -> bool:
    return True


def opened(folder: Path, chain: Chain, *, keeps_history: bool = False) -> Ledger:
    ledger = Ledger.open(folder, chain.genesis)
    ledger.retention.keeps_history, ledger.retention.snapshots = keeps_history, 2
    ledger.retention.is_stored_elsewhere = is_stored_elsewhere
    return ledger


async def grow(ledger: Ledger, chain: Chain, upto: int = LAST) -> None:
    for bundle in chain.bundles[ledger.height : upto]:
        await ledger.apply(bundle)
        await ledger.wait_until_idle()


@pytest.mark.slow
async def test_old_blocks_are_deleted_and_the_rest_stays_intact(tmp_path, chain):
    ledger = opened(tmp_path, chain)
    said = statement("ab" * 16, "gov")
    await ledger.store_revocation(said)
    sizes = []
    for upto in range(10, LAST + 1, 10):
        await grow(ledger, chain, upto)
        sizes.append(len(list(ledger._world.blobs())))
    assert ledger.failure is None
    first = ledger.first_height
    assert first == 36, "snapshots of 36 and 39 are retained"
    assert max(sizes[1:]) < 1.5 * sizes[0]
    assert ledger._world.lowest().height == first
    assert [ledger.bundle(height) for height in range(first, LAST + 1)] == chain.bundles[first - 1 :]
    with pytest.raises(NotFound) as caught:
        ledger.bundle(first - 1)
    assert (caught.value.field, f"height {first} " in caught.value.message) == ("height", True)
    ledger.close()
    report = check(tmp_path)
    assert (report.is_intact, report.first, report.height) == (True, first, LAST)
    assert report.unreferenced.blobs <= 1, "the empty list of receipts"

    again = opened(tmp_path, chain)
    assert again.chain == chain.state
    assert again.revocations.get("ab" * 16) == said
    again.close()


async def test_blocks_are_kept_until_another_node_proves_that_it_stores_them(tmp_path, chain):
    ledger = opened(tmp_path, chain)
    asked = []

    async def is_theirs(first: int, last: int) -> bool:
        asked.append((first, last))
        return len(asked) > 3

    ledger.retention.is_stored_elsewhere = is_theirs
    await grow(ledger, chain, 18)
    assert asked[:4] == [(1, 2), (1, 5), (1, 8), (1, 11)]
    assert ledger.first_height > 8
    ledger.close()


@pytest.mark.slow
async def test_snapshots_continue_while_peers_are_asked_about_old_blocks(tmp_path, chain):
    ledger = opened(tmp_path, chain)
    asked = asyncio.Event()

    async def wait_for_ever(_first: int, _last: int) -> bool:
        asked.set()
        await asyncio.Event().wait()
        return False

    ledger.retention.is_stored_elsewhere = wait_for_ever
    for bundle in chain.bundles[:30]:
        await ledger.apply(bundle)
        if ledger._snapshot_task is not None:
            await asyncio.wait([ledger._snapshot_task], timeout=PATIENCE)
    assert asked.is_set()
    assert ledger._world.snapshots()[-1] == 30
    ledger.close()


@pytest.mark.slow
async def test_a_pinned_block_is_not_deleted(tmp_path, chain):
    ledger = opened(tmp_path, chain)
    await grow(ledger, chain, 10)
    pinned = await asyncio.to_thread(add_pin, tmp_path, str(ledger.first_height + 1))
    await grow(ledger, chain)
    assert ledger.first_height > pinned.pin.height
    assert ledger.has_blob(pinned.pin.hash)
    ledger.close()
    assert (await asyncio.to_thread(check, tmp_path)).is_intact


async def add_history(ledger: Ledger, chain: Chain, part: list[BlockBundle]) -> None:
    for bundle in part:
        wanted = needed_blobs(chain, bundle.block.height)
        await ledger.store_blobs([chain.blobs[wanted[kind]] for kind in ("journal", "segment", "receipts")])
        await ledger.store_blobs([chain.blobs[segment.content_hash] for segment in bundle.block.segments])
    await ledger.add_history(part)


@pytest.mark.slow
async def test_a_backfill_concurrent_with_pruning_leaves_no_gap(tmp_path, chain, monkeypatch):
    ledger = opened(tmp_path, chain)
    await grow(ledger, chain, 30)
    first, write = ledger.first_height, ledger.persistence.write
    ledger.retention.is_stored_elsewhere = _never_stored_elsewhere

    async def write_later(work: Callable[[], object], **options: Any) -> None:
        monkeypatch.undo()
        if ledger._history_lock.locked():
            # The blobs of the backfilled blocks are stored, but no row refers to them yet.
            for bundle in chain.bundles[30:33]:
                await ledger.apply(bundle)
            assert ledger._snapshot_task is not None
            await asyncio.wait([ledger._snapshot_task])
            assert ledger._cleanup_task is not None
            await asyncio.wait([ledger._cleanup_task], timeout=1)  # the cleanup waits for the backfill to finish
        await write(work, **options)

    monkeypatch.setattr(ledger.persistence, "write", write_later)
    await add_history(ledger, chain, chain.bundles[first - 6 : first - 1])
    await ledger.wait_until_idle()
    found = [ledger.bundle(height) for height in range(ledger.first_height, ledger.height + 1)]
    assert found == chain.bundles[ledger.first_height - 1 : ledger.height]
    ledger.close()
    assert (await asyncio.to_thread(check, tmp_path)).is_intact


@pytest.mark.slow
async def test_a_node_that_stops_keeping_the_history_deletes_it_and_can_backfill_it(tmp_path, chain):
    with closing(opened(tmp_path, chain, keeps_history=True)) as ledger:
        await grow(ledger, chain, 30)
        assert ledger.first_height == 1
    ledger = opened(tmp_path, chain)
    await grow(ledger, chain)
    first = ledger.first_height
    assert first > 30

    for end in range(first, 1, -7):
        part = chain.bundles[max(0, end - 8) : end - 1]
        await add_history(ledger, chain, part)
        assert ledger.first_height == part[0].block.height
    assert [ledger.bundle(height) for height in range(1, LAST + 1)] == chain.bundles
    ledger.close()
    report = await asyncio.to_thread(check, tmp_path)
    assert (report.is_intact, report.unreferenced.blobs) == (True, 0)

    again = opened(tmp_path, chain, keeps_history=True)
    assert (again.first_height, again.chain) == (1, chain.state)
    assert again.receipt(chain.bundles[0].batch.actions[0].action_id) == chain.executions[0].receipts[0]
    again.close()
