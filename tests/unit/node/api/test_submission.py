"""The guarantees of a submission hold on both routes, ``POST /v1/actions`` and ``GET /v1/socket``.

test_client_memory.py has the limits on memory for both, and backup/test_pruning.py the actions in pruned blocks.
test_python_client_order.py has a proxy that fails.
"""

import asyncio
import dataclasses

import pytest

from agentworld_client.submit import Agent
from agentworld_control.tickets import TICKET_LIFETIME_MS, TicketKey
from agentworld_core.access import ClientRules
from agentworld_core.player_claims import CLOCK_SKEW_MS
from agentworld_core.world.actions import sign_action
from agentworld_core.world.modules.governance import PROPOSAL_APPLY
from agentworld_node.api import guard, rate_limits
from tests.authority import Authority
from tests.integration.node.protected_node import GRANTS, grant
from tests.unit.node.api.routes import (
    AUDITORS,
    PLAYERS,
    ROUTES,
    TEAM,
    WITH_TICKETS,
    TurnedAway,
    open_gate,
    outcomes,
    ticket,
)
from tests.unit.node.material import WORLD, agent, forged, now_ms, signer
from tests.waiting import eventually


@pytest.fixture(params=ROUTES)
async def gate(alone, request):
    async with open_gate(alone, request.param) as gate:
        yield gate


@pytest.fixture
def no_periodic_check(monkeypatch):
    """Leave the detection of a revoked client to the check of each action."""
    monkeypatch.setattr(guard, "RECHECK_INTERVAL_SECONDS", 3600)


def life(actor, moves=0):
    """Return an agent's registration and its first moves."""
    return [actor.act("agent.register", {"position": [0, 0]})] + [move(actor, step) for step in range(moves)]


def move(actor, step=0):
    return actor.act("agent.move", {"to": [step, 1]})


class TestAccess:
    @pytest.mark.quick
    async def test_a_client_needs_a_token_with_a_role_and_a_known_host(self, gate):
        await gate.start()
        (action,) = life(agent("ada"))
        cases = [("", {}, 401), ("x" * 32, {}, 401), (AUDITORS, {}, 403), (TEAM, {"Host": "site.invalid"}, 403)]
        for token, headers, status in cases:
            with pytest.raises(TurnedAway, match=str(status)):
                await gate.ask(action, token=token, headers=headers)
        assert not gate.has(action)

    @pytest.mark.quick
    @pytest.mark.usefixtures("no_periodic_check")
    async def test_tls_serves_submissions_and_ends_the_plain_connections(self, gate):
        await gate.start()
        authority, plain = Authority(), await gate.open()
        first, second, third = life(agent("ada"), 2)
        assert outcomes(await plain.ask(first)) == ["committed"]
        gate.apply(tls=authority.issue())
        assert outcomes(await gate.ask(second, tls=authority.client_context())) == ["committed"]
        with pytest.raises(TurnedAway):
            await plain.ask(third)
        assert not gate.has(third)

    @pytest.mark.usefixtures("no_periodic_check")
    @pytest.mark.parametrize(
        ("cause", "moment"),
        [
            *((cause, "before") for cause in ("revocation", "lower role", "expiry", "ticket expiry", "new ticket key")),
            *((cause, "in the queue") for cause in ("revocation", "lower role", "ticket expiry")),
            *((cause, "in a pause") for cause in ("revocation", "ticket expiry")),
        ],
    )
    async def test_a_client_that_loses_its_right_submits_nothing_more(self, gate, monkeypatch, cause, moment):
        has_ticket, expires_at = "ticket" in cause, now_ms() + 3_600_000
        await gate.start(players=WITH_TICKETS if has_ticket else None)
        gate.apply(clients=ClientRules(tokens=(grant("team", "Submit", expires_at=expires_at),)))
        issued_at = expires_at - TICKET_LIFETIME_MS - CLOCK_SKEW_MS
        route = await gate.open(ticket("ada", issued_at_ms=issued_at) if has_ticket else TEAM)
        registration, *moves = life(agent("ada"), 3)
        assert outcomes(await route.ask(registration)) == ["committed"]
        new_key = dataclasses.replace(WITH_TICKETS, ticket_key=TicketKey.generate().public_key)
        changes = {
            "revocation": {"clients": ClientRules()},
            "lower role": {"clients": ClientRules(tokens=(grant("team", "Read"),))},
            "new ticket key": {"players": new_key},
        }
        go_on = gate.stall_intake() if moment == "in the queue" else asyncio.Event()
        gate.set_paused(moment == "in a pause")
        asking = asyncio.create_task(route.ask(*moves))
        if moment == "in the queue":
            await eventually(lambda: gate.stalled_rounds)
        elif moment == "in a pause":
            await eventually(lambda: gate.node.time_control._changed._waiters)
        if cause in changes:
            gate.apply(**changes[cause])
        else:
            monkeypatch.setattr(guard, "unix_ms", lambda: expires_at)
        go_on.set()
        gate.set_paused(False)
        (answer,) = await asyncio.gather(asking, return_exceptions=True)
        if gate.route == "socket":
            assert answer.code == 1008
        else:
            assert isinstance(answer, TurnedAway) or set(outcomes(answer)) <= {"unauthenticated", "unauthorized"}
        await gate.node.gateway.submit(life(agent("last")))  # the queue has been served
        assert not any(map(gate.has, moves))

    @pytest.mark.usefixtures("no_periodic_check")
    async def test_a_banned_agent_submits_nothing_more(self, gate):
        await gate.start(players=WITH_TICKETS)
        route, (registration, step) = await gate.open(ticket("eve")), life(agent("eve"), 1)
        assert outcomes(await route.ask(registration)) == ["committed"]
        await gate.ban("eve")
        for action in (step, registration):  # it does not get its old receipts either
            with pytest.raises((TurnedAway, ConnectionError)) as refusal:
                await route.ask(action)
            assert action is registration or refusal.value.code == (403 if gate.route == "http" else 1008)
        with pytest.raises(TurnedAway, match="403"):
            await gate.ask(registration, token=ticket("eve"))
        assert not gate.has(step)

    @pytest.mark.usefixtures("no_periodic_check")
    async def test_a_queued_action_does_not_keep_the_rights_of_a_former_role(self, gate):
        await gate.start()
        route, go_on, (action,) = await gate.open(), gate.stall_intake(), life(agent("ada"))
        asking = asyncio.create_task(route.ask(action))
        await eventually(lambda: gate.stalled_rounds)
        gate.apply(clients=ClientRules(tokens=(grant("team", "Player"),)))
        go_on.set()
        (answer,) = await asyncio.gather(asking, return_exceptions=True)
        assert answer.code == 1008 if gate.route == "socket" else answer[0]["error"]["retryable"]
        assert not gate.has(action)
        (result,) = await gate.ask(action)
        assert (result["ok"], "position" in result) == (True, False)

    async def test_a_revocation_ends_a_wait_and_other_changes_do_not(self, gate):
        await gate.start("g0")
        team, players = (
            asyncio.create_task(gate.ask(*life(agent(name)), token=token, timeout_s=10))
            for name, token in (("ada", TEAM), ("bob", PLAYERS))
        )
        await eventually(lambda: len(gate.node.mempool) == 2)
        gate.apply(clients=ClientRules(tokens=GRANTS[1:]))
        with pytest.raises(TurnedAway):
            await team
        assert outcomes(await players) == ["pooled"]


class TestPlayers:
    async def test_a_player_cannot_probe_ids_see_positions_or_govern(self, gate):
        await gate.start()
        ada = agent("ada")
        registration, step = life(ada, 1)
        route = await gate.open(PLAYERS)
        for result in await route.ask(registration, step):
            assert result["ok"]
            assert not {"position", "events"} & set(result)
        governing = ada.act(PROPOSAL_APPLY, {"proposal": 1})
        for action, code in (
            (forged(step), "invalid_signature"),
            (forged(registration), "invalid_signature"),
            (governing, "unauthorized"),
        ):
            assert outcomes(await route.ask(action)) == [code]

    async def test_a_player_token_submits_only_for_its_agent(self, gate):
        await gate.start(players=WITH_TICKETS)
        results = await gate.ask(*life(agent("bob"), 1), *life(agent("ada")), token=ticket("ada"))
        assert [result.get("error", {}).get("reason") for result in results] == ["other_agent", "other_agent", None]

    async def test_actions_that_need_room_in_the_state_keep_their_place_in_the_order(self, gate):
        await gate.start()
        ada = agent("ada")
        actions = life(ada)
        for step in range(20):
            actions += [ada.act("object.create", {"object_id": f"o{step}", "data": "x" * 300 * step}), move(ada, step)]
        assert all(result["ok"] for result in await gate.ask(*actions, token=PLAYERS))


class TestLimits:
    async def test_no_action_overtakes_one_that_the_mempool_has_refused(self, gate):
        await gate.start("g0")
        gate.node.mempool.limits = dataclasses.replace(gate.node.mempool.limits, max_bytes=64 * 1024)
        ada = agent("ada")
        large = [ada.act("agent.register", {"position": [0, 0]})]
        large += [ada.act("object.create", {"object_id": f"o{n}", "data": "x" * 15_000}) for n in range(5)]
        small, (other,) = move(ada), life(agent("bob"))
        results = outcomes(await gate.ask(*large, small, other, wait="pooled"))
        assert results[:2] == ["pooled"] * 2
        assert results[-3:] == ["busy", "busy", "pooled"]
        assert outcomes(await gate.ask(small, wait="pooled")) == ["pooled"], "it would have fitted"

    async def test_a_borrowed_credit_delays_the_result_but_not_the_action(self, gate, monkeypatch):
        monkeypatch.setattr(rate_limits, "MAX_DELAY_MS", 3_600_000)
        await gate.start("g0", players=WITH_TICKETS, rate_limit_per_second=1, rate_limit_burst=1)
        ada, loop = agent("ada"), asyncio.get_running_loop()
        registration, *_ = life(ada)
        large, step = ada.act("object.create", {"object_id": "o", "data": "x" * 6000}), move(ada)
        route = await gate.open(ticket("ada"), wait="pooled")
        await route.ask(registration)
        started = loop.time()
        await route.ask(large)  # its further credits become a debt, even if it is refused
        asking = asyncio.create_task(route.ask(step))
        await eventually(lambda: gate.has(step))
        assert not asking.done()
        assert outcomes(await asking) == ["pooled"]
        assert loop.time() - started >= 6


class TestPause:
    async def test_actions_wait_in_order_and_governance_passes(self, gate):
        await gate.start()
        gate.set_paused(True)
        actions, governor = life(agent("ada"), 5), Agent(signer("gov"), world_id=WORLD, actor_id="author")
        waiting = asyncio.create_task(gate.ask(*actions))
        await eventually(lambda: gate.node.time_control._changed._waiters)
        assert outcomes(await gate.ask(*life(governor))) == ["committed"]
        assert not any(map(gate.has, actions))
        gate.set_paused(False)
        assert all(result["ok"] for result in await waiting)

    async def test_a_long_pause_refuses_actions_until_they_are_sent_again(self, gate):
        await gate.start()
        gate.set_paused(True)
        route, actions = await gate.open(), life(agent("ada"), 1)
        assert outcomes(await route.ask(*actions)) == ["paused"] * 2
        gate.set_paused(False)
        assert outcomes(await route.ask(*actions)) == ["committed"] * 2


class TestExactlyOnce:
    async def test_pipelined_actions_run_in_order(self, gate):
        await gate.start()
        results = await gate.ask(*life(agent("ada"), 100))
        places = [(result["height"], result["position"]) for result in results if result["ok"]]
        assert (len(places), places) == (101, sorted(places))

    async def test_copies_get_the_first_receipt_and_a_forged_one_does_no_harm(self, gate):
        await gate.start()
        (action,) = life(agent("ada"))
        fake, first, second = await gate.ask(forged(action), action, action)
        assert (fake["error"]["code"], first["ok"]) == ("invalid_signature", True)
        assert [second] == await gate.ask(action) == [first | {"duplicate": True}]

    async def test_another_action_with_a_used_nonce_is_refused_and_blocks_nothing(self, gate):
        await gate.start()
        ada, route = agent("ada"), await gate.open()
        _, step = actions = life(ada, 1)
        await route.ask(*actions)
        rival = sign_action(dataclasses.replace(step, timestamp_ms=step.timestamp_ms + 1), ada.signer)
        assert outcomes(await route.ask(rival, move(ada, 5))) == ["nonce_used", "committed"]


class TestWaits:
    async def test_a_wait_ends_after_its_timeout(self, gate):
        await gate.start("g0")
        started = asyncio.get_running_loop().time()
        assert outcomes(await gate.ask(*life(agent("ada"), 1), timeout_s=2)) == ["pooled"] * 2
        assert asyncio.get_running_loop().time() - started >= 2
        assert gate.node.gateway._waiters.count == 0

    async def test_an_action_is_answered_at_once_if_too_many_are_awaited(self, gate):
        await gate.start("g0")
        gate.node.gateway._waiters._limit = 0
        async with asyncio.timeout(60):
            assert outcomes(await gate.ask(*life(agent("ada")), timeout_s=120)) == ["pooled"]

    async def test_a_stopping_node_answers_its_waiting_clients(self, gate):
        await gate.start("g0")
        route = await gate.open(timeout_s=120)
        asking = asyncio.create_task(route.ask(*life(agent("ada"), 1)))
        await eventually(lambda: gate.node.gateway._waiters.count == 2)
        gate.node.stop()
        assert outcomes(await asking) == ["pooled"] * 2
        if gate.route == "socket":
            with pytest.raises(TurnedAway, match="1001"):
                await route.receive()
        await gate.running.task
