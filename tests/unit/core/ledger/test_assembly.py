"""Tests that a proposer always builds a valid block, even if actions or the beat (a timer event) are slow or fail."""

import dataclasses
import itertools
from typing import Any

import pytest

from agentworld_core.errors import StateMismatch
from agentworld_core.ledger import assembly as assembly_module
from agentworld_core.ledger import block as block_module
from agentworld_core.ledger.assembly import Assembly, assemble_block
from agentworld_core.ledger.block import reissue_block
from agentworld_core.ledger.deadline import DEADLINE_MS, TARGET_MS, TIMEOUT_MS
from agentworld_core.ledger.pacing import BlockSizer
from agentworld_core.ledger.validate import check_block
from agentworld_core.messages import ActionEnvelope, Round
from agentworld_core.signing import add_signature
from agentworld_core.world.modules.execution import STEP_FUEL
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, BeatRecord
from tests.unit.core.ledger.chains import PARAMETERS, Chain, header, make_genesis
from tests.unit.core.ledger.costly import ALL_FUEL, MODULES, CostlySandbox
from tests.unit.core.membership.worlds import signer
from tests.unit.core.world.agents import action, register

BEAT_MS = 10_000


class Proposer:
    """A chain with the costly modules and the agent ada."""

    def __init__(self) -> None:
        parameters = dataclasses.replace(
            PARAMETERS, rules=MAX_PROTOCOL_VERSION, beat_ms=BEAT_MS, max_batch_actions=1000
        )
        genesis = dataclasses.replace(make_genesis(parameters=parameters), modules=tuple(MODULES), signatures=())
        self.sandbox = CostlySandbox()
        self.chain = Chain(add_signature(genesis, signer("gov")), sandbox=self.sandbox)
        self.chain.commit(register("ada"))
        self._nonces = itertools.count(1)

    @property
    def beat_due_ms(self) -> int:
        return BeatRecord.read(self.chain.state.tree).due_ms

    def jobs(self, *costs: dict[str, Any]) -> tuple[ActionEnvelope, ...]:
        return tuple(action("ada", "job.run", cost, next(self._nonces)) for cost in costs)

    def assemble(self, actions: tuple[ActionEnvelope, ...], *, beat: bool = False) -> Assembly:
        """Assemble a block, and check that a validator accepts it without any timeout."""
        state, next_header = self.chain.state, header(self.chain.state)
        if beat:
            next_header = dataclasses.replace(next_header, timestamp_ms=self.beat_due_ms + 5)
        assembly = assemble_block(state, actions, next_header, signer("a"), clock=self.sandbox.clock)
        self.build_ms, self.sandbox.calls = self.sandbox.wall_ms, []
        assert check_block(state, assembly.block, assembly.batch).tree == assembly.execution.tree
        assert all(call.timeout_ms is None for call in self.sandbox.calls)
        assert all(receipt.ok for receipt in assembly.execution.receipts)
        return assembly


@pytest.fixture
def proposer() -> Proposer:
    return Proposer()


def failures_of(assembly: Assembly) -> list[tuple[ActionEnvelope | None, str, bool]]:
    return [(failure.action, failure.module_id, failure.timed_out) for failure in assembly.failures]


def test_actions_that_finish_before_the_deadline_are_executed_once(proposer):
    jobs = proposer.jobs(*[{"ms": DEADLINE_MS // 10}] * 10)
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, assembly.failures, proposer.build_ms) == (jobs, (), DEADLINE_MS)


def test_after_the_deadline_the_finished_actions_are_proposed(proposer):
    jobs = proposer.jobs(*[{"ms": 50}] * 500)
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, assembly.failures) == (jobs[: TARGET_MS // 50], ())
    assert proposer.build_ms <= DEADLINE_MS + 50 + TARGET_MS


def test_a_block_that_is_almost_finished_at_the_deadline_is_executed_once(proposer):
    jobs = proposer.jobs(*[{"ms": 50}] * ((DEADLINE_MS + TARGET_MS) // 50))
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, proposer.build_ms) == (jobs, DEADLINE_MS + TARGET_MS)


@pytest.mark.parametrize("last_ms", [200, 60_000])
def test_an_almost_finished_block_is_cut_if_its_last_actions_are_slow(proposer, last_ms):
    jobs = proposer.jobs(*[{"ms": 50}] * 22, *[{"ms": last_ms}] * 4)
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, assembly.failures) == (jobs[: TARGET_MS // 50], ())
    assert proposer.build_ms <= DEADLINE_MS + 2 * TARGET_MS + 1


def test_an_action_that_needs_more_than_the_deadline_gets_a_block_of_its_own(proposer):
    jobs = proposer.jobs({"ms": TIMEOUT_MS - 100}, {})
    assert proposer.assemble(jobs).batch.actions == jobs[:1]


@pytest.mark.parametrize(("cost", "timed_out"), [({"ms": 17_000}, True), ({"fail": True}, False)])
def test_an_action_is_blamed_only_when_it_fails_as_the_first(proposer, cost, timed_out):
    jobs = proposer.jobs({}, {}, cost, {})
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, assembly.failures) == (jobs[:2], ())
    assembly = proposer.assemble(jobs[2:])
    assert (assembly.batch.actions, failures_of(assembly)) == ((), [(jobs[2], "jobs", timed_out)])


def test_a_cheap_action_is_not_blamed_on_a_starved_machine(proposer):
    proposer.sandbox.slowdown = 1000
    jobs = proposer.jobs({"ms": 10}, {"ms": 10})
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, assembly.failures) == (jobs[:1], ())


def test_rebuilt_block_is_shortened_again_if_the_machine_has_become_slower(proposer):
    sandbox, call = proposer.sandbox, proposer.sandbox.call

    def starve_after_the_target(module_call: Any) -> Any:
        sandbox.slowdown = 1 if sandbox.wall_ms < TARGET_MS else 25
        return call(module_call)

    sandbox.call = starve_after_the_target
    jobs = proposer.jobs(*[{"ms": 4}] * 500)
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, assembly.failures) == (jobs[: TARGET_MS // (4 * 25)], ())
    assert proposer.build_ms <= 3 * DEADLINE_MS


def test_an_error_after_the_last_action_is_traced_to_its_cause(proposer, monkeypatch):
    jobs = proposer.jobs(*[{}] * 8)
    receipts_blob = block_module.receipts_blob

    def fail_for_one(receipts: Any) -> Any:
        if jobs[5].action_id in [receipt.action_id for receipt in receipts]:
            raise ValueError("cannot be encoded")
        return receipts_blob(receipts)

    monkeypatch.setattr(block_module, "receipts_blob", fail_for_one)
    assert proposer.assemble(jobs).batch.actions == jobs[:4]
    assert [failure.action for failure in proposer.assemble(jobs[5:]).failures] == [jobs[5]]


def test_a_backlog_that_exceeds_the_fuel_overflows_only_the_first_block(proposer):
    jobs, sizer = proposer.jobs(*[{"fuel": STEP_FUEL // 100}] * 120), BlockSizer()
    assemblies = []
    for _ in range(10):
        assemblies.append(proposer.assemble(jobs[: sizer.limit]))
        sizer.record(assemblies[-1], waiting=len(jobs))
    assert [assembly.overflowed for assembly in assemblies] == [True] + [False] * 9
    assert len(assemblies[-1].batch.actions) >= 0.9 * len(assemblies[0].batch.actions)


def test_only_the_first_of_several_bursts_exceeds_the_fuel_of_a_block(proposer):
    sizer, overflows = BlockSizer(), []
    for size in (130, 1, 130, 130):
        jobs = proposer.jobs(*[{"fuel": STEP_FUEL // 100}] * size)
        overflows.append(0)
        while jobs:
            assembly = proposer.assemble(jobs[: sizer.limit])
            sizer.record(assembly, waiting=len(jobs))
            overflows[-1] += assembly.overflowed
            jobs = jobs[len(assembly.batch.actions) :]
    assert overflows == [1, 0, 0, 0]


def test_an_action_waits_when_earlier_ones_have_used_up_the_fuel(proposer):
    jobs = proposer.jobs({}, {"fuel": ALL_FUEL}, {}, {})
    assembly = proposer.assemble(jobs)
    assert (assembly.batch.actions, assembly.overflowed) == (jobs[:2], True)


@pytest.mark.parametrize("cost", [{"fuel": ALL_FUEL}, {"ms": TIMEOUT_MS - 100}])
def test_an_expensive_beat_gets_a_block_of_its_own(proposer, cost):
    proposer.sandbox.beat = cost
    assembly = proposer.assemble(proposer.jobs({}), beat=True)
    assert (assembly.batch.actions, assembly.beat_only, assembly.failures) == ((), True, ())
    assert BeatRecord.read(assembly.execution.tree).beat == 1


def test_an_action_that_fails_after_a_beat_is_not_blamed_yet(proposer):
    assembly = proposer.assemble(proposer.jobs({"fail": True}), beat=True)
    assert (assembly.beat_only, assembly.failures) == (True, ())


@pytest.mark.parametrize(("cost", "timed_out"), [({"ms": 17_000}, True), ({"fail": True}, False)])
def test_a_failing_beat_is_postponed(proposer, cost, timed_out):
    proposer.sandbox.beat = cost
    jobs = proposer.jobs({})
    assembly = proposer.assemble(jobs, beat=True)
    assert failures_of(assembly) == [(None, "clock", timed_out)]
    assert assembly.block.timestamp_ms == proposer.beat_due_ms - 1
    assert assembly.batch.actions == (() if timed_out else jobs)


def test_a_slow_beat_that_cannot_be_postponed_is_executed_to_its_end(proposer):
    proposer.chain.state = dataclasses.replace(proposer.chain.state, time_ms=proposer.beat_due_ms)
    proposer.sandbox.beat = {"ms": 17_000}
    assembly = proposer.assemble((), beat=True)
    assert (assembly.failures, BeatRecord.read(assembly.execution.tree).beat) == ((), 1)


def test_an_error_in_the_header_is_not_blamed_on_an_action(proposer, text_snapshot):
    state = proposer.chain.state
    with pytest.raises(StateMismatch) as caught:
        assemble_block(state, proposer.jobs({}), dataclasses.replace(header(state), height=9), signer("a"))
    assert str(caught.value) == text_snapshot


def test_a_block_can_be_reissued_for_a_later_round_without_executing_it(proposer):
    assembly = proposer.assemble(proposer.jobs({}, {}))
    proposer.sandbox.calls = []
    block, batch, execution = reissue_block(assembly.batch, assembly.execution, Round(4, 2), signer("a"))
    assert (block.term, block.attempt, proposer.sandbox.calls) == (4, 2, [])
    validated = check_block(proposer.chain.state, block, batch)
    assert (validated.block, validated.blobs) == (execution.block, execution.blobs)
    assert execution.chain_after(block).block_hash == validated.chain_after(block).block_hash


def test_actions_beyond_the_proposal_size_limit_are_not_executed(proposer, monkeypatch):
    monkeypatch.setattr(assembly_module, "PROPOSAL_BYTES", 20 * 1024)
    assembly = proposer.assemble(proposer.jobs(*[{"ms": 1, "padding": bytes(1000)}] * 30))
    assert 1 < len(assembly.batch.actions) == proposer.build_ms < 30
