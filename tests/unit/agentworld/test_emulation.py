"""Rules in CPython compute the same values as their modules, in every process and on every version of Python."""

import ast
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld.world import RuleFailed, World
from agentworld_core.errors import InvalidField
from agentworld_sandbox import scripts
from tests.effort import few_of
from tests.unit.sandbox.random_expressions import ALL_KINDS, random_expression

HEAD = """\
import bisect, copy, functools, heapq, itertools, json, math, statistics
from collections import Counter, OrderedDict, deque, namedtuple
from dataclasses import asdict, dataclass, replace
from agentworld import chance, choice, on, random, rows, sample, sha256, shuffle

table = rows("table")
NUMBERS = [(n * 7919 % 4001 / 1000.3 - 1) * 10 ** (n % 4) / 100 for n in range(150)]
EDGES = [0, -0.0, 1, -1, 2, 0.5, True, 1e300, -1e300, 5e-324, 10**30, math.inf, -math.inf, math.nan]
Cell = namedtuple("Cell", "x y")

@dataclass(order=True)
class Offer:
    agent: str
    price: int = 0

@dataclass(frozen=True)
class Pair:
    name: str
    number: int

class Sheep:
    def __init__(self, age):
        self.age = age

class Tagged(Sheep):
    def __hash__(self):
        return self.age * 77

    def __repr__(self):
        return str(self.age)

def changed(items, *changes):
    items = items.copy()
    for method, *arguments in changes:
        getattr(items, method)(*arguments)
    return items

def in_place(items, added, removed, toggled, kept):
    items |= added
    items -= removed
    items ^= toggled
    items &= kept | added
    return items

def drained(items):
    items = set(items)
    return [items.pop() for _ in range(len(items))]

def raised(base, exponent):
    values, sheep, keys = [base, 0], Sheep(base), iter([0, 1])
    base **= exponent
    values[next(keys)] **= exponent
    sheep.age **= exponent
    return base, values, sheep.age

def joined(count):
    items = set()
    for number in range(count):
        items = {number % 9 * 7} | items
    return items

def shuffled(items):
    shuffle(items)
    return items

def shown(find):
    try:
        return repr(find())
    except Exception as error:
        return "ValueError" if isinstance(error, ValueError) else type(error).__name__

@on("agent.register")
def arrive(state, action):
    table.update({f"k{n}": n for n in range(9)})
"""
RULE = """
@on("x.run")
def run(state, action, index: int):
    text = shown(CASES[index]).encode()
    return text[:4000] + sha256(text).encode()  # a result has at most 4 KiB
"""


def write_script(folder, expressions):
    cases = "".join(f"    lambda: ({expression}),\n" for expression in expressions)
    (folder / "x.py").write_text(f"{HEAD}CASES = [\n{cases}]\n{RULE}", encoding="utf-8")
    return folder / "x.py"


def evaluate(path, expressions, **mode):
    world = World(path, strict=True, fuel_limit=1_000_000_000, **mode)
    ada = world.agent("ada")
    receipts = world.step([ada.action("x.run", index=index) for index in range(len(expressions))])
    return [receipt.results["x"] for receipt in receipts]


def assert_same_as_module(folder, expressions, modes=("fast",)):
    path = write_script(folder, expressions)
    in_module = evaluate(path, expressions)
    for mode in modes:
        results = zip(expressions, evaluate(path, expressions, **{mode: True}), in_module, strict=True)
        assert [(expression, ours, theirs) for expression, ours, theirs in results if ours != theirs] == [], mode
    return in_module


@pytest.mark.parametrize("seed", few_of(range(20), some=2))
def test_random_expressions_give_the_same_results_as_in_a_module(tmp_path, seed):
    rng = random.Random(seed)
    expressions = [random_expression(rng, kind, grammar=ALL_KINDS) for kind in ALL_KINDS for _ in range(30)]
    assert_same_as_module(tmp_path, expressions)


def test_math_sums_and_draws_give_the_same_digits_and_errors_as_in_a_module(tmp_path):
    library = ast.parse((Path(scripts.__file__).parent / "library/math.py").read_bytes())
    names = {alias.name for node in library.body if isinstance(node, ast.ImportFrom) for alias in node.names}
    binary = {"atan2", "copysign", "fmod", "hypot", "isclose", "log", "nextafter", "pow", "remainder"}
    unary = names - binary - {"e", "factorial", "fsum", "inf", "ldexp", "nan", "pi", "tau"} | {"log", "ulp"}
    expressions = [f"[shown(lambda: math.{name}(x)) for x in EDGES + NUMBERS]" for name in sorted(unary)]
    for function in [*(f"math.{name}" for name in sorted(binary)), "(lambda x, y: abs(1.0 * x) ** y)"]:
        expressions.append(f"[shown(lambda: {function}(x, y)) for x in NUMBERS[:25] for y in NUMBERS[25:50]]")
        expressions.append(f"[shown(lambda: {function}(x, y)) for x in EDGES for y in EDGES]")
    assert_same_as_module(tmp_path, [*expressions, *SUMS, *DRAWS])


SUMS = [
    "[sum(NUMBERS[first : first + count]) for first in range(100) for count in range(12)]",
    "[sum(x * 10.0 ** (n % 40 - 20) if n % 5 else n for n, x in enumerate(NUMBERS[first:])) for first in range(150)]",
    "[shown(lambda: sum([x, y, z])) for x in EDGES for y in EDGES for z in (0.1, 1, -1e300, 2**53 + 1)]",
    "[shown(lambda: sum([0.1] * 10, start)) for start in [*EDGES, False, 0.0, 'a', None, []]]",
    "[shown(lambda: sum(items)) for items in ([], [-0.0], {0.1, 1e16, -1e16}, {1, 2}, {0.1: 1}, 'a', [[1]], None)]",
    "sum(1 / number for number in (1, 0))",
]
_SEQUENCES = ["[]", "[1]", "[1, 2]", "list(range(42))", "(1, 2, 3)", "'aéz'", "range(2**20)", "b'ab'", "{1: 2}", "3"]
_DRAWS = [
    *(f"chance({sides})" for sides in (1, 6, 2**32, 2**32 + 1, 2**70, 0, -1, True, False)),
    *(call.format(items) for call in ("choice({})", "shuffled({})", "sample({}, 2)") for items in _SEQUENCES),
    *["random()"] * 8,
]
DRAWS = [
    "[" + ", ".join(f"shown(lambda: {call})" for call in random.Random(seed).sample(_DRAWS, len(_DRAWS))) + "]"
    for seed in range(2)
]
"""Each draw continues the stream at another word of a block."""


EXAMPLES = [
    "pow(2.5, exp=0.3), pow(base=7, exp=5, mod=3)",
    "int(sum([0.1] * 10)), sum([0.1, 3, 1e16, 0.7, True], start=0.2)",
    "Counter(dict.fromkeys('abcdefghij', 0.1)).total()",
    "choice(list({f'n{n}' for n in range(500)} - {'n1'}))",
    "list({n * n for n in range(-300, 300)}), joined(1500)",
    "{None, True, 'a', b'a', 2**70, -(2**31), 0.1, -2.5, 1e300, 7.0, (), (1, ('a', None)), Cell(1, 2)}",
    "{Pair(name, 3) for name in 'abcdef'}, {Tagged(age) for age in range(9)}",
    "list(map(hash, ['a', (1, 2), frozenset('ab'), *EDGES, *NUMBERS]))",
    "[sheep.age for sheep in sorted({Sheep(age) for age in range(9)}, key=lambda sheep: -sheep.age)]",
    "max({Sheep(1), Sheep(1), Sheep(2)}, key=lambda sheep: sheep.age).age, len({Sheep(1), Sheep(2)} | {3})",
    "max({'bb', 'a', 'cc', 'dd'}, key=len), sorted({'bb', 'a', 'cc', 'dd'}, key=len)",
    "isinstance({1}, set), isinstance({1}, frozenset), type({1}) is set, type({1}).__name__, set.union({1}, {2})",
    "table.keys() == set(table), set(table) >= table.keys(), {1: 2}.keys() <= {1}",
    "list(reversed({1: 2, 3: 4}.items()))",
    "dict.keys({'x': 1, 'y': 2, 'z': 3}) | {'a'}, sorted(['b', 'İ', 'ǅ'], key=str.lower)",
    "OrderedDict(a=1), list(itertools.batched('abc', 2)), [list(g) for _, g in list(itertools.groupby('aab'))]",
    "statistics.quantiles([1])",
    "list({sign * 1.7e9 * 7.5**n for sign in (1, -1) for n in range(24)} | {math.inf, 2**40, 2.0**40, 3e9 + 2j})",
    "(5).is_integer(), (0.5).is_integer()",
    "sorted([{1, 2}, {1}, {1}]), sorted({frozenset([2]), frozenset([1])}, key=sorted)",
    "len('a\\u2003b'.split()), len('a\\u2028b'.splitlines()), len('\\u3000a'.strip()), {1: 2}.keys() | table.keys()",
    "'éa'.strip('è'), 'aé'.rstrip('©'), 'é'.strip('ã©'), '«ü»'.strip('«»'), '₭€'.lstrip('₭')",
    "b'a\\xa9'.strip(b'\\xa9')",
    "[sha256(repr(list({f(n) for n in range(1900)}))) for f in (str, lambda n: n * -77, lambda n: divmod(n, 40))]",
    "list(set(range(2500))) == list(range(2500)), list({str(n) for n in range(1700)} - {'7'} | {1, 2})[::100]",
    "[(c.upper(), c.lower(), c.isalpha(), c.isupper(), c.islower(), c.isdigit()) for c in map(chr, range(174, 888))]",
    "math.fsum([1e308, 1e308, -1e308]), math.fsum([math.inf, -math.inf]), math.fsum([-0.0]), pow(7, 5, 3), pow(2, -1)",
]


def test_examples_give_the_same_results_as_in_a_module_whatever_the_hash_seed(tmp_path):
    expected = assert_same_as_module(tmp_path, EXAMPLES, ("fast", "native"))
    program = f"from {__name__} import *; print(evaluate(sys.argv[1], EXAMPLES, fast=True))"
    command = [sys.executable, "-c", program, tmp_path / "x.py"]
    for hash_seed in ("1", "2"):
        environment = os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(sys.path)}
        assert subprocess.check_output(command, env=environment, timeout=300).decode().strip() == str(expected)


UNKNOWABLE = {
    "[sheep.age for sheep in {Sheep(1), Sheep(2)}]": "set of Sheep objects",
    "{(Sheep(1), 1), (Sheep(2), 2)}.pop()[1]": "set of Sheep objects",
    "min({Sheep(1), Sheep(1)}, key=lambda sheep: sheep.age)": "set of Sheep objects",
    "sorted({Sheep(1), Sheep(2)}, key=lambda sheep: chance(10**9))": "set of Sheep objects",
    "sorted([Sheep(1), Sheep(2)], key=id)": "memory address",
    "(-8) ** 0.3": "complex power",
    "sorted({frozenset([1, 2]), frozenset([2, 3])})": "key=sorted",
}


@pytest.mark.parametrize("mode", ["fast", "native"])
def test_a_result_that_cannot_be_reproduced_fails_the_rule_at_its_line(tmp_path, mode):
    ada = World(write_script(tmp_path, UNKNOWABLE), strict=True, **{mode: True}).agent("ada")
    for index, cause in enumerate(UNKNOWABLE.values()):
        line = HEAD.count("\n") + 2 + index
        with pytest.raises(RuleFailed, match=f'File "x.py", line {line}: NotReproducible: .*{cause}'):
            ada.act("x.run", index=index)


def test_top_level_code_that_cannot_be_reproduced_is_rejected_at_its_line(tmp_path):
    (tmp_path / "x.py").write_text(f"ORDER = list({{object(), object()}})\n{HEAD}")
    with pytest.raises(InvalidField, match=r'File "x\.py", line 1: the order of a set'):
        World(tmp_path / "x.py", fast=True)
