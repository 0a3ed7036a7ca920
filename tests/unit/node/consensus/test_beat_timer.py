"""The beat (a periodic timer event) triggers blocks on schedule, regardless of the wall clock."""

import asyncio
import dataclasses

import pytest

from agentworld_core.messages import BlockBundle, Round
from agentworld_core.signing import add_signature
from agentworld_node.consensus import executor as executor_module
from agentworld_node.consensus.beat_timer import BeatTimer
from agentworld_util import clock
from tests import clock as example
from tests.unit.core.ledger.chains import PARAMETERS, Chain, make_certificate, make_genesis
from tests.unit.core.membership.worlds import signer
from tests.unit.core.world.modules.governed import FakeSandbox
from tests.unit.node.consensus.test_executor import executor, proposed
from tests.unit.node.rig import rig
from tests.unit.node.running import PATIENCE
from tests.waiting import eventually

pytestmark = pytest.mark.quick


EVERY_MS = 100


def a_chain(*, listens: bool = True) -> Chain:
    genesis = make_genesis(parameters=dataclasses.replace(PARAMETERS, beat_ms=EVERY_MS))
    sandbox = FakeSandbox()
    sandbox.add(example.CODE, lambda _given: {})
    if listens:
        unsigned = dataclasses.replace(genesis, modules=(example.clock(),), signatures=())
        genesis = add_signature(unsigned, signer("gov"))
    return Chain(genesis, sandbox=sandbox)


async def test_a_due_beat_produces_a_valid_block_even_if_the_wall_clock_is_wrong(tmp_path, monkeypatch):
    monkeypatch.setattr(executor_module, "CLOCK_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(clock, "unix_ms", lambda: -3_600_000)  # an hour before the genesis
    monkeypatch.setattr(executor_module, "unix_ms", clock.unix_ms)
    async with rig(tmp_path / "me", a_chain()) as it, rig(tmp_path / "other", a_chain()) as other:
        maker, judge = executor(it, tmp_path / "me"), executor(other, tmp_path / "other")
        for height in (1, 2):
            told = asyncio.Event()
            maker.beat.start(it.ledger.chain, told.set)
            assert not maker.has_work()
            await asyncio.wait_for(told.wait(), PATIENCE)
            made = await maker.build(height, Round(0, 0))
            block, batch = made
            assert (block.timestamp_ms, batch.actions) == (1_000 + height * EVERY_MS, ())

            judging = asyncio.create_task(judge.validate(proposed(it, block, batch)))
            await eventually(
                lambda: judge.proposer_ahead == "a", what="a block that waits until its time has come here too"
            )
            judge.beat.start(other.ledger.chain, lambda: None)
            assert await judging is True
            bundle = BlockBundle(block, batch, make_certificate(block))
            for one in (it, other):
                await one.ledger.apply(bundle)


async def test_a_beat_is_due_immediately_after_a_downtime_longer_than_its_interval():
    timer, told = BeatTimer(), asyncio.Event()
    state = dataclasses.replace(a_chain().state, time_ms=-(10**9))  # the next beat is due in days
    timer.start(state, told.set, passed_ms=2 * 10**9)
    await asyncio.wait_for(told.wait(), PATIENCE)
    assert timer.due_ms == 1_000 + EVERY_MS
    timer.start(state, told.set)
    assert timer.due_ms == 0


async def test_no_timer_starts_if_no_module_subscribes_to_beats():
    timer = BeatTimer()
    timer.start(a_chain(listens=False).state, lambda: None, passed_ms=10**9)
    assert timer._timer is None
