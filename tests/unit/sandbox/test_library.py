"""Tables behave like dicts, and heapq, bisect and statistics like Python's, in the interpreter of rules."""

from __future__ import annotations

import random
import runpy

import pytest

from agentworld.testing import call
from agentworld_core.codec import decode_value, encode_value
from agentworld_sandbox import scripts

pytestmark = pytest.mark.slow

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
    (tmp_path / "x.py").write_text(LIBRARY)
    exercise = runpy.run_path(str(tmp_path / "x.py"))["exercise"]
    memory, _ = scripts.run("x", scripts.collect_files("x", "x.py", LIBRARY.encode(), None))
    generator = random.Random(1)
    for size in range(12):
        for divisor, spread in ((0, 4), (0, 10**12), (7, 4), (1000, 10**6)):
            numbers = [generator.randint(-spread, spread) for _ in range(size)]
            action = {
                "action_id": "",
                "actor_id": "",
                "kind": "x.run",
                "payload": {"numbers": numbers, "divisor": divisor},
            }
            data = encode_value({"ctx": {}, "state": b"", "action": encode_value(action)})
            assert decode_value(scripts.call(memory, data, fuel=10**9).output)["result"] == exercise(numbers, divisor)
