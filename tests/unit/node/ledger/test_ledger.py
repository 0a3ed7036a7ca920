"""A node's ledger: commits, queries, recovery after a restart, snapshot retention and disk failures."""

import asyncio
import contextlib
import dataclasses
import gc
import shutil
import sqlite3
import threading
from collections.abc import AsyncIterator, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.events import LockedValue
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound, StateMismatch, Unauthorized
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import HeaderInput, execute
from agentworld_core.ledger.errors import ExecutionMismatch
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import PREVOTE, Blocks, Round
from agentworld_core.world.tree import StateProof, verify_proof
from agentworld_node.ledger.blocks import snapshot_blobs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.persistence import CHECKPOINT_BYTES
from agentworld_node.ledger.records import encode_proposal, encode_vote
from agentworld_node.ledger.state_view import StateView
from agentworld_node.storage.errors import (
    BlobCorrupt,
    BlobNotFound,
    DataDirLocked,
    StorageFailed,
    StorageFull,
    VotesMissing,
    WorldFileDamaged,
)
from agentworld_node.storage.filesystem import FileSystem
from agentworld_node.storage.world_file import WorldFile
from tests.unit.core.consensus.bench import proposal, vote
from tests.unit.core.ledger.chains import Chain, make_genesis, with_fields
from tests.unit.core.membership.worlds import first_directory, successor
from tests.unit.core.world.agents import action, register
from tests.unit.node.ledger.test_retention import grow
from tests.unit.node.maintenance.data_dirs import long_chain
from tests.unit.node.storage.damage import flip_blob, flip_page, lose_blob
from tests.waiting import eventually


@pytest.fixture(scope="module")
def chain() -> Chain:
    """Return seven blocks in which two agents register and move.

    Heights 3 and 6 have snapshots, and block 5 is empty.
    """
    made = Chain()
    made.commit(register("ada"), register("bob"))
    for nonce in range(1, 4):
        made.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
    made.commit()
    made.commit(action("bob", "message.send", {"to": "ada", "body": "hello"}, 1))
    made.commit(action("bob", "agent.move", {"to": [7, 7]}, 2))
    return made


async def filled(folder: Path, chain: Chain, *, upto: int | None = None) -> Ledger:
    ledger = Ledger.open(folder, chain.genesis)
    for bundle in chain.bundles[:upto]:
        assert await ledger.apply(bundle)
        await ledger.wait_until_idle()
    return ledger


@pytest.fixture
async def ledger(tmp_path: Path, chain: Chain) -> AsyncIterator[Ledger]:
    """Provide an empty ledger in ``tmp_path`` that soon retries a failed write."""
    with closing(Ledger.open(tmp_path, chain.genesis)) as opened:
        opened.persistence.retry_seconds = 0.01
        yield opened


def heights(folder: Path) -> list[int]:
    with contextlib.closing(sqlite3.connect(folder / "world.sqlite")) as connection:
        return [height for (height,) in connection.execute("SELECT height FROM blocks ORDER BY height")]


class TestApply:
    async def test_a_restart_keeps_all_blocks_and_replays_only_those_after_the_last_snapshot(
        self, tmp_path, chain, monkeypatch
    ):
        ledger = await filled(tmp_path, chain)
        assert (ledger.height, ledger.chain.state_root) == (7, chain.state.state_root)
        ledger.close()
        executed = spy_on_execution(monkeypatch)
        with closing(Ledger.open(tmp_path, chain.genesis)) as again:
            assert (executed, again.chain) == ([7], chain.state)
            assert [again.bundle(height) for height in range(1, 8)] == chain.bundles

    async def test_a_known_block_is_ignored_and_a_block_after_a_gap_is_refused(
        self, tmp_path, ledger, chain, text_snapshot
    ):
        await grow(ledger, chain, 2)
        assert not await ledger.apply(chain.bundles[0])
        with pytest.raises(StateMismatch) as caught:
            await ledger.apply(chain.bundles[3])
        assert caught.value.field == "height"
        assert str(caught.value) == text_snapshot
        assert ledger.height == 2
        assert heights(tmp_path) == [1, 2]

    async def test_an_invalid_block_is_refused_before_anything_is_written(self, ledger, chain):
        await grow(ledger, chain, 1)
        short = with_fields(chain.bundles[1], "certificate", votes=chain.bundles[1].certificate.votes[:2])
        with pytest.raises(Unauthorized):
            await ledger.apply(short)
        with pytest.raises(AgentWorldError):
            await ledger.apply(with_fields(chain.bundles[1], "batch", timestamp_ms=1))
        assert (ledger.height, ledger.failure) == (1, None)
        assert await ledger.apply(chain.bundles[1])

    async def test_concurrent_applies_of_one_block_commit_it_once(self, tmp_path, ledger, chain):
        outcomes = await asyncio.gather(*(ledger.apply(chain.bundles[0]) for _ in range(5)))
        assert sorted(outcomes) == [False] * 4 + [True]
        assert heights(tmp_path) == [1]

    async def test_a_started_commit_finishes_even_if_its_caller_is_cancelled(self, ledger, chain):
        heard: list[int] = []
        ledger.on_commit(lambda bundle: heard.append(bundle.block.height))
        task = asyncio.create_task(ledger.apply(chain.bundles[0]))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await ledger.wait_until_idle()
        assert (ledger.height, heard) == (1, [1])

    async def test_each_commit_notifies_listeners_and_wakes_waiters(self, ledger, chain):
        heard: list[int] = []
        ledger.on_commit(lambda bundle: heard.append(bundle.block.height))
        waiting = asyncio.create_task(ledger.wait_height(2, seconds=20))
        assert not await ledger.wait_height(1, seconds=0.01)
        for bundle in chain.bundles[:3]:
            await ledger.apply(bundle)
        assert await waiting
        assert heard == [1, 2, 3]

    async def test_an_execution_mismatch_in_a_certified_block_stops_the_ledger(self, tmp_path, ledger, chain):
        wrong = Chain(chain.genesis).propose_with(
            lambda block: dataclasses.replace(block, state_root="a" * 64), register("ada")
        )
        broken = asyncio.create_task(ledger.wait_for_failure())
        with pytest.raises(ExecutionMismatch):
            await ledger.apply(wrong)
        assert isinstance(await broken, ExecutionMismatch)
        with pytest.raises(ExecutionMismatch):
            await ledger.apply(chain.bundles[0])
        assert heights(tmp_path) == []


class TestReads:
    async def test_encoded_blocks_are_the_encoding_of_the_bundles(self, ledger, chain):
        await grow(ledger, chain)
        whole = ledger.encoded_blocks(1, limit=64, max_bytes=10**9)
        assert whole == encode(Blocks(tuple(chain.bundles)))
        assert decode(Blocks, ledger.encoded_blocks(6, limit=1, max_bytes=10**9)).bundles == (chain.bundles[5],)
        assert decode(Blocks, ledger.encoded_blocks(3, limit=9, max_bytes=1)).bundles == (chain.bundles[2],)
        assert decode(Blocks, ledger.encoded_blocks(8, limit=9, max_bytes=1)).bundles == ()

    async def test_long_lists_of_blocks_are_encoded_like_short_ones(self, tmp_path):
        chain = Chain()
        for _ in range(30):
            chain.commit()
        ledger = await filled(tmp_path, chain)
        assert ledger.encoded_blocks(1, limit=64, max_bytes=10**9) == encode(Blocks(tuple(chain.bundles)))
        ledger.close()

    async def test_blocks_receipts_and_directories_are_found(self, ledger, chain):
        await grow(ledger, chain)
        block_hash = ledger.block_hash(2)
        assert block_hash == content_id(encode(chain.bundles[1].block))
        assert ledger.height_of(block_hash) == 2
        assert (ledger.height_of("a" * 64), ledger.block_hash(8), ledger.bundle(0)) == (None, None, None)
        assert ledger.certificate(2) == chain.bundles[1].certificate
        for bundle, execution in zip(chain.bundles, chain.executions, strict=True):
            for envelope, receipt in zip(bundle.batch.actions, execution.receipts, strict=True):
                assert ledger.receipt(envelope.action_id) == receipt
        assert ledger.receipt("b" * 64) is None
        assert ledger.directory(1) == ledger.directory(None) == chain.genesis.directory
        assert ledger.directory(2) is None

    async def test_state_comes_with_a_proof_of_presence_or_absence(self, ledger, chain):
        await grow(ledger, chain)
        answer = StateView.of(ledger.chain).read("agent/ada", proof=True)
        assert answer["found"]
        assert answer["state_root"] == chain.state.state_root
        proof = decode(StateProof, bytes.fromhex(answer["proof"]))
        assert verify_proof(chain.state.state_root, b"agent/ada", proof) == bytes.fromhex(answer["value_cbor"])
        assert "proof" not in StateView.of(ledger.chain).read("agent/ada", proof=False)
        absent = StateView.of(ledger.chain).read("agent/eve", proof=True)
        assert not absent["found"]
        absence = decode(StateProof, bytes.fromhex(absent["proof"]))
        assert verify_proof(chain.state.state_root, b"agent/eve", absence) is None
        assert not StateView.of(ledger.chain).read("x" * 5000, proof=False)["found"]

    async def test_events_are_those_of_the_execution_and_a_lost_journal_fails_only_its_block(
        self, tmp_path, ledger, chain
    ):
        await grow(ledger, chain)
        document = ledger.block_events(1)
        assert [event["event_id"] for event in document["events"]] == [
            event.event_id for event in chain.executions[0].events
        ]
        with pytest.raises(NotFound):
            ledger.block_events(8)

        for segment in chain.bundles[0].block.segments:
            lose_blob(tmp_path, segment.content_hash)
        with pytest.raises(BlobNotFound):
            ledger.block_events(1)
        assert (ledger.block_events(2)["height"], ledger.failure) == (2, None)

    async def test_reading_a_damaged_block_requests_its_blobs(self, tmp_path, ledger, chain):
        await grow(ledger, chain)
        asked: list[str] = []
        ledger.on_damaged = asked.append
        lose_blob(tmp_path, chain.bundles[3].block.action_root)
        flip_blob(tmp_path, ledger.block_hash(5))
        with pytest.raises(BlobNotFound):
            ledger.bundle(4)
        with pytest.raises(BlobCorrupt):
            ledger.bundle(5)
        assert asked[0] == chain.bundles[3].block.action_root
        assert len(asked) == 2
        lost = ledger.unreadable(range(1, 8))
        assert set(asked) <= set(lost)
        parts = [part for bundle in chain.bundles for part in (bundle.block, bundle.batch, bundle.certificate)]
        await ledger.store_blobs([*map(encode, parts), *chain.blobs.values()])
        assert ledger.unreadable(range(1, 8)) == []
        assert [ledger.bundle(height) for height in range(1, 8)] == chain.bundles


class TestRestart:
    async def test_a_damaged_snapshot_falls_back_to_the_one_before(self, tmp_path, chain, monkeypatch):
        (await filled(tmp_path, chain)).close()
        manifest_of_6 = chain.bundles[5].block.snapshot_ref
        flip_blob(tmp_path, manifest_of_6)
        executed = spy_on_execution(monkeypatch)
        ledger = Ledger.open(tmp_path, chain.genesis)
        assert executed == [4, 5, 6, 7]
        assert ledger.chain.state_root == chain.state.state_root
        ledger.close()
        executed.clear()
        ledger = Ledger.open(tmp_path, chain.genesis)
        assert executed == [7], "executing the suffix has healed the snapshot"
        ledger.close()

    async def test_recovery_replays_from_genesis_if_no_snapshot_is_complete(self, tmp_path, chain, monkeypatch):
        (await filled(tmp_path, chain)).close()
        for height in (3, 6):
            manifest = load_manifest(chain.bundles[height - 1].block.snapshot_ref, chain.blobs.__getitem__)
            for chunk in manifest.chunks:
                lose_blob(tmp_path, chunk.content_hash)
        executed = spy_on_execution(monkeypatch)
        ledger = Ledger.open(tmp_path, chain.genesis)
        assert executed == [1, 2, 3, 4, 5, 6, 7]
        ledger.close()

    async def test_directory_changes_survive_a_restart_from_a_snapshot(self, tmp_path):
        chain = Chain()
        directory = successor(chain.genesis.directory, DirectoryChanges())
        chain.commit(directory=directory)
        for _ in range(5):
            chain.commit()
        (await filled(tmp_path, chain)).close()
        ledger = Ledger.open(tmp_path, chain.genesis)
        assert ledger.chain.directories == chain.state.directories
        assert ledger.directory(None) == directory
        ledger.close()

    async def test_votes_proposals_and_locks_of_the_undecided_height_survive_a_restart(self, tmp_path, chain):
        ledger = await filled(tmp_path, chain, upto=1)
        old = vote("a", Round(0, 0), PREVOTE, None, height=1)
        body = proposal("a", Round(0, 0), height=2)
        mine = vote("a", Round(0, 0), PREVOTE, body, height=2)
        lock = LockedValue(Round(0, 0), body, (mine,))
        await ledger.store_signed(encode_vote(old, None))
        await ledger.store_signed(encode_proposal(body))
        await ledger.store_signed(encode_vote(mine, None))
        await ledger.store_signed(encode_vote(vote("a", Round(0, 0), 2, body, height=2), lock))
        ledger.close()
        again = Ledger.open(tmp_path, chain.genesis)
        durable = again.durable_votes
        assert [item.height for item in durable.votes] == [2, 2]
        assert durable.proposals == (body,)
        assert durable.locks == (lock,)
        await again.apply(chain.bundles[1])
        again.close()
        last = Ledger.open(tmp_path, chain.genesis)
        assert (last.durable_votes.votes, last.durable_votes.proposals) == ((), ())
        last.close()

    async def test_a_second_process_and_another_world_are_refused(self, tmp_path, chain, text_snapshot):
        ledger = await filled(tmp_path, chain, upto=1)
        with pytest.raises(DataDirLocked) as locked:
            Ledger.open(tmp_path, chain.genesis)
        assert locked.value.remedy
        ledger.close()
        other = make_genesis(first_directory({"a": 1, "b": 1}))
        with pytest.raises(InvalidField) as caught:
            Ledger.open(tmp_path, other)
        assert caught.value.field == "data_folder"
        assert str(caught.value) == text_snapshot
        with closing(Ledger.open(tmp_path, chain.genesis)) as reopened:
            assert reopened.height == 1

    async def test_a_replay_with_a_different_result_fails_with_a_remedy(
        self, tmp_path, chain, monkeypatch, text_snapshot
    ):
        (await filled(tmp_path, chain, upto=2)).close()

        def other_rules(state: Any, batch: Any, header: HeaderInput) -> Any:
            execution = execute(state, batch, header)
            return dataclasses.replace(execution, block=dataclasses.replace(execution.block, state_root="c" * 64))

        monkeypatch.setattr("agentworld_node.ledger.recovery.execute", other_rules)
        with pytest.raises(StateMismatch) as caught:
            Ledger.open(tmp_path, chain.genesis)
        assert "block 1" in caught.value.message
        assert caught.value.message.partition(":")[0] == text_snapshot
        assert caught.value.remedy

    async def test_the_ledger_does_not_open_with_a_missing_or_damaged_vote_database(self, tmp_path, chain):
        (await filled(tmp_path, chain, upto=1)).close()
        (tmp_path / "votes.sqlite").rename(tmp_path / "elsewhere")
        with pytest.raises(VotesMissing) as missing:
            Ledger.open(tmp_path, chain.genesis)
        assert missing.value.remedy
        (tmp_path / "elsewhere").rename(tmp_path / "votes.sqlite")
        flip_page(tmp_path / "votes.sqlite")
        with pytest.raises(VotesMissing):
            Ledger.open(tmp_path, chain.genesis)

    async def test_the_highest_voted_height_survives_the_loss_of_the_blocks(self, tmp_path, chain):
        ledger = await filled(tmp_path, chain, upto=3)
        await ledger.store_signed(encode_vote(vote("a", Round(0, 0), PREVOTE, None, height=4), None))
        await ledger.apply(chain.bundles[3])
        ledger.close()
        (tmp_path / "world.sqlite").unlink()
        ledger = Ledger.open(tmp_path, chain.genesis)
        assert (ledger.height, ledger.highest_voted_height) == (0, 4)
        ledger.close()


class TestRetention:
    async def test_old_snapshots_are_deleted_except_for_chunks_that_newer_ones_share(self, tmp_path, monkeypatch):
        chain = long_chain(18)
        ledger = Ledger.open(tmp_path, chain.genesis)
        ledger.retention.snapshots = 2
        await grow(ledger, chain)
        blobs = ledger._world
        kept = [height for height in range(3, 19, 3) if blobs.has(chain.bundles[height - 1].block.snapshot_ref)]
        assert kept == [15, 18]
        for height in kept:
            manifest = load_manifest(chain.bundles[height - 1].block.snapshot_ref, blobs.get)
            assert all(blobs.has(chunk.content_hash) for chunk in manifest.chunks)
        ledger.close()
        executed = spy_on_execution(monkeypatch)
        again = Ledger.open(tmp_path, chain.genesis)
        assert (executed, again.chain.state_root) == ([], chain.state.state_root)
        assert [again.bundle(height) for height in range(1, 19)] == chain.bundles
        again.close()

    async def test_a_lower_retention_deletes_snapshots_at_startup_unless_the_disk_is_full(
        self, tmp_path, chain, monkeypatch
    ):
        (await filled(tmp_path, chain)).close()
        ledger = Ledger.open(tmp_path, chain.genesis)
        fault = fail(monkeypatch, WorldFile, "put_snapshot", StorageFull("no room"))
        ledger.retention.retain(1)
        assert ledger._world.has(chain.bundles[2].block.snapshot_ref)
        ledger.close()

        fault.active = False
        ledger = Ledger.open(tmp_path, chain.genesis)
        ledger.retention.retain(1)
        assert not ledger._world.has(chain.bundles[2].block.snapshot_ref)
        assert ledger._world.has(chain.bundles[5].block.snapshot_ref)
        ledger.close()
        again = Ledger.open(tmp_path, chain.genesis)
        assert again.chain.state_root == chain.state.state_root
        again.close()

    async def test_a_snapshot_interrupted_by_shutdown_is_recorded_at_the_next_start(self, tmp_path, chain, monkeypatch):
        ledger = Ledger.open(tmp_path, chain.genesis)
        monkeypatch.setattr(ledger, "_record_snapshot", lambda _block: asyncio.Event().wait())
        for bundle in chain.bundles[:3]:
            await ledger.apply(bundle)
        assert ledger._world.snapshots() == []
        ledger.close()
        again = Ledger.open(tmp_path, chain.genesis)
        assert again._world.snapshots() == [3]
        again.close()

    async def test_an_interrupted_snapshot_deletion_is_finished_by_the_next_one(self, tmp_path, monkeypatch):
        chain = long_chain(9)
        ledger = Ledger.open(tmp_path, chain.genesis)
        ledger.retention.snapshots = 1
        await grow(ledger, chain, 5)
        old = snapshot_blobs(chain.bundles[2].block, ledger._world)
        removed: list[str] = []
        delete = WorldFile.delete

        def second_fails(world: WorldFile, blob_hashes: Iterable[str]) -> int:
            if removed:
                raise StorageFull("no more")
            removed.extend(blob_hashes)
            return delete(world, removed)

        monkeypatch.setattr("agentworld_node.ledger.retention.DELETE_BATCH_BLOBS", 1)
        monkeypatch.setattr(WorldFile, "delete", second_fails)
        ledger.persistence.retries_writes = False
        await ledger.apply(chain.bundles[5])
        await ledger.wait_until_idle()
        monkeypatch.undo()
        ledger.close()

        again = Ledger.open(tmp_path, chain.genesis)
        again.retention.snapshots = 1
        await grow(again, chain)
        assert len(old) > 1
        assert [blob for blob in old if again._world.has(blob)] == []
        again.close()

    async def test_commits_continue_while_a_snapshot_is_checked_for_completeness(self, ledger, chain, monkeypatch):
        looking, go_on = threading.Event(), threading.Event()
        lacking = WorldFile.missing

        def slowly(world: WorldFile, blob_hashes: Iterable[str]) -> list[str]:
            if threading.current_thread() is not threading.main_thread() and world.block_at(3) is not None:
                looking.set()
                go_on.wait()
            return lacking(world, blob_hashes)

        try:
            monkeypatch.setattr(WorldFile, "has", lambda world, *hashes: not slowly(world, hashes))
            for bundle in chain.bundles[:3]:
                await ledger.apply(bundle)
            await eventually(looking.is_set, what="the snapshot of height 3")
            await ledger.apply(chain.bundles[3])
            assert ledger.height == 4
            assert ledger._world.snapshots() == []
        finally:
            go_on.set()
        await ledger.wait_until_idle()
        assert ledger._world.snapshots() == [3]

    async def test_an_unreadable_old_snapshot_is_also_deleted(self, tmp_path, ledger, chain):
        ledger.retention.snapshots = 1
        await grow(ledger, chain, 5)
        flip_blob(tmp_path, chain.bundles[2].block.snapshot_ref)
        await ledger.apply(chain.bundles[5])
        await ledger.wait_until_idle()
        assert ledger.failure is None
        assert ledger._world.snapshots() == [6]


class TestFailingDisk:
    async def test_a_commit_failure_after_cancellation_is_recorded_and_not_left_unhandled(
        self, ledger, chain, monkeypatch
    ):
        riddles: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, context: riddles.append(context))
        fail(monkeypatch, WorldFile, "put_block", StorageFailed("input/output error"))
        task = asyncio.create_task(ledger.apply(chain.bundles[0]))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        del task
        await eventually(lambda: ledger.failure is not None)
        await ledger.wait_until_idle()
        gc.collect()
        assert riddles == []

    async def test_a_commit_is_retried_until_the_disk_has_room(self, tmp_path, ledger, chain, monkeypatch):
        fault = fail(monkeypatch, WorldFile, "put_block", StorageFull("no room"))
        task = asyncio.create_task(ledger.apply(chain.bundles[0]))
        await eventually(lambda: ledger.full and fault.hits > 2)
        assert (ledger.height, ledger.failure) == (0, None)
        fault.active = False
        assert await task
        assert (ledger.height, ledger.full) == (1, False)
        assert heights(tmp_path) == [1]

    async def test_small_writes_leave_the_event_loop_during_a_checkpoint(self, tmp_path, chain, monkeypatch):
        ledger, settled, threads = Ledger.open(tmp_path, chain.genesis), threading.Event(), list[int]()
        monkeypatch.setattr(ledger.persistence, "_max_inline_write_seconds", 3600)
        monkeypatch.setattr(ledger._world, "checkpoint", settled.wait)

        async def write() -> None:
            await ledger.persistence.write(lambda: threads.append(threading.get_ident()), is_small=True)

        await write()
        ledger._world.uncheckpointed_bytes = CHECKPOINT_BYTES + 1
        await write()
        await asyncio.sleep(0)  # lets the checkpoint start
        ledger._world.uncheckpointed_bytes = 0
        await write()
        settled.set()
        assert [thread == threading.get_ident() for thread in threads] == [True, True, False]
        ledger.close()

    async def test_storing_blobs_is_retried_until_the_disk_has_room(self, ledger, chain, monkeypatch):
        fault = fail(monkeypatch, WorldFile, "put_groups", StorageFull("no room"))
        task = asyncio.create_task(ledger.store_blobs(iter([b"one", b"two"])))
        await eventually(lambda: ledger.full)
        fault.active = False
        await task
        assert ledger.missing_or_corrupt([content_id(b"one"), content_id(b"two")]) == []

    async def test_a_write_lock_of_another_process_does_not_block_the_event_loop(self, tmp_path, ledger, chain):
        await grow(ledger, chain, 1)
        ledger.persistence._max_inline_write_seconds = 1000.0
        with contextlib.closing(sqlite3.connect(tmp_path / "world.sqlite", isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            task = asyncio.create_task(ledger.apply(chain.bundles[1]))
            await eventually(lambda: ledger.persistence._active_threads)
            other.execute("COMMIT")
        assert await task

    async def test_the_size_limit_marks_the_ledger_full_but_does_not_block_commits(self, ledger, chain):
        await grow(ledger, chain, 1)
        ledger.set_size_limit(1)
        assert ledger.full
        assert await ledger.apply(chain.bundles[1])
        assert (ledger.height, ledger.full, ledger.bundle(2)) == (2, True, chain.bundles[1])
        ledger.set_size_limit(0)
        assert not ledger.full
        for factor in (1, 2):
            ledger.set_size_limit(factor * ledger._world.used_bytes)
            assert ledger.full == (factor == 1)

    async def test_a_failed_fsync_stops_the_ledger_permanently(self, ledger, chain, monkeypatch):
        await grow(ledger, chain, 1)
        broken = asyncio.create_task(ledger.wait_for_failure())

        def refuse(_files: FileSystem, _connection: sqlite3.Connection, _path: Path) -> None:
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
            raise error

        monkeypatch.setattr(FileSystem, "commit", refuse)
        with pytest.raises(StorageFailed):
            await ledger.store_signed(encode_vote(vote("a", Round(0, 0), PREVOTE, None, height=2), None))
        monkeypatch.undo()
        assert isinstance(await broken, StorageFailed)
        with pytest.raises(StorageFailed):
            await ledger.apply(chain.bundles[1])
        with pytest.raises(StorageFailed):
            await ledger.store_signed(encode_vote(vote("a", Round(0, 0), PREVOTE, None, height=2), None))
        assert ledger.height == 1

    async def test_a_database_found_damaged_by_a_read_is_rebuilt_at_the_next_start(self, tmp_path, chain):
        ledger = await filled(tmp_path, chain)
        ledger._world.checkpoint()
        with contextlib.closing(sqlite3.connect(tmp_path / "world.sqlite")) as connection:
            (page,) = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'receipts'").fetchone()
        ledger.close()
        ledger = Ledger.open(tmp_path, chain.genesis)
        flip_page(tmp_path / "world.sqlite", page=page)
        with pytest.raises(WorldFileDamaged):
            ledger.receipt("a" * 64)
        assert isinstance(ledger.failure, WorldFileDamaged)
        ledger.close()

        again = Ledger.open(tmp_path, chain.genesis)
        assert [again.bundle(height) for height in range(1, 8)] == chain.bundles
        assert again.receipt(chain.bundles[0].batch.actions[0].action_id) == chain.executions[0].receipts[0]
        assert (tmp_path / "world.sqlite.damaged-1").exists()
        again.close()

    @pytest.mark.parametrize(
        "difference",
        ["INSERT INTO shares SELECT MAX(place) + 1, 1 FROM content", "DELETE FROM blocks WHERE height = 2"],
    )
    async def test_an_inconsistent_copy_of_a_live_database_is_repaired(self, tmp_path, chain, difference):
        ledger = await filled(tmp_path / "data", chain, upto=5)
        copy = shutil.copytree(tmp_path / "data", tmp_path / "copy", ignore=shutil.ignore_patterns("*-shm"))
        ledger.close()
        with contextlib.closing(sqlite3.connect(copy / "world.sqlite")) as connection, connection:
            assert connection.execute(difference).rowcount == 1
        again = Ledger.open(copy, chain.genesis)
        await grow(again, chain)
        assert [again.bundle(height) for height in range(1, 8)] == chain.bundles
        again.close()

    async def test_commits_do_not_wait_for_a_snapshot_that_cannot_be_written(
        self, tmp_path, ledger, chain, monkeypatch
    ):
        fault = fail(monkeypatch, WorldFile, "put_snapshot", StorageFull("no room"))
        for bundle in chain.bundles:
            await ledger.apply(bundle)
        assert ledger.height == 7, "blocks do not wait for a snapshot"
        fault.active = False
        await ledger.wait_until_idle()
        assert heights(tmp_path) == [1, 2, 3, 4, 5, 6, 7]


class Fault:
    """The switch of an injected failure.

    The patched method raises while ``active`` is set, and ``hits`` counts that.
    """

    def __init__(self) -> None:
        self.active = True
        self.hits = 0


def fail(monkeypatch: pytest.MonkeyPatch, owner: type, method: str, error: AgentWorldError) -> Fault:
    fault = Fault()
    real = getattr(owner, method)

    def faulty(*arguments: Any, **options: Any) -> Any:
        if fault.active:
            fault.hits += 1
            raise error
        return real(*arguments, **options)

    monkeypatch.setattr(owner, method, faulty)
    return fault


def spy_on_execution(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    executed: list[int] = []

    def spy(state: Any, batch: Any, header: HeaderInput) -> Any:
        executed.append(header.height)
        return execute(state, batch, header)

    monkeypatch.setattr("agentworld_node.ledger.recovery.execute", spy)
    return executed
