"""The parts of ``GET /v1/socket`` that HTTP does not have. test_submission.py has the guarantees of both routes."""

import asyncio
import base64
import gc
import weakref

import aiohttp
import pytest

from agentworld_client.submit import Agent
from agentworld_core.access import ROLE_LIMIT_HEADER, ClientRules
from agentworld_core.codec import encode
from agentworld_core.errors import Busy
from agentworld_node.api import action_socket, action_stream, budget, connections, limits
from agentworld_node.api.action_socket import ACTION_SOCKETS
from agentworld_node.api.frames import build_close_frame
from agentworld_node.api.handshake import PLAYER_TOKEN_PREFIX, SUBPROTOCOL, TOKEN_PREFIX
from tests.unit.node.api.routes import (
    HANDSHAKE,
    TEAM,
    WITH_TICKETS,
    SocketRoute,
    TurnedAway,
    masked_frame,
    open_gate,
    outcomes,
    ticket,
)
from tests.unit.node.api.test_client_memory import Clients, clients, read_until
from tests.unit.node.api.test_rate_limits import clock
from tests.unit.node.api.test_submission import life, move
from tests.unit.node.material import WORLD, agent, signer
from tests.unit.node.running import get
from tests.waiting import eventually

pytestmark = pytest.mark.quick


__all__ = ["clients", "clock"]


@pytest.fixture
async def gate(alone):
    async with open_gate(alone, "socket") as gate:
        yield gate


def offer(prefix, token):
    return prefix + base64.urlsafe_b64encode(token.encode()).decode().rstrip("=")


class TestHandshake:
    @pytest.mark.parametrize("is_guest", [False, True])
    async def test_a_browser_offers_its_tokens_as_subprotocols(self, gate, caplog, is_guest):
        await gate.start(players=WITH_TICKETS)
        offers, headers = [offer(TOKEN_PREFIX, ticket("ada"))], {}
        if is_guest:
            offers = [offer(TOKEN_PREFIX, TEAM), offer(PLAYER_TOKEN_PREFIX, ticket("ada"))]
            headers = {ROLE_LIMIT_HEADER: "Player"}
        async with (
            aiohttp.ClientSession(headers=headers) as session,
            session.ws_connect(f"{gate.running.url}/v1/socket", protocols=[*offers, SUBPROTOCOL]) as socket,
        ):
            assert socket.protocol == SUBPROTOCOL
            results = await SocketRoute(socket).ask(*life(agent("ada")), *life(agent("bob")))
        assert outcomes(results) == ["committed", "unauthorized"]
        assert not [text for text in offers if text in caplog.text]

    async def test_another_website_cannot_open_a_socket(self, gate):
        await gate.start()
        for headers, is_allowed in [
            ({"Origin": "http://localhost:7", "Host": "localhost:7"}, True),
            ({"Origin": "https://World.example", "X-Forwarded-Host": "world.example:443, proxy"}, True),
            ({"Origin": "http://localhost:8", "Host": "localhost:7"}, False),
            ({"Origin": "https://site.invalid"}, False),
            ({"Origin": "null"}, False),
            ({"Origin": ""}, False),
        ]:
            (answer,) = await asyncio.gather(gate.open(headers=headers), return_exceptions=True)
            assert isinstance(answer, SocketRoute) if is_allowed else answer.code == 403, headers

    async def test_a_bad_handshake_gets_an_http_error(self, clients):
        for old, new, field in [
            (b"Upgrade: websocket", b"X: y", "Upgrade"),
            (b"Version: 13", b"Version: 8", "Sec-WebSocket-Version"),
            (b"Connection: Upgrade", b"Connection: no-upgrade", "Upgrade"),
            (b"Key: A", b"Key: ", "Sec-WebSocket-Key"),
            (b"socket HTTP", b"socket?wait=never HTTP", "wait"),
            (b"socket HTTP", b"socket?token=secret HTTP", "token"),
            (b"Host:", f"Sec-WebSocket-Protocol: {TOKEN_PREFIX}secret!\r\nHost:".encode(), "Sec-WebSocket-Protocol"),
        ]:
            answer = (await read_until(await clients.send(HANDSHAKE.replace(old, new)), b"}}")).decode()
            assert answer.startswith("HTTP/1.1 400"), new
            assert f'"field": "{field}"' in answer
            assert "secret" not in answer
            assert ("Sec-WebSocket-Version: 13\r\n" in answer) == (field == "Sec-WebSocket-Version")


class TestFrames:
    async def test_the_close_code_names_the_problem_and_a_silent_peer_is_dropped(self, node, clients):
        cases = [
            (masked_frame(b"hi", first=0x81), 1003),
            (masked_frame(b"\xff"), 1007),
            (masked_frame(bytes(80_000))[:20], 1009),
            (masked_frame(bytes(40_000), first=0x02) + masked_frame(bytes(40_000), first=0x80)[:20], 1009),
            (b"\x82\x01a", 1002),
            (masked_frame(b"", first=0xC2), 1002),
            (masked_frame(b"", first=0x80), 1002),
            (masked_frame(b"", first=0x83), 1002),
            (masked_frame(b"", first=0x02) * 2, 1002),
            (masked_frame(bytes(126), first=0x89), 1002),
            (masked_frame(b"", first=0x89) * 2000, 1013),
            (masked_frame(b"", first=0x02) + masked_frame(b"", first=0x00) * 2000, 1013),
            (masked_frame((1000).to_bytes(2), first=0x88), 1000),
            (masked_frame((4999).to_bytes(2) + "adiós".encode(), first=0x88), 1000),
            (masked_frame(b"", first=0x88), 1000),
            (masked_frame(b"\x03", first=0x88), 1002),
            *[(masked_frame(code.to_bytes(2), first=0x88), 1002) for code in (0, 1005, 1015, 2999, 5000)],
            (masked_frame((1000).to_bytes(2) + b"\xff", first=0x88), 1007),
            (b"\x82\xff" + (2**63).to_bytes(8), 1009),
        ]
        sockets = [await clients.send(HANDSHAKE + data) for data, _ in cases]
        answers = [await read_until(client, b"the end of the connection") for client in sockets]
        codes = [int.from_bytes(answer[answer.index(b"\x88") + 2 :][:2]) for answer in answers]
        assert codes == [code for _, code in cases]
        clients.close()
        await eventually(lambda: not node.server.connections.counted)

    @pytest.mark.parametrize(
        ("reason", "sent"),
        [("x" * 123, "x" * 123), ("words " * 30, "words " * 19 + "words..."), ("é" * 70, "é" * 60 + "...")],
        ids=["fits", "words", "characters"],
    )
    def test_a_long_reason_is_visibly_shortened(self, reason, sent):
        assert build_close_frame(1008, reason)[4:].decode() == sent

    async def test_a_message_may_arrive_in_fragments_and_byte_by_byte(self, node, clients):
        (action,), client = life(agent("ada")), await clients.send(HANDSHAKE)
        body = encode(action)
        data = masked_frame(body[:9], first=0x02) + masked_frame(b"there?", first=0x89)
        await read_until(client, b"\r\n\r\n")
        for byte in data + masked_frame(body[9:], first=0x80):
            client.send(bytes([byte]))
            await asyncio.sleep(0)
        assert (await read_until(client, action.action_id.encode())).startswith(b"\x8a\x06there?\x82")
        assert node.node.ledger.receipt(action.action_id).ok


class TestOrder:
    async def test_later_messages_are_refused_until_the_refused_ones_are_sent_again(self, gate, clock):
        await gate.start(rate_limit_per_second=1, rate_limit_burst=3)
        route, (*accepted, fourth, fifth, sixth) = await gate.open(), life(agent("ada"), 5)
        assert outcomes(await route.ask(*accepted, fourth)) == ["committed"] * 3 + ["rate_limited"]
        clock[0] += 3000
        assert outcomes(await route.ask(fifth, sixth)) == ["rate_limited"] * 2
        # The blocked actions have used no credit, and the one in the middle is still missing.
        assert outcomes(await route.ask(fourth, sixth)) == ["committed", "rate_limited"]
        assert [result["ok"] for result in await route.ask(fifth, sixth)] == [True, True]

    async def test_a_queued_message_does_not_overtake_one_that_is_refused_before_it(self, gate, monkeypatch):
        await gate.start()
        route, (registration, first, second) = await gate.open(), life(agent("ada"), 2)
        await route.ask(registration)
        errors = [Busy("is full")]
        monkeypatch.setattr(gate.node.gateway.policy, "check_timestamp", lambda _: errors.pop() if errors else None)
        go_on = gate.stall_intake()
        asking = asyncio.create_task(route.ask(first, second))
        (socket,) = gate.running.server.app[ACTION_SOCKETS].open
        await eventually(lambda: socket._stream.unanswered_bytes > 2 * 1024)
        go_on.set()
        results = await asking
        assert outcomes(results) == ["busy", "busy"]
        assert results[1]["error"]["retry_after_ms"]
        assert not gate.has(second)

    async def test_a_refused_action_that_arrives_by_another_path_blocks_nothing(self, gate):
        await gate.start()
        route, (first, second) = await gate.open(), life(agent("ada"), 1)
        gate.set_paused(True)
        assert outcomes(await route.ask(first)) == ["paused"]
        gate.set_paused(False)
        assert outcomes(await gate.ask(first)) == ["committed"]
        assert outcomes(await route.ask(second)) == ["committed"]

    async def test_a_client_that_ignores_its_refusals_is_closed(self, gate, clock):
        await gate.start(rate_limit_per_second=1, rate_limit_burst=1)
        route = await gate.open()
        (socket,) = gate.running.server.app[ACTION_SOCKETS].open
        socket._stream.refused._max_size = 3
        with pytest.raises(TurnedAway, match="1013"):
            await route.ask(*life(agent("ada"), 5), *life(agent("bob"), 40))

    async def test_paused_actions_do_not_block_the_governance_action_behind_them(self, gate, monkeypatch):
        monkeypatch.setattr(action_socket, "MAX_UNANSWERED_BYTES", 20_000)
        monkeypatch.setattr(action_stream, "MAX_PAUSED_BYTES", 10_000)
        monkeypatch.setattr("agentworld_node.time_control.PAUSED_TIMEOUT_SECONDS", 3600)
        await gate.start()
        gate.set_paused(True)
        route, actions = await gate.open(), life(agent("ada"), 30)
        (governing,) = life(Agent(signer("gov"), world_id=WORLD, actor_id="author"))
        await route.send(*actions, governing)
        while (result := await route.receive())["action_id"] != governing.action_id:
            assert outcomes([result]) == ["paused"]
        assert result["ok"]
        assert not any(map(gate.has, actions))


class TestResources:
    async def test_an_ordinary_action_needs_no_task_or_timer_and_results_share_a_write(self, gate, monkeypatch):
        await gate.start("g0", players=WITH_TICKETS)
        route, (registration, *moves) = await gate.open(ticket("ada"), wait="pooled"), life(agent("ada"), 100)
        await route.ask(registration)
        loop, calls = asyncio.get_running_loop(), []
        for owner, name in (
            (loop, "create_task"),
            (loop, "call_later"),
            (action_socket.ActionSocket, "_write_results"),
        ):
            original = getattr(owner, name)
            monkeypatch.setattr(owner, name, lambda *a, call=original, **k: calls.append(call) or call(*a, **k))
        assert outcomes(await route.ask(*moves)) == ["pooled"] * 100
        assert len(calls) < 50

    @pytest.mark.slow
    async def test_an_idle_socket_is_closed_and_freed_without_the_garbage_collector(self, gate):
        await gate.start()
        route = await gate.open()
        await route.ask(*life(agent("ada")))
        assert "agentworld_http_sockets 1" in gate.node.metrics.page()
        gc.disable()
        try:
            (socket,) = map(weakref.ref, gate.running.server.app[ACTION_SOCKETS].open)
            await asyncio.sleep(170)
            assert "agentworld_http_sockets 1" in gate.node.metrics.page()
            with pytest.raises(TurnedAway, match="1001"):
                await route.receive()
            await gate.node.gateway.submit(life(agent("bob")))  # the gateway keeps its last round until the next one
            await eventually(lambda: socket() is None)
        finally:
            gc.enable()
        assert "agentworld_http_sockets 0" in gate.node.metrics.page()

    async def test_a_disconnect_ends_the_waits_and_keeps_the_actions(self, gate):
        await gate.start("g0")
        route = await gate.open(timeout_s=120)
        await route.send(*life(agent("ada"), 2))
        await route.socket.close()
        await eventually(lambda: len(gate.node.mempool) == 3 and not gate.running.server.connections.counted)
        assert gate.node.gateway._waiters.count == 0

    async def test_each_client_has_a_share_of_the_sockets(self, gate, monkeypatch):
        monkeypatch.setattr(limits, "MAX_SOCKETS", 4)
        await gate.start(players=WITH_TICKETS)
        for name, count in (("ada", 1), ("team", 2), ("bob", 1), ("cy", 0)):
            token = TEAM if name == "team" else ticket(name)
            for _ in range(count):
                await gate.ask(*life(agent(name)), token=token)
            with pytest.raises(TurnedAway, match="503"):
                await gate.open(token)

    async def test_a_new_request_replaces_the_least_recently_used_socket(self, gate, monkeypatch):
        monkeypatch.setattr(connections, "MAX_CONNECTIONS", 2)
        await gate.start()
        ada, busy, idle = agent("ada"), await gate.open(), await gate.open()
        await busy.ask(*life(ada))
        assert (await get(gate.running.url, "/openapi.json"))[0] == 200
        with pytest.raises(TurnedAway):
            await idle.receive()
        assert outcomes(await busy.ask(move(ada))) == ["committed"]

    async def test_a_busy_socket_is_not_evicted_for_holding_memory_but_a_trickling_one_is(self, gate, monkeypatch):
        monkeypatch.setattr(budget, "HOLD_SECONDS", 4)
        await gate.start("g0")
        gate.apply(clients=ClientRules(anonymous="Submit"))
        ada, route, clients = agent("ada"), await gate.open("", timeout_s=2), Clients(gate.running)
        memory = gate.running.server.connections.budget
        try:
            trickling = await clients.send(HANDSHAKE + masked_frame(bytes(60_000))[:30_000])
            await route.send(*life(ada, 9))
            for _ in range(7):  # some actions always wait for their timeout
                await asyncio.sleep(1)
                await route.send(*(move(ada, step) for step in range(10)))
                trickling.send(b"\0")
            monkeypatch.setattr(memory, "has_room", lambda _owner=None: False)
            making_room = asyncio.create_task(memory.make_room())
            await eventually(lambda: gate.running.server.connections.evictions["memory"])
            making_room.cancel()
        finally:
            clients.close()
        assert gate.running.server.connections.evictions["memory"] == 1
        assert outcomes([await route.receive() for _ in range(80)]) == ["pooled"] * 80

    async def test_sockets_take_turns_when_the_queue_of_the_gateway_is_full(self, gate, monkeypatch):
        monkeypatch.setattr(action_socket, "MAX_ARRIVING_BYTES", 1)
        await gate.start("g0")
        go_on, sockets = gate.stall_intake(), gate.running.server.app[ACTION_SOCKETS]
        flood, (light,) = life(agent("eve"), 199), life(agent("ada"))
        flooding = asyncio.create_task(gate.ask(*flood, wait="pooled"))
        await eventually(lambda: len(sockets._waiting_for_room) == 1)
        asking = asyncio.create_task(gate.ask(light, wait="pooled"))
        await eventually(lambda: len(sockets._waiting_for_room) == 2)
        go_on.set()
        assert outcomes(await asking + await flooding) == ["pooled"] * 201
        arrivals = [entry.action.action_id for entry in gate.node.mempool]
        assert arrivals.index(light.action_id) <= 2 * action_socket.FRAMES_PER_TURN

    async def test_an_unexpected_error_closes_only_its_socket(self, gate, monkeypatch, caplog):
        await gate.start()
        route, other, (action,) = await gate.open(), await gate.open(), life(agent("ada"))
        with monkeypatch.context() as patch:
            patch.setattr(gate.node.gateway.policy, "check_timestamp", lambda _: 1 / 0)
            with pytest.raises(TurnedAway, match="1011"):
                await route.ask(action)
        assert "ZeroDivisionError" in caplog.text
        assert outcomes(await other.ask(action)) == ["committed"]
