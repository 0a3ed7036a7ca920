"""An in-process world behaves like a deployed one and runs the same agent programs."""

import asyncio
import copy
import pickle
from pathlib import Path

import pytest

from agentworld.world import BEGINNING_MS, RuleFailedWarning, World
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import ActionNotTaken
from agentworld_core.errors import InvalidField, NotAvailable, NotFound, WrongWorld
from agentworld_core.messages import MAX_ACTIONS_PER_BATCH
from agentworld_sandbox import WasmSandbox

pytestmark = pytest.mark.quick


COUNTER = Path(__file__).parents[3] / "examples" / "modules" / "counter" / "counter.wasm"


def test_act_applies_the_action_and_returns_its_receipt():
    world = World(COUNTER)
    ada = world.agent("ada", x=3)
    receipt = ada.act("counter.add", by=5)
    assert (receipt.ok, receipt.height, receipt.results) == (True, 2, {"counter": 5})
    assert world.module_state("counter") == [5, 1]
    assert world.value("agent/ada")["position"] == [3, 0]
    assert world.agent("ada").act("counter.add", by=1).results == {"counter": 6}
    assert world.value("agent/bob") is None


@pytest.mark.parametrize(
    ("kind", "payload", "code", "says"),
    [
        ("counter.take", {}, "unsupported", "use one of .*counter.add"),
        ("agent.move", {"to": 5}, "invalid_field", "two integers"),
        ("message.send", {"to": "bob", "body": "hello"}, "not_found", "bob is not registered"),
        ("message.send", {"to": "bob", "body": "x" * 2000}, "too_large", "limit"),
    ],
)
def test_refused_action_raises_with_its_code_and_reason(kind, payload, code, says):
    ada = World([COUNTER], strict=False).agent("ada")
    with pytest.raises(ActionNotTaken, match=says) as refused:
        ada.act(kind, **payload)
    assert refused.value.code == code


def test_step_commits_its_actions_in_one_block_and_advances_time():
    world = World()
    ada, bob = world.agent("ada"), world.agent("bob")
    receipts = world.step([ada.action("agent.move", to=[1, 0]), bob.action("message.send", to="eve", body="")], ms=250)
    assert [(receipt.height, receipt.code) for receipt in receipts] == [(3, ""), (3, "not_found")]
    assert (world.height, world.time_ms) == (3, BEGINNING_MS + 250)
    assert world.step() == ()
    assert (world.height, world.time_ms) == (4, BEGINNING_MS + 250)
    with pytest.raises(WrongWorld):
        World(name="other").step([ada.action("agent.move", to=[1, 0])])


def test_events_can_be_filtered_and_read_as_a_table():
    world = World([COUNTER])
    ada = world.agent("ada")
    ada.act("counter.add", by=2)
    world.step([ada.action("counter.add", by=3)], ms=40)
    assert [event.kind for event in world.events("agent.*")] == ["agent.registered"]
    assert [event.data["total"] for event in world.events("counter.changed")] == [2, 5]
    assert [event.height for event in world.events(["counter.*", "step.started"], start=3)] == [3, 3]
    rows = world.table("counter.changed")
    assert [row.pop("action_id") for row in rows] == [event.caused_by for event in world.events("counter.changed")]
    assert [(row.pop("action_agent"), row.pop("time_utc")[-7:]) for row in rows] == [
        ("ada", "00.000Z"),
        ("ada", "00.040Z"),
    ]
    assert rows == [
        {"height": 2, "time_ms": BEGINNING_MS, "event": "counter.changed", "by": 2, "actor": "ada", "total": 2},
        {"height": 3, "time_ms": BEGINNING_MS + 40, "event": "counter.changed", "by": 3, "actor": "ada", "total": 5},
    ]


@pytest.mark.slow
def test_actions_that_exceed_one_block_spill_into_the_next():
    world, count = World(), MAX_ACTIONS_PER_BATCH + 1
    ada = world.agent("ada")
    receipts = world.step([ada.action("object.create", object_id=f"o{number}", data=0) for number in range(count)])
    assert len(receipts) == count
    assert {receipt.height: receipt.ok for receipt in receipts} == {2: True, 3: True}


async def busy(world, name):
    async with world.connect(agent=name) as me:
        await me.register()
        for number in range(5):
            await me.act("counter.add", by=number)
            await asyncio.sleep(0)


async def run_of_many_agents(seed):
    world = World([COUNTER], seed=seed)
    await asyncio.gather(*[busy(world, f"agent-{number}") for number in range(8)])
    return world


async def test_connected_agents_follow_events_and_read_messages():
    world = World([COUNTER])
    async with world.connect(agent="ada") as ada, world.connect(agent="bob") as bob:
        await ada.register()
        await bob.register(1, 2)
        follower = asyncio.create_task(anext(ada.events(kind="counter.changed")))
        await bob.act("message.send", to="ada", body="hello")
        await bob.act("counter.add", by=4)
        assert (await follower).data["total"] == 4
        assert [entry["value"]["body"] for entry in await ada.client.state_entries("mail/ada/")] == ["hello"]
        assert (await anext(ada.inbox())).body == "hello"
        assert [event.kind async for event in ada.events(1, kind="agent.*", follow=False)] == ["agent.registered"] * 2
        with pytest.raises(ActionNotTaken, match="use one of"):
            await ada.act("counter.take")
        assert await ada.client.module_state("counter") == [4, 1]
        with pytest.raises(NotAvailable, match="/v1/status"):
            await ada.client.status()


async def test_concurrent_agents_reach_the_same_state_with_the_same_seed_and_in_a_replay(tmp_path):
    world, same, other = [await run_of_many_agents(seed) for seed in (7, "7", 8)]
    assert world.module_state("counter") == [80, 40]
    assert world.height < 20
    assert world.state_root == same.state_root != other.state_root
    fork = World(COUNTER, native=True).fork("other")
    fork.agent("ada").act("counter.add", by=1)
    for run in (world, fork):
        report = run.export(path := tmp_path / f"{run.name}.tar")
        assert (report.height, report.state_root) == (run.height, run.state_root)
        with ArchiveSource(path) as archive:
            verifier = Verifier(await archive.genesis(), replay=True, sandbox=WasmSandbox.with_user_cache())
            assert (await verifier.verify(archive)).state_root == run.state_root


def test_unreadable_module_is_named_in_the_error(tmp_path):
    with pytest.raises(InvalidField, match=r"nothing\.wasm"):
        World([tmp_path / "nothing.wasm"])
    alone = tmp_path / "alone.wasm"
    alone.write_bytes(COUNTER.read_bytes())
    with pytest.raises(InvalidField, match=r"alone\.json or manifest\.json"):
        World([alone])
    alone.with_suffix(".json").write_text("[]")
    with pytest.raises(InvalidField, match=r"alone\.json: must be a JSON object"):
        World([alone])


@pytest.mark.slow
def test_fork_inherits_state_and_agents_and_does_not_affect_its_parent(tmp_path, text_snapshot):
    rules = tmp_path / "lake.py"
    source = """from agentworld import on, start
start({"stock": 10})
@on("lake.fish")
def fish(lake, action):
    lake["stock"] -= 1
    return lake["stock"]
"""
    rules.write_text(source)
    world = World([rules])
    ada = world.agent("ada", x=3)
    world.step([ada.action("lake.fish") for _ in range(3)], ms=500)
    rules.write_text(source.replace("-= 1", "-= 5"))
    future = world.fork("other", [rules])
    assert (future.height, future.time_ms, future.module_state("lake")) == (0, world.time_ms, {"stock": 7})
    assert future.agent("ada").act("lake.fish").results == {"lake": 2}
    assert ada.act("lake.fish").results == {"lake": 6}
    third = future.fork("third")
    assert third.agent("ada").act("lake.fish").results == {"lake": -3}
    with pytest.raises(InvalidField, match=r"^world_id: ") as caught:
        world.fork("world")
    assert str(caught.value) == text_snapshot


LIMPING = """
from agentworld import on, on_event


@on("agent.move")
def near(state, action):
    return state["walls"]


@on_event("agent.registered")
def greet(state, event):
    return state["gifts"]
"""
CORRECTED = LIMPING.replace('state["walls"]', "7").replace('state["gifts"]', "None")


def test_script_file_name_may_be_uppercase(tmp_path):
    (tmp_path / "LAKE.PY").write_text(CORRECTED)
    assert World(tmp_path / "LAKE.PY", native=True).agent("ada").act("agent.move", to=[1, 1]).results == {"lake": 7}


@pytest.mark.slow
@pytest.mark.parametrize("native", [True, False])
def test_failed_rule_refuses_the_action_and_reports_its_location(save_script, native):
    world = World(save_script("town.py", LIMPING), native=native, strict=False)
    with pytest.warns(RuleFailedWarning, match="in greet"):
        ada = world.agent("ada")
    with pytest.raises(ActionNotTaken, match=r'town failed: File "town.py", line 7, in near: KeyError') as refused:
        ada.act("agent.move", to=[3, 4])
    assert refused.value.code == "rule_failed"
    assert world.value("agent/ada")["position"] == [0, 0]
    assert [event.payload["code"] for event in world.events("module.call_failed")] == ["trap", "trap"]


@pytest.mark.slow
@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, lambda world: pickle.loads(pickle.dumps(world))])
def test_copied_world_is_independent_and_reaches_the_same_state(save_script, native, copied):
    world = World(save_script("lake.py", CORRECTED), native=native, seed=7)
    world.agent("ada")
    other = copied(world)
    world.agent("ada").act("agent.move", to=[1, 1])
    assert (world.height, other.height) == (2, 1)
    other.agent("ada").act("agent.move", to=[1, 1])
    assert other.state_root == world.state_root


async def test_copied_agent_acts_in_a_copy_of_the_world():
    world = World()
    ada = world.agent("ada")
    async with world.connect(agent="bob") as bob:
        await bob.register()
        for someone in (copy.deepcopy(ada), pickle.loads(pickle.dumps(ada))):
            assert someone.act("agent.move", to=[1, 1]).height == 3
        for someone in (copy.deepcopy(bob), pickle.loads(pickle.dumps(bob))):
            assert (await someone.act("agent.move", to=[1, 1])).height == 3
    assert world.height == 2


@pytest.mark.slow
def test_unknown_table_or_module_raises_instead_of_returning_no_rows(tmp_path):
    rules = "from agentworld import on, rows\n@on('a.b')\ndef rule(state, action):\n    rows('boats')['x'] = 1\n"
    (tmp_path / "lake.py").write_text(rules)
    (tmp_path / "sea.py").write_text(rules + "    rows(action.kind)['x'] = 1\n")
    world = World([tmp_path / "lake.py", tmp_path / "sea.py"])
    assert world.rows("lake", "boats") == world.rows("sea", "a.b") == {}
    with pytest.raises(NotFound, match=r"^lake .* boat;.*: boats$"):
        world.rows("lake", "boat")
    with pytest.raises(NotFound, match=r" lakes;.*: lake, sea$"):
        world.rows("lakes", "boats")


@pytest.mark.parametrize("fast", [False, True])
def test_a_step_with_the_same_action_twice_can_be_exported(tmp_path, fast):
    world = World(fast=fast)
    action = world.agent("ada").action("agent.move", to=[1, 2])
    assert [receipt.code for receipt in world.step([action] * 3)] == ["", "nonce_used", "nonce_used"]
    assert world.export(tmp_path / "run.tar").height == world.height == 4
