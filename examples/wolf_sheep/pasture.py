"""Wolves, sheep and grass on a torus, in which each animal is an agent that submits one action per step.

The name of an animal starts with its species, as in sheep-7. Only a program can register an agent, so a child waits in
the table ``unborn`` until the program does so.
"""

from functools import cache

from agentworld import choice, every_beat, on, randint, random, remove, rows, start, uniform

SIDE = 25
SHEEP_BIRTH = 0.2
WOLF_BIRTH = 0.1
SHEEP_GAIN = 5.0
WOLF_GAIN = 13.0
REGROWTH = 20

start({"step": -1, "births": 0})
animals, unborn = rows("animals"), rows("unborn")  # name -> {"cell": its cell, "energy": its energy}
cells = rows("cells")  # cell -> {"sheep": names, "wolf": names, "ripe_at": the step after which it has grass}


@cache
def neighbors(cell):
    """Return the four cells around a cell. The cells are numbered row by row."""
    x, y = divmod(int(cell), SIDE)
    return [str((x + dx) % SIDE * SIDE + (y + dy) % SIDE) for dx, dy in ((-1, 0), (0, -1), (0, 1), (1, 0))]


def species_of(name):
    """Return "sheep" or "wolf"."""
    return "sheep" if name[0] == "s" else "wolf"


def die(name):
    """Remove an animal from its cell and from the world."""
    cells[animals.pop(name)["cell"]][species_of(name)].remove(name)
    remove(name)


@every_beat()
def count_step(state):
    """Start a step. The first beat lets half of the cells have grass."""
    state["step"] += 1
    if not state["step"]:
        for cell in range(SIDE * SIDE):
            cells[str(cell)] = {"sheep": [], "wolf": [], "ripe_at": 0 if random() < 0.5 else randint(0, REGROWTH - 1)}


@on("agent.register")
def arrive(state, action):
    """Start in the parent's cell, or without a parent in a random one."""
    name, species = action.actor, species_of(action.actor)
    gain = SHEEP_GAIN if species == "sheep" else WOLF_GAIN
    me = unborn.pop(name, None) or {"cell": str(randint(0, SIDE * SIDE - 1)), "energy": uniform(0, 2 * gain)}
    animals[name] = me
    cells[me["cell"]][species].append(name)


@on("pasture.live")
def live(state, action):
    """Move and eat, and then starve or perhaps give birth."""
    name, species, now = action.actor, species_of(action.actor), state["step"]
    me = animals[name]
    around = neighbors(me["cell"])
    if species == "sheep":
        safe = [cell for cell in around if not cells[cell]["wolf"]]
        options = [cell for cell in safe if cells[cell]["ripe_at"] < now] or safe or [me["cell"]]
    else:
        options = [cell for cell in around if cells[cell]["sheep"]] or around
    cells[me["cell"]][species].remove(name)
    me["cell"] = choice(options)
    here = cells[me["cell"]]
    here[species].append(name)

    me["energy"] -= 1
    if species == "sheep" and here["ripe_at"] < now:
        me["energy"] += SHEEP_GAIN
        here["ripe_at"] = now + REGROWTH
    elif species == "wolf" and here["sheep"]:
        die(choice(here["sheep"]))
        me["energy"] += WOLF_GAIN

    if me["energy"] < 0:
        die(name)
    elif random() < (SHEEP_BIRTH if species == "sheep" else WOLF_BIRTH):
        me["energy"] /= 2
        state["births"] += 1
        unborn[f"{species}-born-{state['births']}"] = dict(me)
