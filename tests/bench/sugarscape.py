"""Epstein and Axtell's Sugarscape with traders, with the choices of Mesa's example. Cells and traders are rows."""

import math
from functools import cache

from agentworld import choice, every_beat, rows, shuffle

SIDE = 50

cells = rows("cells")  # number -> {"sugar", "spice", "max_sugar", "max_spice"}
traders = rows("traders")  # name -> {"cell", "vision", "sugar", "spice", "sugar_need", "spice_need", "trades"}


@cache
def visible(cell, vision):
    """Return the other cells that are at most ``vision`` steps away. The cells are numbered row by row."""
    x, y = divmod(int(cell), SIDE)
    return [
        str(i * SIDE + j)
        for i in range(max(0, x - vision), min(SIDE, x + vision + 1))
        for j in range(max(0, y - vision), min(SIDE, y + vision + 1))
        if 0 < abs(i - x) + abs(j - y) <= vision
    ]


def distance(cell, other):
    (x, y), (i, j) = divmod(int(cell), SIDE), divmod(int(other), SIDE)
    return math.sqrt((x - i) ** 2 + (y - j) ** 2)


def welfare(me, more_sugar=0, more_spice=0):
    need = me["sugar_need"] + me["spice_need"]
    sugar, spice = me["sugar"] + more_sugar, me["spice"] + more_spice
    return sugar ** (me["sugar_need"] / need) * spice ** (me["spice_need"] / need)


def valuation(me, more_sugar=0, more_spice=0):
    """Return the amount of spice that one sugar is worth to a trader."""
    return ((me["spice"] + more_spice) / me["spice_need"]) / ((me["sugar"] + more_sugar) / me["sugar_need"])


def choose_cell(me, occupants):
    """Return the nearest of the best free cells."""
    free = [key for key in visible(me["cell"], me["vision"]) if not occupants.get(key)] or [me["cell"]]
    welfares = {key: welfare(me, cells[key]["sugar"], cells[key]["spice"]) for key in free}
    highest = max(welfares.values())
    distances = {key: distance(me["cell"], key) for key in free if math.isclose(welfares[key], highest)}
    shortest = min(distances.values())
    return choice([key for key in distances if distances[key] == shortest])


def trade_once(me, other):
    """Exchange sugar for spice if both traders gain, and return the price. Otherwise return None."""
    mine, theirs = valuation(me), valuation(other)
    if math.isclose(mine, theirs):
        return None
    buyer, seller = (me, other) if mine > theirs else (other, me)
    price = math.sqrt(mine * theirs)
    sugar, spice = (1, int(price)) if price >= 1 else (int(1 / price), 1)
    if seller["sugar"] <= sugar or buyer["spice"] <= spice:
        return None
    both_gain = welfare(buyer, sugar, -spice) > welfare(buyer) and welfare(seller, -sugar, spice) > welfare(seller)
    if not both_gain or valuation(buyer, sugar, -spice) <= valuation(seller, -sugar, spice):
        return None
    buyer["sugar"] += sugar
    buyer["spice"] -= spice
    seller["sugar"] -= sugar
    seller["spice"] += spice
    return price


def move_and_eat(name, me, occupants):
    target = choose_cell(me, occupants)
    occupants[me["cell"]].remove(name)
    me["cell"], cell = target, cells[target]
    me["sugar"] += cell["sugar"] - me["sugar_need"]
    me["spice"] += cell["spice"] - me["spice_need"]
    cell["sugar"] = cell["spice"] = 0
    if me["sugar"] > 0 and me["spice"] > 0:
        occupants.setdefault(target, []).append(name)
    else:
        del traders[name]


@every_beat()
def step(state):
    for cell in cells.values():
        cell["sugar"] = min(cell["sugar"] + 1, cell["max_sugar"])
        cell["spice"] = min(cell["spice"] + 1, cell["max_spice"])

    order, occupants = list(traders.items()), {}
    for name, me in order:
        occupants.setdefault(me["cell"], []).append(name)
    shuffle(order)
    for name, me in order:
        move_and_eat(name, me, occupants)

    survivors = list(traders.values())
    shuffle(survivors)
    for me in survivors:
        me["trades"] = []
        for key in visible(me["cell"], me["vision"]):
            for name in occupants.get(key, ()):
                while price := trade_once(me, traders[name]):
                    me["trades"].append([name, price])
