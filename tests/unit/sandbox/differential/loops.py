"""Change each kind of container at random while a loop, a comprehension or an iterator runs over it.

An outcome has the class of the exception, if any, the visited items and the container afterwards. It has the mark
``KEYS`` if the keys of a dict or the items of a set have changed.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

from tests.unit.sandbox.differential.engines import Case, Result, run_cases

_MAPPINGS = (
    "c[n + 50] = 0", "c[n] = 7", "del c[n]", "c.pop(n, None)", "c.popitem()", "c.clear()", "c.setdefault(n, 1)",
    "c.update({n: 1, n + 1: 2})", "c |= c.copy()", "c[n + 50]", "c[n + 50] = c.pop(n)",
)  # fmt: skip
_SEQUENCES = (
    "c.append(n)", "c.pop()", "c.insert(n, 9)", "c.remove(n)", "c[n] = 7", "del c[n]", "c.clear()", "c.reverse()",
    "c.extend([n] * n)", "c += c", "c *= n % 3",
)  # fmt: skip
_SETS = (
    "c.add(n)", "c.add(n + 50)", "c.discard(n)", "c.remove(n)", "c.clear()", "c |= {n, n + 1}", "c -= {n}", "c ^= {n}",
    "c &= {n, n + 1}", "c ^= {n, n + 50}", "c.update(c)",
)  # fmt: skip
_DIRECTIONS = ("c", "c", "reversed(c)")
_VIEWS = (*_DIRECTIONS, "c.keys()", "c.values()", "c.items()", "reversed(c.items())", "reversed(c.values())")
_CONTAINERS = {
    "{k: k for k in range(size)}": (_VIEWS, _MAPPINGS),
    "defaultdict(int, {k: k for k in range(size)})": (_VIEWS, _MAPPINGS),
    "Counter(range(size))": (_VIEWS, (*_MAPPINGS, "c[n] += 1", "c -= Counter([n])", "c.subtract([n])")),
    "OrderedDict({k: k for k in range(size)})": (_VIEWS, (*_MAPPINGS, "c.move_to_end(n)")),
    "list(range(size))": (_DIRECTIONS, (*_SEQUENCES, "c.sort(reverse=True)", "c[:n] = []")),
    "bytearray(range(size))": (_DIRECTIONS, tuple(change for change in _SEQUENCES if change != "c += c")),
    "deque(range(size))": (_DIRECTIONS, (*_SEQUENCES, "c.popleft()", "c.appendleft(n)", "c.rotate(n)")),
    "deque(range(size), 4)": (_DIRECTIONS, _SEQUENCES),
    "set(range(size))": (("c",), _SETS),
}
_LOOPS = (
    "for item in ITEMS: visit(item)",
    "[visit(item) for item in ITEMS]",
    "{visit(item): 0 for item in ITEMS}",
    "list(map(visit, ITEMS))",
    "sum(visit(item) for item in ITEMS)",
    "for _, item in enumerate(ITEMS): visit(item); [0 for _ in ITEMS]",
    "later = (item for item in ITEMS); visit(None); [visit(item) for item in later]",
    "rest = iter(ITEMS); list(rest); visit(None); [visit(item) for item in rest]",
)
_CHANGES = [*dict.fromkeys(change for _, changes in _CONTAINERS.values() for change in changes)]
_ITERATIONS = [*dict.fromkeys(loop.replace("ITEMS", view) for loop in _LOOPS for view in _VIEWS)]
_SCRIPT = f"""
{"".join(f"def change_{index}(c, n): {change}{chr(10)}" for index, change in enumerate(_CHANGES))}
{"".join(f"def loop_{index}(c, visit):{chr(10)}    {loop}{chr(10)}" for index, loop in enumerate(_ITERATIONS))}
CHANGES = [{", ".join(f"change_{index}" for index in range(len(_CHANGES)))}]
LOOPS = [{", ".join(f"loop_{index}" for index in range(len(_ITERATIONS)))}]
CONTAINERS = [{", ".join(f"lambda size: {container}" for container in _CONTAINERS)}]

INTERSECTION = {_CHANGES.index("c &= {n, n + 1}")}

def keys_of(items):
    return list(items) if isinstance(items, dict) else sorted(items) if isinstance(items, set) else None

def outcome(container, size, loop, changes):
    items, visited, result, marks = CONTAINERS[container](size), [], "ok", []

    def visit(item):
        for turn, change, number in changes:
            if turn == len(visited):
                before = keys_of(items)
                CHANGES[change](items, number)
                if keys_of(items) != before or (isinstance(items, set) and change == INTERSECTION):
                    marks.append(" KEYS")
        visited.append(0 if isinstance(items, set) else item)  # sets have another order
        return 0

    try:
        LOOPS[loop](items, visit)
    except Exception as error:
        result = name_error(error)
    return result + "".join(marks[:1]) + " | " + repr(visited) + " " + show(items)
"""


def generate(seed: int, count: int) -> Iterator[Result]:
    """Yield the results of ``count`` cases."""
    rng, cases = random.Random(f"loops/{seed}"), []
    for _ in range(count):
        container, (views, choices) = rng.choice([*_CONTAINERS.items()])
        size, loop = rng.choice([0, 1, 2, 4, 5, 8, 9, 11]), rng.choice(_LOOPS).replace("ITEMS", rng.choice(views))
        turns = sorted(rng.randrange(size + 1) // rng.choice([1, 3]) for _ in range(rng.choice([1, 1, 2, 3])))
        changes = [(turn, rng.choice(choices), rng.randrange(size + 1)) for turn in turns]
        steps = [[turn, _CHANGES.index(change), number] for turn, change, number in changes]
        code = f"size = {size}; c = {container}; {loop}; (turn, change, n) in {changes}"
        cases.append(Case(code, ([*_CONTAINERS].index(container), size, _ITERATIONS.index(loop), steps)))
    return run_cases(_SCRIPT, cases)
