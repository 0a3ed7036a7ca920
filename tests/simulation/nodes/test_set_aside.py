"""An action is dropped only by a quorum, together with its successors, and stays dropped until it is sent again."""

import asyncio
import dataclasses

import pytest

from agentworld_client.submit import Agent
from agentworld_core.codec import decode
from agentworld_core.errors import AgentWorldError
from agentworld_core.ids import topic
from agentworld_core.ledger.dispute_notices import NOTICE_VALID_MS
from agentworld_core.ledger.vetoes import RESEND_WAIT_MS
from agentworld_core.messages import PRECOMMIT, Receipt, Vote
from agentworld_util.clock import unix_ms
from tests.effort import few_of
from tests.simulation.kernel import Violation
from tests.simulation.nodes.disputes import DIFFERS, DISPUTES, FAULTS, PLAIN, with_dispute
from tests.simulation.nodes.network import NetworkConditions
from tests.simulation.nodes.runner import run_seed
from tests.unit.node.material import WORLD, peer_id, signer


async def register(world, name="ada"):
    agent = Agent(signer(name), world_id=WORLD, actor_id=name, clock=lambda: unix_ms() * 1_000_000)
    await world.expect([agent.act("agent.register", {"position": [0, 0]})])
    return agent


def sign_moves(agent, *columns):
    return [agent.act("agent.move", {"to": [column, 1]}) for column in columns]


def outcome_of(result):
    if isinstance(result, AgentWorldError):
        return result.reason or result.code
    return "committed" if isinstance(result.receipt, Receipt) else "pending"


async def expect_outcomes(world, actions, *expected):
    if (outcomes := tuple(map(outcome_of, await world.submit(actions)))) != expected:
        raise Violation("DROPPED", f"expected {expected}, but got {outcomes}")


async def the_leaders_fault_loses_nothing(world):
    ada, host = await register(world), await register(world, "host")
    world.odd = world.validators()[:1]
    world.machines[world.odd[0]].excused = "it cannot execute a committed block"
    request = [*sign_moves(ada, PLAIN, FAULTS, PLAIN), *sign_moves(host, PLAIN)]
    await world.expect(request)
    event_ids = [result.receipt.first_event_id for result in await world.submit(request)]
    if event_ids != sorted(event_ids):
        raise Violation("REQUEST", f"the request was reordered: {event_ids}")


async def a_resubmission_works_as_advised(world):
    ada = await register(world)
    moves = sign_moves(ada, PLAIN, FAULTS, PLAIN, PLAIN)
    world.odd = world.validators()
    await expect_outcomes(world, moves[:3], "committed", "error", "earlier_action")
    await expect_outcomes(world, moves[3:], "earlier_action")  # it was signed before the failure
    world.odd = []
    await expect_outcomes(world, [moves[1], *sign_moves(ada, PLAIN)], "error", "earlier_action")
    await asyncio.sleep(60)
    await world.expect(moves, seconds=3)


async def the_agent_can_continue_at_once(world):
    ada = await register(world)
    world.odd = world.validators()
    await expect_outcomes(world, sign_moves(ada, FAULTS, PLAIN), "error", "earlier_action")
    await world.expect(sign_moves(ada, PLAIN), seconds=3)


async def an_old_gap_does_not_confirm_one_validators_fault(world):
    ada = await register(world)
    world.odd = world.validators()
    await expect_outcomes(world, sign_moves(ada, FAULTS), "error")
    await asyncio.sleep(5)
    world.odd = [world.node("g0").engine.proposer]
    world.machines[world.odd[0]].excused = "it cannot execute a committed block"
    await world.expect(sign_moves(ada, FAULTS, PLAIN))


async def a_validator_that_missed_the_notices_commits_nothing(world):
    ada, bob = await register(world), await register(world, "bob")
    moves, absent = sign_moves(ada, FAULTS, PLAIN), world.validators()[-1]
    world.odd = world.validators()
    await world.submit(moves, seconds=0)
    while len(world.node(absent).mempool) < len(moves):  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    world.odd.remove(absent)
    world.hub.partition([peer_id(absent)], [peer_id(name) for name in world.machines if name != absent])
    await expect_outcomes(world, moves, "error", "earlier_action")
    world.odd = []
    await asyncio.sleep(60)
    for name in world.validators():
        if name != absent:
            world.machines[name].crash(power=True)
            world.machines[name].start()
    await asyncio.sleep(15)
    world.hub.heal()
    await asyncio.sleep(5)
    if world.lease.record is not None:
        world.lease.edit(absent, world.lease.record.term + 1)
    for _ in range(8):
        await asyncio.sleep(1)
        await world.expect(sign_moves(bob, PLAIN))
    # Without a lease, its first proposal may be the last one. The others then repeat their objection, their last
    # notice stays valid, and the adopted veto stays firm, each for NOTICE_VALID_MS.
    await asyncio.sleep((3 * NOTICE_VALID_MS + RESEND_WAIT_MS) / 1000 + 1)
    if any(world.is_committed(move.action_id) for move in moves):
        raise Violation("DROPPED", f"{absent} has committed an action that was set aside")
    if len(world.node(absent).mempool):
        raise Violation("DROPPED", f"{absent} has kept an action that was set aside")
    await world.expect(moves, seconds=3)


async def a_leader_that_does_not_know_the_gap_commits_no_successor(world):
    failing, successor = sign_moves(await register(world), FAULTS, PLAIN)
    world.odd = world.validators()
    await expect_outcomes(world, [failing], "error")
    leader = world.machines[world.validators()[0]]
    leader.crash(power=False)
    leader.start()
    if world.lease.record is not None:
        world.lease.edit(leader.name, world.lease.record.term + 1)
    await asyncio.sleep(5)
    await world.expect(sign_moves(await register(world, "bob"), PLAIN))
    world.hub.silent |= {(peer_id("g0"), peer_id(name)) for name in world.odd if name != leader.name}
    world.later(2, world.hub.silent.clear)
    await expect_outcomes(world, [successor], "earlier_action")


async def an_action_of_a_locked_block_is_not_reported_as_dropped(world):
    (move,) = sign_moves(await register(world), DIFFERS)
    proposer = world.node("g0").engine.proposer
    odd, dying = [name for name in world.validators() if name != proposer][:2]
    world.odd = [odd]
    world.machines[odd].excused = "it computes another result for a committed block"
    network = world.node(dying).network
    publish, committed = network.publish, world.node("g0").ledger.height

    async def die_after_prevote(name, payload):
        vote = decode(Vote, payload) if name == topic(WORLD, "consensus.vote") else None
        # The validator may still owe its precommit for the block of the registration.
        if vote is not None and vote.phase == PRECOMMIT and vote.height > committed:
            world.later(0.2, lambda: world.machines[dying].crash(power=False))
            await asyncio.Event().wait()
        if name != topic(WORLD, "head"):  # it commits the block with its own precommit, and must not announce that
            await publish(name, payload)

    network.publish = die_after_prevote
    await expect_outcomes(world, [move], "pending")
    world.machines[dying].start_again()
    await asyncio.sleep(30)
    await world.expect([move])


@pytest.mark.parametrize("seed", few_of(range(6), 1, 1))
@pytest.mark.parametrize("leaseless", [False, True], ids=["lease", "leaseless"])
@pytest.mark.parametrize(
    "script",
    [
        the_leaders_fault_loses_nothing,
        a_resubmission_works_as_advised,
        the_agent_can_continue_at_once,
        an_old_gap_does_not_confirm_one_validators_fault,
        a_validator_that_missed_the_notices_commits_nothing,
        a_leader_that_does_not_know_the_gap_commits_no_successor,
        an_action_of_a_locked_block_is_not_reported_as_dropped,
    ],
)
def test_the_sender_gets_a_true_result(script, leaseless, seed, monkeypatch):
    monkeypatch.setitem(DISPUTES, "script", script)

    def adjust(drawn):
        scenario = with_dispute("script")(drawn)
        return dataclasses.replace(scenario, leaseless=leaseless, modules=False, conditions=NetworkConditions())

    run = run_seed(seed, adjust)
    assert run.violation is None, "\n".join([str(run.violation), *run.lines])
