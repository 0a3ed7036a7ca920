"""A rule gets back what it has stored, with its types and its order, in every kind of in-process world."""

import copy
from contextvars import ContextVar

import pytest

from agentworld import world as worlds
from agentworld.fast import outputs
from agentworld.fast.encoding import write_stored
from agentworld.world import RuleFailed, RunDiffers, World
from agentworld_client.formats.json_format import document
from agentworld_core.codec import decode_value, encode_value
from agentworld_sandbox.migration_checks import describe_changes
from tests.effort import seeds
from tests.stored_values import STEPS, Model, as_message, shape, to_program

MODES = {"signed": {}, "native": {"native": True}, "fast": {"fast": True}}
LISTENER = f"""
from agentworld import on_event, rows
{STEPS}
@on_event("shelf.changed")
def hear(state, event):
    state["heard"] = [shape(event.payload), shape(dict(rows("boxes", "shelf")))]
"""
MIGRATIONS = """
@migration("wrap-state", in_new_worlds=True)
def wrap_state(state):
    state["zz"] = state.pop("zz", None)
    state["a"] = ({"y": 1, "x": (2,)},)

@migration("wrap-rows", boxes, batch=1, in_new_worlds=True)
def wrap_rows(state, key, row):
    return {"was": row, "at": (key, 1)}
"""


def create_world(directory, model, **options):
    (directory / "shelf.py").write_text(model.write_rules(), encoding="utf-8")
    return World(directory / "shelf.py", rows={"shelf.boxes": model.boxes}, strict=True, **options)


def assert_stored(world, model, height=None):
    assert repr(world.module_state("shelf", height=height)) == repr(model.state)
    assert repr(world.rows("shelf", "boxes", height=height)) == repr(model.boxes)
    assert repr(document(world.view("ada", height)["views"]["shelf"])) == repr(document(model.view))


def play(world, model, sizes):
    """Take one block of steps for each size, and compare all that a program can see of them."""
    ada = world.agent("ada")
    for size in sizes:
        steps = [model.take_step() for _ in range(size)]
        receipts = world.step([ada.action("shelf.step", **step.payload) for step in steps])
        assert [receipt.message for receipt in receipts] == [""] * size
        assert [repr((receipt.results or {}).get("shelf")) for receipt in receipts] == [
            repr(step.result) for step in steps
        ]
        events = world.events("shelf.changed", start=world.height)
        assert [repr(event.data) for event in events] == [repr(document(step.event)) for step in steps if step.event]
        assert_stored(world, model)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", seeds("STORED_VALUE_SEEDS", 20, few=0, some=1))
def test_rules_get_the_results_of_plain_objects(tmp_path, seed, mode):
    model = Model(seed)
    world = create_world(tmp_path, model, **MODES[mode])
    assert repr(world.module_state("shelf")) == repr(model.state)
    play(world, model, [1] * 20 + [20, 20])
    earlier, height = copy.deepcopy(model), world.height
    play(copy.copy(world), copy.deepcopy(model), [5])
    play(world.fork("other", fast=mode != "fast"), copy.deepcopy(model), [1, 10])
    play(world, model, [10])
    assert_stored(world, earlier, height)
    world.export(tmp_path / "world.tar")  # this verifies a fast world
    world = World.from_source(tmp_path / "world.tar", tmp_path / "shelf.py", strict=True, **MODES[mode])
    play(world, model, [5])

    (tmp_path / "shelf.py").write_text(model.write_rules() + MIGRATIONS, encoding="utf-8")
    world = world.fork("migrated", tmp_path / "shelf.py")
    world.step(ms=5_000)
    model.state["zz"] = model.state.pop("zz", None)
    model.state["a"] = ({"y": 1, "x": (2,)},)
    model.boxes = {key: {"was": row, "at": (key, 1)} for key, row in model.boxes.items()}
    assert_stored(world, model)
    play(world, model, [1, 10])
    world.verify()


@pytest.mark.parametrize("mode", ["signed", "fast"])
def test_another_module_reads_the_same_rows_and_events(tmp_path, mode):
    model = Model(100)
    (tmp_path / "ear.py").write_text(LISTENER, encoding="utf-8")
    world = create_world(tmp_path, model, **MODES[mode]).fork("heard", tmp_path / "ear.py")
    for _ in range(40):
        step = model.take_step()
        world.agent("ada").act("shelf.step", **step.payload)
        if step.event:
            assert world.module_state("ear")["heard"] == [shape(step.event), shape(model.boxes)]
        assert_stored(world, model)
    world.verify()


def test_a_fast_world_of_version_7_sorts_as_the_kernel_does(tmp_path, monkeypatch):
    monkeypatch.setattr(worlds, "PROTOCOL_VERSION", ContextVar("version", default=7))
    (tmp_path / "ear.py").write_text(LISTENER, encoding="utf-8")
    alone = create_world(tmp_path, Model(0), fast=True)
    for world in (alone, alone.fork("heard", tmp_path / "ear.py")):
        ada, step = world.agent("ada"), {"path": [], "name": "set", "key": "al", "is_quiet": False}
        ada.act("shelf.put", box="c", program=to_program({"zoe": (1,), "b": 2}))
        for box in ("c", ""):
            ada.act("shelf.step", **step, box=box, program=to_program(({"10": 1, "9": 2},)))
        assert repr(world.rows("shelf", "boxes")["c"]) == "{'b': 2, 'al': [{'9': 2, '10': 1}], 'zoe': [1]}"
        assert list(world.module_state("shelf")) == ["9", "al", "inner", "walls"]
        assert repr(world.module_state("shelf")) == repr(as_message(world.module_state("shelf")))
        world.verify()


@pytest.mark.parametrize(
    ("row", "difference"),
    [
        ({"zoe": 1, "al": 2}, r"order of the keys .*boxes/c.* is \['al', 'zoe'\] in this run, but \['zoe', 'al'\]"),
        ({"al": (2,)}, r"\['al'\] is \[2\] in this run, but \(2,\) in the kernel"),
    ],
)
def test_verify_finds_another_order_and_a_lost_tuple(tmp_path, monkeypatch, row, difference):
    monkeypatch.setattr(outputs, "copy_value", lambda value, *_: decode_value(encode_value(value)))
    monkeypatch.setattr(outputs.OutputStore, "_encode_state", lambda _, __, state: write_stored(state))
    world = create_world(tmp_path, Model(0), fast=True)
    world.agent("ada").act("shelf.put", box="c", program=to_program(row))
    with pytest.raises(RunDiffers, match=difference):
        world.verify()


@pytest.mark.parametrize(
    ("after", "problems"),
    [
        ({"zoe": ({"b": 1, "new": 2},), "new": 3, "al": 2}, []),
        ({"al": 2, "zoe": ({"b": 1},)}, ["changes the order of the keys of state"]),
        ({"zoe": [{"b": 1}], "al": 2}, ["changes state['zoe'] from ({'b': 1},) to [{'b': 1}]"]),
    ],
)
def test_a_migration_changes_start_if_it_reorders_it_or_replaces_a_tuple(after, problems):
    start = {"zoe": ({"b": 1},), "al": 2}
    assert list(describe_changes("state", start, start, after)) == problems


SUBCLASSES = """
from collections import Counter, OrderedDict, defaultdict, namedtuple
from typing import TypedDict
from agentworld import emit, on, rows

class Account(TypedDict):
    gold: int

class Savings(Account):
    at: tuple

class Names(list):
    pass

def create(name):
    return {
        "Counter": Counter("ba"),
        "OrderedDict": OrderedDict([("b", 1), ("a", 1)]),
        "defaultdict": defaultdict(int, {"b": 1, "a": 1}),
        "Point": namedtuple("Point", ["x", "y"])(1, 2),
        "Names": Names([1, 2]),
    }[name]

@on("odd.store")
def store(state, action, name: str, place: str):
    (state if place == "state" else rows("things"))["it"] = [create(name)]

@on("odd.send")
def send(state, action, name: str):
    emit("odd.sent", it=create(name))
    return create(name)

@on("odd.open")
def open_account(state, action):
    state["own"] = rows("accounts")["ada"] = Savings(gold=1, at=(1, 2))
    return type(Account(gold=1)) is dict
"""


@pytest.mark.parametrize("mode", MODES)
def test_a_typed_dict_can_be_stored_but_a_subclass_can_only_be_sent(save_script, mode):
    world = World(save_script("odd.py", SUBCLASSES), strict=True, **MODES[mode])
    assert world.agent("ada").act("odd.open").results == {"odd": True}
    assert world.rows("odd", "accounts")["ada"] == world.module_state("odd")["own"] == {"gold": 1, "at": (1, 2)}
    for name in ("Counter", "OrderedDict", "defaultdict", "Point", "Names"):
        for place in ("state", "row"):
            with pytest.raises(RuleFailed, match=f"TypeError: .*{name}"):
                world.agent("ada").act("odd.store", name=name, place=place)
    for name in ("Counter", "OrderedDict", "defaultdict", "Point"):
        expected = "[1, 2]" if name == "Point" else "{'b': 1, 'a': 1}"
        assert repr(world.agent("ada").act("odd.send", name=name).results["odd"]) == expected
        assert repr(world.events("odd.sent")[-1].data["it"]) == expected
    world.verify()
