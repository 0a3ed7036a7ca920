"""The ``submit`` command tells a refusal from an unknown outcome."""

from __future__ import annotations

import pytest
from aiohttp import web

from agentworld_cli.commands.submit import _send
from agentworld_cli.formats import Output
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import NotAvailable, TimedOut
from tests.unit.client.scripted import scripted
from tests.unit.node.material import registrations


async def test_the_outcome_is_unknown_if_the_gateway_is_not_available(capsys: pytest.CaptureFixture[str]) -> None:
    error = NotAvailable("the world is stalled", retry_after_ms=1000).as_dict()
    response, actions = web.json_response({"results": [{"error": error}]}), registrations(1)[1]
    async with scripted(response) as gateway, GatewayClient(gateway.url, patience=0) as client:
        with pytest.raises(TimedOut, match=f"--nonce {actions[0].nonce}"):
            await _send(client, actions, wait=True, output=Output.table)
    assert "unknown" in capsys.readouterr().out
