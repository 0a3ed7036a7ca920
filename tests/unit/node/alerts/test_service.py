"""The alert service redelivers dead letters on its own schedule or on a signed command, and rejects stale terms."""

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.alerts.commands import DROP, REPLAY, TEST, AlertsCommand
from agentworld_core.alerts.rules import WARN, Alert
from agentworld_core.errors import AgentWorldError
from agentworld_core.signing import sign
from agentworld_node.alerts import delivery
from agentworld_node.alerts.service import AlertService
from tests.unit.node.alerts.conftest import Receiver
from tests.unit.node.material import now_ms, signer
from tests.unit.node.running import MemoryWorld
from tests.waiting import eventually

DAY = 86_400_000


def signed_command(action: int = REPLAY, *letters: int, by: str = "v0", **changes: Any) -> AlertsCommand:
    """Return a signed command that is valid for node v0, unless ``changes`` or ``by`` invalidate it."""
    plain = AlertsCommand(
        world_id="aurora",
        node_id="v0",
        action=action,
        letters=letters,
        term=0,
        last_ms=0,
        prefer_capacity_evicted=False,
        expires_at_ms=now_ms() + 60_000,
        key_id=signer(by).key_id,
        signature=b"",
    )
    return sign(dataclasses.replace(plain, **changes), signer(by))


def alerts(count: int, start: int = 0) -> list[Alert]:
    return [
        Alert(
            world_id="aurora",
            node_id="v0",
            code=f"code_{number}",
            severity=WARN,
            message="something",
            started_ms=number,
            raised_ms=number,
        )
        for number in range(start, start + count)
    ]


Start = Callable[..., Awaitable[AlertService]]


@pytest.fixture
def start(alone: MemoryWorld, receiver: Receiver, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that starts a node with the receiver as its only sink. Its arguments set ``spec.replay``."""
    monkeypatch.setattr(delivery, "POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr("agentworld_node.alerts.service.POLL_INTERVAL_SECONDS", 0.01)

    async def begin(**spec: Any) -> AlertService:
        hook = {"webhook": {"url": receiver.url}}
        settings = {"revocation": {"delivery": {"sinks": [hook], "maxAttempts": 1, "timeout": "2m"}}, "replay": spec}
        alone.material.write_settings(settings)
        (running,) = await alone.start("v0")
        assert running.node.alerts is not None
        return running.node.alerts

    return begin


async def add_dead_letters(found: AlertService, count: int) -> None:
    """Add ``count`` dead letters that were evicted from a full queue."""
    await found.delivery.update_queue(
        found.delivery.queue.accept, alerts(count), ["webhook"], max_waiting=0, now_ms=now_ms()
    )


async def test_node_without_a_coordinator_redelivers_on_its_own_schedule(start, receiver):
    found = await start(interval="24h", maxPerRun=2)
    await add_dead_letters(found, 3)
    await eventually(lambda: found.delivery.counters.delivered == 2)
    state = found.state()
    assert (state.dead, state.replay.replayed) == (1, 2)
    assert state.replay.next_ms == state.replay.last_ms + DAY
    assert receiver.taken() == ["code_0", "code_1"]


async def test_coordinator_command_respects_suspension_term_and_last_run(start, alone, receiver, text_snapshot):
    found = await start(suspend=True)
    await add_dead_letters(found, 5)
    async with alone.nodes["v0"].client(patience=0) as client:
        assert (await client.command_alerts(signed_command(term=4)))["letters"] == 0, "replay is suspended"
        assert (await client.command_alerts(signed_command()))["letters"] == 5, "a person gets it all the same"
        await eventually(lambda: found.delivery.counters.delivered == 5)
    await alone.nodes["v0"].stop()
    found = await start(interval="24h")
    await add_dead_letters(found, 1)
    async with alone.nodes["v0"].client(patience=0) as client:
        with pytest.raises(AgentWorldError) as caught:
            await client.command_alerts(signed_command(term=3))
        assert "4" in caught.value.message
        assert str(caught.value) == text_snapshot
        # After its status is lost or restored, a coordinator sends no last run or an old one. The node uses its own.
        assert (await client.command_alerts(signed_command(term=4, last_ms=5)))["letters"] == 0
        assert (found.state().dead, found.state().replay.last_ms > 5) == (1, True)
    assert len(receiver.requests) == 5


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        pytest.param({"by": "gov"}, "key_id", id="key"),
        pytest.param({"node_id": "v1"}, "node_id", id="node"),
        pytest.param({"world_id": "elsewhere"}, "world_id", id="world"),
        pytest.param({"expires_at_ms": 5}, "expires_at_ms", id="expiry"),
        pytest.param({"action": 9}, "action", id="action"),
    ],
)
async def test_invalid_command_is_refused(node, changes, field, text_snapshot):
    async with node.client(patience=0) as client:
        with pytest.raises(AgentWorldError) as caught:
            await client.command_alerts(signed_command(**changes))
        assert caught.value.field.endswith(field)
        assert caught.value.message == text_snapshot


@pytest.mark.quick
async def test_manual_commands_redeliver_drop_and_test_sinks(start, alone, receiver):
    found = await start(suspend=True)
    await add_dead_letters(found, 4)
    async with alone.nodes["v0"].client() as client:
        first, second, *_ = await client.dead_letters()
        assert [letter["number"] for letter in await client.dead_letters(first["number"], limit=1)] == [
            second["number"]
        ]
        assert (await client.command_alerts(signed_command(REPLAY, first["number"], 99)))["letters"] == 1
        await eventually(lambda: found.counters.delivered == 1)
        assert (await client.command_alerts(signed_command(DROP, second["number"])))["letters"] == 1
        assert (await client.command_alerts(signed_command(DROP)))["letters"] == 2
        await eventually(lambda: receiver.taken() == ["code_0"])
        assert (await client.command_alerts(signed_command(TEST)))["sinks"] == [{"name": "webhook", "error": ""}]
        receiver.answer = {"status": 401, "text": "who are you"}
        (answer,) = (await client.command_alerts(signed_command(TEST)))["sinks"]
        assert "HTTP 401: who are you" in answer["error"]
        said = NodeStatus.from_json(await client.status()).alerts
        assert said.accepted == said.delivered + said.pending + said.dead + said.dropped == 4


async def test_adaptive_redelivery_enlarges_runs_for_a_large_backlog(start, text_snapshot):
    found = await start(adaptive=True, interval="24h", maxPerRun=2)
    await add_dead_letters(found, 40)
    await eventually(lambda: found.delivery.counters.replayed)
    state = found.state().replay
    assert state.replayed == 3
    assert state.decision == text_snapshot


async def test_gateway_refers_alert_requests_to_a_validator(alone, text_snapshot):
    (gateway,) = await alone.start("g0")
    async with gateway.client(patience=0) as client:
        with pytest.raises(AgentWorldError) as caught:
            await client.dead_letters()
        assert caught.value.code == "not_found"
        assert str(caught.value) == text_snapshot
