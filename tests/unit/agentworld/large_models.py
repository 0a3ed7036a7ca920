"""Models with many agents that all step in one rule. Each function returns the script and its initial rows."""

from __future__ import annotations

import math
from typing import Any

Model = tuple[str, dict[str, Any]]
_HEADER = """from agentworld import chance, choice, emit, every_beat, random, rows, shuffle
people = rows("people")

@every_beat()
def step(state):"""


def create_opinions(count: int) -> Model:
    """Return the model of Hegselmann and Krause, in which every agent listens to all others."""
    rule = """
    old = list(people.items())
    opinions = [x for _, x in old]
    for name, mine in old:
        near = [x for x in opinions if abs(x - mine) <= 0.15]
        people[name] = sum(near) / len(near)
"""
    return _HEADER + rule, {number: number / count for number in range(count)}


def create_inequality(count: int) -> Model:
    """Return a rule that visits all pairs of agents in a single generator, whose loop runs in C."""
    rule = """
    wealth = list(people.values())
    state["gini"] = sum(abs(a - b) for a in wealth for b in wealth) / (2 * len(wealth) * sum(wealth))
"""
    return _HEADER + rule, {number: number / 7 for number in range(count)}


def create_sugarscape(count: int) -> Model:
    """Return Sugarscape, in which each agent moves to the best free cell that it sees, eats, and may starve."""
    side = math.isqrt(count * 12)
    rule = f"""
    side = {side}
    sugar = {{(x, y): 4 - (abs(x - side / 2) + abs(y - side / 2)) / side * 4 for x in range(side) for y in range(side)}}
    taken = {{(ant["x"], ant["y"]) for ant in people.values()}}
    names = list(people)
    shuffle(names)
    for name in names:
        ant = people[name]
        x, y, reach = ant["x"], ant["y"], range(-ant["vision"], ant["vision"] + 1)
        seen = [((x + dx) % side, (y + dy) % side) for dx in reach for dy in reach]
        free = [cell for cell in seen if cell not in taken or cell == (x, y)]
        welfare = [(ant["sugar"] + sugar[cell]) ** 0.5 for cell in free]
        best = max(welfare)
        cell = choice([cell for cell, value in zip(free, welfare) if value == best])
        taken.remove((x, y))
        ant["x"], ant["y"] = cell
        ant["sugar"] += sugar[cell] - 3
        sugar[cell] = 0
        if ant["sugar"] > 0:
            taken.add(cell)
        else:
            del people[name]
"""
    ants = {n: {"x": n * 11 % side, "y": n * 11 // side, "vision": 1 + n % 6, "sugar": n % 9} for n in range(count)}
    return _HEADER + rule, ants


def create_civil_violence(count: int) -> Model:
    """Return Epstein's model of civil violence, with a vision of 7 cells."""
    side = math.isqrt(count * 3 // 2)
    rule = f"""
    side = {side}
    grid = {{(one["x"], one["y"]): one for one in people.values()}}
    names = list(people)
    shuffle(names)
    for name in names:
        one = people[name]
        x, y = one["x"], one["y"]
        cells = [((x + dx) % side, (y + dy) % side) for dx in range(-7, 8) for dy in range(-7, 8)]
        seen = [grid[cell] for cell in cells if cell in grid]
        active = [other for other in seen if other["active"]]
        if one["cop"] and active:
            choice(active).update(active=False, jail=chance(30))
        elif one["jail"]:
            one["jail"] -= 1
        elif not one["cop"]:
            risk = 1 - 2.718 ** (-2.3 * (sum(other["cop"] for other in seen) / (1 + len(active))))
            one["active"] = one["hardship"] * 0.8 - risk * random() > 0.1
        if empty := [cell for cell in cells if cell not in grid]:
            one["x"], one["y"] = cell = choice(empty)
            grid[cell] = grid.pop((x, y))
"""
    places = (divmod(n * 4 // 3, side) for n in range(count))
    citizen = {"active": False, "jail": 0}
    people = {
        n: {"x": x, "y": y, "cop": n % 20 == 0, "hardship": n % 97 / 97, **citizen} for n, (x, y) in enumerate(places)
    }
    return _HEADER + rule, people


def create_census(count: int) -> Model:
    """Return a rule that changes every row, and emits an event for each."""
    rule = """
    for name, person in people.items():
        person["age"] += 1
        emit("model.aged", name=name)
"""
    return _HEADER + rule, {number: {"age": number % 80, "wealth": number / 3} for number in range(count)}


def create_births(count: int) -> Model:
    """Return a rule that asks for the length and a range of a table whenever it adds or deletes a row."""
    rule = """
    for name in list(people):
        if chance(2) == 1:
            people[f"{name}/{len(people)}"] = 0
        for child, _ in people.range(name + "/", name + "0"):
            del people[name]
            break
"""
    return _HEADER + rule, dict.fromkeys(range(count), 1)


def create_settlement(count: int) -> Model:
    """Return a rule that creates all rows, and then iterates over them."""
    rule = f"""
    for number in range({count}):
        people[f"a{{number}}"] = number
    state["total"] = sum(people.values())
"""
    return _HEADER + rule, {}
