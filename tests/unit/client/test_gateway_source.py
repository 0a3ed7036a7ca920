"""A long read outlasts the restart of a gateway that has answered, but not a wrong address."""

import asyncio
import inspect

import pytest
from aiohttp import web

from agentworld.sources import open_source
from agentworld_cli.commands.submit import submit
from agentworld_client.connection.transport import RESTART_SECONDS
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_client.gateway_source import GatewaySource
from tests.unit.client.scripted import hang_up, refusal, scripted
from tests.unit.client.test_proxy_errors import BLOCK, PAGES, WORLDS, read_blocks

STATUS = web.json_response({"node_id": "g0"})
NOT_READY = refusal(503, "not_available", retryable=True)
ATTEMPTS = 20  # they take more than twice the default patience


@pytest.mark.parametrize("outage", [hang_up, PAGES[1]], ids=["direct", "proxy"])
@pytest.mark.parametrize(("read", "answer"), [(GatewayClient.status, STATUS), (read_blocks, BLOCK)])
async def test_a_source_outlasts_a_restart(outage, read, answer):
    answers = [*[outage] * 2 * ATTEMPTS, *[NOT_READY] * ATTEMPTS, answer]
    async with scripted(*answers, worlds=WORLDS) as gateway, open_source(gateway.url) as source:
        await source.genesis()
        assert await read(source)


async def test_later_requests_wait_for_a_restarted_gateway_to_catch_up():
    answers = [STATUS, PAGES[1], STATUS, *[NOT_READY] * ATTEMPTS, STATUS]
    async with scripted(*answers) as gateway, open_source(gateway.url) as source:
        for _ in range(3):
            assert await source.status()


async def test_a_worker_outlasts_a_restart_before_its_first_answer():
    async with scripted(*[PAGES[1]] * ATTEMPTS, STATUS) as gateway, GatewaySource(gateway.url) as source:
        source.trust_address()
        assert await source.status()


@pytest.mark.parametrize(
    ("answers", "seconds"),
    [([hang_up], 10), ([STATUS, NOT_READY], 10), ([STATUS, hang_up], RESTART_SECONDS)],
    ids=["never answered", "no restart", "never returns"],
)
async def test_a_source_gives_up(answers, seconds):
    now = asyncio.get_running_loop().time
    async with scripted(*answers) as gateway, open_source(gateway.url) as source:
        for _ in answers[:-1]:
            await source.status()
        started_at = now()
        with pytest.raises((GatewayError, GatewayUnreachable)):
            await source.status()
    assert now() - started_at == pytest.approx(seconds, abs=3)


async def test_the_actions_of_a_file_wait_for_a_restart(tmp_path):
    (tmp_path / "actions").write_text('{"kind": "agent.move", "payload": {"to": [1, 1]}}')
    now = asyncio.get_running_loop().time
    async with scripted(hang_up, worlds=WORLDS) as gateway:
        started_at = now()
        with pytest.raises(GatewayUnreachable):
            await inspect.unwrap(submit)(context=None, file=[tmp_path / "actions"], agent="ada", gateway=gateway.url)
    assert now() - started_at == pytest.approx(RESTART_SECONDS, abs=3)
