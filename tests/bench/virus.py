"""The rules of Mesa's virus on a network, with each node as a row. One rule steps all nodes."""

from agentworld import every_beat, random, rows, sample, shuffle, start

NODES = 200
DEGREE = 3
OUTBREAK = 10
SPREAD = 0.4
CHECK = 0.4
RECOVERY = 0.3
RESISTANCE = 0.5

start({"has_nodes": False})
nodes = rows("nodes")  # name -> {"health": its health, "links": the names of its neighbors}


def create_network():
    names = [str(number) for number in range(NODES)]
    for position, name in enumerate(names):
        nodes[name] = {"health": "susceptible", "links": []}
        for other in names[:position]:
            if random() < DEGREE / NODES:
                nodes[name]["links"].append(other)
                nodes[other]["links"].append(name)
    for name in sample(names, OUTBREAK):
        nodes[name]["health"] = "infected"


@every_beat()
def step(state):
    if not state["has_nodes"]:
        state["has_nodes"] = True
        create_network()
        return
    order = list(nodes.values())
    shuffle(order)
    for node in order:
        if node["health"] != "infected":
            continue
        for name in node["links"]:
            if nodes[name]["health"] == "susceptible" and random() < SPREAD:
                nodes[name]["health"] = "infected"
        if random() < CHECK and random() < RECOVERY:
            node["health"] = "resistant" if random() < RESISTANCE else "susceptible"
