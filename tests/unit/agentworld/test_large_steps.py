"""A step that needs more fuel than a block has is split into several blocks."""

import dataclasses

from agentworld.chain import MemoryChain
from agentworld_core.ledger.solo import solo_genesis
from agentworld_core.planning.topology import NEW_WORLD
from tests.unit.core.ledger.costly import ALL_FUEL, MODULES, CostlySandbox
from tests.unit.core.membership.worlds import signer
from tests.unit.core.world.agents import WORLD, action, register

JOBS, JOBS_PER_BLOCK = 200, 20


def new_chain(sandbox):
    parameters = dataclasses.replace(NEW_WORLD, leaseless=True)
    genesis = solo_genesis(WORLD, signer("a"), signer("gov"), parameters=parameters, created_at_ms=0, modules=MODULES)
    chain = MemoryChain(genesis, signer("a"), sandbox)
    chain.commit([register("ada")], time_ms=0)
    return chain


def test_most_actions_of_a_large_step_are_executed_once():
    sandbox = CostlySandbox()
    chain = new_chain(sandbox)
    jobs = [action("ada", "job.run", {"fuel": ALL_FUEL // JOBS_PER_BLOCK}, nonce) for nonce in range(1, JOBS + 1)]
    sandbox.calls.clear()
    receipts = chain.commit(jobs, time_ms=0)
    assert [(receipt.action_id, receipt.ok) for receipt in receipts] == [(job.action_id, True) for job in jobs]
    assert JOBS < len(sandbox.calls) <= JOBS * 3 // 2


def test_a_large_step_does_not_affect_how_the_next_step_is_split():
    chain = new_chain(CostlySandbox())
    chain.commit([action("ada", "job.run", {"fuel": ALL_FUEL // 2}, nonce) for nonce in range(1, 7)], time_ms=0)
    receipts = chain.commit([action("ada", "job.run", {}, nonce) for nonce in range(7, 50)], time_ms=0)
    assert len({receipt.height for receipt in receipts}) == 1
