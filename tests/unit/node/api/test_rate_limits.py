"""Rate limits of the HTTP API, per client address and per agent."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest

from agentworld_core.codec import encode
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_node.api import rate_limits
from agentworld_node.gateway import client_admission
from tests.unit.node.material import registrations, revocation, signer
from tests.unit.node.running import RunningNode, get

CBOR = "application/cbor"
SLOW = {"rate_limit_per_second": 4, "rate_limit_burst": 3}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Freeze the rate limiter's clock. A test advances it by changing the list's only item, in milliseconds."""
    now = [1_000_000]
    monkeypatch.setattr(rate_limits, "monotonic_ms", lambda: now[0])
    return now


@asynccontextmanager
async def posted(
    node: RunningNode, body: bytes | AsyncIterator[bytes], *, path: str = "/v1/actions", **headers: str
) -> AsyncIterator[aiohttp.ClientResponse]:
    headers = {"Content-Type": CBOR, **headers}
    async with (
        aiohttp.ClientSession() as session,
        session.post(node.url + path, data=body, headers=headers) as response,
    ):
        yield response


async def status(node: RunningNode, action: ActionEnvelope, **headers: str) -> int:
    async with posted(node, encode(action), **headers) as response:
        return response.status


async def several(node: RunningNode, actions: Sequence[ActionEnvelope]) -> list[dict[str, Any]]:
    async with posted(node, encode(Actions(tuple(actions)))) as response:
        assert response.status == 200
        return list((await response.json())["results"])


def refused(node: RunningNode) -> str:
    name = "agentworld_actions_refused_total"
    return next((line for line in node.node.metrics.page().splitlines() if line.startswith(f"{name}{{")), "")


async def test_client_above_the_rate_gets_429_and_is_served_after_retry_after(alone, clock, text_snapshot):
    (node,) = await alone.start("g0", **SLOW)
    _, actions = registrations(5)
    assert [await status(node, action) for action in actions[:3]] == [202] * 3
    async with posted(node, encode(actions[3])) as response:
        assert (response.status, response.headers["Retry-After"]) == (429, "1")
        error = (await response.json())["error"]
    assert (error["code"], error["retryable"], error["retry_after_ms"]) == ("rate_limited", True, 250)
    assert error["message"] == text_snapshot
    assert refused(node) == 'agentworld_actions_refused_total{code="rate_limited"} 1.0'
    clock[0] += 249
    assert await status(node, actions[3]) == 429
    clock[0] += 1
    assert [await status(node, action) for action in actions[3:]] == [202, 429]
    assert actions[4].action_id not in node.node.mempool


async def test_rate_limited_request_is_refused_without_reading_its_body(alone, clock):
    (node,) = await alone.start("g0", rate_limit_per_second=1)
    _, (one,) = registrations(1)
    assert await status(node, one) == 202

    async def never() -> AsyncIterator[bytes]:
        yield b"x"
        await asyncio.Event().wait()

    async with posted(node, never()) as response:
        assert response.status == 429


async def test_batch_is_charged_per_action_and_its_first_actions_are_accepted(alone, clock):
    (node,) = await alone.start("g0", **SLOW)
    _, actions = registrations(9)
    results = await several(node, actions)
    codes = [result.get("status") or result["error"]["code"] for result in results]
    assert codes == ["pooled"] * 3 + ["rate_limited"] * 6
    # At most one burst is accepted at a time, so no delay exceeds the time to refill the burst.
    waits = [result["error"]["retry_after_ms"] for result in results[3:]]
    assert waits == [250, 500, 750, 750, 750, 750]
    assert [entry.action for entry in node.node.mempool] == actions[:3], "and nothing else is passed on"
    assert refused(node) == 'agentworld_actions_refused_total{code="rate_limited"} 6.0'
    clock[0] += 750
    results = await several(node, actions[3:])
    assert ["error" in result for result in results] == [False] * 3 + [True] * 3


async def test_duplicates_empty_batches_and_malformed_bodies_count_as_one_action(alone, clock):
    (node,) = await alone.start("g0", rate_limit_per_second=4, rate_limit_burst=4)
    _, (one, other) = registrations(2)
    assert [await status(node, one), await status(node, one), await several(node, [])] == [202, 202, []]
    async with posted(node, b"garbage") as response:
        assert response.status == 400
    assert await status(node, other) == 429
    forwarded = {"X-Forwarded-For": "192.0.2.1", "Forwarded": "for=192.0.2.1"}
    assert await status(node, other, **forwarded) == 429, "a client cannot name another address"


async def test_reads_and_governance_requests_are_not_rate_limited(alone, clock):
    (node,) = await alone.start("v0", rate_limit_per_second=1)
    _, actions = registrations(2)
    assert [await status(node, action) for action in actions][1:] == [429]
    for path in ("/v1/status", "/v1/genesis", f"/v1/actions/{actions[0].action_id}", "/metrics", "/readyz"):
        assert (await get(node.url, path))[0] == 200
    statement = revocation(signer("v0").key_id)
    async with posted(node, encode(statement), path="/control/v1/revocations?force=1") as response:
        assert response.status == 200, await response.text()


async def test_there_is_no_rate_limit_by_default(alone, clock):
    (node,) = await alone.start("g0")
    _, actions = registrations(300)
    assert [result["status"] for result in await several(node, actions)] == ["pooled"] * 300


async def test_per_agent_limit_is_charged_only_for_valid_signatures(alone, monkeypatch):
    now = [1_000_000]
    monkeypatch.setattr(client_admission, "monotonic_ms", lambda: now[0])
    alone.material.write_settings({"gateway": {"actionsPerAgent": 2}})
    (node,) = await alone.start("g0")
    (ada, bob), (first, other) = registrations(2)
    moves = [ada.act("agent.move", {"to": [step, 0]}) for step in range(3)]
    forged = dataclasses.replace(moves[2], signature=bytes(64))
    results = await several(node, [first, forged, forged, *moves[:2], other, bob.act("agent.move", {"to": [1, 1]})])
    codes = [result.get("status") or result["error"]["code"] for result in results]
    assert codes == ["pooled", "invalid_signature", "invalid_signature", "pooled", "rate_limited", "pooled", "pooled"]
    assert results[4]["error"]["retry_after_ms"] == 500
    now[0] += 500
    assert [await status(node, action) for action in moves] == [202, 202, 429], "what it has is not counted again"
