"""Beats, births, deaths and scans of tables skip the kernel, and give the same results as if they did not."""

import pytest

from agentworld.fast.chain import FastChain
from agentworld.world import RuleFailed, World
from agentworld_client.errors import ActionNotTaken
from tests.unit.agentworld.scripts import create_script_fixture

pytestmark = pytest.mark.quick


FARM = """
from agentworld import agent, agents, chance, emit, every_beat, on, refuse, remove, rows, start

ROWS = 0
start({"beats": 0})
herd, field = rows("herd"), rows("field")


@on("agent.register")
def arrive(state, action):
    print("arriving")
    herd[action.actor] = [chance(1_000_000), agent(action.actor).position, len(list(agents()))]
    if action.actor == "fox":
        refuse("no foxes")
    if action.actor == "mole":
        herd["hole"] = {1, 2}
    if action.actor == "mayfly":
        remove("mayfly")
    return len(herd)


@on("farm.cull")
def cull(state, action, names: list[str]):
    for name in names:
        herd.pop(name, None)
        remove(name, "culled")
    return [chance(1_000_000), [agent(name) is None for name in names]]


@on("farm.scan")
def scan(state, action):
    field["b"] = field["é"] = field["bb"] = state["beats"]
    field.pop("c", None)
    seen = []
    for key, row in field.items():
        seen.append([key, row])
        field["z" + key[:3]] = 1
        field.pop("zz", None)
    for row in field.values():
        seen.append(row)
        field.pop("zbb", None)
        field["zzz"] = 3
    field["c"] = field["zz"] = 2
    ranges = [field.range("b", "c"), field.range(reverse=True, limit=3), field.range(limit=0), field.range("c", "b")]
    return [seen, [list(one) for one in ranges], list(reversed(field)), list(field.values()), len(field)]


@on("farm.spoil")
def spoil(state, action):
    field["a"] = 1
    field.pop("b", None)
    refuse("spoiled")


@every_beat()
def grow(state):
    print("growing")
    state["beats"] += 1
    for name, row in herd.items():
        row[0] = chance(1_000_000)
    if state["beats"] == 2:
        herd["calf"] = [0]
        emit("farm.born", name="calf")
        remove("dee")
    for number in range(ROWS):
        field[str(number)] = 0
"""


farm = create_script_fixture("farm.py", FARM)


def live(world):
    """Run a life of the farm, and return all that a program can observe of it."""
    ada, bob, *_ = world.agents(["ada", "bob", "cy", "dee", "mayfly"])
    receipts = [*world.step([ada.action("farm.scan"), ada.action("farm.spoil"), bob.action("farm.scan")], ms=1_000)]
    receipts.extend(
        world.step([bob.action("farm.cull", names=["cy", "bob", "nobody"]), ada.action("farm.scan")], ms=2_000)
    )
    world.agent("eve")
    prefixes = (b"row", b"modstate/", b"agent", b"left/", b"near/", b"nonce/", b"draws/", b"meta", b"beat")
    return {
        "receipts": receipts,
        "events": world.events(),
        "selections": [world.events(kind) for kind in ("farm.born", "agent.left", "agent.registered")],
        "history": world.history("farm", "herd"),
        "state": [dict(world._chain.state.tree.items(prefix)) for prefix in prefixes],
    }


@pytest.mark.slow
def test_beats_births_and_deaths_skip_the_kernel_with_the_same_results(farm, monkeypatch, capsys):
    expected = live(World(farm, seed=1, strict=True))
    with monkeypatch.context() as patch:
        patch.delattr(FastChain, "_create_run")
        world = World(farm, seed=1, strict=True, fast=True)
        assert live(world) == expected
    world.verify()
    printed = capsys.readouterr().out

    monkeypatch.setattr(FastChain, "_open_shortcut", lambda _: None)
    assert live(World(farm, seed=1, strict=True, fast=True)) == expected
    assert capsys.readouterr().out == printed


@pytest.mark.slow
@pytest.mark.parametrize(("name", "error"), [("fox", ActionNotTaken), ("mole", RuleFailed)])
def test_refused_or_failed_registration_runs_once_and_leaves_no_agent(farm, capsys, name, error):
    worlds = [World(farm, seed=1, strict=True, fast=fast) for fast in (True, False)]
    for world in worlds:
        with pytest.raises(error):
            world.agent(name)
        assert (world.value(f"agent/{name}"), world.rows("farm", "herd")) == (None, {})
        world.agent("ada")
    assert capsys.readouterr().out == "arriving\n" * 2
    assert worlds[0].rows("farm", "herd") == worlds[1].rows("farm", "herd")
    assert worlds[0].verify().state_root == worlds[1].state_root


@pytest.mark.slow
def test_agent_that_was_removed_cannot_act_but_can_return(farm):
    world = World(farm, seed=1, strict=True, fast=True)
    ada = world.agent("ada")
    receipts = world.step([ada.action("farm.cull", names=["ada"]), ada.action("farm.scan")])
    assert [receipt.code for receipt in receipts] == ["", "not_found"]
    assert world.agent("ada").act("farm.cull", names=[]).ok
    with pytest.raises(RuleFailed, match="remove"):
        ada.act("farm.cull", names=["Not an id"])
    world.verify()


@pytest.mark.slow
def test_beat_that_writes_too_many_rows_fails_even_if_they_are_unchanged(farm):
    world = World(farm, strict=True, fast=True, fuel_limit=20_000_000, ROWS=1_100)
    world.step(ms=1_000)
    with pytest.raises(RuleFailed, match="at most 1024 rows"):
        world.fork("limited", fuel_limit=10_000_000).step(ms=1_000)


def test_rows_that_were_only_read_are_not_copied(farm, monkeypatch):
    world = World(farm, strict=True, fast=True)
    ada = world.agent("ada")
    monkeypatch.setattr(FastChain, "_open_shortcut", lambda _: None)
    monkeypatch.delattr("agentworld.values.kept")
    assert ada.act("farm.scan").ok


@pytest.mark.slow
def test_payload_is_checked_unless_its_types_make_it_valid(tmp_path):
    (path := tmp_path / "gate.py").write_text(
        "from typing import Literal\nfrom agentworld import on\n"
        "@on('gate.open')\ndef open_(state, action, width: int): pass\n"
        "@on('gate.paint')\ndef paint(state, action, color: Literal['red']): pass\n"
    )
    world = World(path, strict=False, fast=True)
    ada = world.agent("ada")
    actions = [ada.action("gate.open", **payload) for payload in ({"width": 1}, {"width": True}, {}, {"depth": 1})]
    actions += [ada.action("gate.paint", color=color) for color in ("red", "blue")]
    assert [receipt.ok for receipt in world.step(actions)] == [True, False, False, False, True, False]
