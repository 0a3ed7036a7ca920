"""The executor builds and validates blocks on immutable chain states, even while other blocks are committed."""

import asyncio
import dataclasses
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

from agentworld_core.codec import encode
from agentworld_core.consensus.height import draft_proposal
from agentworld_core.hashing import content_id
from agentworld_core.ledger import validate
from agentworld_core.ledger.assembly import PROPOSAL_BYTES
from agentworld_core.ledger.validate import check_block
from agentworld_core.membership.directory import DirectoryChanges, next_directory
from agentworld_core.messages import BlockBundle, ProposalBody, Round
from agentworld_core.signing import sign
from agentworld_core.world.actions import envelope_id
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, read_rules
from agentworld_node.consensus import builder as builder_module
from agentworld_node.consensus import executor as executor_module
from agentworld_node.consensus.executor import Executor
from agentworld_node.keyring import KeyDir, NodeKeyring
from agentworld_node.util import aio
from agentworld_util import clock
from tests.unit.core.ledger.chains import PARAMETERS, Chain, make_certificate, make_genesis
from tests.unit.core.membership.worlds import signed, signer, statement, successor
from tests.unit.core.world.agents import action, register
from tests.unit.node.rig import Rig, rig
from tests.unit.node.running import PATIENCE
from tests.waiting import eventually


def keyring(it: Rig, folder: Path, *, name: str = "a") -> NodeKeyring:
    folder.mkdir(exist_ok=True)
    (folder / "g1.pem").write_bytes(signer(name).pem())
    (folder / "active").write_text(signer(name).key_id)
    return NodeKeyring(
        node_id=name, folder=KeyDir(folder), revocations=it.ledger.revocations, directory_at=it.ledger.directory_at
    )


def executor(it: Rig, folder: Path, *, may_write: Callable[[], bool] = lambda: True) -> Executor:
    return Executor(
        ledger=it.ledger,
        mempool=it.mempool,
        deferred=it.deferred,
        admit_deferred=AsyncMock(),
        keyring=keyring(it, folder / "keys"),
        verifier=it.verifier,
        waiting_directory=it.waiting_directory,
        may_write=may_write,
        announce_omissions=AsyncMock(),
        publish_preview=AsyncMock(),
        metrics=it.metrics,
    )


def proposed(it: Rig, block: Any, batch: Any) -> ProposalBody:
    body = draft_proposal(
        it.chain.genesis.directory,
        (block, batch),
        block_hash=content_id(encode(block)),
        round_=Round(block.term, block.attempt),
        polka_round=None,
        proposer_id=block.proposer_id,
    )
    return dataclasses.replace(body, proposal=sign(body.proposal, signer(block.proposer_id)))


async def test_a_proposed_action_is_replaced_only_by_an_identical_pending_action(it, tmp_path):
    waiting = register("ada")
    it.mempool.add(waiting)
    other_signature = dataclasses.replace(waiting, signature=bytes(64))  # the id does not cover the signature
    bundle = it.chain.propose(dataclasses.replace(waiting), other_signature, register("bob"))
    actions = executor(it, tmp_path).reuse_pending_actions(proposed(it, bundle.block, bundle.batch)).batch.actions
    assert actions == bundle.batch.actions
    assert [action is waiting for action in actions] == [True, False, False]


class TestBuilding:
    async def test_pending_actions_become_a_signed_block_that_other_validators_accept(self, tmp_path):
        async with rig(tmp_path / "me") as it, rig(tmp_path / "other", it.chain) as other:
            mine, theirs = executor(it, tmp_path / "me"), executor(other, tmp_path / "other")
            it.mempool.add(register("ada"))
            made = await mine.build(1, Round(3, 1))
            block, batch = made
            assert (block.term, block.attempt, batch.actions) == (3, 1, (register("ada"),))
            body = proposed(it, block, batch)
            assert await theirs.validate(body) is True
            bundle = BlockBundle(block, batch, make_certificate(block))
            for one, ledger in ((mine, it.ledger), (theirs, other.ledger)):
                execution = await one.execution_of(bundle.block)
                assert execution is not None
                assert await ledger.apply(bundle, execution=execution)
            assert it.ledger.chain.state_root == other.ledger.chain.state_root

    async def test_no_block_is_built_without_work_key_or_lease_or_at_the_wrong_height(self, it, tmp_path):
        holds = True
        maker = executor(it, tmp_path, may_write=lambda: holds)
        assert await maker.build(1, Round(1, 0)) is None
        it.mempool.add(register("ada"))
        assert await maker.build(2, Round(1, 0)) is None
        holds = False
        assert await maker.build(1, Round(1, 0)) is None
        holds = True
        it.ledger.revocations.add(statement(signer("a").key_id, "gov"))
        assert await maker.build(1, Round(1, 0)) is None

    async def test_a_slow_block_is_proposed_again_instead_of_being_built_again(self, tmp_path, monkeypatch):
        monkeypatch.setattr(builder_module, "DEADLINE_MS", -1)
        async with rig(tmp_path / "me") as it, rig(tmp_path / "other", it.chain) as other:
            mine, theirs = executor(it, tmp_path / "me"), executor(other, tmp_path / "other")
            it.mempool.add(register("ada"))
            assert await theirs.validate(proposed(it, *await mine.build(1, Round(1, 0)))) is True
            it.mempool.add(register("bob"))
            monkeypatch.setattr(validate, "execute", None)  # nor does a validator execute it again
            block, batch = await mine.build(1, Round(2, 1))
            assert (block.term, block.attempt, batch.actions) == (2, 1, (register("ada"),))
            assert await theirs.validate(proposed(it, block, batch)) is True
            wrong = sign(dataclasses.replace(block, state_root="0" * 64), signer("a"))
            assert await theirs.validate(proposed(it, wrong, batch)) is False

    async def test_only_the_newest_waiting_round_is_built_after_a_slow_build(self, it, tmp_path):
        maker = executor(it, tmp_path)
        for number in range(32):  # enough to be built in a thread
            it.mempool.add(register(f"a{number}"))
        build, all_requested = maker.builder.build, threading.Event()

        def build_after_all_requests(*arguments: Any) -> Any:
            assert all_requested.wait(PATIENCE)
            return build(*arguments)

        maker.builder.build = build_after_all_requests
        builds = [asyncio.create_task(maker.build(1, Round(1, attempt))) for attempt in range(4)]
        await asyncio.sleep(0)
        all_requested.set()
        blocks = await asyncio.gather(*builds)
        assert [block is not None for block in blocks] == [True, False, False, True]

    async def test_a_commit_during_a_build_does_not_affect_the_build(self, it, tmp_path):
        maker = executor(it, tmp_path)
        it.mempool.add(register("ada"))
        building = asyncio.create_task(maker.build(1, Round(0, 0)))
        await asyncio.sleep(0)
        await it.commit(register("bob"))
        made = await building
        assert made[0].height == 1
        assert await maker.validate(proposed(it, *made)) is None

    async def test_an_expired_membership_directory_is_left_out_of_the_block(self, it, tmp_path):
        maker = executor(it, tmp_path)
        first = it.chain.genesis.directory
        following = next_directory(first, DirectoryChanges(), now_ms=1000)
        expired = signed(dataclasses.replace(following, expires_at_ms=1001), "gov")
        it.waiting_directory.get = lambda: expired
        made = await maker.build(1, Round(0, 0))
        assert (made[1].directory, made[0].directory_change) == (None, None)
        it.waiting_directory.get = lambda: successor(first, DirectoryChanges())
        made = await maker.build(1, Round(0, 0))
        assert made[0].directory_change is not None

    async def test_an_idle_world_completes_an_upgrade_of_its_protocol_version(self, tmp_path):
        chain = Chain(make_genesis(parameters=dataclasses.replace(PARAMETERS, rules=3)))
        async with rig(tmp_path, chain) as it:
            maker = executor(it, tmp_path)
            following = next_directory(chain.genesis.directory, DirectoryChanges(), now_ms=1000)
            upgrade = signed(dataclasses.replace(following, rules=MAX_PROTOCOL_VERSION), "gov")
            it.waiting_directory.get = lambda: None if it.ledger.height else upgrade
            for height in range(1, 10):
                if (made := await maker.build(height, Round(0, 0))) is not None:
                    assert await it.ledger.apply(BlockBundle(*made, make_certificate(made[0])))
            assert read_rules(it.ledger.chain.tree) == MAX_PROTOCOL_VERSION
            assert not maker.has_work()

    async def test_a_proposal_fits_into_one_message_even_if_the_world_allows_larger_batches(self, tmp_path):
        roomy = dataclasses.replace(PARAMETERS, max_batch_bytes=8 * 2**20, max_batch_actions=512)
        chain = Chain(make_genesis(parameters=roomy))
        async with rig(tmp_path, chain) as it:
            it.mempool.batch_limits = dataclasses.replace(it.mempool.batch_limits, max_bytes=8 * 2**20, max_actions=512)
            maker = executor(it, tmp_path)
            for number in range(160):
                name = f"a{number}"
                data = {"object_id": f"o{number}", "data": "x" * 15_000}
                it.mempool.add(action(name, "object.create", data, 1))
            made = await maker.build(1, Round(0, 0))
            assert 0 < len(made[1].actions) < 160
            assert len(encode(proposed(it, *made))) <= PROPOSAL_BYTES + 1024


class TestValidation:
    async def test_an_invalid_block_is_rejected_and_the_reason_is_logged(self, it, tmp_path, caplog):
        judge = executor(it, tmp_path)
        wrong = it.chain.propose_with(lambda block: dataclasses.replace(block, state_root="e" * 64))
        assert await judge.validate(proposed(it, wrong.block, wrong.batch)) is False
        assert "state_root" in caplog.text
        assert await judge.execution_of(wrong.block) is None

    async def test_a_block_that_fails_validation_has_no_execution(self, it, tmp_path):
        mine = executor(it, tmp_path)
        it.mempool.add(register("ada"))
        block, batch = await mine.build(1, Round(3, 1))
        block = dataclasses.replace(block, state_root="0" * 64)
        assert await mine.validate(proposed(it, block, batch)) is False
        assert await mine.execution_of(block) is None

    async def test_a_limited_number_of_blocks_with_future_timestamps_wait_for_the_clock(
        self, it, tmp_path, monkeypatch
    ):
        monkeypatch.setattr(executor_module, "CLOCK_RETRY_SECONDS", 0.01)
        judge = executor(it, tmp_path)
        now = 0
        monkeypatch.setattr(executor_module, "unix_ms", lambda: now)
        ahead = it.chain.propose_with(lambda block: dataclasses.replace(block, timestamp_ms=10**7))
        body = proposed(it, ahead.block, ahead.batch)
        waiting = [asyncio.create_task(judge.validate(body)) for _ in range(20)]
        await eventually(lambda: sum(task.done() for task in waiting) == 20 - executor_module.MAX_FUTURE_BLOCKS)
        assert all(task.result() is None for task in waiting if task.done())
        now = 10**7
        verdicts = await asyncio.gather(*waiting)
        assert sum(verdict is not None for verdict in verdicts) == executor_module.MAX_FUTURE_BLOCKS

    async def test_after_the_clock_is_set_back_only_the_parent_timestamp_is_accepted_immediately(
        self, tmp_path, monkeypatch
    ):
        async with rig(tmp_path / "me") as it, rig(tmp_path / "other", it.chain) as other:
            it.chain.commit(register("ada"))
            for one in (it, other):
                await one.apply(*it.chain.bundles)
            time_ms = it.chain.state.time_ms
            monkeypatch.setattr(clock, "unix_ms", lambda: time_ms - 3_600_000)
            monkeypatch.setattr(executor_module, "unix_ms", clock.unix_ms)
            it.mempool.add(register("bob"))
            made = await executor(it, tmp_path / "me").build(2, Round(0, 0))
            assert made[0].timestamp_ms == time_ms
            judge = executor(other, tmp_path / "other")
            assert await judge.validate(proposed(it, *made)) is True
            later = it.chain.propose_with(lambda block: dataclasses.replace(block, timestamp_ms=time_ms + 1))
            waiting = asyncio.create_task(judge.validate(proposed(it, later.block, later.batch)))
            await eventually(lambda: judge.proposer_ahead == later.block.proposer_id, what="a block that waits")
            waiting.cancel()

    async def test_a_waiting_block_gets_no_verdict_once_its_height_is_committed(self, it, tmp_path, monkeypatch):
        monkeypatch.setattr(executor_module, "CLOCK_RETRY_SECONDS", 0.01)
        judge = executor(it, tmp_path)
        monkeypatch.setattr(executor_module, "unix_ms", lambda: 0)
        ahead = it.chain.propose_with(lambda block: dataclasses.replace(block, timestamp_ms=10**7))
        waiting = asyncio.create_task(judge.validate(proposed(it, ahead.block, ahead.batch)))
        await eventually(lambda: judge.proposer_ahead == ahead.block.proposer_id)
        await it.commit(register("ada"))
        assert await waiting is None
        assert judge.proposer_ahead is None

    async def test_executions_are_kept_only_for_the_latest_blocks(self, it, tmp_path):
        judge = executor(it, tmp_path)
        for number in range(10):
            bundle = it.chain.propose(register(f"a{number}"))
            assert await judge.validate(proposed(it, bundle.block, bundle.batch)) is True
        assert len(judge._executions) == executor_module.EXECUTION_CACHE_SIZE
        assert await judge.execution_of(bundle.block) is not None
        judge.committed(bundle.block)
        assert await judge.execution_of(bundle.block) is None


async def test_a_non_member_has_no_signer(it, tmp_path):
    assert keyring(it, tmp_path / "keys", name="stranger").signer_at(1) is None


async def test_a_block_decided_during_its_validation_is_executed_once(tmp_path, monkeypatch):
    async with rig(tmp_path / "me") as it, rig(tmp_path / "other", it.chain) as other:
        mine, theirs = executor(it, tmp_path / "me"), executor(other, tmp_path / "other")
        it.mempool.add(register("ada"))
        made = await mine.build(1, Round(3, 1))
        body = proposed(it, *made)
        begun, go_on = threading.Event(), threading.Event()
        executions: list[int] = []

        def slow(*given: Any, **options: Any) -> Any:
            executions.append(1)
            begun.set()
            assert go_on.wait(PATIENCE)
            return check_block(*given, **options)

        monkeypatch.setattr(executor_module, "check_block", slow)
        monkeypatch.setattr(aio, "SMALL_BYTES", 0)
        judging = asyncio.create_task(theirs.validate(body))
        await eventually(begun.is_set)
        wanted = asyncio.create_task(theirs.execution_of(body.block))
        go_on.set()
        execution = await wanted
        assert execution is not None
        assert await judging is True
        assert await theirs.execution_of(body.block) is execution
        assert executions == [1]
        assert other.verifier.is_verified(envelope_id(register("ada")))
