"""The limits and failures of the player API. tests/integration/node/test_player_access.py tests its secrecy."""

import asyncio
import re
from contextlib import aclosing
from pathlib import Path

import pytest

from agentworld_client.agent import connect
from agentworld_client.errors import GatewayError
from agentworld_client.identity.agent_keys import kept, key_path
from agentworld_client.identity.player_requests import sign_request, signed_content
from agentworld_client.keys import generate, save
from agentworld_client.player import PlayerWorld, find_player_key
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_core.signing import Ed25519Signer
from agentworld_node.api import player_reads
from agentworld_node.api.player import PLAYER_READS
from agentworld_node.ledger.ledger import Ledger
from tests.unit.node.material import WORLD, Material
from tests.unit.node.running import memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.quick


REFERENCE = Path(__file__).parents[4] / "docs/reference/http-api.md"


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    async with memory_world(Material(tmp_path, validators=("v0",))) as world:
        yield world.nodes["v0"]


@pytest.fixture
async def ada(node):
    async with connect(node.url, agent="ada") as agent:
        await agent.register()
        agent.client.patience = 0
        yield agent


def test_the_documented_signature_is_the_real_one():
    content = {"time_ms": 1_700_000_000_000, "path": "/v1/player/rows", "query": {"table": "lake.asks", "limit": "10"}}
    lines = sign_request(Ed25519Signer(bytes(range(32))), "aurora", agent_id="ada", **content)
    lines["signed bytes"] = signed_content("aurora", "ada", **content).hex()
    reference = REFERENCE.read_text(encoding="utf-8").splitlines()
    assert not [name for name, value in lines.items() if f"{name}: {value}" not in reference]


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["MAX_PAGE_BLOCKS", "MAX_PAGE_BYTES"])
async def test_a_page_of_events_ends_at_a_limit_and_the_next_one_continues(ada, monkeypatch, limit):
    await ada.act("agent.move", to=[1, 1])
    monkeypatch.setattr(player_reads, limit, 1)
    first = await ada.player.events(1)
    second = await ada.player.events(first["next"])
    kinds = [[event["kind"] for event in page["events"]] for page in (first, second)]
    assert (kinds, first["next"], first["height"]) == ([["agent.registered"], ["agent.moved"]], 2, 2)


async def test_a_page_of_rows_ends_at_the_size_limit(ada, monkeypatch):
    creations = [ada.agent.act("object.create", {"object_id": f"o{n:02}", "data": n}) for n in range(20)]
    await ada.client.submit(creations, wait=True)
    monkeypatch.setattr(player_reads, "MAX_PAGE_BYTES", 1)
    page = await ada.player.rows("objects", limit=100)
    assert (len(page["rows"]), page["more"], page["after"]) == (player_reads.ROWS_PER_STEP, True, "o15")
    assert len((await ada.player.rows("objects"))["rows"]) == 20


async def test_pruned_history_names_the_first_height(node, ada, monkeypatch):
    async def no_peer_has_it(_height, **_options):
        raise NotFound("no peer has the block")

    await ada.act("agent.move", to=[1, 1])
    with monkeypatch.context() as patch:
        patch.setattr(Ledger, "first_height", 2)
        patch.setattr(node.node.history, "blocks", no_peer_has_it)
        with pytest.raises(GatewayError, match="start at height 2") as refused:
            await ada.player.events(1)
        assert (refused.value.status, refused.value.reason) == (404, "history_pruned")
        assert (await ada.player.events(2))["events"]


@pytest.mark.slow
@pytest.mark.parametrize("is_player", [False, True])
async def test_the_inbox_reads_dropped_messages_from_the_unpruned_blocks(node, ada, monkeypatch, is_player):
    async def no_peer_has_it(*_arguments, **_options):
        raise NotFound("no peer has the block")

    async def read_first_message():
        async with aclosing(ada.inbox()) as inbox:
            return (await anext(inbox)).body

    await ada.act("message.send", to="ada", body="first")
    await ada.client.submit([ada.agent.act("message.send", {"to": "ada", "body": n}) for n in range(256)], wait=True)
    ada.client.is_player = is_player
    with monkeypatch.context() as patch:
        patch.setattr(node.node.history, "blocks", no_peer_has_it)
        patch.setattr(Ledger, "first_height", 2)
        assert await read_first_message() == "first"
        patch.setattr(Ledger, "first_height", 3)
        with pytest.raises(NotFound, match="dropped unread messages before number 2"):
            await read_first_message()


async def test_a_storage_error_is_logged_and_its_hash_is_not_sent(node, ada, monkeypatch, caplog):
    def fail(_height):
        raise NotFound("the blob is missing", field="hash", value="ab" * 32)

    monkeypatch.setattr(node.node.ledger, "lazy_block_events", fail)
    with pytest.raises(GatewayError, match="its log has the cause") as failed:
        await ada.player.events(1)
    assert not re.search("[0-9a-f]{64}", str(failed.value))
    assert "ab" * 32 in caplog.text


async def test_views_are_rate_limited_for_each_agent(node, ada, monkeypatch):
    monkeypatch.setattr(player_reads, "monotonic_ms", lambda: 0)
    node.server.app[PLAYER_READS]._view_rates = RateLimiter(RateLimit(per_second=1, burst=1))
    await ada.view()
    with pytest.raises(GatewayError) as limited:
        await ada.view()
    assert (limited.value.status, limited.value.retry_after_ms) == (429, 1000)
    async with connect(node.url, agent="bob") as bob:
        await bob.register()
        assert (await bob.view())["active"]


async def test_a_shutdown_ends_waiting_requests(node, ada):
    polls = asyncio.gather(
        ada.player.events(99, wait_s=30), ada.client.player_world(after=99, wait_s=30), return_exceptions=True
    )
    await eventually(lambda: node.server.app[PLAYER_READS].limits._agent_streams._total == 2)
    await node.stop()
    assert [(error.message, error.retryable) for error in await polls] == [("the node is stopping", True)] * 2


async def test_in_a_fork_a_player_finds_the_stored_key_that_owns_the_id(node, ada):
    save(generate(), key_path("ada", "aaa", "0"))  # the key of another world, which is tried first
    save(generate(), key_path("bob", "aaa", "0"))
    fork = PlayerWorld(WORLD, "f" * 12, is_fork=True)
    assert (await find_player_key(ada.client, "ada", world=fork)).key_id == kept("ada", node.node.ledger.genesis).key_id
    await find_player_key(ada.client, "bob", world=fork)
    assert key_path("bob", WORLD, "f" * 12).read_bytes() != key_path("bob", "aaa", "0").read_bytes()


def test_a_gateway_cannot_choose_the_directory_of_a_key():
    with pytest.raises(InvalidField, match="key_scope"):
        key_path("ada", WORLD, "../../elsewhere")
