"""A fast world stores and refuses the same values as the kernel, whatever a rule leaves in its rows."""

import collections
import enum
import random
import tracemalloc

import pytest

from agentworld.fast.chain import FastChain
from agentworld.fast.encoding import write_payload
from agentworld.world import RuleFailed, World
from agentworld_core.codec import encode_value

RULES = r"""
from agentworld import chance, choice, on, refuse, rows, sha256

left, right = rows("left"), rows("right")
KEYS = [str(number) for number in range(30)] + ["", "\0", "\0\0", "é", "x" * 15, "x" * 16]
SHARED = [1]

def attempt(function, *arguments):
    try:
        return repr(function(*arguments))
    except (KeyError, TypeError) as error:
        return type(error).__name__

def stir(table, key):
    other = choice([left, right]).get(choice(KEYS), {"v": []})
    row, twice, kind = table.setdefault(key, {"v": []}), [], chance(12)
    if kind == 1:
        del table[key]
    elif kind == 2:
        table[choice(KEYS)] = row
    elif kind == 3:
        row["v"] = choice([other["v"], SHARED])
    elif kind == 4:
        row["v"] = row["w"] = twice
    elif kind == 5:
        row[choice(KEYS)] = 1
    elif kind == 6:
        row["v"] = [choice([-0.0, (1, 2), {"b": 1, "a": 2}, {"aa": 1, "b": 2}, True, None, b"a", 2**63, 1.0])]
    else:
        row["v"].append(choice(KEYS))

@on("x.stir")
def stir_all(state, action, ending: str):
    seen = [attempt(lambda: table[key]) + str(key in table) for key in KEYS[::3] for table in (left, right)]
    seen += [attempt(left.get, 1), attempt(left.setdefault, "1"), attempt(lambda: left[None])]
    for _ in range(40):
        stir(choice([left, right]), choice(KEYS))
    seen += [list(left.values()), list(right.items()), len(left), SHARED, type(left) is type(right)]
    left.get(choice(KEYS))
    if ending == "refuse":
        refuse("no")
    if ending == "fail":
        right["missing"]
    if ending == "large":
        left["large"] = "x" * 5000
    return sha256(repr(seen))
"""


def stir_rows(path, **mode):
    """Leave aliases, tuples and unsorted dicts in rows, and return everything that the later calls see."""
    world, rng, results = World(path, seed=5, strict=True, fuel_limit=1_000_000_000, **mode), random.Random(5), []
    ada = world.agent("ada")
    for ending in rng.choices(["", "refuse", "fail", "large"], [12, 1, 1, 1], k=80):
        try:
            results.append(world.step([ada.action("x.stir", ending=ending)])[0].results)
        except RuleFailed as error:
            results.append([line for line in str(error).splitlines() if "last row read" in line])
    return results, world.rows("x", "left"), world.rows("x", "right")


def test_rows_are_the_same_as_in_the_kernel(save_script):
    path = save_script("x.py", RULES)
    expected = stir_rows(path)
    assert "last row read" in str(expected)
    assert sum(isinstance(result, dict) for result in expected[0]) > 50
    assert stir_rows(path, fast=True) == expected


FLAT_RULES = """
from agentworld import chance, choice, on, refuse, rows

table, SHARED = rows("table"), [1]
ITEMS = [1, 1.0, True, None, "a", 0.0, -0.0, 0.5, 2**63, b"a", (1,), [1]]

@on("x.stir")
def stir(state, action):
    read = choice([lambda key: table.get(key), lambda key: list(table.values()), lambda key: table.pop(key, None)])
    seen = repr([read(choice("abcdef")), SHARED])
    row, kind = table.setdefault(choice("abc"), choice([[], {}])), chance(12)
    if len(row) > 2:
        row.clear()
    if isinstance(row, list):
        row.append(choice(ITEMS))
    else:
        row[choice("xyz")] = choice(ITEMS)
    if kind <= 3:
        table[choice("abc")] = [row, SHARED, {"x": [1]}][kind - 1]
    elif kind == 4:
        refuse("no")
    elif kind == 5:
        table["a"] = [2**64]
    elif kind == 6:
        table["large"] = ["x" * 5000]
    return seen if chance(2) == 1 else None
"""


@pytest.mark.quick
@pytest.mark.filterwarnings("ignore::agentworld.world.RuleFailedWarning")
def test_a_row_that_stays_decoded_between_calls_is_the_stored_one(tmp_path):
    (path := tmp_path / "x.py").write_text(FLAT_RULES, encoding="utf-8")

    def run(**mode):
        world = World(path, seed=5, strict=False, **mode)
        ada = world.agent("ada")
        receipts = world.step([ada.action("x.stir") for _ in range(500)])
        return [(receipt.ok, receipt.results) for receipt in receipts], repr(world.rows("x", "table"))

    expected = run()
    assert sum(ok for ok, _ in expected[0]) > 300
    assert run(fast=True) == expected


def test_a_table_does_not_keep_long_texts_that_were_looked_up(tmp_path):
    (tmp_path / "x.py").write_text(
        "from agentworld import *\nwords = rows('words')\n@every_beat()\ndef step(state):\n"
        "    assert not any(str(random()) + 'x' * 5000 in words for _ in range(2000))\n"
    )
    world = World(tmp_path / "x.py", strict=True, fast=True, record=False)
    tracemalloc.start()
    try:
        world.step(ms=1_000)
        kept_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < 2_000_000 < peak_bytes


def subclass_of(base):
    return type("Own", (base,), {})


def places_of(value):
    return [value, [value], [1, value], {"a": value}, {"a": 1, "b": [value]}, {"b": value, "a": 1}]


def assert_left_to_the_kernel(value, plain):
    """The equal plain value comes first, so that no cache can mistake the other one for it."""
    for place, plain_place in zip(places_of(value), places_of(plain), strict=True):
        assert write_payload(plain_place) == encode_value(plain_place)
        assert write_payload(place) is None


@pytest.mark.parametrize("plain", [b"a", "a", 1, 0.5])
def test_a_subclass_of_a_scalar_is_not_plain_data(plain):
    assert_left_to_the_kernel(subclass_of(type(plain))(plain), plain)
    assert_left_to_the_kernel(enum.Enum("Own", {"member": plain}, type=type(plain)).member, plain)


def test_an_object_with_a_buffer_is_not_plain_data():
    numpy = pytest.importorskip("numpy", reason="needs NumPy, which has no build for this Python version")
    for value in (numpy.float64(0.5), numpy.str_("a"), numpy.bytes_(b"a"), numpy.int64(1), numpy.bool_(True)):
        assert_left_to_the_kernel(value, value.item())
        assert_left_to_the_kernel(value, bytes(memoryview(value)))
    assert_left_to_the_kernel(bytearray(b"a"), b"a")
    assert_left_to_the_kernel(memoryview(b"a"), b"a")


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (subclass_of(list)([1, 2]), [1, 2]),
        (collections.namedtuple("Cell", "x y")(1, 2), [1, 2]),
        (subclass_of(dict)(bb=1, a=2), {"a": 2, "bb": 1}),
        (collections.Counter("bba"), {"a": 1, "b": 2}),
    ],
)
def test_a_subclass_of_a_container_is_stored_as_a_plain_one(value, plain):
    assert [write_payload(place) for place in places_of(value)] == [*map(encode_value, places_of(plain))]


SUBCLASSES = """
from agentworld import emit, on, rows

table = rows("table")
PLAIN = {"bytes": b"a", "str": "a", "int": 1, "float": 0.5, "list": [1], "dict": {"a": 1}, "bytearray": b"a"}

@on("x.put")
def put(state, action, name: str, place: str, is_plain: bool):
    value = PLAIN[name]
    if not is_plain:
        value = bytearray(value) if name == "bytearray" else type("Own", (type(value),), {})(value)
    if place == "row":
        table.setdefault("key", {})["value"] = value
    elif place == "state":
        state["value"] = value
    elif place == "event":
        emit("x.seen", value=value)
    else:
        return value
"""


def put_subclasses(path):
    """Replace plain values with equal instances of subclasses, and return the outcomes by type and place."""
    world, outcomes = World(path, fast=True, strict=True), {}
    ada = world.agent("ada")
    for name in ("bytes", "str", "int", "float", "list", "dict", "bytearray"):
        for place in ("row", "state", "event", "result"):
            ada.act("x.put", name=name, place=place, is_plain=True)
            try:
                outcomes[name, place] = ada.act("x.put", name=name, place=place, is_plain=False).results
            except RuleFailed as error:
                outcomes[name, place] = str(error)
    return outcomes, world.events()


def test_a_rule_stores_subclasses_of_floats_and_sends_those_of_dicts_but_of_no_other_type(tmp_path, monkeypatch):
    (path := tmp_path / "x.py").write_text(SUBCLASSES)
    outcomes, events = put_subclasses(path)
    failures = {case for case, outcome in outcomes.items() if isinstance(outcome, str)}
    assert failures == {case for case in outcomes if case[0] != "float"} - {("dict", "event"), ("dict", "result")}
    monkeypatch.setattr(FastChain, "_open_shortcut", lambda _: None)
    assert put_subclasses(path) == (outcomes, events)


def test_a_row_that_fails_in_the_middle_of_its_encoding_leaves_nothing_in_the_next_one(tmp_path):
    (path := tmp_path / "x.py").write_text(
        "from agentworld import on, rows\ntable = rows('table')\n"
        "@on('x.put')\ndef put(state, action, code: int):\n    table['key'] = ['a', chr(code)]\n"
    )
    world = World(path, fast=True, strict=True)
    ada = world.agent("ada")
    with pytest.raises(RuleFailed):
        ada.act("x.put", code=0xD800)
    ada.act("x.put", code=98)
    assert world.value("row/x/table/key") == ["a", "b"]
