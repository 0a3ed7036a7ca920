"""Tables behave like dicts, and heapq, bisect and statistics like Python's, in the interpreter of rules."""

import random
import runpy

import pytest

from agentworld.testing import call
from agentworld_core.codec import decode_value, encode_value
from agentworld_sandbox import scripts

DICT_OPERATIONS = [
    "table.clear()",
    "table.update(d=4), table.clear(), len(table), table.setdefault('e', 5)",
    "table.popitem(), table.popitem()",
    "table.copy(), dict(table), {**table}",
    "table | {'a': 0, 'z': 9}, {'a': 0, 'z': 9} | table",
    "join(table, {'z': 9}) is table",
    "table == {'a': 1, 'b': 2, 'c': 3}, table != {'a': 1}, {'a': 1, 'b': 2, 'c': 3} == table, table == 3",
    "sorted(table.keys() & {'a', 'z'}), sorted({'a', 'z'} - table.keys()), sorted(table.keys() - ['a'])",
    "sorted(table.keys() | {'z'}), sorted(table.keys() ^ {'a', 'z'}), sorted({'a', 'z'} & table.keys())",
    "table.keys() == {'a', 'b', 'c'}, table.keys() >= {'a'}, table.keys() < {'a'}, table.keys().isdisjoint('xy')",
    "'a' in table.keys(), 1 in table.keys(), ('a', 1) in table.items(), ('a', 2) in table.items(), 3 in table.values()",
]
TABLES = """\
from agentworld import on, rows

def join(table, other):
    table |= other
    return table

OPERATIONS = [{operations}]

@on("x.run")
def run(state, action, index: int):
    return OPERATIONS[index](rows("t"))
"""


def call_in_sandbox(memory, fuel, **payload):
    action = {"action_id": "", "actor_id": "", "kind": "x.run", "payload": payload}
    data = encode_value({"ctx": {}, "state": b"", "action": encode_value(action)})
    return decode_value(scripts.call(memory, data, fuel=fuel).output)["result"]


def load(path, source):
    """Return the variables of a script in CPython, and its memory in MicroPython."""
    path.write_text(source)
    return runpy.run_path(str(path)), scripts.run("x", scripts.collect_files("x", "x.py", source.encode(), None))[0]


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    path = tmp_path_factory.mktemp("tables") / "tables.py"
    path.write_text(TABLES.format(operations=", ".join(f"lambda table: [{text}]" for text in DICT_OPERATIONS)))
    return runpy.run_path(str(path))


@pytest.mark.parametrize("index", range(len(DICT_OPERATIONS)), ids=DICT_OPERATIONS)
def test_a_table_behaves_like_a_dict(tables, index):
    expected_rows = {"a": 1, "b": 2, "c": 3}
    # call() runs the rule in both interpreters, and fails if they differ.
    answer = call(tables["run"], {}, {"index": index}, rows={"t": dict(expected_rows)})
    expected_result = tables["OPERATIONS"][index](expected_rows)
    assert answer.result == [list(item) if isinstance(item, tuple) else item for item in expected_result]
    assert answer.rows["t"] == expected_rows


LIBRARY = """\
import bisect, heapq, statistics
from agentworld import on

def attempt(function, *args, **named):
    try:
        return repr(function(*args, **named))
    except (IndexError, statistics.StatisticsError) as error:
        return type(error).__name__

def exercise(numbers, divisor):
    data = [number / divisor if divisor else number for number in numbers]
    heap, pushed, ordered = list(data), [], []
    heapq.heapify(heap)
    log = [repr(heap)]
    for value in data:
        heapq.heappush(pushed, value)
        bisect.insort(ordered, value, key=abs)
        log += [repr([heapq.heappushpop(heap, value + 1), heapq.heapreplace(heap, -value), heap, pushed, ordered])]
    log += [attempt(heapq.heappop, pushed) + repr(pushed) for _ in range(len(data) + 1)]
    log += [attempt(pick, 3, data, key=abs) for pick in (heapq.nlargest, heapq.nsmallest)]
    log += [repr(list(heapq.merge(ordered[::2], [], ordered[1::2], key=abs)))]
    log += [repr(list(heapq.merge(ordered[::-2], ordered[::-3], key=abs, reverse=True)))]
    log += [attempt(find, sorted(data), value) for find in (bisect.bisect, bisect.bisect_left) for value in data]
    for name in "mean fmean median median_low median_high mode multimode variance pvariance stdev pstdev".split():
        log += [name + attempt(getattr(statistics, name), iter(data))]
    log += [attempt(statistics.variance, data, 2), attempt(statistics.pstdev, data, 0.5)]
    if len(data) > 1:  # Python 3.13 accepts a single value
        log += [attempt(statistics.quantiles, data, n=5, method=method) for method in ("inclusive", "exclusive")]
    return log

@on("x.run")
def run(state, action):
    return exercise(action.payload["numbers"], action.payload["divisor"])
"""


def test_heapq_bisect_and_statistics_give_the_same_results_as_cpython(tmp_path):
    script, memory = load(tmp_path / "x.py", LIBRARY)
    generator = random.Random(1)
    for size in range(12):
        for divisor, spread in ((0, 4), (0, 10**12), (7, 4), (1000, 10**6)):
            numbers = [generator.randint(-spread, spread) for _ in range(size)]
            assert call_in_sandbox(memory, 10**9, numbers=numbers, divisor=divisor) == script["exercise"](
                numbers, divisor
            )


EDGE_CASES = [
    "[drained([(n * 7 % 5, -n) for n in range(20)]), drained([[n % 3, str(n)] for n in range(9)] + [[]])]",
    "drained([2**40, 1.5, -(2**70), True, 1, 1.0, -3]), drained(Heap('hello')), drained([(1.5,), (1,), (2**40,)])",
    "heapq.heappush((), 1)",
    "drained([(1, 'a'), (1, 2)])",
    "heapq.heapify(shrinking_heap())",
    "[find(a, 2, lo, hi) for find in SEARCHES for a in ([1, 2, 2, 3], (1, 2.0), range(9)) for lo, hi in BOUNDS]",
    "bisect.bisect_left(a='abcd', x='c', hi=None, key=None), bisect.bisect([[1], [2]], 1, key=max)",
    "bisect.bisect([1], 1, -1)",
    "bisect.bisect([1], 1, 0, 9)",
    "[function(data) for function in AVERAGES for data in EXTREMES]",
    "[function(data) for function in SPREADS for data in EXTREMES[2:]]",
    "statistics.mean([1, math.inf]), statistics.fmean([1, 2.5], [3, 0.1]), math.fsum([]), math.fsum([math.nan, 1])",
    "math.fsum([1e100, 1, -1e100, 2**53 + 1, True]), math.fsum([0.1] * 10), statistics.multimode('abcbc')",
    "statistics.mean(['1'])",
    "math.fsum(['1'])",
]
EDGES = f"""\
import bisect, heapq, math, statistics
from agentworld import on

SEARCHES = bisect.bisect_left, bisect.bisect_right
BOUNDS = (0, None), (1, 2), (2, 1), (0, -1)
AVERAGES = statistics.mean, statistics.fmean, math.fsum
SPREADS = statistics.variance, statistics.pvariance, statistics.stdev, statistics.pstdev
EXTREMES = [
    [1e300, 1e-300, -1e300, 3], [5e-324, 5e-324, 0.0, 2e-323], [2**70, -1, 0.1, 2**30], [True, False, True, 7],
    [-(2**30), 2**30 - 1] * 9, [2.0**80, 2.0**90], [0.0, 0.0], [1e-9 * n + 1e9 for n in range(50)],
]

class Heap(list):
    pass

class Shrinker:
    def __init__(self, heap):
        self.heap = heap
    def __lt__(self, other):
        self.heap.clear()
        return True

def shrinking_heap():
    heap = []
    heap += [Shrinker(heap) for _ in range(9)]
    return heap

def drained(heap):
    heapq.heapify(heap)
    return [(heapq.heappop(heap), list(heap)) for _ in range(len(heap))]

CASES = [{", ".join(f"lambda: ({text})" for text in EDGE_CASES)}]

@on("x.run")
def run(state, action, index: int):
    try:
        return repr(CASES[index]())
    except Exception as error:
        return type(error).__name__
"""


@pytest.fixture(scope="module")
def edges(tmp_path_factory):
    return load(tmp_path_factory.mktemp("edges") / "x.py", EDGES)


@pytest.mark.parametrize("index", range(len(EDGE_CASES)), ids=EDGE_CASES)
def test_unusual_arguments_give_the_same_results_and_errors_as_cpython(edges, index):
    script, memory = edges
    assert call_in_sandbox(memory, 10**8, index=index) == script["run"]({}, None, index)
