"""Tests for speculative execution of a previewed block. Its result is reused only if the proposal is identical."""

import dataclasses
from typing import Any

import pytest

from agentworld_core.errors import InvalidSignature
from agentworld_core.ledger.block import EarlyExecution, make_block
from agentworld_core.ledger.deadline import DEADLINE_MS, TARGET_MS
from agentworld_core.ledger.errors import ExecutionMismatch
from agentworld_core.ledger.preview import PreviewOutcome, execute_early, preview_of
from agentworld_core.ledger.validate import check_block
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import ActionEnvelope
from tests.unit.core.ledger.chains import header, resign
from tests.unit.core.ledger.costly import ALL_FUEL
from tests.unit.core.ledger.test_assembly import Proposer
from tests.unit.core.membership.worlds import signer, successor

pytestmark = pytest.mark.quick


@pytest.fixture
def proposer() -> Proposer:
    return Proposer()


def run_early(
    proposer: Proposer, actions: tuple[ActionEnvelope, ...], *, outcome: PreviewOutcome | None = None
) -> EarlyExecution | None:
    state = proposer.chain.state
    preview = preview_of(state.next_height, header(state).timestamp_ms, actions)
    clock = proposer.sandbox.clock
    return execute_early(
        state, preview, actions, verified=lambda _: False, clock=clock, outcome=outcome or PreviewOutcome()
    )


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_the_previewed_block_is_not_executed_again(proposer, has_snapshot):
    if has_snapshot:
        proposer.chain.commit()
    jobs, state = proposer.jobs({}, {}), proposer.chain.state
    early = run_early(proposer, jobs)
    block, batch, _ = make_block(state, jobs, header(state, proposer="c", term=3, attempt=5), signer("c"))
    assert (block.snapshot_ref is not None) == has_snapshot
    expected, proposer.sandbox.calls = check_block(state, block, batch), []
    assert check_block(state, block, batch, early=early) == expected
    assert proposer.sandbox.calls == []


@pytest.mark.parametrize("change", ["fewer actions", "order", "time", "parent", "directory"])
def test_block_that_differs_from_the_preview_is_executed(proposer, change):
    jobs = proposer.jobs({}, {})
    early, state = run_early(proposer, jobs), proposer.chain.state
    chosen = header(state)
    if change == "parent":
        proposer.chain.commit()
        state, chosen = proposer.chain.state, dataclasses.replace(chosen, height=chosen.height + 1)
    if change == "time":
        chosen = dataclasses.replace(chosen, timestamp_ms=chosen.timestamp_ms + 1)
    jobs = {"fewer actions": jobs[:1], "order": jobs[::-1]}.get(change, jobs)
    directory = (
        successor(state.directory_at(state.next_height), DirectoryChanges(), "gov") if change == "directory" else None
    )
    block, batch, execution = make_block(state, jobs, chosen, signer("a"), directory=directory)
    assert check_block(state, block, batch, early=early) == execution


def test_wrong_state_root_is_rejected_even_if_the_preview_matched(proposer):
    jobs, state = proposer.jobs({}), proposer.chain.state
    block, batch, _ = make_block(state, jobs, header(state), signer("a"))
    wrong = resign(dataclasses.replace(block, state_root="a" * 64), "a")
    with pytest.raises(ExecutionMismatch, match="state_root"):
        check_block(state, wrong, batch, early=run_early(proposer, jobs))


def test_a_forged_action_is_not_executed(proposer):
    (job,) = proposer.jobs({})
    with pytest.raises(InvalidSignature):
        run_early(proposer, (dataclasses.replace(job, signature=bytes(64)),))
    assert proposer.sandbox.cpu_ms == len(proposer.sandbox.calls) == 0


@pytest.mark.parametrize("cost", [{"ms": 100}, {"ms": 60_000}, {"fuel": ALL_FUEL}])
def test_a_block_that_the_proposer_would_cut_is_abandoned(proposer, cost):
    assert run_early(proposer, proposer.jobs(*[cost] * 30)) is None
    assert proposer.sandbox.cpu_ms <= DEADLINE_MS + TARGET_MS + 100


def test_a_block_that_the_proposer_would_finish_after_the_deadline_is_not_abandoned(proposer):
    assert run_early(proposer, proposer.jobs(*[{"ms": 50}] * ((DEADLINE_MS + TARGET_MS) // 50))) is not None


def test_early_execution_finishes_on_a_validator_that_is_short_of_cpu(proposer):
    proposer.sandbox.slowdown = 25
    assert run_early(proposer, proposer.jobs(*[{"ms": 2}] * 50)) is not None
    assert proposer.sandbox.wall_ms > 2 * DEADLINE_MS


def test_a_cancelled_execution_stops_after_the_current_action(proposer):
    outcome = set_at_the_first_call(proposer, "is_cancelled")
    assert run_early(proposer, proposer.jobs(*[{"ms": 10}] * 5), outcome=outcome) is None
    assert proposer.sandbox.cpu_ms == 10


def test_the_time_limit_ends_when_the_block_is_proposed(proposer):
    outcome = set_at_the_first_call(proposer, "is_proposed")
    assert run_early(proposer, proposer.jobs(*[{"ms": 100}] * 30), outcome=outcome) is not None


def set_at_the_first_call(proposer: Proposer, flag: str) -> PreviewOutcome:
    outcome, call = PreviewOutcome(), proposer.sandbox.call

    def set_and_call(module_call: Any) -> Any:
        setattr(outcome, flag, True)
        return call(module_call)

    proposer.sandbox.call = set_and_call
    return outcome
