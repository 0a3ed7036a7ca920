"""A Python rule may allocate much more than its memory, if little of it stays in use."""

import re
from typing import Any

import pytest

from agentworld_core.world.modules.sandbox import CallFailed, CallLimits
from tests.unit.sandbox.test_scripts import CompiledScript, action

LIMITS = CallLimits(fuel=10**10, memory_bytes=12 * 2**20, output_bytes=2**18)
HELPERS = """
def work(n):
    return len(b"x" * 50_000) + n / 4

def catch():
    kept = []
    for n in range(500):
        try:
            raise ValueError(work(n))
        except ValueError as error:
            kept.append(error.args[0])
            continue
    return kept

def grow():
    text, lengths = "", []
    while len(text) < 500_000:
        text += "x" * 2_000
        lengths.append([len(text) / 2])
    return lengths

def link():
    chain = None
    for n in range(20_000):
        chain = (chain, len(b"x" * 1_000) + n / 2)
    total = 0
    while chain:
        chain, total = chain[0], total + chain[1]
    return total

def suspend():
    own = {"sum": [0.5]}
    for n in range(500):
        own["sum"] = [own["sum"][0] + work(n)]
        yield own["sum"]
"""
# Each expression allocates at least 20 MB.
EXPRESSIONS = [
    "[work(n) for n in range(500)]",
    "[[work(n) for n in range(size)][-1] for size in (200, 1, 200, 90, 90, 90)]",
    "sum(work(n) for n in range(500))",
    "max(([n / 2] for n in range(500)), key=lambda item: -work(abs(item[0] - 9)))",
    "all(work(n) for n in range(500))",
    "any(work(n) < 0 for n in range(500))",
    "sorted(range(500), key=lambda n: -work(n))",
    "list(tuple(map(work, range(500))))",
    "sorted(set(map(work, range(500))))",
    "dict((str(n), work(n)) for n in range(500))",
    "list(suspend())",
    "catch()",
    "grow()",
    "link()",
]
HOARD = "[[n / 2] for n in range(10**6)]"


@pytest.fixture(scope="module")
def script() -> CompiledScript:
    lines = enumerate([*EXPRESSIONS, HOARD])
    rules = "".join(f"@on('x.r{n}')\ndef r{n}(state, action):\n    return {line}\n" for n, line in lines)
    return CompiledScript("x.py", f"from agentworld import on\n{HELPERS}\n{rules}".encode())


def call(script: CompiledScript, number: int) -> Any:
    given = action(f"x.r{number}")
    given["ctx"]["floats"] = True
    return script.call(given, limits=LIMITS)["result"]


@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_a_loop_frees_its_garbage_and_keeps_its_results(script, expression):
    names: dict[str, Any] = {}
    exec(f"{HELPERS}\nresult = {expression}", names)
    assert call(script, EXPRESSIONS.index(expression)) == names["result"]


def test_objects_in_use_fill_the_memory_and_the_error_names_the_line(script):
    with pytest.raises(CallFailed) as caught:
        call(script, len(EXPRESSIONS))
    line = HELPERS.count("\n") + 3 * len(EXPRESSIONS) + 5
    assert re.search(rf"line {line}\b.*MemoryError", caught.value.text)
