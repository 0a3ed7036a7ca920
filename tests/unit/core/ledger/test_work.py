"""The work of an action covers all that it causes, and nothing that other actions or the beat cause."""

import pytest

from agentworld_core.ledger.deadline import TIMEOUT_MS
from agentworld_core.ledger.pacing import measure_lost_work, measure_work
from agentworld_core.ordering.work_shares import FREE_WORK, HEAVY_DEBT
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from tests.unit.core.ledger.test_assembly import Proposer
from tests.unit.core.world.modules.governed import LIMITS, GovernedWorld, failing
from tests.unit.core.world.modules.test_batches import a_world, append_payload, batch_sizes, moves

pytestmark = pytest.mark.quick


def test_the_beat_is_charged_to_no_action():
    proposer = Proposer()
    proposer.sandbox.beat = {"fuel": 5 * FREE_WORK}
    assembly = proposer.assemble(proposer.jobs({}, {"fuel": 2 * FREE_WORK}, {}), beat=True)
    assert [work // FREE_WORK for work in measure_work(assembly.execution)] == [0, 2, 0]


def test_an_action_that_times_out_is_charged():
    proposer = Proposer()
    jobs = proposer.jobs({"ms": 2 * TIMEOUT_MS})
    ((action, work),) = measure_lost_work(proposer.assemble(jobs))
    assert (action, work > HEAVY_DEBT) == (jobs[0], True)


@pytest.mark.parametrize("batched", [True, False])
def test_a_batch_call_is_not_charged_to_its_first_action_even_if_it_fails(batched):
    world = a_world(append_payload, batched=batched)
    result = world.step(*moves(world, 10))
    assert any(batch_sizes(world.sandbox.calls))
    assert result.action_fuel == (world.sandbox.fuel,) * 10


@pytest.mark.parametrize("program", [failing("out_of_fuel"), lambda _given: {"refuse": "no"}])
def test_a_refused_action_is_charged(program):
    world = GovernedWorld(rules=MAX_PROTOCOL_VERSION)
    world.enter("ada")
    world.install("mod", program, limits={**LIMITS, "max_gas": FREE_WORK})
    world.sandbox.fuel = FREE_WORK
    result = world.step(*moves(world, 1))
    assert (result.receipts[0].ok, result.action_fuel[0] // FREE_WORK) == (False, 1)


def test_an_action_is_charged_for_the_rules_of_its_events():
    world = a_world(lambda _given: {}, subscriptions=[{"event_kinds": ["agent.moved"]}])
    assert world.step(*moves(world, 1)).action_fuel == (world.sandbox.fuel,)
