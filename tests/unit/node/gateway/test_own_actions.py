"""Every validator gets each action once and in nonce order, also after a loss, and at the pace of the links."""

import asyncio

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import Busy
from agentworld_core.messages import Actions
from agentworld_core.slow_links import Link
from agentworld_node.gateway import own_actions, repeats, send_window
from agentworld_node.gateway.client_admission import Accepted
from agentworld_node.gateway.gateway import REPEAT_SECONDS
from agentworld_node.gateway.send_window import MIN_WINDOW_BYTES, SendWindow
from tests.unit.core.world.agents import action, register
from tests.unit.node.gateway.test_gateway import listen
from tests.unit.node.rig import ME, Rig
from tests.waiting import eventually

VALIDATORS = ("peer-a", "peer-b", "peer-c", "peer-d")
*FLOOD, NEXT = (action("ada", "agent.move", {"to": [1, 1]}, nonce) for nonce in range(1, 42))
LIGHT = action("bob", "agent.move", {"to": [1, 1]}, 1)
WINDOW_ACTIONS = 10
PROBE_ACTIONS = 4
FULL = {"sent_bytes": 10**6, "undelivered_bytes": 10**6}


class Gateway:
    """A gateway that is connected to four validators. ``heard`` has the actions that each of them has received."""

    def __init__(self, it: Rig):
        self.it = it
        self.role = it.gateway()
        self.links = it.network.link_overrides
        self.heard = {}

    async def flood(self, *, to=VALIDATORS) -> None:
        await self.role.submit(FLOOD, source="flooder")
        await eventually(lambda: all(self.heard[name] == FLOOD for name in to))

    def reconnect(self, name: str) -> None:
        self.it.hub.partition({ME, *VALIDATORS} - {name})
        self.it.hub.heal()


@pytest.fixture
async def gateway(it: Rig, monkeypatch: pytest.MonkeyPatch) -> Gateway:
    size = len(encode(FLOOD[-1]))
    for module in (send_window, own_actions):
        monkeypatch.setattr(module, "MIN_WINDOW_BYTES", WINDOW_ACTIONS * size)
    monkeypatch.setattr(own_actions, "MIN_PORTION_BYTES", 2 * size)
    monkeypatch.setattr(repeats, "PROBE_ACTIONS", PROBE_ACTIONS)
    monkeypatch.setattr("agentworld_node.gateway.gateway.REPEAT_SECONDS", 3600)
    gateway = Gateway(it)
    await it.commit(register("ada"), register("bob"))
    for name in VALIDATORS:
        gateway.heard[name] = listen(await it.peer(name))
    return gateway


class TestLoss:
    @pytest.mark.parametrize("loss", ["new connection", "dropped message"])
    @pytest.mark.parametrize("later", [[], [NEXT]], ids=["alone", "before a later action"])
    async def test_only_the_affected_validator_gets_the_pending_actions_again(self, gateway, loss, later):
        await gateway.flood()
        await gateway.it.commit(*FLOOD[:5])
        if loss == "new connection":
            gateway.reconnect("peer-a")
        else:
            gateway.links["peer-a"] = {"dropped_messages": 1}
        await gateway.role.submit(later, source="another address")
        await eventually(lambda: gateway.heard["peer-a"] == FLOOD + FLOOD[5:] + later)
        assert gateway.heard["peer-b"] == FLOOD + later

    @pytest.mark.parametrize("is_deferred", [False, True], ids=["in the mempool", "deferred"])
    async def test_a_gateway_takes_over_the_resubmitted_actions_of_a_dead_one(self, gateway, is_deferred):
        gateway.it.validator.is_follower = is_deferred
        await gateway.role.gossip._process_gossip([("dead-gateway", encode(Actions(tuple(FLOOD))))])
        assert bool(gateway.it.deferred) == is_deferred
        for again in ([*FLOOD, FLOOD[0]], FLOOD):
            assert all(result.duplicate for result in await gateway.role.submit(again))
        await gateway.role.submit([NEXT])
        await eventually(lambda: NEXT in gateway.heard["peer-a"])
        assert gateway.heard["peer-a"] == [*FLOOD, NEXT]

    async def test_the_order_is_kept_if_the_network_can_only_publish(self, gateway):
        gateway.it.network.send = lambda *_: False
        await gateway.flood()
        gateway.reconnect("peer-a")
        await gateway.role.submit([NEXT])
        await eventually(lambda: gateway.heard["peer-a"] == [*FLOOD, *FLOOD, NEXT])

    async def test_a_queue_that_has_overflowed_gets_no_repeat_until_it_has_drained(self, gateway):
        await gateway.flood()
        gateway.links["peer-a"] = {"dropped_messages": 1, **FULL}
        await asyncio.sleep(5)
        assert gateway.heard["peer-a"] == FLOOD
        gateway.links["peer-a"] = {"dropped_messages": 1}
        await eventually(lambda: gateway.heard["peer-a"] == 2 * FLOOD)

    async def test_a_peer_that_is_no_validator_causes_no_repeat_by_connecting(self, gateway):
        await gateway.flood()
        heard = listen(await gateway.it.peer("stranger"))
        await gateway.role.submit([NEXT])
        await eventually(lambda: heard)
        assert (heard, gateway.heard["peer-a"]) == ([NEXT], [*FLOOD, NEXT])


class TestRepeats:
    async def run_rounds(self, gateway: Gateway, count: int) -> list[list]:
        """Return the actions that a validator gets in each of the next rounds."""
        heard, rounds = gateway.heard["peer-a"], []
        for _ in range(count):
            heard.clear()
            await gateway.role._own_actions.repeat()
            await asyncio.sleep(REPEAT_SECONDS)
            rounds.append(list(heard))
        return rounds

    async def test_a_stalled_world_gets_only_the_oldest_actions_again_and_less_often(self, gateway):
        await gateway.flood()
        probe = FLOOD[:PROBE_ACTIONS]
        assert await self.run_rounds(gateway, 9) == [[], probe, probe, [], probe, [], [], [], probe]

    async def test_nothing_is_repeated_while_the_links_still_carry_it(self, gateway):
        await gateway.flood()
        gateway.links.update(dict.fromkeys(VALIDATORS, FULL))
        assert not any(await self.run_rounds(gateway, 4))

    async def test_the_rest_follows_if_only_the_probe_is_committed(self, gateway):
        await gateway.flood()
        _, probe = await self.run_rounds(gateway, 2)
        await gateway.it.commit(*probe)
        assert await self.run_rounds(gateway, 1) == [FLOOD[PROBE_ACTIONS:]]

    async def test_nothing_is_repeated_while_the_leader_works_through_the_actions(self, gateway):
        await gateway.flood()
        await self.run_rounds(gateway, 2)
        for first in range(0, 30, 10):
            await gateway.it.commit(*FLOOD[first : first + 10])
            assert await self.run_rounds(gateway, 1) == [[]]


class TestFullLinks:
    async def fill(self, gateway: Gateway) -> list:
        """Fill the links to two validators, so that no quorum has room, and return the actions that were sent."""
        gateway.links.update(dict.fromkeys(VALIDATORS[:2], FULL))
        await gateway.role.submit(FLOOD, source="flooder")
        await asyncio.sleep(5)
        return list(gateway.heard["peer-a"])

    async def test_a_flood_waits_in_the_gateway_and_a_light_client_overtakes_it(self, gateway):
        assert await self.fill(gateway) == FLOOD[:WINDOW_ACTIONS]
        await gateway.role.submit([LIGHT], source="light")
        await asyncio.sleep(1)
        gateway.links.update({name: {"sent_bytes": 0} for name in VALIDATORS})  # empty, but no faster than before
        heard = gateway.heard["peer-a"]
        await eventually(lambda: len(heard) > len(FLOOD))
        assert heard.index(LIGHT) <= 2 * WINDOW_ACTIONS
        assert [one for one in heard if one != LIGHT] == FLOOD

    async def test_an_action_that_is_committed_meanwhile_is_not_sent(self, gateway):
        sent = await self.fill(gateway)
        await gateway.it.commit(*FLOOD[:15])
        gateway.links.clear()
        await eventually(lambda: gateway.heard["peer-a"] == sent + FLOOD[15:])

    async def test_a_full_backlog_refuses_only_the_client_that_fills_it(self, gateway, monkeypatch):
        monkeypatch.setattr(own_actions, "MAX_BACKLOG_BYTES", 1000)
        await self.fill(gateway)
        (refused,) = await gateway.role.submit([NEXT], source="flooder")
        (light,) = await gateway.role.submit([LIGHT], source="light")
        assert (type(refused), refused.retryable, type(light)) == (Busy, True, Accepted)
        gateway.links.clear()
        await eventually(lambda: FLOOD[-1] in gateway.heard["peer-a"])
        assert isinstance((await gateway.role.submit([NEXT], source="flooder"))[0], Accepted)

    async def test_one_slow_validator_delays_no_other_and_gets_the_rest_later(self, gateway):
        gateway.links.update({name: {"sent_bytes": 0} for name in VALIDATORS}, **{"peer-a": FULL})
        await gateway.flood(to=VALIDATORS[1:])
        assert len(gateway.heard["peer-a"]) <= 3 * WINDOW_ACTIONS
        gateway.links.clear()
        await eventually(lambda: gateway.heard["peer-a"] == FLOOD)
        assert gateway.heard["peer-b"] == FLOOD


@pytest.mark.parametrize(("bytes_per_ms", "round_trip_ms"), [(16, 80), (125, 80), (2500, 250), (125, 3000)])
def test_the_window_fills_a_link_without_a_long_queue(bytes_per_ms, round_trip_ms):
    step_ms, sent, transmitted = 10, 0, [0] * (round_trip_ms // 10)
    window = SendWindow(Link(connection=1, round_trip_ms=round_trip_ms), 0)
    for now_ms in range(0, 60_000, step_ms):
        delivered = transmitted[-round_trip_ms // step_ms]
        queued = sent - transmitted[-1]
        measured_ms = round_trip_ms + queued // bytes_per_ms
        window.update(
            Link(connection=1, round_trip_ms=measured_ms, sent_bytes=sent, undelivered_bytes=sent - delivered), now_ms
        )
        room = max(0, window.room)
        window.use(room)
        sent += room
        transmitted.append(min(sent, transmitted[-1] + bytes_per_ms * step_ms))
    assert transmitted[-1] - transmitted[-501] >= 0.9 * 5000 * bytes_per_ms
    assert queued <= max(MIN_WINDOW_BYTES, (round_trip_ms + 500) * bytes_per_ms)
