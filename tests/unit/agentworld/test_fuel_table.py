"""The reference's table of the fuel that Python rules use agrees with a measurement."""

import importlib
import re
from pathlib import Path

import pytest

from agentworld.testing import call
from agentworld_core.world.modules.fuel import DEFAULT_FUEL_LIMIT

PAGE = Path(__file__).parents[3] / "docs/reference/modules.md"
RULES = """
import bisect, heapq, statistics
from agentworld import chance, emit, on, rows, sha256, shuffle

players = rows("players")

@on("costs.count")
def count(state, action):
    state["n"] += 1
    emit("costs.counted", n=state["n"])

@on("costs.run")
def run(state, action, step: str, n: int):
    items = list(range(1000))
    if step == "read":
        for i in range(n): players[str(i)]
    elif step == "change":
        for i in range(n): players[str(i)]["gold"] += 1
    elif step == "add":
        for i in range(n): state["n"] += i
    elif step == "chance":
        for i in range(n): chance(100)
    elif step == "shuffle":
        shuffle(items[:n])
    elif step == "sha256":
        for i in range(n): sha256("a short string")
    elif step == "heap":
        heap = []
        for i in range(n): heapq.heappush(heap, (i * 7919 % 1000, i))
        while heap: heapq.heappop(heap)
    elif step == "bisect":
        for i in range(n): bisect.bisect(items, i)
    elif step in ("mean", "stdev"):
        floats = [i / 7 for i in items]
        for i in range(n): (statistics.mean if step == "mean" else statistics.stdev)(floats)
"""
STEPS = {
    "Reading a small row": ("read", 200),
    "Reading and changing a small row": ("change", 200),
    'One iteration of `for i in range(n): state["n"] += i`': ("add", 1000),
    "One iteration of a loop that calls `chance`": ("chance", 1000),
    "`shuffle`, for each item": ("shuffle", 1000),
    "`sha256` of a short string": ("sha256", 200),
    "`heappush` and `heappop` of a pair, in a heap of up to 1,000": ("heap", 1000),
    "`bisect` in a list of 1,000 integers": ("bisect", 1000),
    "`statistics.mean` of 1,000 floats": ("mean", 5),
    "`statistics.stdev` of 1,000 floats": ("stdev", 5),
}


def measure(script) -> dict[str, float]:
    players = {"players": {str(i): {"gold": 1} for i in range(200)}}

    def count(**state) -> int:
        return call(script.count, {"n": 0, **state}).fuel_used

    def run(step: str, n: int) -> int:
        return call(script.run, {"n": 0}, {"step": step, "n": n}, rows=players).fuel_used

    base, entries = count(), {f"k{i}": i for i in range(1000)}
    return {
        "A rule that increments a counter and emits an event": base,
        "Each integer in a list in the state, in every call": (count(more=list(range(1000))) - base) / 1000,
        "Each entry of a dict in the state, in every call": (count(more=entries) - base) / 1000,
        **{name: (run(step, n) - run(step, 0)) / n for name, (step, n) in STEPS.items()},
    }


def test_each_figure_is_within_a_tenth_of_the_measured_fuel(tmp_path, monkeypatch):
    (tmp_path / "costs.py").write_text(RULES)
    monkeypatch.syspath_prepend(tmp_path)
    measured = measure(importlib.import_module("costs"))
    section = PAGE.read_text().partition("### Fuel of Python rules")[2].partition("\n#")[0]
    rows = re.findall(r"^\| (.+) \| ([\d,]+) \| ?([\d,]*) \|$", section, re.MULTILINE)
    table = [row for row in rows if "[in C]" not in row[0]]
    assert {name: int(fuel.replace(",", "")) for name, fuel, _ in table} == pytest.approx(measured, rel=0.1)
    fits = {name: int(count.replace(",", "")) for name, _, count in table if count}
    assert fits == pytest.approx({name: DEFAULT_FUEL_LIMIT / measured[name] for name in fits}, rel=0.1)
