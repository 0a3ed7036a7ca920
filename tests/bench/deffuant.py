"""Deffuant on a network: each node meets a random neighbor, and the two compromise if their opinions are similar."""

from agentworld import choice, every_beat, rows, shuffle

BOUND = 0.2
RATE = 0.3

nodes = rows("nodes")  # name -> {"opinion": from 0 to 1, "links": the names of its neighbors}


@every_beat()
def step(state):
    order = list(nodes.values())
    shuffle(order)
    for node in order:
        other = nodes[choice(node["links"])]
        difference = other["opinion"] - node["opinion"]
        if abs(difference) < BOUND:
            node["opinion"] += RATE * difference
            other["opinion"] -= RATE * difference
