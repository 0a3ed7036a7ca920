"""Small requests share a round of verification and a gossip message, but each keeps its own outcome and its turn."""

import asyncio
import dataclasses
from typing import Any
from unittest.mock import Mock

import pytest

from agentworld_core.codec import decode
from agentworld_core.errors import Busy, InvalidSignature, NotAvailable, Unauthorized
from agentworld_core.messages import Actions
from agentworld_core.ordering.deferred import BUSY_ACTIONS
from agentworld_node.gateway import intake, own_actions
from agentworld_node.gateway.client_admission import MAX_SHARING_ACTIONS, Accepted
from agentworld_node.gateway.gateway import GatewayRole
from agentworld_node.gateway.intake import Intake, Request
from tests.unit.core.world.agents import action, register
from tests.unit.node.gateway.test_gateway import TOPIC, HeldCheck, listen
from tests.unit.node.rig import Rig
from tests.waiting import eventually

NEWCOMERS = [register(f"a{number}") for number in range(6)]
MOVES = [action("ada", "agent.move", {"to": [1, 1]}, nonce) for nonce in range(1, 10)]


async def start_gateway(it: Rig) -> GatewayRole:
    role = it.gateway()
    await asyncio.sleep(0)
    return role


async def cancel_task(name: str) -> None:
    (task,) = [task for task in asyncio.all_tasks() if task.get_name() == name]
    task.cancel()
    await asyncio.wait([task])


async def test_concurrent_requests_share_one_check_and_one_message_but_not_a_sender(it):
    role, messages = await start_gateway(it), []
    (await it.peer("peer-a")).subscribe(TOPIC, lambda _peer, data: messages.append(decode(Actions, data).actions))
    check = HeldCheck(it)
    check.go_on.set()
    await asyncio.gather(*(role.submit([one], source="client") for one in NEWCOMERS))
    assert check.turns == [len(NEWCOMERS)]
    assert len({entry.sender for entry in it.mempool}) == len(NEWCOMERS)
    await eventually(lambda: messages)
    assert messages == [tuple(NEWCOMERS)]


async def test_a_large_request_does_not_overtake_a_queued_one_of_its_source(it):
    moves = [action("ada", "agent.move", {"to": [1, 1]}, nonce) for nonce in range(1, MAX_SHARING_ACTIONS + 2)]
    role = await start_gateway(it)
    await asyncio.gather(role.submit([register("ada")], source="client"), role.submit(moves, source="client"))
    assert [entry.action for entry in it.mempool] == [register("ada"), *moves]


async def test_a_forged_registration_does_not_admit_the_action_of_another_request(it):
    forged = dataclasses.replace(register("ada"), signature=bytes(64))
    move = action("ada", "agent.move", {"to": [1, 1]}, 2)
    role = await start_gateway(it)
    (first,), (second,) = await asyncio.gather(role.submit([forged]), role.submit([move]))
    assert (type(first), type(second)) == (InvalidSignature, Unauthorized)


@pytest.mark.parametrize("stage", ["check_unseen", "add"])
async def test_an_unexpected_exception_fails_only_the_request_that_caused_it(it, stage):
    role = await start_gateway(it)
    original = getattr(role._pool, stage)

    def crash(given: Any, *arguments: Any, **options: Any) -> Any:
        if NEWCOMERS[1] in (given if isinstance(given, list) else [given]):
            raise ZeroDivisionError
        return original(given, *arguments, **options)

    setattr(role._pool, stage, crash)
    outcomes = await asyncio.gather(*(role.submit([one]) for one in NEWCOMERS[:3]), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [list, ZeroDivisionError, list]
    assert [entry.action for entry in it.mempool] == [NEWCOMERS[0], NEWCOMERS[2]]


async def test_a_precheck_sees_the_results_of_the_earlier_requests_of_its_round(it):
    role, results = await start_gateway(it), []
    for one in NEWCOMERS[:2]:
        role.submit_soon(
            [one], source="client", on_result=results.extend, precheck=lambda: Busy("late") if results else None
        )
    await eventually(lambda: len(results) == 2)
    assert [type(result) for result in results] == [Accepted, Busy]
    assert len(it.mempool) == 1


async def test_requests_in_progress_or_queued_get_a_retryable_error_when_the_node_stops(it):
    role, check, results = await start_gateway(it), HeldCheck(it), []
    role.submit_soon(NEWCOMERS[:1], source="client", on_result=results.extend)
    await eventually(lambda: check.turns)
    role.submit_soon(NEWCOMERS[1:2], source="client", on_result=results.extend)
    await cancel_task("actions-from-clients")
    role.submit_soon(NEWCOMERS[2:3], source="client", on_result=results.extend)
    assert [(type(result), result.retry_after_ms) for result in results] == [(NotAvailable, 1000)] * 3


async def test_a_flood_of_requests_delays_another_source_by_one_turn(monkeypatch):
    monkeypatch.setattr(intake, "MAX_INLINE_ACTIONS", 2)
    rounds, waits = [], []

    async def process(requests):
        rounds.append([NEWCOMERS.index(request.actions[0]) for request in requests])

    async def wait_until_free():
        waits.append(len(rounds))

    queue = Intake(process, wait_until_free=wait_until_free)
    for one in NEWCOMERS:
        queue.put(Request([one], "light" if one is NEWCOMERS[-1] else "flood", print))
    task = asyncio.create_task(queue.run(on_abandoned=pytest.fail))
    await eventually(lambda: len(rounds) == 3)
    task.cancel()
    assert rounds == [[0, 5], [1, 2], [3, 4]]
    assert waits == [0]


@pytest.mark.parametrize("ending", ["pause ends", "message is full", "node stops"])
async def test_actions_that_follow_a_gossip_message_are_sent_together(it, monkeypatch, ending):
    monkeypatch.setattr(own_actions, "GOSSIP_PAUSE_SECONDS", 0.05 if ending == "pause ends" else 600)
    monkeypatch.setattr(own_actions, "MAX_GOSSIP_ACTIONS", 3 if ending == "message is full" else 256)
    monkeypatch.setattr("agentworld_node.gateway.gateway.REPEAT_SECONDS", 600)
    role, heard = await start_gateway(it), listen(await it.peer("peer-a"))
    for one in NEWCOMERS[:3]:
        await role.submit([one])
    await eventually(lambda: heard)
    if ending != "pause ends":
        assert heard == NEWCOMERS[:1]
    await role.submit([NEWCOMERS[3]])
    if ending == "node stops":
        await cancel_task("gossip-actions")
    await eventually(lambda: heard == NEWCOMERS[:4])


class TestLeaderFirst:
    @pytest.fixture(autouse=True)
    def stop_the_timers(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(own_actions, "GOSSIP_PAUSE_SECONDS", 0)
        monkeypatch.setattr(own_actions, "LEADER_FIRST_SECONDS", 600)
        monkeypatch.setattr("agentworld_node.gateway.gateway.REPEAT_SECONDS", 600)

    async def start(self, it: Rig):
        """Return the gateway, and the actions that the leader and another node hear. The agent ada is registered."""
        role = await start_gateway(it)
        role.policy.steady_leader = lambda: "peer-a"
        await it.commit(register("ada"))
        leader = await it.peer("peer-a")
        leader.subscribe(f"{TOPIC}.origins", lambda _peer, _data: None)
        return role, listen(leader), listen(await it.peer("peer-b"))

    async def test_an_action_that_is_committed_in_time_reaches_only_the_leader(self, it):
        role, leader, other = await self.start(it)
        await role.submit(MOVES[:1], will_wait=True)
        await eventually(lambda: leader == MOVES[:1])
        await it.commit(MOVES[0])
        await role.submit(MOVES[1:2])
        await eventually(lambda: other)
        assert other == MOVES[1:2]

    @pytest.mark.parametrize(
        "reason", ["time is up", "no wait", "registration", "many", "other leader", "no leader", "node stops"]
    )
    async def test_all_nodes_get_the_leaders_actions_before_any_later_one(self, it, monkeypatch, reason):
        if reason == "time is up":
            monkeypatch.setattr(own_actions, "LEADER_FIRST_SECONDS", 0.01)
        later = {"time is up": [], "node stops": [], "registration": [register("bob")], "many": MOVES[1:9]}
        later = later.get(reason, MOVES[1:2])
        role, leader, other = await self.start(it)
        await role.submit(MOVES[:1], will_wait=True)
        role.policy.steady_leader = lambda: {"other leader": "peer-b", "no leader": None}.get(reason, "peer-a")
        await role.submit(later, will_wait=reason != "no wait")
        if reason == "node stops":
            await cancel_task("gossip-actions")
        await eventually(lambda: other == leader == [MOVES[0], *later])

    @pytest.mark.quick
    async def test_an_action_for_the_leader_alone_reads_no_other_link(self, it):
        role, leader, _ = await self.start(it)
        role._own_actions.check_links = Mock()
        await role.submit(MOVES[:1], will_wait=True)
        role._own_actions._network = network = Mock(wraps=it.network, peer_id=it.network.peer_id)
        await role.submit(MOVES[1:2], will_wait=True)
        await eventually(lambda: leader == MOVES[:2])
        network.links.assert_not_called()

    @pytest.mark.parametrize("loss", ["connection", "dropped_messages"])
    async def test_a_leader_that_may_have_lost_an_action_gets_it_before_a_later_one(self, it, loss):
        role, leader, other = await self.start(it)
        role._own_actions.check_links = Mock()
        await role.submit(MOVES[:1], will_wait=True)
        await eventually(lambda: leader == MOVES[:1])
        leader.clear()
        it.network.link_overrides["peer-a"] = {loss: 1000}
        await role.submit(MOVES[1:2], will_wait=True)
        await eventually(lambda: leader == other == MOVES[:2])

    @pytest.mark.parametrize("reason", ["leader is not connected", "world is busy"])
    async def test_an_action_goes_to_all_nodes_at_once(self, it, reason):
        role, _, other = await self.start(it)
        if reason == "world is busy":
            await it.commit(*(register(f"b{number}") for number in range(BUSY_ACTIONS)))
        else:
            role.policy.steady_leader = lambda: "peer-gone"
        await role.submit(MOVES[:1], will_wait=True)
        await eventually(lambda: other == MOVES[:1])

    async def test_a_key_that_only_the_leader_knows_is_announced_to_the_others_later(self, it):
        role, _, _ = await self.start(it)
        announced = []
        (await it.peer("peer-c")).subscribe(f"{TOPIC}.origins", lambda _peer, data: announced.append(data))
        await role.submit(MOVES[:1], source="client", will_wait=True)
        await role.submit(MOVES[1:2], source="client")
        await eventually(lambda: any(MOVES[0].public_key in data for data in announced))
