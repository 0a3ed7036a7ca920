"""Boltzmann wealth, with one action per agent: move to a neighboring cell, and give a coin to an agent there."""

from functools import cache

from agentworld import chance, choice, on, rows

SIDE = 10
DIRECTIONS = [(-1, -1), (-1, 0), (-1, 1), (0, -1), (0, 1), (1, -1), (1, 0), (1, 1)]

people = rows("people")  # agent -> {"cell": its cell, "wealth": its coins}
cells = rows("cells")  # cell -> the agents in it


@cache
def neighbors(cell):
    """Return the cells around a cell. The cells are numbered row by row, and the grid has edges."""
    x, y = divmod(cell, SIDE)
    return [(x + dx) * SIDE + y + dy for dx, dy in DIRECTIONS if 0 <= x + dx < SIDE and 0 <= y + dy < SIDE]


@on("agent.register")
def arrive(state, action):
    """Start in a random cell, with one coin."""
    cell = chance(SIDE * SIDE) - 1
    people[action.actor] = {"cell": cell, "wealth": 1}
    cells.setdefault(str(cell), []).append(action.actor)


@on("wealth.step")
def step(state, action):
    """Move to a neighboring cell, and give a coin to an agent there."""
    me = people[action.actor]
    cells[str(me["cell"])].remove(action.actor)
    me["cell"] = choice(neighbors(me["cell"]))
    cellmates = cells.setdefault(str(me["cell"]), [])
    if me["wealth"] and cellmates:
        people[choice(cellmates)]["wealth"] += 1
        me["wealth"] -= 1
    cellmates.append(action.actor)
