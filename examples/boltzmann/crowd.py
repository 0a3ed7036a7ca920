"""Boltzmann wealth, with one rule that steps all agents at each beat, in random order.

The agents are indexes into two lists. Each takes about four bytes, so 10,000 fit into the state's 60 KiB.
"""

from agentworld import chance, choice, every_beat, shuffle, start

AGENTS = 100
SIDE = 10
DIRECTIONS = [(-1, -1), (-1, 0), (-1, 1), (0, -1), (0, 1), (1, -1), (1, 0), (1, 1)]

start({"cell": [], "wealth": []})


def neighbors(cell):
    """Return the cells around a cell. The cells are numbered row by row, and the grid has edges."""
    x, y = divmod(cell, SIDE)
    return [(x + dx) * SIDE + y + dy for dx, dy in DIRECTIONS if 0 <= x + dx < SIDE and 0 <= y + dy < SIDE]


@every_beat()
def step(state):
    """Move each agent to a neighboring cell, where it gives a coin to another agent."""
    if not state["cell"]:  # only a rule can draw random numbers, so the first step places the agents
        state["cell"] = [chance(SIDE * SIDE) - 1 for _ in range(AGENTS)]
        state["wealth"] = [1] * AGENTS
    cell, wealth = state["cell"], state["wealth"]
    grid = [[] for _ in range(SIDE * SIDE)]
    for agent, place in enumerate(cell):
        grid[place].append(agent)

    order = list(range(AGENTS))
    shuffle(order)
    for agent in order:
        grid[cell[agent]].remove(agent)
        cell[agent] = choice(neighbors(cell[agent]))
        cellmates = grid[cell[agent]]
        if wealth[agent] and cellmates:
            wealth[choice(cellmates)] += 1
            wealth[agent] -= 1
        cellmates.append(agent)
