"""Each player has its own share of a gateway's slots, memory and rate limit, and of the state."""

import asyncio
import dataclasses
import socket
import threading
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agentworld.world import World
from agentworld_client.access.credentials import Endpoint
from agentworld_client.agent import connect
from agentworld_client.description import description_of
from agentworld_core.access import Client, Role, limit_role
from agentworld_core.codec import encode
from agentworld_core.errors import Busy
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_core.ordering.rate import RateLimit
from agentworld_core.world.agent_keys import AGENT_REKEY, rekey_payload
from agentworld_core.world.modules.capacity import state_size
from agentworld_core.world.state import MailRecord
from agentworld_core.world.tree import Tree
from agentworld_node.api import agent_requests, budget, limits, rate_limits, state_room
from agentworld_node.api.budget import Account, MemoryBudget
from agentworld_node.api.guard import Guard
from agentworld_node.api.limits import ConcurrencyLimit
from agentworld_node.api.rate_limits import ClientRateLimiter
from agentworld_node.api.screening import uses_objects
from agentworld_node.api.server import LIMITS
from agentworld_node.api.shares import GUEST_HEADER, GUEST_SOURCE_ADDRESS, Share, share_of
from agentworld_node.metrics import Metrics
from agentworld_sandbox import WasmSandbox
from agentworld_supervisor.share_proxy import ShareProxy
from tests.prerequisites import needs_linux
from tests.unit.node.api.test_rate_limits import clock, posted
from tests.unit.node.material import PARAMETERS, WORLD, Agent, Material, agent, registrations, signer
from tests.unit.node.running import RunningNode, memory_world
from tests.waiting import eventually

__all__ = ["clock"]

KIB, MIB = 1024, 1024 * 1024
STATE_LIMIT = 256 * KIB
PROXY = "192.0.2.1"
SHARED = Client(role=Role.PLAYER, token_name="players")
TEAM = Client(role=Role.SUBMIT, token_name="team")
DEFAULT = Client(role=Role.SUBMIT, token_name="default")
PADDING = "." * 16  # our clients refuse shorter tokens
SEAL = {"lines": 1, "hash": "ab" * 32}


def ticket_holder(agent_id: str) -> Client:
    return Client(role=Role.PLAYER, agent_id=agent_id)


@pytest.fixture(autouse=True)
def plain_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the tokens ``players`` and ``team`` stand for SHARED and TEAM, and any other token for that agent."""

    def identify(_guard: Guard, attempt: Any) -> Client:
        token = (attempt.guest_token or attempt.token or "team").removesuffix(PADDING)
        client = {"players": SHARED, "team": TEAM}.get(token) or ticket_holder(token)
        return client if attempt.role_limit is None else limit_role(client, attempt.role_limit)

    monkeypatch.setattr(Guard, "_identify", identify)


@asynccontextmanager
async def small_world(folder: Path) -> AsyncIterator[RunningNode]:
    parameters = dataclasses.replace(PARAMETERS, rules=5, max_state_bytes=STATE_LIMIT)
    async with memory_world(Material(folder, validators=("v0",), parameters=parameters)) as world:
        yield world.nodes["v0"]


async def outcomes(
    node: RunningNode, token: str, actions: Sequence[ActionEnvelope], wait: str = "committed"
) -> list[str]:
    """Submit actions once, and return the reason or code of each error, or else the code of the receipt."""
    body, path = encode(Actions(tuple(actions))), f"/v1/actions?wait={wait}"
    async with posted(node, body, path=path, Authorization=f"Bearer {token}") as response:
        answer = await response.json()
    results = [result.get("error", result) for result in answer.get("results", [answer])]
    return [result.get("reason") or result.get("code") or "ok" for result in results]


def register(player: Any) -> ActionEnvelope:
    return player.act("agent.register", {"position": [0, 0]})


def create(player: Any, object_id: str, data: Any) -> ActionEnvelope:
    return player.act("object.create", {"object_id": object_id, "data": data})


def take_all(limit: ConcurrencyLimit, slots: ExitStack, share: Share, max_count: int = 640) -> int:
    """Take slots until one is refused, and return their number."""
    count = 0
    while True:
        try:
            slots.enter_context(limit.take(share, max_count=max_count))
        except Busy:
            return count
        count += 1


class TestSlots:
    def test_agents_behind_one_proxy_get_small_shares_and_leave_room_for_other_clients(self):
        limit = ConcurrencyLimit("waits")
        with ExitStack() as slots:
            counts = [take_all(limit, slots, share_of(ticket_holder(f"a{n}"), PROXY)) for n in range(50)]
            assert counts == [10] * 48 + [0] * 2
            assert take_all(limit, slots, share_of(TEAM, PROXY)) == 160

    @pytest.mark.parametrize(("client", "counts"), [(SHARED, [320, 160, 0]), (TEAM, [320, 0, 0])])
    def test_a_shared_player_token_counts_by_address_unlike_that_of_a_team(self, client, counts):
        limit = ConcurrencyLimit("waits")
        with ExitStack() as slots:
            assert [take_all(limit, slots, share_of(client, f"192.0.2.{n}")) for n in range(3)] == counts

    def test_clients_with_the_default_token_share_no_limit_with_other_addresses_or_with_strangers(self):
        shares = [*(share_of(DEFAULT, f"192.0.2.{n}") for n in range(3)), share_of(None, PROXY)]
        limit = ConcurrencyLimit("waits")
        with ExitStack() as slots:
            assert [take_all(limit, slots, share) for share in shares[:3]] == [320, 320, 0]
        assert len({share.name for share in shares}) == len({share.rate_name for share in shares}) == 4

    @pytest.mark.parametrize(("address", "count"), [(GUEST_SOURCE_ADDRESS, 2), ("127.0.0.1", 1), (PROXY, 1)])
    def test_only_the_share_proxy_can_name_the_address_of_a_guest(self, address, count):
        shares = [share_of(Client(role=Role.PLAYER), address, guest_address=f"198.51.100.{n}") for n in range(2)]
        assert len({share.name for share in shares}) == len({share.memory_owner for share in shares}) == count
        assert len({share.rate_name for share in shares}) == 1

    async def test_waiting_requests_count_for_their_agent_on_a_reused_connection(self, alone, monkeypatch):
        monkeypatch.setattr(agent_requests, "MAX_AGENT_REQUESTS", 2)
        (node,) = await alone.start("g0")  # without its validator, so that no action is committed
        players = {name: agent(name) for name in ("eve", "ada", "team")}
        waits = [asyncio.create_task(outcomes(node, "eve", [register(players["eve"])])) for _ in range(2)]
        await eventually(lambda: node.node.gateway._waiters.count == 2)
        statuses = []
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=1)) as proxy:
            for token in ("eve", "ada", "eve", "team"):
                headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/cbor"}
                body = encode(register(players[token]))
                async with proxy.post(f"{node.url}/v1/actions", data=body, headers=headers) as response:
                    statuses.append((response.status, "retry_after_ms" in await response.text()))
        assert statuses == [(503, True), (202, False), (503, True), (202, False)]
        node.node.gateway.release_waiters()
        await asyncio.gather(*waits)
        assert not node.server.app[LIMITS].agents._agents

    async def test_stalled_uploads_of_an_agent_take_one_slot(self, node, monkeypatch):
        monkeypatch.setattr(limits, "AGENT_BODY_BYTES", 32 * KIB)
        bodies = node.server.app[LIMITS]._bodies
        async with stalled_uploads(node.url, "eve", count=limits.MAX_CONCURRENT_BODIES):
            await eventually(lambda: len(node.server.connections.budget.holders) == limits.MAX_CONCURRENT_BODIES)
            assert await outcomes(node, "ada", large_batch("ada")) == ["ok"] * 41
            assert bodies._total == 1


@asynccontextmanager
async def share_proxy(node: RunningNode) -> AsyncIterator[tuple[ShareProxy, str]]:
    proxy, listener = (
        ShareProxy({"player": "secret"}, lambda: Endpoint(node.url)),
        socket.create_server(("127.0.0.1", 0)),
    )
    await proxy.open(listener, None)
    try:
        yield proxy, f"http://127.0.0.1:{listener.getsockname()[1]}"
    finally:
        await proxy.close()


async def test_the_share_proxy_counts_uploads_for_the_agent_of_a_ticket(node):
    async with share_proxy(node) as (proxy, url), aiohttp.ClientSession() as session:
        async with session.get(f"{url}/invite/secret/v1/player/world", headers={"Authorization": "Bearer eve"}):
            pass
        async with stalled_uploads(url, "eve", count=40, path="/invite/secret/v1/actions"):
            await eventually(lambda: sum(len(item.unproven) for item in proxy._limits.agents._agents.values()) == 40)
            headers = {"Authorization": "Bearer ada", "Content-Type": "application/cbor"}
            body = encode(Actions(tuple(large_batch("ada"))))
            async with session.post(f"{url}/invite/secret/v1/actions", data=body, headers=headers) as response:
                assert response.status == 200


@needs_linux("several loopback addresses")
async def test_guests_at_different_addresses_take_turns_and_cannot_choose_their_address(alone):
    (node,) = await alone.start("g0")
    headers = {"Content-Type": "application/cbor", GUEST_HEADER: "192.0.2.9"}
    async with share_proxy(node) as (_, url):
        for address, action in zip(("127.0.0.3", "127.0.0.4", "127.0.0.4"), registrations(3)[1], strict=True):
            async with (
                aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(address, 0))) as session,
                session.post(f"{url}/invite/secret/v1/actions", data=encode(action), headers=headers) as response,
            ):
                assert response.status == 202
    assert [entry.source.rpartition(" ")[2] for entry in node.node.mempool] == ["127.0.0.3", "127.0.0.4", "127.0.0.4"]


def large_batch(agent_id: str) -> list[ActionEnvelope]:
    player = agent(agent_id)
    return [register(player), *(player.act("message.send", {"to": agent_id, "body": "x" * 1000}) for _ in range(40))]


@asynccontextmanager
async def stalled_uploads(url: str, token: str, *, count: int, path: str = "/v1/actions") -> AsyncIterator[None]:
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
    head += "Content-Type: application/cbor\r\nContent-Length: 40000\r\n\r\n"
    writers = [(await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2])))[1] for _ in range(count)]
    try:
        for writer in writers:
            writer.write(head.encode() + bytes(39_000))
        yield
    finally:
        for writer in writers:
            writer.transport.abort()


@pytest.mark.quick
async def test_an_agent_loses_borrowed_memory_as_soon_as_another_client_needs_it(monkeypatch):
    monkeypatch.setattr(budget, "STALL_SECONDS", 3600)
    monkeypatch.setattr(budget, "HOLD_SECONDS", 3600)
    memory, closed = MemoryBudget(), []
    for owner, size in (("team", 15 * MIB), ("ada", MIB), ("eve", 8 * MIB), ("mal", 9 * MIB)):
        account = Account(memory, owner="", disconnect=lambda owner=owner: closed.append(owner))
        account.transfer(owner, is_agent=owner != "team")
        account.charge("body", size)
    assert not closed
    await asyncio.wait_for(memory.make_room(), 30)
    assert closed == ["mal"]


@pytest.mark.usefixtures("clock")
class TestRateLimit:
    @staticmethod
    def admit(limiter: ClientRateLimiter, client: Client, sizes: Sequence[int]) -> rate_limits.Admission:
        share = share_of(client, PROXY)
        limiter.charge_request(share)
        return limiter.admit(share, [agent("ada").act("chat.say", {"text": "x" * size}) for size in sizes])

    def test_only_agents_have_a_default_and_each_has_its_own(self):
        limiter = ClientRateLimiter(None, Metrics())
        clients = (ticket_holder("ada"), ticket_holder("bob"), SHARED, TEAM)
        assert [len(self.admit(limiter, client, [1] * 260).actions) for client in clients] == [256, 256, 260, 260]

    @pytest.mark.parametrize(("client", "count"), [(ticket_holder("ada"), 2), (SHARED, 2), (TEAM, 5)])
    def test_only_players_pay_by_size(self, client, count):
        limiter = ClientRateLimiter(RateLimit(per_second=1, burst=20), Metrics())
        assert len(self.admit(limiter, client, [16_000] * 5).actions) == count

    def test_the_largest_action_passes_the_lowest_limit_and_leaves_a_debt(self, clock):
        limiter = ClientRateLimiter(RateLimit(per_second=1, burst=1), Metrics())
        assert self.admit(limiter, SHARED, [65_000]).actions
        with pytest.raises(rate_limits.RateLimited, match="each started KiB") as refused:
            limiter.charge_request(share_of(SHARED, "192.0.2.2"))
        assert refused.value.retry_after_ms == 64_000
        clock[0] += 64_000
        assert self.admit(limiter, SHARED, [65_000]).actions

    def test_an_agent_borrows_credits_for_eight_seconds_and_its_responses_are_delayed(self):
        limiter, ada = ClientRateLimiter(RateLimit(per_second=1, burst=2), Metrics()), ticket_holder("ada")
        assert [self.admit(limiter, ada, [1]).delay_ms for _ in range(10)] == [0, *range(0, 9000, 1000)]
        with pytest.raises(rate_limits.RateLimited, match="the agent ada"):
            self.admit(limiter, ada, [1])

    async def test_an_action_with_a_borrowed_credit_is_not_held_back(self, alone):
        (node,) = await alone.start("g0", rate_limit_per_second=1)
        ada = agent("ada")
        actions = [register(ada), *(ada.act("agent.move", {"to": [step, 0]}) for step in range(8))]
        await outcomes(node, "ada", actions[:1], "pooled")
        requests = [asyncio.create_task(outcomes(node, "ada", [action], "pooled")) for action in actions[1:]]
        await eventually(lambda: len(node.node.mempool) == len(actions))
        assert not all(request.done() for request in requests)
        for request in requests:
            request.cancel()
        await asyncio.wait(requests)

    async def test_a_large_body_costs_credits_even_if_it_is_malformed(self, alone):
        (node,) = await alone.start("g0", rate_limit_per_second=1, rate_limit_burst=4)
        async with posted(node, bytes(256 * KIB), Authorization="Bearer players") as response:
            assert response.status == 400
        assert await outcomes(node, "players", [register(agent("ada"))]) == ["rate_limited"]


async def test_concurrent_actions_of_an_agent_above_its_rate_are_all_committed_in_order(alone, monkeypatch):
    monkeypatch.setattr(rate_limits, "DEFAULT_AGENT_RATE", RateLimit(per_second=200, burst=4))
    (node,) = await alone.start("v0")
    async with connect(node.url, agent="ada", key=signer("ada"), token="ada" + PADDING) as ada:
        await ada.register()
        await asyncio.gather(*(ada.act("agent.move", to=[step, 0]) for step in range(40)))
        assert (await ada.view())["position"] == [39, 0]
    assert node.node.metrics.total("agentworld_actions_refused_total") == 0


class TestStateOfSharedToken:
    @pytest.mark.parametrize("kind", ["object.create", "object.update", "message.send"])
    async def test_a_player_leaves_a_quarter_of_the_state_and_others_can_join(self, tmp_path, kind):
        eve, names = agent("eve"), (f"o{number}" for number in range(1000))
        payloads = {
            "object.create": lambda: {"object_id": next(names), "data": "x" * 5000},
            "object.update": lambda: {"object_id": next(names), "data": "x" * 5000},
            "message.send": lambda: {"to": "eve", "body": "x" * 1000},
        }
        async with small_world(tmp_path) as node:
            await outcomes(node, "team", [register(eve), create(eve, "record-1", SEAL)])
            await outcomes(node, "team", [create(eve, f"ballast-{n}", "x" * 16_000) for n in range(10)])
            if kind == "object.update":
                await outcomes(node, "team", [create(eve, f"o{n}", 0) for n in range(50)])
            while "reserved" not in (codes := await outcomes(node, "players", [eve.act(kind, payloads[kind]())])):
                assert codes == ["ok"]
            assert STATE_LIMIT * 3 // 4 - 6000 < state_size(node.node.ledger.chain.tree) <= STATE_LIMIT * 3 // 4
            await outcomes(node, "team", [create(eve, "more", "x" * 8000)])
            others = [
                eve.act("object.update", {"object_id": "record-1", "data": SEAL | {"lines": 100_000}}),
                eve.act("object.update", {"object_id": "ballast-0", "data": "y" * 16_000}),
                register(agent("ada")),
            ]
            assert await outcomes(node, "players", others) == ["ok"] * 3

    async def test_a_refusal_does_not_reveal_the_size_of_another_agents_object(self, tmp_path):
        ada, eve = agent("ada"), agent("eve")
        async with small_world(tmp_path) as node:
            await outcomes(node, "team", [register(ada), register(eve), create(ada, "move", "scissors")])
            await outcomes(node, "team", [create(eve, f"o{n}", "x" * 16_000) for n in range(13)])
            guesses = [eve.act("object.update", {"object_id": "move", "data": "x" * size}) for size in (4, 12)]
            assert await outcomes(node, "players", guesses) == ["reserved"] * 2

    async def test_pending_actions_cannot_pass_the_check_together(self, tmp_path):
        eve = agent("eve")
        async with small_world(tmp_path) as node:
            await outcomes(node, "players", [register(eve)])
            actions = [create(eve, f"o{n}", "x" * 10_000) for n in range(30)]
            actions.append(eve.act("agent.move", {"to": [1, 1]}))
            assert await outcomes(node, "players", actions) == ["ok"] * 2 + ["busy"] * 29, "nothing overtakes"
            assert await outcomes(node, "players", actions[2:4]) == ["ok"] * 2

    async def test_registrations_leave_an_eighth_to_the_rules_but_a_ticket_still_registers(self, tmp_path):
        eve = agent("eve")
        async with small_world(tmp_path) as node:
            await outcomes(node, "team", [register(eve), *(create(eve, f"o{n}", "x" * 16_000) for n in range(14))])
            codes = [(await outcomes(node, "players", [action]))[0] for action in registrations(5)[1]]
            assert (codes[0], codes[-1]) == ("ok", "reserved")
            assert state_size(node.node.ledger.chain.tree) <= STATE_LIMIT * 7 // 8
            assert await outcomes(node, "ada", [register(agent("ada"))]) == ["ok"]

    async def test_a_ticket_replaces_its_key_once_in_a_nearly_full_state(self, tmp_path):
        eve, renewed = agent("eve"), Agent(signer("eve-2"), world_id=WORLD, actor_id="eve")
        joining = register(eve)
        first, second = (
            old.act(AGENT_REKEY, rekey_payload(WORLD, "eve", old_public_key=old.signer.public_key, new_signer=new))
            for old, new in ((eve, renewed.signer), (renewed, signer("eve-3")))
        )
        ballast = agent("bob")
        async with small_world(tmp_path) as node:
            await outcomes(
                node, "team", [register(ballast), *(create(ballast, f"o{n}", "x" * 16_000) for n in range(15))]
            )
            await outcomes(node, "eve", [joining])
            attempts = (("players", first), ("eve", first), ("eve", second))
            assert [await outcomes(node, token, [action]) for token, action in attempts] == [
                ["reserved"],
                ["ok"],
                ["reserved"],
            ]

    async def test_a_committed_action_gets_its_receipt_although_there_is_no_room_now(self, tmp_path):
        eve = agent("eve")
        async with small_world(tmp_path) as node:
            first = [register(eve), create(eve, "first", 1)]
            await outcomes(node, "players", first)
            await outcomes(node, "team", [create(eve, f"o{n}", "x" * 16_000) for n in range(15)])
            assert await outcomes(node, "players", [*first, create(eve, "last", 1)]) == ["ok", "ok", "reserved"]


class TestStateOfAgents:
    @pytest.mark.parametrize(("count", "waits"), [(1, False), (state_room.MAX_INLINE_CHANGES + 1, True)])
    async def test_later_requests_cannot_overtake_the_count_of_a_few_changes(self, count, waits):
        tree = Tree.empty().update({MailRecord.key("ada", n): MailRecord("eve", 0, 1).encode() for n in range(count)})
        holdings, others = state_room.Holdings(), []
        loop = asyncio.get_running_loop()
        loop.call_soon(others.append, "ran")
        # A task does not yield for a thread that has already finished, so the only thread is kept busy at first.
        loop.set_default_executor(ThreadPoolExecutor(1))
        is_free = threading.Event()
        loop.run_in_executor(None, is_free.wait, 60)
        loop.call_soon(is_free.set)
        await holdings.update(lambda: tree)
        assert (bool(others), holdings.sizes[state_room.Data.MAIL, "eve"]) == (waits, state_size(tree))

    async def test_without_rules_for_objects_an_agent_can_only_seal_transcripts(self, tmp_path):
        ada = agent("ada")
        async with small_world(tmp_path) as node:
            actions = [
                register(ada),
                create(ada, "lamp", SEAL),
                create(ada, "record-1", SEAL | {"more": "x"}),
                create(ada, "record-1", SEAL),
                ada.act("object.update", {"object_id": "record-1", "data": "x"}),
                ada.act("object.update", {"object_id": "record-1", "data": SEAL | {"lines": 2}}),
            ]
            refused = "objects_unused"
            assert await outcomes(node, "ada", actions) == ["ok", refused, refused, "ok", refused, "ok"]
            offered = {}
            for token in ("ada", "players"):
                async with node.client(token=token + PADDING) as client:
                    kinds = (await client.player_world())["description"]["actions"]
                offered[token] = [kind for kind in kinds if kind.startswith("object.")]
            assert offered == {"ada": [], "players": ["object.create", "object.update", "object.delete"]}

    @pytest.mark.quick
    async def test_the_mail_of_an_agent_has_a_quota_that_clearing_frees(self, tmp_path):
        eve, ada = agent("eve"), agent("ada")

        def mail(sender: Any, count: int) -> list[ActionEnvelope]:
            return [sender.act("message.send", {"to": "ada", "body": "x" * 1000}) for _ in range(count)]

        async with small_world(tmp_path) as node:
            await outcomes(node, "team", [register(eve), register(ada)])
            assert await outcomes(node, "eve", mail(eve, 8)) == ["ok"] * 6 + ["agent_quota"] * 2
            assert await outcomes(node, "eve", mail(eve, 1)) == ["agent_quota"]
            assert await outcomes(node, "eve", [create(eve, "record-1", SEAL)]) == ["ok"]
            clearing = [*mail(ada, 1), ada.act("mailbox.clear", {"up_to": 2})]
            assert await outcomes(node, "ada", clearing) == ["ok"] * 2
            assert await outcomes(node, "eve", mail(eve, 3)) == ["ok"] * 2 + ["agent_quota"]

    async def test_with_rules_for_objects_an_agent_has_a_quota_that_deleting_frees(self, tmp_path):
        (tmp_path / "boats.py").write_text(script('on("object.create")', "pass"))
        genesis = World(tmp_path / "boats.py")._chain.genesis
        parameters = dataclasses.replace(genesis.parameters, random_seed="", beat_ms=0, max_state_bytes=STATE_LIMIT)
        material, eve = (
            Material(tmp_path, validators=("v0",), parameters=parameters, modules=genesis.modules),
            agent("eve"),
        )
        async with memory_world(material, start=False) as world:
            world.sandbox_of = lambda _name: WasmSandbox.with_user_cache()
            (node,) = await world.start()
            actions = [register(eve), create(eve, "a", "x" * 5000), create(eve, "b", "x" * 5000), create(eve, "b", 0)]
            assert await outcomes(node, "eve", actions) == ["ok", "ok", "agent_quota", "ok"]
            growing = {"object_id": "b", "data": "x" * 5000}
            actions = [eve.act("object.update", growing), eve.act("object.delete", {"object_id": "a"})]
            assert await outcomes(node, "eve", actions) == ["agent_quota", "ok"]
            assert await outcomes(node, "eve", [eve.act("object.update", growing)]) == ["ok"]

    @pytest.mark.parametrize(
        ("decorator", "body", "is_used"),
        [
            ('on("object.*")', "pass", True),
            ('on_event("object.created")', "pass", True),
            ('on("boats.sail")', 'find_object("boat")', True),
            ('on("*")', "pass", False),
            ('on_event("*")', "pass", False),
        ],
    )
    def test_rules_use_objects_if_they_handle_or_read_them(self, tmp_path, decorator, body, is_used):
        (tmp_path / "boats.py").write_text(script(decorator, body))
        tree = World(tmp_path / "boats.py")._chain.state.tree
        assert uses_objects(tree, description_of(tree)) == is_used


def script(decorator: str, body: str) -> str:
    return f"from agentworld import find_object, on, on_event\n\n@{decorator}\ndef rule(state, trigger):\n    {body}\n"
