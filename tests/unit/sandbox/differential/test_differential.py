"""A rule has CPython's outcome, is refused by the build, or differs in a way that the manual lists."""

from __future__ import annotations

import sys

import pytest

from tests.effort import seeds
from tests.readme import ROOT
from tests.unit.sandbox.differential import loops
from tests.unit.sandbox.differential.differences import DIFFERENCES, explain
from tests.unit.sandbox.differential.engines import Case, Result, run_cases
from tests.unit.sandbox.differential.search import search_seed

with_reference = pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the reference is CPython 3.11")


@with_reference
@pytest.mark.slow
@pytest.mark.parametrize("first_seed", seeds("RULE_SEEDS", 8, some=1))
def test_generated_cases_have_no_unlisted_difference(first_seed):
    for seed in range(5 * first_seed, 5 * first_seed + 5):
        counts, faults = search_seed(seed)
        assert not faults, "\n".join(faults)
        assert counts["equal"] > 9 * counts["listed"], "the list must not explain most cases"


def test_the_manual_lists_exactly_these_differences():
    manual = (ROOT / "docs/reference/modules.md").read_text()
    section = manual.partition("### Differences from CPython")[2].partition("\n### ")[0]
    items = [line.removeprefix("- ") for line in section.splitlines() if line.startswith("- ")]
    assert len(items) == len(DIFFERENCES)
    starts = [difference.start for difference in DIFFERENCES]
    assert [item[: len(start)] for item, start in zip(items, starts, strict=True)] == starts


@pytest.mark.parametrize(
    "result",
    [
        Result("float(('.'))", "!ValueError", "0.0 | '.'", "!ValueError"),
        Result("round((2.5), ndigits=(1))", "2.5 | 2.5 1", "!TypeError", "2.5 | 2.5 1"),
        Result("([]).pop()", "!IndexError", "!KeyError", "!IndexError"),
        Result("math.sin((1))", "0.84 | 1", "0.85 | 1", "0.85 | 1"),
        Result("c = {...}; for item in c", "!RuntimeError KEYS | [0] {}", "ok KEYS | [0, 2] {}", "ok KEYS | [0, 2] {}"),
        Result("c = {...}; for item in c", "ok | [0, 1] {}", "!RuntimeError | [0] {}", "!RuntimeError | [0] {}"),
        Result("(2.5).hex()", "'0x1.4p+1' | 2.5", "!AttributeError", "'0x1.4p+1' | 2.5"),
        Result("sorted(('al'))", "list('a', 'l')", "list('a', 'l')", "list('l', 'a')"),
    ],
    ids=lambda result: result.code,
)
def test_the_list_does_not_excuse_a_fault(result):
    assert explain(result)


@with_reference
@pytest.mark.slow
def test_the_loops_reach_both_errors_and_complete_visits():
    outcomes = {result.sandbox.partition(" |")[0] for result in loops.generate(0, 500)}
    assert {"ok", "ok KEYS", "!RuntimeError", "!RuntimeError KEYS"} <= outcomes


CLASSES = """
from dataclasses import dataclass, field, replace

class Animal:
    @property
    def alive(self):
        return False

class Wolf(Animal):
    @property
    def alive(self):
        return "yes" if super().alive else "no"

@dataclass
class Purse:
    cents: int
    def __init__(self, dollars):
        self.cents = dollars * 100

@dataclass(slots=True)
class Slim:
    self: int = 0

@functools.total_ordering
class Rank:
    def __init__(self, value):
        self.value = value
    def __eq__(self, other):
        return self.value == other.value
    def __ge__(self, other):
        return self.value >= other.value

class Bag(list):
    pass

class Point(namedtuple("Base", "x y")):
    pass

class Stock:
    items = {"tea": 2}
    def keys(self):
        return self.items.keys()
    def __getitem__(self, key):
        return self.items[key]

class Sized:
    def __new__(cls, size):
        return object.__new__(cls)

def sorted_while_changed(items):
    items.sort(key=lambda item: (items.append(0), items.pop(), item))

def filled(row):
    sheep = Animal()
    attributes = sheep.__dict__
    attributes.update(row)
    sheep.name = "Dolly"
    del sheep.age
    return sheep.wool, attributes

def extended(items):
    alias = items
    items += [1]
    return type(items).__name__, alias

def shadowed(range):
    for number in range(2):
        return number

def outcome(index):
    try:
        return show(CASES[index]())
    except Exception as error:
        return name_error(error)
"""
WRITTEN_CASES = [
    "Wolf().alive",
    "Purse(3).cents, Slim(self=2), repr(replace(Slim(), self=4))",
    "setattr(Slim(), 'slef', 1)",
    "Animal(1)",
    "[(a < b, a <= b, a > b) for a in map(Rank, (1, 2)) for b in map(Rank, (1, 2))]",
    "filled({'age': 3, 'wool': 1})",
    "extended(Bag())",
    "repr(Point(1, 2)._replace(x=3)), Point._make('ab').index('b')",
    "shadowed(lambda stop: 'ab')",
    "'{row[name]} {0.real} {1[0]}'.format(2, [3], row={'name': 'ada'}), '{a}'.format_map(defaultdict(int))",
    "'café'.encode()[:4].decode('utf-8', 'ignore'), b'\\xed\\xa0\\x80a'.decode(errors='replace')",
    "'ΟΔΟΣ ΣΑΣ.'.lower(), 'ﬁn'.title(), 'İ'.casefold(), repr('a\\u200b')",
    "sorted(range(3), key=[5, 1, 3].__getitem__), pow(3, -1, 7), (-2).to_bytes(2, 'little', signed=True)",
    "Counter(items=2, self=1), functools.partial(dict, func=1)(self=2)",
    "'\\u30001\\xa0000\\x1f'.split(), '\\u2003a\\x85'.strip(), '\\xa0'.isspace(), b'\\xa0\\x1c'.strip()",
    "'a\\u202fb c'.rsplit(None, 2), '\\xe9\\u200b'.rstrip()",
    "dict(Stock()), (1 + 2j) / (3 + 7j), (1e200 + 1j) / (1e200 + 1e200j), math.trunc(True)",
    "copy.copy(Sized(1))",
    "sorted_while_changed([2, 1])",
    "setattr(deque(), 'maxlen', 3)",
    "setattr(functools.partial(dict), 'args', ())",
    "field(metadata={'unit': 'kg'}).metadata.get('unit'), dict(field(metadata={'a': 1}).metadata)",
    "field().metadata.update(unit='kg')",
    "type('Pair', (tuple,), {'__slots__': 'name'})",
    "type('a\\0', (), {})",
    "'{0:{1:{2}}}'.format('a', 's', '')",
    "[list(group) for _, group in list(itertools.groupby('aab'))]",
]


@with_reference
@pytest.mark.slow
def test_classes_and_rare_calls_have_the_outcome_of_cpython():
    source = f"{CLASSES}CASES = [{', '.join(f'lambda: ({case})' for case in WRITTEN_CASES)}]\n"
    results = run_cases(source, [Case(case, [index]) for index, case in enumerate(WRITTEN_CASES)])
    assert [result for result in results if not result.cpython == result.sandbox == result.fast] == []
