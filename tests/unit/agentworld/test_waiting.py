"""Time passes in an in-process world when all connected agents wait."""

import asyncio
import contextlib
import copy
import dataclasses
import random
import textwrap
from collections import Counter

import anyio
import pytest

from agentworld.timing import busy_loops, timekeeper
from agentworld.world import PROTOCOL_VERSION, RuleFailed, World
from agentworld_client.agent import connect
from agentworld_client.errors import EndlessWait
from agentworld_client.mcp.server import serving
from agentworld_core.errors import InvalidField, Unsupported
from agentworld_sandbox import WasmSandbox
from tests.readme import code_block
from tests.unit.agentworld.scripts import create_script_fixture
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, signer
from tests.unit.node.running import memory_world

MARKET = """
from agentworld import emit, on, on_event, refuse, start, view

FAILS = False
start({"deadline_ms": 5000, "open": True, "quotes": []})


@on("market.quote")
def quote(state, action):
    if not state["open"]:
        refuse("closed")
    state["quotes"].append([action.actor, action.clock_ms])


@on_event("step.beat")
def close(state, event):
    if state["open"] and event.clock_ms >= state["deadline_ms"]:
        state["open"] = 1 // 0 if FAILS else False
        emit("market.closed")


@view
def look(state, agent):
    return {"deadline_ms": state["deadline_ms"], "open": state["open"]}
"""


rules = create_script_fixture("market.py", MARKET)


@pytest.fixture
def world(rules):
    return World(rules, strict=True, fast=True)


async def next_event(me, kind="step.beat"):
    async with contextlib.aclosing(me.events(kind=kind)) as events:
        return await anext(events)


async def market_of(me):
    return (await me.view())["views"]["market"]


async def trade(connect, name, latency=random.random):
    async with connect(agent=name) as me:
        await me.register()
        while True:
            await asyncio.sleep(latency())
            await next_event(me)
            if not (await market_of(me))["open"]:
                return
            await me.act("market.quote")


async def run_market(rules, *, latency_seed, **options):
    world, latency = World(rules, strict=True, **options), random.Random(latency_seed).random
    await asyncio.gather(*(trade(world.connect, name, latency) for name in ("ada", "bob", "cy")))
    return world


async def test_a_seeded_run_does_not_depend_on_how_long_agents_think_or_on_the_mode(rules):
    first, second = [await run_market(rules, latency_seed=seed, seed=7) for seed in (1, 2)]
    fast = await run_market(rules, latency_seed=3, seed=7, fast=True)
    assert first.state_root == second.state_root
    assert fast.module_state("market") == first.module_state("market")
    assert Counter(time for _, time in first.module_state("market")["quotes"]) == {1000: 3, 2000: 3, 3000: 3, 4000: 3}
    assert (first.clock_ms, first.steps, fast.verify().actions) == (5000, 0, 15)


async def test_no_agent_is_always_the_first_after_a_beat(rules):
    worlds = [await run_market(rules, latency_seed=0, seed=seed, fast=True) for seed in range(4)]
    assert {name for world in worlds for name, _ in world.module_state("market")["quotes"][::3]} == {"ada", "bob", "cy"}


async def test_waiting_for_a_deadline_ends_when_the_rules_have_seen_it(world):
    async with world.connect(agent="ada") as ada:
        await ada.register()
        await ada.wait_until(1500.5)
        assert world.clock_ms == 2000
        await ada.wait_until((await market_of(ada))["deadline_ms"])
        await ada.wait_until(0)
        assert (world.clock_ms, (await market_of(ada))["open"]) == (5000, False)


@contextlib.asynccontextmanager
async def connect_in_process(rules, _folder, *, beat_ms):
    async with World(rules, fast=True, beat_ms=beat_ms).connect(agent="alice") as alice:
        yield alice


@contextlib.asynccontextmanager
async def connect_to_node(rules, folder, *, beat_ms):
    parameters, modules = dataclasses.replace(ALONE, beat_ms=beat_ms), World(rules)._chain.genesis.modules
    material = Material(folder, validators=("v0",), parameters=parameters, modules=modules)
    async with memory_world(material, start=False) as nodes:
        nodes.sandbox_of = lambda _name: WasmSandbox.with_user_cache()
        (node,) = await nodes.start("v0")
        async with connect(node.url, key=signer("alice"), agent="alice") as alice:
            yield alice


@pytest.mark.real_time
@pytest.mark.parametrize("open_connection", [connect_in_process, connect_to_node])
async def test_a_deadline_means_the_same_on_a_node_and_in_process(rules, tmp_path_factory, open_connection):
    async with asyncio.timeout(200), open_connection(rules, tmp_path_factory.mktemp("node"), beat_ms=100) as alice:
        await alice.register()
        deadline_ms = (await alice.view())["clock_ms"] + 350
        await alice.wait_until(deadline_ms)
        assert (await alice.view())["clock_ms"] >= deadline_ms
    async with asyncio.timeout(200), open_connection(rules, tmp_path_factory.mktemp("node"), beat_ms=0) as alice:
        await alice.wait_until(0)
        with pytest.raises(EndlessWait, match="no beats"):
            await alice.wait_until(3_600_000)


async def test_the_trader_of_the_guide_quotes_until_the_deadline(world):
    loop = code_block("Wait for a beat or a deadline", "python", page="docs/guides/python-agents.md")
    names = {}
    exec(f"async def quote(alice):\n{textwrap.indent(loop, '    ')}", names)
    async with world.connect(agent="alice") as alice:
        await alice.register()
        await names["quote"](alice)
    assert [time for _, time in world.module_state("market")["quotes"]] == [1000, 2000, 3000, 4000]


async def test_a_world_without_a_clock_refuses_a_deadline():
    with PROTOCOL_VERSION.set(7):
        world = World()
    async with world.connect(agent="ada") as ada:
        with pytest.raises(Unsupported, match=r"spec\.governance\.rules"):
            await ada.wait_until(1)


@pytest.mark.parametrize("time", ["5000", None, True, float("nan"), float("inf"), 1_767_225_600_000])
async def test_a_deadline_must_be_a_time_on_the_clock(world, time):
    async with world.connect(agent="ada") as ada:
        with pytest.raises(InvalidField, match="clock"):
            await ada.wait_until(time)


@pytest.mark.quick
async def test_messages_and_polls_let_time_pass(world):
    async def write(bob):
        await bob.wait_until(2000)
        await bob.act("message.send", to="ada", body="hello")

    async with world.connect(agents=["ada", "bob"]) as (ada, bob):
        await asyncio.gather(ada.register(), bob.register())
        message, _ = await asyncio.gather(anext(ada.inbox()), write(bob))
        assert (message.body, world.clock_ms) == ("hello", 2000)
        assert (await ada.client.player_world(after=world.height, wait_s=30))["clock_ms"] == 3000
        assert (await ada.player.events(world.height + 1, wait_s=1))["events"] == []
        assert world.clock_ms == 4000
        assert len((await ada.player.events(world.height + 1, wait_s=30))["events"]) == 1
        assert world.clock_ms == 5000


async def in_task_group(coroutine):
    async with asyncio.TaskGroup() as group:
        group.create_task(coroutine)


async def in_anyio_group(coroutine):
    async with anyio.create_task_group() as group:
        group.start_soon(lambda: coroutine)


async def through_queue(coroutine):
    async def results():
        yield await queue.get()

    queue, task = asyncio.Queue(), asyncio.create_task(coroutine)
    task.add_done_callback(queue.put_nowait)
    return [result async for result in results()]


async def behind_lock(coroutine):
    async def hold():
        async with lock:
            await coroutine

    lock, task = asyncio.Lock(), asyncio.create_task(hold())
    await asyncio.sleep(0)
    async with lock:
        await task


WAYS_TO_AWAIT = {
    "task": asyncio.create_task,
    "gather": lambda coroutine: asyncio.gather(asyncio.gather(coroutine), asyncio.sleep(0)),
    "wait": lambda coroutine: asyncio.wait([asyncio.create_task(coroutine)], timeout=100),
    "wait_for": lambda coroutine: asyncio.wait_for(coroutine, 100),
    "shield": lambda coroutine: asyncio.wait_for(asyncio.shield(coroutine), 100),
    "as_completed": lambda coroutine: next(iter(asyncio.as_completed([coroutine]))),
    "task group": in_task_group,
    "anyio": in_anyio_group,
    "queue": through_queue,
    "lock": behind_lock,
}


@pytest.mark.parametrize("way", WAYS_TO_AWAIT)
async def test_a_task_that_awaits_a_waiting_task_waits_too(world, way):
    async with asyncio.timeout(10), world.connect(agents=["ada", "idle"]) as (ada, _):
        await WAYS_TO_AWAIT[way](next_event(ada, "market.closed"))
    assert world.clock_ms == 5000


def answer_later():
    """Return a future that is completed from outside any task, like that of a socket or a thread."""
    loop = asyncio.get_running_loop()
    answer = loop.create_future()
    loop.call_later(5, answer.set_result, None)
    return answer


async def await_library_event():
    event = anyio.Event()
    asyncio.get_running_loop().call_later(5, event.set)
    await event.wait()


WAYS_TO_THINK = {
    "sleep": lambda: asyncio.sleep(5),
    "future": answer_later,
    "gather": lambda: asyncio.gather(answer_later()),
    "wait": lambda: asyncio.wait([answer_later()]),
    "wait_for": lambda: asyncio.wait_for(answer_later(), 100),
    "shield": lambda: asyncio.shield(answer_later()),
    "task group": lambda: in_task_group(asyncio.sleep(5)),
    "library": await_library_event,
}


@pytest.mark.parametrize("way", WAYS_TO_THINK)
async def test_no_time_passes_while_another_task_of_an_agent_thinks(world, way):
    async def think():
        await WAYS_TO_THINK[way]()
        return world.clock_ms

    async with world.connect(agent="ada") as ada:
        thinking = asyncio.create_task(think())
        await ada.wait_until(3000)
        assert await thinking == 0


async def test_an_agent_that_waits_for_a_semaphore_of_another_world_loses_no_time(world):
    async def play(world):
        async with world.connect(agent="ada") as ada:
            listening = asyncio.create_task(ada.wait_until(3000))
            async with model:
                await asyncio.sleep(5)
            answered_at = world.clock_ms
            await listening
            return answered_at

    model = asyncio.Semaphore()
    assert await asyncio.gather(play(world), play(copy.copy(world))) == [0, 0]


async def test_a_task_counts_once_it_uses_an_agent_that_another_task_has_connected(world):
    async with contextlib.AsyncExitStack() as stack:
        ada = await asyncio.create_task(stack.enter_async_context(world.connect(agent="ada")))
        await ada.wait_until(1000)
        listening = asyncio.create_task(ada.wait_until(3000))
        await asyncio.sleep(5)
        assert world.clock_ms == 1000
        await listening


async def test_late_agents_are_awaited_briefly_and_other_tasks_hold_no_time(world):
    async def come_late():
        await asyncio.sleep(1)
        await trade(world.connect, "late")

    async def leave_early():
        async with world.connect(agent="early") as early:
            await early.wait_until(1000)
        await asyncio.sleep(1000)

    unrelated = asyncio.create_task(leave_early())
    async with asyncio.timeout(100):
        await asyncio.gather(trade(world.connect, "ada"), come_late())
    unrelated.cancel()
    assert Counter(name for name, _ in world.module_state("market")["quotes"]) == {"ada": 4, "late": 4}


@pytest.mark.parametrize("pauses", [[0] * 4, [0.5] * 4, [1, 10, 10, 10]])
async def test_a_program_that_steps_the_world_keeps_control_of_its_time(world, pauses):
    async def listen():
        async with world.connect(agent="ada") as ada:
            await next_event(ada, "market.closed")

    listening = asyncio.create_task(listen())
    for pause in pauses:
        await asyncio.sleep(pause)
        world.step(ms=100)
    assert world.clock_ms == 400
    await listening
    assert world.clock_ms == 5000


async def test_a_short_timeout_ends_a_wait_between_the_steps_of_a_program(world):
    async with world.connect(agent="ada") as ada:
        for _ in range(10):
            world.step(ms=100)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    await anext(ada.inbox())
    assert world.clock_ms == 1000


async def test_a_wait_without_beats_names_its_subject_and_the_remedy(rules):
    async with World(rules, fast=True, beat_ms=0).connect(agent="ada") as ada:
        await ada.register()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(next_event(ada), 1)
        with pytest.raises(EndlessWait, match=r"the event step\.beat cannot end.*no beats.*@every_beat"):
            await asyncio.wait_for(next_event(ada), 5)
        with pytest.raises(EndlessWait, match=r"clock_ms 1 cannot end.*no beats"):
            await ada.wait_until(1)
        assert (await ada.player.events(2, wait_s=30))["events"] == []
        with pytest.raises(EndlessWait, match="an event that ada may see"):
            await ada.player.events(2, wait_s=30)


async def test_an_agent_that_connects_late_can_end_a_wait_without_beats():
    async def write():
        await asyncio.sleep(10)
        async with world.connect(agent="bob") as bob:
            await bob.register()
            await bob.act("message.send", to="ada", body="hello")

    world, writing = World(), asyncio.create_task(write())
    async with world.connect(agent="ada") as ada:
        await ada.register()
        assert (await anext(ada.inbox())).body == "hello"
    await writing


@pytest.mark.quick
async def test_no_time_passes_for_a_listener_that_outlives_the_connections(world):
    async with world.connect(agent="ada") as ada:
        listening = asyncio.create_task(next_event(ada))
    with pytest.raises(EndlessWait, match="no agent is connected"):
        await listening
    assert world.clock_ms == 0


async def test_the_beats_for_an_event_that_never_comes_are_limited(world, monkeypatch):
    monkeypatch.setattr(timekeeper, "MAX_IDLE_BEATS", 20)
    async with world.connect(agent="ada") as ada:
        await ada.wait_until(30_000)
        for _ in range(30):
            await next_event(ada)
        with pytest.raises(EndlessWait, match=r"the event market\.closed cannot end.* in 20 beats"):
            await next_event(ada, "market.closed")
    assert world.clock_ms == 80_000


@pytest.mark.quick
async def test_a_rule_that_fails_at_a_beat_reaches_the_waiting_agents(rules):
    async with World(rules, fast=True, strict=True, FAILS=True).connect(agents=["ada", "bob"]) as (ada, bob):
        errors = await asyncio.gather(ada.wait_until(9000), anext(bob.inbox()), return_exceptions=True)
    assert [type(error) for error in errors] == [RuleFailed] * 2


async def test_traders_that_never_wait_get_the_remedy(rules, world, monkeypatch):
    async def quote(world, count):
        async with world.connect(agent="ada") as ada:
            await ada.register()
            for _ in range(count):
                await ada.act("market.quote")

    monkeypatch.setattr(busy_loops, "MAX_ROUNDS", 5)
    monkeypatch.setattr(busy_loops, "MAX_ACTIONS", 10)
    await quote(World(rules, fast=True, beat_ms=0), 20)
    for _ in range(3):
        await quote(world, 9)
        world.step(ms=1)
    with pytest.raises(EndlessWait, match=r"ada has acted 10 times .* wait in the loop"):
        await quote(world, 11)


@pytest.mark.parametrize("read", [market_of, lambda me: me.client.module_state("market")])
async def test_polling_between_sleeps_gets_the_remedy(world, read):
    async def poll(me):
        while (await read(me))["open"]:  # noqa: ASYNC110
            await asyncio.sleep(1)

    async with asyncio.timeout(100), world.connect(agent="ada") as ada:
        await ada.register()
        with pytest.raises(EndlessWait, match=r"has polled .*asyncio\.sleep.* wait in the loop"):
            await poll(ada)


async def test_reading_the_same_state_before_each_call_of_a_model_is_not_polling(world):
    async with world.connect(agent="ada") as ada:
        for _ in range(10):
            assert (await ada.client.module_state("market"))["open"]
            await answer_later()
        assert copy.copy(world).clock_ms == 0


async def test_a_task_that_holds_the_time_for_long_is_named(world, caplog):
    async def show_progress():
        await asyncio.sleep(50)

    async with world.connect(agent="ada") as ada:
        await asyncio.gather(show_progress(), ada.wait_until(1000))
    (message,) = caplog.messages
    assert "clock_ms 1000" in message
    assert f"show_progress ({__file__}" in message


async def test_no_time_passes_while_an_mcp_server_serves_a_model(world, caplog):
    async with world.connect(agents=["ada", "bob"]) as (ada, bob):
        async with serving([ada]):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(bob.wait_until(1000), 25)
        assert "world.step" in caplog.text
        await bob.wait_until(1000)


async def test_a_world_that_records_nothing_keeps_only_the_blocks_that_a_stream_needs(rules):
    world = World(rules, fast=True, record=False)
    async with world.connect(agent="ada") as ada, contextlib.aclosing(ada.events(kind="step.beat")) as beats:
        await ada.register()
        for _ in range(4):
            await anext(beats)
            for _ in range(3):
                await ada.act("market.quote")
    assert len(world._chain.blocks.kept) == 3
