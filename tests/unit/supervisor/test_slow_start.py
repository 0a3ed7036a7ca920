"""The supervisor shows the progress of a node that takes long to start, and commands wait for such a node."""

import dataclasses
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from aiohttp import web

from agentworld_client.nodes.startup import Startup
from agentworld_core.errors import TimedOut
from agentworld_supervisor import waiting
from agentworld_supervisor.status import NodeState, WorldState, describe_changes
from agentworld_supervisor.status_poller import StatusPoller
from tests.unit.client.scripted import scripted
from tests.unit.supervisor.fakes import FakeProcess, settled_machine, world

pytestmark = pytest.mark.quick


REBUILDING = "rebuilding the damaged world.sqlite: copying blobs, 43%"
BLOCKS_LOST = {"type": "Ready", "status": "False", "reason": "BlocksLost", "message": "they come back from the bucket"}


def state_with(**node: object) -> WorldState:
    fields = {"name": "aurora-0", "node_id": "aurora-0", "kind": "validator", "phase": "Starting"} | node
    return WorldState(
        world="aurora", world_id="aurora", genesis_hash="", gateway="", data="", nodes=(NodeState(**fields),)
    )


RUNNING = dataclasses.replace(state_with(phase="Voting"), phase="Running", settled=True)


def scripted_supervisor(monkeypatch: pytest.MonkeyPatch, states: Iterable[WorldState]) -> SimpleNamespace:
    """Return a fake client that answers with ``states``. Each answer advances the waiting code's clock by a minute."""
    remaining, clock = iter([*states, RUNNING]), SimpleNamespace(now=0.0)

    async def next_state() -> WorldState:
        clock.now += 60
        return next(remaining)

    async def sleep(_seconds: float) -> None:
        pass

    client, loop = SimpleNamespace(world=next_state), SimpleNamespace(time=lambda: clock.now)
    monkeypatch.setattr(waiting, "asyncio", SimpleNamespace(get_running_loop=lambda: loop, sleep=sleep))
    monkeypatch.setattr(waiting, "find_supervisor", lambda _folder: object())
    monkeypatch.setattr(waiting, "ControlClient", lambda _record: client)
    return client


async def up(monkeypatch: pytest.MonkeyPatch, states: Iterable[WorldState], **options: object) -> WorldState:
    scripted_supervisor(monkeypatch, states)
    return await waiting.until_running(Path("world"), SimpleNamespace(poll=lambda: None), Path("out"), **options)


async def test_up_waits_for_a_node_that_is_loading_and_shows_its_progress(monkeypatch):
    states = [state_with(is_loading=True, message=f"migrating, {percent}%") for percent in range(5, 25)]
    lines: list[str] = []
    assert await up(monkeypatch, states, on_progress=lines.append) == RUNNING
    assert lines == [f"aurora-0: migrating, {percent}%" for percent in (0, 10, 20)]


async def test_up_waits_only_while_a_node_gains_on_the_others(monkeypatch):
    def behind(height: int, top: int) -> WorldState:
        state = state_with(phase="Syncing", height=height)
        ahead = dataclasses.replace(state.nodes[0], node_id="aurora-1", phase="Waiting", height=top)
        return dataclasses.replace(state, nodes=(*state.nodes, ahead))

    assert await up(monkeypatch, (behind(height, 5000) for height in range(20))) == RUNNING
    with pytest.raises(waiting.TimedOut):
        await up(monkeypatch, (behind(height, height + 5000) for height in range(20)))


async def test_up_waits_while_blocks_are_restored_from_the_bucket(monkeypatch):
    states = (state_with(phase="Lagging", regaining=True, height=height) for height in range(20))
    assert await up(monkeypatch, (dataclasses.replace(item, conditions=(BLOCKS_LOST,)) for item in states)) == RUNNING


@pytest.mark.parametrize(
    "node",
    [
        pytest.param({}, id="silent"),
        pytest.param({"is_loading": True, "restarts": 3}, id="crashes while it loads"),
        pytest.param({"phase": "Lagging", "regaining": True, "height": 7}, id="the bucket gives nothing more"),
    ],
)
async def test_up_gives_up_on_a_node_without_progress(monkeypatch, node):
    with pytest.raises(TimedOut):
        await up(monkeypatch, [state_with(**node)] * 20)


async def test_apply_waits_for_a_node_that_is_loading(monkeypatch):
    client = scripted_supervisor(monkeypatch, [state_with(is_loading=True, message=REBUILDING)] * 20)
    assert await waiting.until_settled(client) == RUNNING


async def test_the_poller_records_startup_progress_until_the_node_has_started(tmp_path):
    answer = web.json_response({"error": Startup(REBUILDING).to_error().as_dict()}, status=503)
    poller = StatusPoller(tmp_path)
    async with scripted(answer, web.json_response({"node_id": "aurora-0"})) as gateway:
        config = SimpleNamespace(node_id="aurora-0", http_port=urlsplit(gateway.url).port)
        await poller.poll([config])
        assert (poller.startups, poller.reachable()) == ({"aurora-0": Startup(REBUILDING)}, [])
        await poller.poll([config])
        assert poller.startups == {}
        await poller.close()


@pytest.mark.slow
@pytest.mark.parametrize(("is_stalled", "phase"), [(False, "Starting"), (True, "Failed")])
async def test_status_shows_the_task_of_a_starting_node(tmp_path, monkeypatch, is_stalled, phase):
    machine = await settled_machine(tmp_path, world(4))
    take = machine.poller.record
    monkeypatch.setattr(FakeProcess, "started_recently", False)
    monkeypatch.setattr(machine.poller, "record", lambda answers: take(answers | {"aurora-1": None}))
    machine.poller.startups = {"aurora-1": Startup(REBUILDING, is_stalled=is_stalled)}
    state = await machine.passes(2)
    (node,) = [node for node in state.nodes if node.node_id == "aurora-1"]
    assert (node.phase, node.is_loading, REBUILDING in node.message) == (phase, not is_stalled, True)
    assert "not responding" not in str(state)


def test_the_log_of_up_has_a_line_for_every_ten_percent():
    before, slightly_later, later = (
        state_with(is_loading=True, message=f"migrating, {done}%") for done in (41, 49, 50)
    )
    assert describe_changes(before, slightly_later) == []
    assert describe_changes(slightly_later, later) == ["validator aurora-0: starting (migrating, 50%)"]
