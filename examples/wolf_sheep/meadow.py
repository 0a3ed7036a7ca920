"""Wolves, sheep and grass on a torus, with one rule that steps all animals at each beat. The animals are rows."""

from functools import cache

from agentworld import choice, every_beat, randint, random, rows, shuffle, start, uniform

SIDE = 25
SHEEP = 60
WOLVES = 40
SHEEP_BIRTH = 0.2
WOLF_BIRTH = 0.1
SHEEP_GAIN = 5.0
WOLF_GAIN = 13.0
REGROWTH = 20

start({"step": 0, "births": 0, "ripe_at": []})  # ripe_at: for each cell, the step after which it has grass
sheep, wolves = rows("sheep"), rows("wolves")  # name -> {"cell": its cell, "energy": its energy}


@cache
def neighbors(cell):
    """Return the four cells around a cell. The cells are numbered row by row."""
    x, y = divmod(cell, SIDE)
    return [(x + dx) % SIDE * SIDE + (y + dy) % SIDE for dx, dy in ((-1, 0), (0, -1), (0, 1), (1, 0))]


def add(state, table, cell, energy):
    """Add an animal, and return its name."""
    state["births"] += 1
    name = str(state["births"])
    table[name] = {"cell": cell, "energy": energy}
    return name


def populate(state):
    """Place the animals at random, and let half of the cells have grass."""
    for table, count, gain in ((sheep, SHEEP, SHEEP_GAIN), (wolves, WOLVES, WOLF_GAIN)):
        for _ in range(count):
            add(state, table, randint(0, SIDE * SIDE - 1), uniform(0, 2 * gain))
    state["ripe_at"] = [0 if random() < 0.5 else randint(0, REGROWTH - 1) for _ in range(SIDE * SIDE)]


def die_or_breed(state, table, name, animal, birth_rate):
    """End the step of an animal, and return the names of the animal, if it lives, and of its child."""
    if animal["energy"] < 0:
        del table[name]
        return []
    if random() >= birth_rate:
        return [name]
    animal["energy"] /= 2
    return [name, add(state, table, animal["cell"], animal["energy"])]


@every_beat()
def step(state):
    """Let the sheep flee and graze, and then let the wolves hunt. The first beat only places the animals."""
    if not state["ripe_at"]:
        populate(state)
        return
    state["step"] += 1
    now, ripe_at = state["step"], state["ripe_at"]
    flock, pack, prey = list(sheep.items()), list(wolves.items()), {}
    danger = {wolf["cell"] for _, wolf in pack}

    shuffle(flock)
    for name, me in flock:
        safe = [cell for cell in neighbors(me["cell"]) if cell not in danger]
        if safe:
            me["cell"] = choice([cell for cell in safe if ripe_at[cell] < now] or safe)
        me["energy"] -= 1
        if ripe_at[me["cell"]] < now:
            me["energy"] += SHEEP_GAIN
            ripe_at[me["cell"]] = now + REGROWTH
        prey.setdefault(me["cell"], []).extend(die_or_breed(state, sheep, name, me, SHEEP_BIRTH))

    shuffle(pack)
    for name, me in pack:
        around = neighbors(me["cell"])
        me["cell"] = choice([cell for cell in around if prey.get(cell)] or around)
        me["energy"] -= 1
        if prey.get(me["cell"]):
            eaten = choice(prey[me["cell"]])
            prey[me["cell"]].remove(eaten)
            del sheep[eaten]
            me["energy"] += WOLF_GAIN
        die_or_breed(state, wolves, name, me, WOLF_BIRTH)
