"""A node measures the clocks of the validators, reports the wrong one, and refuses actions that they would drop."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_cli.commands.network import find_problems
from agentworld_cli.commands.submit import _send
from agentworld_cli.formats import Output
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.clock_skew import find_skews
from agentworld_client.nodes.status import MemberSeen, NodeStatus
from agentworld_client.submit import Agent
from agentworld_core.errors import NotAvailable, TimedOut
from agentworld_node.sync import clocks
from agentworld_util.clock import unix_ms
from tests.unit.node.material import PARAMETERS, Material, registrations, signer
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.quick


TEN_MINUTES_MS = 600_000
OTHERS = ("v1", "v2", "v3")


@pytest.mark.parametrize(
    ("offsets_s", "wrong_clocks"),
    [
        pytest.param({}, [], id="no peers"),
        pytest.param({"b": 29, "c": -29}, [], id="within tolerance"),
        pytest.param({"b": -600, "c": -601, "d": -599}, ["a"], id="own clock ahead"),
        pytest.param({"b": 7200, "c": 7200, "d": 7200}, ["a"], id="own clock behind"),
        pytest.param({"b": 0, "c": 0, "d": 600}, ["d"], id="peer ahead"),
        pytest.param({"b": 0, "c": 0, "d": -44}, ["d"], id="peer behind"),
        pytest.param({"b": -600, "c": -600, "d": -(10**9)}, ["a"], id="outlier"),
        pytest.param({"b": 600}, ["a"], id="one peer"),
    ],
)
def test_the_clock_that_differs_from_the_majority_is_reported(offsets_s, wrong_clocks, text_snapshot):
    skews = find_skews("a", {name: 1000 * seconds for name, seconds in offsets_s.items()})
    assert [skew.node_id for skew in skews] == wrong_clocks
    assert [skew.describe() for skew in skews] == text_snapshot


async def create_material(folder: Path, validators: tuple[str, ...]) -> Material:
    """Create a world whose genesis is an hour old, because validators accept any timestamp near the last block's."""
    material = Material(folder, validators=validators, parameters=dataclasses.replace(PARAMETERS, leaseless=True))
    await asyncio.sleep(3600)
    return material


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    async with memory_world(await create_material(tmp_path, ("v0", *OTHERS))) as running:
        await eventually(lambda: len(running.nodes["v0"].node.clocks.offsets_ms()) == len(OTHERS))
        yield running


async def report_offset(world: MemoryWorld, names: tuple[str, ...], offset_ms: int) -> None:
    """Let validators report a shifted time, and wait until v0 has measured it."""

    async def answer(_peer_id: str, _question: bytes) -> bytes:
        return (unix_ms() + offset_ms).to_bytes(8, "big", signed=True)

    for name in names:
        world.nodes[name].network.serve(clocks.GET_TIME, answer)
    await asyncio.sleep(clocks.MEASURE_INTERVAL_MS / 1000 + 2 * clocks.POLL_SECONDS)


async def diagnose(world: MemoryWorld) -> list[str]:
    async with world.nodes["v0"].client() as client:
        status, peers = NodeStatus.from_json(await client.status()), await client.peers()
    return [finding.cause for finding in find_problems(status, peers)]


async def register(world: MemoryWorld, name: str, *, offset_ms: int = 0) -> str:
    """Submit a registration to v0, and return its status or the message of its refusal."""
    node = world.nodes["v0"]
    agent = Agent(
        signer(name),
        world_id=node.node.config.world_id,
        actor_id=name,
        clock=lambda: (unix_ms() + offset_ms) * 10**6,
    )
    async with node.client() as client:
        (receipt,) = await client.submit([agent.act("agent.register", {"position": [0, 0]})], wait=True)
    return str(receipt["error"]["message"] if "error" in receipt else receipt["status"])


@pytest.mark.slow
async def test_a_node_whose_clock_is_ahead_reports_it_and_refuses_actions_until_it_is_fixed(
    world, monkeypatch, text_snapshot
):
    await report_offset(world, OTHERS, -TEN_MINUTES_MS)
    (cause,) = await diagnose(world)
    assert cause == text_snapshot
    assert cause in await register(world, "ada")
    assert await register(world, "bo", offset_ms=-TEN_MINUTES_MS) == "committed", "this client has the right time"
    monkeypatch.setattr(clocks, "unix_ms", lambda: unix_ms() - TEN_MINUTES_MS)
    assert await diagnose(world) == []


@pytest.mark.slow
async def test_a_node_whose_clock_is_behind_reports_it_and_accepts_actions(world, text_snapshot):
    await report_offset(world, OTHERS, TEN_MINUTES_MS)
    assert await diagnose(world) == text_snapshot
    assert await register(world, "ada") == "committed"


@pytest.mark.slow
@pytest.mark.parametrize("validators", [("v0", "v1"), ("v0", *OTHERS)])
async def test_one_lying_peer_does_not_make_the_gateway_refuse_actions(tmp_path, validators):
    async with memory_world(await create_material(tmp_path, validators)) as world:
        await report_offset(world, ("v1",), -(2**62))
        (cause,) = await diagnose(world)
        assert "v1" in cause
        assert await register(world, "ada") == "committed"


@pytest.mark.slow
async def test_the_offset_of_a_peer_that_does_not_report_its_time_is_unknown(world):
    world.nodes["v1"].network.serve(clocks.GET_TIME, AsyncMock(side_effect=NotAvailable("this node is starting")))
    world.nodes["v2"].network.serve(clocks.GET_TIME, AsyncMock(return_value=b"noon"))
    await asyncio.sleep(clocks.MAX_AGE_MS / 1000)
    async with world.nodes["v0"].client() as client:
        status = NodeStatus.from_json(await client.status())
    assert [member.clock_offset_ms is None for member in status.members] == [True, True, False]
    assert await diagnose(world) == []
    assert await register(world, "ada") == "committed"


@pytest.mark.parametrize(
    ("skew_ms", "delay_seconds", "expected_ms"), [(0, 4, 0), (60_000, 4, 56_000), (-60_000, 4, -60_000), (0, 90, None)]
)
async def test_an_answer_that_a_congested_link_delays_is_not_taken_for_a_skew(skew_ms, delay_seconds, expected_ms):
    async def request(*_arguments: object, **_options: object) -> bytes:
        """Answer late without timing out, as a peer does whose other data keeps arriving."""
        answer = (unix_ms() + skew_ms).to_bytes(8, "big", signed=True)
        await asyncio.sleep(delay_seconds)
        return answer

    network: Any = SimpleNamespace(request=request)
    async with asyncio.timeout(clocks.MEASURE_INTERVAL_MS / 1000):
        assert await clocks.measure_offset(network, "v1") == pytest.approx(expected_ms, abs=2)


async def test_a_submit_timeout_mentions_the_clock_skew(text_snapshot):
    """With two parties, the gateway accepts the action, because a single peer's time is not enough to refuse it."""
    status = NodeStatus(node_id="v0", members=(MemberSeen(node_id="v1", clock_offset_ms=-TEN_MINUTES_MS),))
    _, actions = registrations(1)

    class Client(GatewayClient):
        async def submit(self, _actions: object, **_options: object) -> list[dict[str, str]]:
            return [{"action_id": actions[0].action_id, "status": "pooled"}]

        async def status(self) -> dict[str, object]:
            return status.to_json()

    with pytest.raises(TimedOut) as caught:
        await _send(Client("http://127.0.0.1:1"), actions, wait=True, output=Output.json)
    assert all(token in str(caught.value) for token in ("v0", "10 minutes", "v1"))
    assert str(caught.value) == text_snapshot
