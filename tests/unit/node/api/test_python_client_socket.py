"""The Python client submits single actions to a node over a WebSocket, through a proxy that breaks it."""

import asyncio
import dataclasses
from contextlib import asynccontextmanager

import aiohttp
import pytest

from agentworld_client.agent import ConnectedAgent, commit
from agentworld_client.connection import action_sender, action_socket
from agentworld_client.connection.exactly_once import may_be_committed
from agentworld_client.errors import GatewayError, GatewayUnreachable, OutcomeUnknown
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import Busy, Paused
from tests.socket_proxy import STAGES, socket_proxy
from tests.unit.node.api.test_shares import share_proxy
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, registrations
from tests.unit.node.running import memory_world
from tests.waiting import eventually


@asynccontextmanager
async def started(folder, **changes):
    """Yield a node that refuses overtaken nonces, and two registered agents."""
    async with memory_world(Material(folder, validators=("v0",), parameters=ALONE), start=False) as world:
        (node,) = await world.start("v0", **changes)
        agents, actions = registrations(2)
        await world.commit("v0", actions)
        yield node, *agents


@pytest.fixture
async def world(tmp_path):
    async with started(tmp_path) as world:
        yield world


def moves(agent, count=1):
    return [agent.act("agent.move", {"to": [number, 0]}) for number in range(count)]


def at(stage, fault, count=None):
    return lambda passing, number: fault if passing == stage and count in (None, number) else None


async def assert_committed_once_in_order(node, client, actions):
    receipts = await asyncio.gather(*(commit(client, action) for action in actions))
    ids = [action.action_id for action in actions]
    assert [receipt["action_id"] for receipt in receipts] == ids
    async with node.client() as reader:
        blocks = await reader.blocks(1, limit=256)
    executed = [action.action_id for bundle in blocks for action in bundle.batch.actions]
    assert [action_id for action_id in executed if action_id in ids] == ids


async def test_agents_share_one_connection_for_each_wait_mode_and_batches_use_http(world):
    node, ada, bob = world
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url) as client:
        acts = [ConnectedAgent(client, agent).act("agent.move", to=[x, 1]) for x in range(5) for agent in (ada, bob)]
        assert all(receipt.ok for receipt in await asyncio.gather(*acts))
        assert (await client.submit(moves(ada)))[0]["status"] == "pooled"
        assert ([len(actions) for actions in proxy.sockets], proxy.posts) == ([10, 1], 0)
        await client.submit(moves(ada, 2))
        assert proxy.posts == 1
        await client.close()
        await eventually(lambda: not proxy.open_sockets)


async def test_both_routes_give_the_same_result(world):
    node, ada, _ = world
    (action,) = moves(ada)
    async with node.client() as client, node.client(follow_redirects=False) as over_http:
        await commit(client, action)
        assert await commit(client, action) == await commit(over_http, action)


@pytest.mark.parametrize("fault", ["cut", "half", "hang"])
@pytest.mark.parametrize(("stage", "count"), [*((stage, 1) for stage in STAGES), ("action", 4), ("result", 4)])
async def test_a_broken_connection_loses_repeats_and_reorders_nothing(world, stage, count, fault):
    node, ada, _ = world
    async with (
        socket_proxy(node.node.http_port, at(stage, fault, count)) as proxy,
        GatewayClient(proxy.url, patience=0) as client,
    ):
        await assert_committed_once_in_order(node, client, moves(ada, 8))
        assert proxy.seen[stage] >= count
        await asyncio.sleep(action_sender.MIN_FALLBACK_SECONDS)
        await assert_committed_once_in_order(node, client, moves(ada))  # starts the next handshake, if one is due
        posts = proxy.posts
        await assert_committed_once_in_order(node, client, moves(ada))
        assert proxy.posts == posts


async def test_unanswered_actions_are_resent_unchanged_and_in_order_on_a_new_connection(world):
    node, ada, _ = world
    actions = moves(ada, 8)
    async with socket_proxy(node.node.http_port, at("result", "cut", 4)) as proxy, GatewayClient(proxy.url) as client:
        await assert_committed_once_in_order(node, client, actions)
    assert (proxy.sockets, proxy.posts) == ([actions, actions[3:]], 0)


@pytest.mark.parametrize(
    "broken",
    [("handshake", "strip"), ("handshake", "hang"), ("ping", "cut"), ("ping", "hang"), ("action", "cut")],
    ids="-".join,
)
async def test_a_proxy_without_working_sockets_is_tried_with_backoff_and_delays_only_the_first_actions(world, broken):
    node, ada, _ = world
    now = asyncio.get_running_loop().time
    async with (
        socket_proxy(node.node.http_port, at(*broken)) as proxy,
        GatewayClient(proxy.url, patience=0) as client,
    ):
        await assert_committed_once_in_order(node, client, moves(ada, 4))
        for _ in range(12):
            await asyncio.sleep(1)
            started_at = now()  # virtual time
            await commit(client, *moves(ada))
            assert now() - started_at < action_sender.HANDSHAKE_SECONDS / 2
    assert proxy.posts == 13  # the first four actions share a request
    assert 2 <= len(proxy.handshakes) <= 4


async def test_actions_fail_over_in_order(world, silent_address):
    node, ada, _ = world
    actions = moves(ada, 20)
    async with socket_proxy(node.node.http_port) as proxy:
        async with GatewayClient(f"{silent_address},{silent_address}/other,{proxy.url}") as client:
            await assert_committed_once_in_order(node, client, actions)
        assert (proxy.sockets, proxy.posts) == ([actions], 0)


async def test_all_actions_give_up_after_the_patience_if_the_gateway_is_down(world, silent_address):
    _, ada, _ = world
    now = asyncio.get_running_loop().time
    started_at = now()  # virtual time
    async with GatewayClient(silent_address, patience=5) as client:
        errors = await asyncio.gather(*(client.submit([one]) for one in moves(ada, 20)), return_exceptions=True)
    assert {(type(error), "connection refused" in str(error)) for error in errors} == {(GatewayUnreachable, True)}
    assert now() - started_at < 10


async def test_a_new_address_gets_the_next_action(world):
    node, ada, _ = world
    port = node.node.http_port
    async with socket_proxy(port) as old, socket_proxy(port) as new, GatewayClient(old.url) as client:
        await commit(client, *moves(ada))
        client.url = new.url
        await commit(client, *moves(ada))
        await eventually(lambda: not old.open_sockets)
    assert (old.seen["action"], new.seen["action"]) == (1, 1)


async def test_request_timeout_limits_an_attempt(world):
    node, ada, _ = world
    (action,) = moves(ada)
    async with (
        socket_proxy(node.node.http_port, at("result", "hang")) as proxy,
        GatewayClient(proxy.url, patience=0, request_timeout=2) as client,
    ):
        with pytest.raises(OutcomeUnknown, match="timed out"):
            await commit(client, action)
        assert may_be_committed(action)
        await assert_committed_once_in_order(node, client, [action])


async def test_rate_limited_actions_are_resent_in_order(tmp_path):
    async with started(tmp_path, rate_limit_per_second=5, rate_limit_burst=3) as (node, ada, _):
        async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url) as client:
            await assert_committed_once_in_order(node, client, moves(ada, 12))
        assert node.node.metrics.total("agentworld_actions_refused_total") > 0
        assert (len(proxy.sockets), proxy.posts) == (1, 0)


async def test_an_action_that_is_given_up_raises_429_and_does_not_block_later_ones(tmp_path):
    async with (
        started(tmp_path, rate_limit_per_second=1, rate_limit_burst=2) as (node, ada, _),
        socket_proxy(node.node.http_port) as proxy,
        GatewayClient(proxy.url, patience=0) as client,
    ):
        await asyncio.sleep(2)
        await asyncio.gather(*(client.submit([action]) for action in moves(ada, 2)))
        with pytest.raises(GatewayError, match="rate limit exceeded") as refused:
            await client.submit(moves(ada))
        assert (refused.value.code, refused.value.status) == ("rate_limited", 429)
        await asyncio.sleep(2)
        assert (await client.submit(moves(ada)))[0]["status"] == "pooled"
        assert ([len(actions) for actions in proxy.sockets], proxy.posts) == ([3, 1], 0)


@pytest.mark.parametrize(("error", "patience"), [(Busy("is full"), 60), (Paused("is paused", retry_after_ms=10), 1)])
async def test_actions_outlast_a_busy_node_or_a_long_pause_in_order(world, monkeypatch, error, patience):
    node, ada, _ = world
    monkeypatch.setattr(node.node.gateway.clients, "_admission_error", lambda: error)
    asyncio.get_running_loop().call_later(2.5, monkeypatch.undo)
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url, patience=patience) as client:
        await assert_committed_once_in_order(node, client, moves(ada, 4))
    assert proxy.seen["action"] > 4
    assert (len(proxy.sockets), proxy.posts) == (1, 0)


async def test_cancelling_a_submission_disturbs_no_other(world):
    node, ada, bob = world
    (unsent,), (sent,) = moves(ada), moves(ada)
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url) as client:
        waiting = [asyncio.create_task(commit(client, action)) for action in (unsent, sent, *moves(bob))]
        await asyncio.sleep(0)
        waiting[0].cancel()  # it has started the handshake
        while not proxy.seen["action"]:  # noqa: ASYNC110 - a longer pause would let the commit happen
            await asyncio.sleep(0)
        assert waiting[1].cancel()
        await waiting[2]
        await assert_committed_once_in_order(node, client, [sent, *moves(ada)])
    assert unsent not in proxy.sockets[0]


async def test_a_forged_copy_in_flight_does_not_lend_its_result_to_the_action(world):
    node, ada, _ = world
    (action,) = moves(ada)
    forged = dataclasses.replace(action, signature=bytes(64))
    async with node.client() as client:
        (refused,), receipt = await asyncio.gather(client.submit([forged], wait=True), commit(client, action))
    assert refused["error"]["code"] == "invalid_signature"
    assert receipt["ok"]


@pytest.mark.parametrize("size", [0, 65_400])
async def test_actions_of_each_frame_size_arrive_intact(world, size):
    node, ada, _ = world
    action = ada.act("no.such_kind", {"text": "x" * size})
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url) as client:
        await client.submit([action])
    assert (proxy.sockets, proxy.posts) == ([[action]], 0)


async def test_an_idle_connection_is_closed_and_replaced_without_http(world):
    node, ada, _ = world
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url) as client:
        await commit(client, *moves(ada))
        await asyncio.sleep((action_socket.IDLE_CHECKS + 1) * action_socket.CHECK_SECONDS)
        assert not proxy.open_sockets
        await commit(client, *moves(ada))
    assert (len(proxy.sockets), proxy.posts) == (2, 0)


async def test_closing_the_client_ends_its_submissions(world):
    node, ada, _ = world
    async with socket_proxy(node.node.http_port, at("result", "hang")) as proxy:
        async with GatewayClient(proxy.url, patience=0) as client:
            submission = asyncio.create_task(client.submit(moves(ada)))
            await eventually(lambda: proxy.seen["result"])
        with pytest.raises(GatewayUnreachable, match="the connection was closed"):
            await submission


async def test_a_result_above_max_answer_bytes_is_refused(world):
    node, ada, _ = world
    async with node.client(max_answer_bytes=50, patience=0) as client:
        with pytest.raises(GatewayError, match="exceeds 50 bytes"):
            await client.submit(moves(ada))


async def test_a_handshake_has_the_password_and_the_path_prefix_of_the_address(world):
    node, ada, _ = world
    async with (
        socket_proxy(node.node.http_port) as proxy,
        GatewayClient(proxy.url.replace("//", "//ada:secret@") + "/prefix", patience=0) as client,
    ):
        with pytest.raises(GatewayError):
            await client.submit(moves(ada))
    assert proxy.handshakes[0].startswith(b"GET /prefix/v1/socket?wait=pooled&")
    assert b"Authorization: Basic YWRhOnNlY3JldA==" in proxy.handshakes[0]


async def test_a_share_link_gets_a_socket(world):
    node, ada, _ = world
    async with share_proxy(node) as (_, url), GatewayClient(f"{url}/invite/secret") as client:
        await commit(client, *moves(ada))
        assert "agentworld_http_sockets 1" in node.node.metrics.page()


async def test_a_new_token_gets_a_new_connection(world, tmp_path):
    node, ada, _ = world
    file, tokens = tmp_path / "token", ["first-0123456789abcdef", "second-0123456789abcdef"]
    file.write_text(tokens[0])
    async with socket_proxy(node.node.http_port) as proxy, GatewayClient(proxy.url, token_file=file) as client:
        await commit(client, *moves(ada))
        file.write_text(tokens[1])
        await asyncio.sleep(1)
        await commit(client, *moves(ada))
        await eventually(lambda: proxy.open_sockets == 1)
    assert all(f"Bearer {token}".encode() in head for token, head in zip(tokens, proxy.handshakes, strict=True))


@pytest.mark.parametrize("option", ["session", "follow_redirects", "connections"])
async def test_options_that_a_socket_would_violate_keep_the_client_on_http(world, option):
    node, ada, _ = world
    async with socket_proxy(node.node.http_port) as proxy, aiohttp.ClientSession() as session:
        value = {"session": session, "follow_redirects": False, "connections": 1}[option]
        async with GatewayClient(proxy.url, **{option: value}) as client:
            await commit(client, *moves(ada))
    assert (proxy.handshakes, proxy.posts) == ([], 1)


@pytest.mark.real_time
async def test_a_client_works_in_one_event_loop_after_another(world):
    node, ada, _ = world

    async def act(client):
        async with client:
            await commit(client, *moves(ada))

    async with socket_proxy(node.node.http_port) as proxy:
        client = GatewayClient(proxy.url)
        for _ in range(2):
            await asyncio.to_thread(asyncio.run, act(client))
    assert (len(proxy.sockets), proxy.posts) == (2, 0)
