"""The ``submit`` command names the line of an unusable payload, and tells a refusal from an unknown outcome."""

import json

import pytest
from aiohttp import web

from agentworld_cli.commands.submit import _convert_and_validate, _parse_arguments, _read_actions, _send
from agentworld_cli.formats import Output
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError, NotAvailable, TimedOut
from tests.unit.client.scripted import scripted
from tests.unit.node.material import registrations

pytestmark = pytest.mark.quick


async def test_the_outcome_is_unknown_if_the_gateway_is_not_available(capsys):
    error = NotAvailable("the world is stalled", retry_after_ms=1000).as_dict()
    response, actions = web.json_response({"results": [{"error": error}]}), registrations(1)[1]
    async with scripted(response) as gateway, GatewayClient(gateway.url, patience=0) as client:
        with pytest.raises(TimedOut, match=f"--nonce {actions[0].nonce}"):
            await _send(client, actions, wait=True, output=Output.table)
    assert "unknown" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("value", "message"),
    [("x" * 100_000, ": takes 100008 bytes"), (json.loads("[" * 20 + "]" * 20), r"\.a.*: is nested deeper")],
    ids=["large", "deep"],
)
def test_a_payload_that_no_action_can_carry_is_named_by_its_line(tmp_path, value, message):
    file = tmp_path / "actions.jsonl"
    file.write_text("\n".join(json.dumps({"kind": "a.b", "payload": {"a": item}}) for item in (1, value)))
    with pytest.raises(AgentWorldError, match=rf"actions.jsonl, line 2\.payload{message}"):
        _read_actions(file)


async def test_an_argument_that_no_action_can_carry_is_refused_before_signing():
    requested = _parse_arguments(["message.send", "to=bob", f"body={'x' * 100_000}"])
    with pytest.raises(AgentWorldError, match=r"PAYLOAD: takes 1000\d\d bytes"):
        await _convert_and_validate(None, requested, may_be_repeated=False)
