"""The fast paths of the Rust extension for rules give the same values and errors as Python and as the kernel."""

from __future__ import annotations

import copy
import inspect
import itertools
import math
import os
import pickle
import random
import subprocess
import sys
import tracemalloc
from fractions import Fraction
from pathlib import Path

import pytest

import agentworld
from agentworld import Script, randomness
from agentworld.emulation import floats
from agentworld.emulation.errors import NotReproducible
from agentworld.emulation.sets import Set
from agentworld.native import running
from agentworld.world import RuleFailed, World
from agentworld_core import native
from tests.prerequisites import NO_NATIVE

pytestmark = pytest.mark.skipif(native.library is None, reason=NO_NATIVE)


class Odd(float):
    def __radd__(self, other):
        return 7.5

    __pow__ = __rpow__ = __radd__


SMALL = [0, 1, -1, 2, -3, 1024, -1074, True, False, 0.0, -0.0, 0.1, 0.5, -0.5, 1.0, 2.0, -3.0, 709.9, 1023.9999]
EDGES = [
    *SMALL, 2**53 + 1, 2**63 - 1, -(2**63), 2**63, 10**400, 1e16, -1e16, 1.7e308, -1.7e308, 5e-324, 1e-300,
    math.inf, -math.inf, math.nan, Odd(2), Fraction(1, 3), 1j, "a", None, [1],
]  # fmt: skip


def in_python(function):
    return function.__self__.fallback


def outcome(function, *arguments, **keywords):
    try:
        result = function(*arguments, **keywords)
    except (ArithmeticError, LookupError, RuntimeError, TypeError, ValueError, NotReproducible) as error:
        return type(error), str(error)
    return type(result), hex(result) if type(result) is int else repr(result)


def assert_same(function, *arguments, **keywords):
    assert outcome(function, *arguments, **keywords) == outcome(in_python(function), *arguments, **keywords), arguments


def draw_number(rng):
    return rng.choice([rng.randint(-9, 9), rng.random(), rng.uniform(-1, 1) * 10 ** rng.randint(-20, 20)])


def test_sums_are_the_same():
    rng, add = random.Random(1), floats.compensated_sum
    lists = [[draw_number(rng) for _ in range(rng.randrange(12))] for _ in range(1000)]
    for items in [*lists, *itertools.product(EDGES, repeat=2), *(rng.choices(EDGES, k=4) for _ in range(1000))]:
        assert_same(add, list(items))
        assert outcome(add, iter(items)) == outcome(in_python(add), items)
    for edge in [*EDGES, Set([0.1, 1e16, -1e16]), Set([1, 2]), {0.1: 1}]:
        assert_same(add, edge)
        assert_same(add, [edge])
        assert_same(add, [0.1] * 10, edge)
        assert_same(add, [0.1] * 10, start=edge)
    assert outcome(add, (1 / number for number in (1, 0))) == (ZeroDivisionError, "division by zero")


@pytest.mark.slow
def test_powers_and_functions_of_math_are_the_same():
    rng = random.Random(2)
    pairs = [*itertools.product(EDGES, repeat=2), *((draw_number(rng), draw_number(rng)) for _ in range(2000))]
    for x, y in pairs:
        assert_same(floats.MATH_FUNCTIONS["pow"], x, y)
        assert_same(floats.MATH_FUNCTIONS["log"], x, y)
        if isinstance(x, float) or type(y) is not int or y in SMALL:  # the other powers would never end
            assert_same(floats.power, x, y)
    assert_same(floats.power, 7, 5, 3)
    for name in sorted(floats.MATH_FUNCTIONS.keys() - {"atan2"}):
        for x in [*EDGES, *(draw_number(rng) for _ in range(50))]:
            assert_same(floats.MATH_FUNCTIONS[name], x)


SEQUENCES = [[], [1], [1, 2], [*range(5)], [*range(42)], (1, 2, 3), "aéz", range(2**62), range(2**70), b"ab", {1: 2}, 3]
DRAWS = [
    *((randomness.chance, [sides]) for sides in (1, 6, 2**32, 2**32 + 1, 2**70, 0, -1, True, False, 2.5, "6")),
    *((function, [items]) for function in (randomness.choice, randomness.shuffle) for items in SEQUENCES),
    *[(randomness.random, [])] * 8,
    (randomness.random, [1]),
    (randomness.choice, []),
]


@pytest.mark.parametrize(("source", "cause"), [(b"seed\0", ""), (b"h" * 32, "ab" * 32), (b"", 17), (None, 0)])
def test_draws_in_rust_and_in_python_continue_the_same_stream(source, cause):
    def draw_all(select):
        rng, script, results = random.Random(3), Script(), []
        script.chance, script.cause = source, cause
        with running(script):
            for call in range(30):
                script.module_id = f"m{call}"
                randomness.resume(0 if source is None else rng.choice([0, call]))
                for function, arguments in map(copy.deepcopy, rng.choices(DRAWS, k=25)):
                    results.append((outcome(select(function), *arguments), arguments, script.draw))
        return results

    mixer = random.Random(4)
    assert draw_all(lambda function: function) == draw_all(in_python)
    assert draw_all(lambda function: mixer.choice([function, in_python(function)])) == draw_all(in_python)


def test_a_public_function_keeps_its_help_and_can_be_pickled():
    assert str(inspect.signature(agentworld.choice)) == "(seq)"
    assert agentworld.choice.__doc__ == in_python(agentworld.choice).__doc__
    assert pickle.loads(pickle.dumps(agentworld.choice)) is agentworld.choice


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


@pytest.mark.slow
def test_rows_are_the_same_as_in_the_kernel_and_without_the_extension(tmp_path):
    (path := tmp_path / "x.py").write_text(RULES, encoding="utf-8")
    expected = stir_rows(path)
    assert "last row read" in str(expected)
    assert sum(isinstance(result, dict) for result in expected[0]) > 50
    assert stir_rows(path, fast=True) == expected

    program = f"from {__name__} import *; print(native.library, ascii(stir_rows(sys.argv[1], fast=True)))"
    search_path = os.pathsep.join([str(Path(__file__).parents[2] / "without_native"), *sys.path])
    environment = os.environ | {"PYTHONPATH": search_path}
    printed = subprocess.check_output([sys.executable, "-c", program, path], env=environment, timeout=300, text=True)
    assert printed.strip() == f"None {expected!a}"


@pytest.mark.slow
def test_usual_calls_do_not_fall_back_to_python(tmp_path):
    (tmp_path / "x.py").write_text(
        "import math\nfrom agentworld import *\nnodes = rows('nodes')\n@every_beat()\ndef step(state):\n"
        "    shuffle(list(nodes.values()))\n"
        "    nodes['a'][0] = sum(nodes.get(choice('ab'))) ** random() + math.exp(chance(6))\n"
    )
    world, called = World(tmp_path / "x.py", strict=True, fast=True, rows={"x.nodes": {"a": [1], "b": [2]}}), set()
    world.step(ms=1_000)
    sys.setprofile(lambda frame, *_: called.add(frame.f_code.co_qualname))
    try:
        world.step(ms=1_000)
    finally:
        sys.setprofile(None)
    assert "step" in called
    assert not called & {"chance", "choice", "random", "shuffle", "compensated_sum", "power", "_encode_changes"}
    assert not called & {"FastRows.get", "FastRows.__getitem__", "_load_row", "load_function.<locals>.call_export"}


@pytest.mark.slow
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


CHANGE_DURING_ENCODING = """
from types import SimpleNamespace
from agentworld.fast.outputs import DraftReading, _encode_changes

call = DraftReading(SimpleNamespace(rows={}, row=lambda key: call.now.update(late=1)))
call.now["first"] = 1
try:
    _encode_changes(call)
except RuntimeError as error:
    print(error)
"""


@pytest.mark.slow
def test_a_row_that_is_read_during_the_encoding_does_not_abort_the_process():
    """The garbage collector can run the ``finally`` of a rule's abandoned generator at that moment."""
    printed = subprocess.check_output([sys.executable, "-c", CHANGE_DURING_ENCODING], timeout=300, text=True)
    assert "changed size during iteration" in printed
