"""The bounded summary of how the states of two worlds differ, and its output in `agentworld compare`."""

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from agentworld.world import World
from agentworld_cli.app import NOT_VERIFIED, app
from agentworld_client.audit import state_summary
from agentworld_client.audit.state_summary import differing_parts
from agentworld_core.codec import encode_ordered
from agentworld_core.errors import NotFound
from agentworld_core.world.tree import Tree

pytestmark = pytest.mark.quick


def parts(one: dict[str, Any], other: dict[str, Any], most: int = 5) -> dict[str, Any]:
    trees = [Tree.of({key.encode(): encode_ordered(value) for key, value in it.items()}) for it in (one, other)]
    return differing_parts(*trees, most=most)


def compared(folder: Path, one: World, other: World, *words: str) -> Result:
    for name, world in (("one", one), ("other", other)):
        if not (folder / name).exists():
            world.export(folder / name)
    return CliRunner().invoke(app, ["compare", str(folder / "other"), "--source", str(folder / "one"), *words])


def test_table_summary_has_statistics_and_differing_rows():
    same = {"row/town/people/ada": {"gold": 1, "age": 3}, "row/town/people-2/x": 1}
    one = {**same, "row/town/people/bob": {"gold": 5, "age": 4, "news": None, "sick": 1}, "nonce/bob/key": 1}
    other = {**same, "row/town/people/bob": {"gold": 9, "age": 4, "sick": True}, "row/town/people/e/ve": "new"}
    (part,) = parts(one, other)["parts"]
    assert (part["part"], part["counts"], part["differing"], part["more"]) == ("row/town/people", [2, 3], 2, False)
    gold = [{"count": 2, "sum": 6, "least": 1, "most": 5}, {"count": 2, "sum": 10, "least": 1, "most": 9}]
    sick = [{"count": 1, "sum": 1, "least": 1, "most": 1}, None]
    assert part["numbers"] == [{"path": ["gold"], "values": gold}, {"path": ["sick"], "values": sick}]
    assert part["differences"] == [
        {"key": "bob", "path": ["gold"], "one": 5, "other": 9},
        {"key": "bob", "path": ["news"], "one": None},
        {"key": "bob", "path": ["sick"], "one": 1, "other": True},
        {"key": "e/ve", "path": [], "other": "new"},
    ]


def test_resources_are_summed_by_kind_and_undecodable_state_is_shown_as_hex():
    one = {"resource/ada/power": {"amount": 1}, "resource/ada/data": {"amount": 7}, "modstate/m": {"state": b"\xff"}}
    state, resources = parts(one, {**one, "resource/bob/power": {"amount": 2}, "modstate/m": {"state": b"\xfe"}})[
        "parts"
    ]
    assert state["differences"] == [{"key": "", "path": [], "one": "ff", "other": "fe"}]
    assert [(it["path"], it["values"][1]["sum"]) for it in resources["numbers"]] == [(["power"], 3)]


def test_another_order_or_a_tuple_is_a_difference():
    one, other = {"zoe": [3, 4], "al": [{"b": 1, "a": 2}]}, {"al": [{"a": 2, "b": 1}], "zoe": (3, 4)}
    (part,) = parts({"row/town/queues/x": one}, {"row/town/queues/x": other})["parts"]
    assert [(item["path"], item["one"], item["other"]) for item in part["differences"]] == [
        (["zoe"], [3, 4], (3, 4)),
        (["al"], one["al"], other["al"]),
        (["(order of keys)"], ["zoe", "al"], ["al", "zoe"]),
    ]


def test_summary_size_is_bounded_for_many_rows_fields_and_tables():
    def state(gold: int) -> dict[str, Any]:
        rows = {
            f"row/a/people/{at}": {"owes": {f"{at}-{to}": gold for to in range(30)}, "wealth": gold}
            for at in range(500)
        }
        return rows | {f"row/b/{at}/x": gold for at in range(60)}

    found = parts(state(1), state(2), most=3)
    people = found["parts"][0]
    assert (len(found["parts"]), found["more_keys"]) == (50, 11)
    assert (people["differing"], len(people["differences"]), people["more"]) == (500, 3, True)
    assert (len(people["numbers"]), people["numbers"][-1]["path"]) == (20, ["wealth"])


def test_compare_prints_the_summary_of_two_forks(tmp_path, text_snapshot):
    world = World()
    world.agents(["ada", "bob"])
    futures = world.fork("left"), world.fork("right")
    for x, future in enumerate(futures):
        future.agent("ada").act("agent.move", to=[x, 9])
        future.agent("bob").act("object.create", object_id="sign", data={"says": "[bold]\x1b", "size": x})
    shown = compared(tmp_path, *futures)
    lines = [" ".join(line.split()) for line in shown.stdout.partition("\n\n")[2].splitlines()]
    assert shown.exit_code == NOT_VERIFIED
    assert {"ada position [0, 9] [1, 9]", "sign data.size 0 1"} <= {*lines}
    assert lines == text_snapshot
    assert json.loads(compared(tmp_path, *futures, "--rows", "0", "-o", "json").stdout)["outcome"] is None


def test_newlines_in_agent_data_are_escaped(tmp_path):
    world = World()
    world.agent("ada").act("object.create", object_id="sign", data={"a\nb": ""})
    future = world.fork("other")
    future.agent("ada").act("object.update", object_id="sign", data={"a\nb": "x\nheight  9  9"})
    last = compared(tmp_path, world, future).stdout.splitlines()[-1]
    assert " ".join(last.split()) == r"sign data.a\nb x\nheight 9 9"


def test_compare_reports_identical_states(tmp_path, text_snapshot):
    world = World()
    world.agent("ada")
    shown = compared(tmp_path, world, world.fork("idle"))
    assert shown.exit_code == 0
    assert shown.stdout.splitlines()[-1] == text_snapshot


def test_divergence_is_reported_even_if_a_state_is_unavailable(tmp_path, monkeypatch, text_snapshot):
    async def gone(*_: object, **__: object) -> None:
        raise NotFound("pruned for this test")

    monkeypatch.setattr(state_summary, "chain_at", gone)
    runs = World(), World()
    for name, run in zip(("ada", "bob"), runs, strict=True):
        run.agent(name)
    shown = compared(tmp_path, *runs)
    assert (shown.exit_code, "height 1" in shown.stdout) == (NOT_VERIFIED, True)
    (explanation,) = (line for line in shown.stdout.splitlines() if "pruned for this test" in line)
    assert explanation == text_snapshot


@pytest.mark.slow
def test_runs_with_the_same_seed_are_compared_at_their_heads_or_at_a_given_height(tmp_path):
    runs = World(seed=1), World(seed=1)
    for steps, run in enumerate(runs, 1):
        for x in range(steps):
            run.agent("ada").act("agent.move", to=[x, steps])
    found = [json.loads(compared(tmp_path, *runs, "-o", "json", *to).stdout) for to in ((), ("--to", "2"))]
    assert [it["outcome"]["heights"] for it in found] == [[2, 3], [2, 2]]
    assert [it["outcome"]["parts"][0]["differences"][0]["other"] for it in found] == [[1, 2], [0, 2]]


def test_departed_agent_is_a_difference_but_a_helper_is_not():
    here = {"position": [0, 0]}
    one = {"agent/ada": here, "agent/bob": here, "agent/dev-town": {"helper": True, **here}}
    (part,) = parts(one, {"agent/ada": here, "left/bob": {}})["parts"]
    assert (part["counts"], [found["key"] for found in part["differences"]]) == ([2, 1], ["bob"])
