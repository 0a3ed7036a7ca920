"""The status poller's handling of valid, invalid and missing answers from nodes."""

from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

from aiohttp import web

from agentworld_client.nodes.status import Head, NodeStatus
from agentworld_supervisor.status_poller import StatusPoller
from tests.unit.client.scripted import refusal, scripted


async def test_the_last_status_is_kept_and_errors_or_answers_of_other_nodes_are_ignored(tmp_path):
    status = NodeStatus(node_id="aurora-0", genesis_hash="a" * 64, head=Head(height=7))
    other = NodeStatus(node_id="aurora-1", genesis_hash="a" * 64)
    answers = (
        web.json_response(status.to_json()),
        refusal(503, "busy", retryable=True),
        web.json_response({"weather": "fine"}),
        web.json_response(other.to_json()),
    )
    poller = StatusPoller(tmp_path)
    async with scripted(*answers) as gateway:
        config: Any = SimpleNamespace(node_id="aurora-0", http_port=urlsplit(gateway.url).port)
        await poller.poll([config])
        assert poller.reachable() == [status]
        for _ in range(3):
            await poller.poll([config])
            assert (poller.reachable(), poller.reports) == ([], {"aurora-0": status})
        await poller.close()
