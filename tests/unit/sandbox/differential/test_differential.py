"""A rule has CPython's outcome, is refused by the build, or differs in a way that the manual lists."""

import itertools
import runpy

import pytest

from tests.effort import seeds
from tests.readme import ROOT
from tests.unit.sandbox.differential import loops
from tests.unit.sandbox.differential.differences import DIFFERENCES, explain
from tests.unit.sandbox.differential.engines import Case, Result, is_refused, run_cases
from tests.unit.sandbox.differential.reference import run_in_reference
from tests.unit.sandbox.differential.search import search_seed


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

class Share:
    def __float__(self):
        return 0.5
    def __add__(self, other):
        return "share +"
    def __radd__(self, other):
        return "+ share"
    def __lt__(self, other):
        return "share <"
    def __gt__(self, other):
        return "share >"
    def __eq__(self, other):
        return type(self).__name__

class Bonus(Share):
    def __radd__(self, other):
        return "+ bonus"

class Stake(Share):
    pass

class Route(tuple):
    def __radd__(self, other):
        return "+ route"

def misses(decorator, *calls):
    seen = []
    cached = decorator(lambda *args, **named: seen.append([args, named]))
    for call in calls:
        cached(**call) if isinstance(call, dict) else cached(*call)
    return repr(seen)

def rest_after(method, items):
    items = iter(items)
    return method(items), list(items)

def found_as_keys(wrap):
    numbers = [sign * base * 2**power for sign in (1, -1) for base in (1, 1767225605001) for power in range(0, 99, 3)]
    keys = [wrap(number) for number in numbers]
    containers = set(keys), dict.fromkeys(keys)
    return [all(wrap(kind(number)) in items for number in numbers) for items in containers for kind in (float, complex)]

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
    "found_as_keys(lambda x: x), found_as_keys(lambda x: (x, True)), found_as_keys(lambda x: frozenset([x, 0]))",
    "{1} & {1.0, 2}, {1, 2} & {1.0}, {1} & {1.0}, {1, 2} & {1.0, 2.0, 3}, {1}.intersection([1.0, 2])",
    "misses(functools.lru_cache(typed=True), [3], [3.0], [3], [1, 2], [1, 2.0], {'x': 1}, {'x': True})",
    "misses(functools.cache, [1], [1.0], [True], [1, 2], [1.0, 2], {'x': 1}, {'x': 1.0}, [(), (('x', 1),)])",
    "misses(functools.lru_cache(2), *'abacbac'), misses(functools.lru_cache(0), 'a', 'a', [[]])",
    "functools.wraps(filled)(lambda: 0).__name__, functools.cache(filled).__name__",
    "rest_after({1, 2}.issuperset, [1, 3, 2]), rest_after({1, 2}.intersection, [2, 5, 1, 7])",
    "b'a,b'.partition(bytearray(b',')), bytearray(b'a,b').rpartition(b',')",
    "bisect.bisect({0: 1, 1: 5}, 3)",
    "1.5 + Share(), 1j + Share(), 1.5 < Share(), 0.5 == Share(), sum([0.5, Share()])",
    "1.5 - Share()",
    "Share() + Bonus(), Share() + Stake(), Share() < Stake(), Share() == Stake(), (1,) + Route(), Route() + Route()",
    "'a\\vb\\fc\\x1cd\\x1fe\\x85f\\u2028g\\r\\nh\\xa0'.splitlines(True), b'a\\vb\\x85c\\rd'.splitlines()",
    "[[test(c) for c in '7a\\xb2\\xbd\\u0663\\u4e09\\u2013'] for test in (str.isdecimal, str.isdigit, str.isnumeric)]",
    "'m\\xb2'.isidentifier(), '\\u0663'.isidentifier(), int('\\xa0\\uff11\\u0663'), float('\\u0663.5')",
    "'m\\xb2'.isalnum(), 'm\\u2013'.isalnum()",
    "int('\\xb2')",
]


def test_classes_and_rare_calls_have_the_outcome_of_cpython():
    source = f"{CLASSES}CASES = [{', '.join(f'lambda: ({case})' for case in WRITTEN_CASES)}]\n"
    results = run_cases(source, [Case(case, [index]) for index, case in enumerate(WRITTEN_CASES)])
    assert [result for result in results if not result.cpython == result.sandbox == result.fast] == []


SORTING = """
def outcome(size, spread, streak, reverse):
    keys, seed, digest = [], size, [0]
    while len(keys) < size:
        seed = (seed * 75 + 74) % 65537
        start, step = seed % spread, seed % 3 - 1
        keys += [float("nan")] if seed % 41 == 0 else [start + step * at for at in range(1 + seed // 7 % streak)]

    def compare(first, second):
        digest[0] = (digest[0] * 31 + first * 7 + second) % 1000003
        return -1 if keys[first] < keys[second] else 0

    order = sorted(range(size), key=functools.cmp_to_key(compare), reverse=reverse)
    return repr([digest, order, sorted(keys, reverse=reverse)])
"""


def test_a_sort_compares_the_same_pairs_as_in_cpython():
    settings = itertools.product((2, 7, 63, 64, 129, 300, 700), (5, 1000), (1, 20, 200), (False, True))
    results = run_cases(SORTING, [Case(str(arguments), arguments) for arguments in settings])
    assert [result.code for result in results if result.cpython != result.sandbox] == []


def test_the_table_of_digits_is_that_of_cpython():
    table = runpy.run_path(str(ROOT / "node/agentworld_sandbox/library/_unicode_digits.py"))
    bounds = [ord(letter) for name in ("_ZEROS", "_OTHER_DIGITS", "_OTHER_NUMERALS") for letter in table[name]]
    source = """
def outcome(others):
    letters = {*filter(str.isnumeric, map(chr, range(0x30000))), *others}
    return {letter: [letter.isdecimal(), letter.isdigit(), letter.isnumeric()] for letter in letters}
"""
    (expected,) = run_in_reference(source, [[{chr(bound + offset) for bound in bounds for offset in (-1, 0, 10)}]])
    for letter, flags in expected.items():
        assert [table[name](letter) for name in ("is_decimal", "is_digit", "is_numeric")] == flags, hex(ord(letter))


@pytest.mark.parametrize("code", ["x is 'buy'", "1000 is not x", "x is -6", "x is 0.0", "0 < x is b''"])
def test_the_build_refuses_the_identity_of_a_literal(code):
    assert is_refused(f"x = 0\n{code}")
    assert not is_refused("x = 0\nx is None, x is not True, x is ..., x is 256, x is -5, 1000 < x is x")
