"""Hegselmann-Krause on a network: all nodes at once adopt the mean of the similar opinions around them."""

from agentworld import every_beat, rows

BOUND = 0.2

nodes = rows("nodes")  # name -> {"opinion": from 0 to 1, "links": the names of its neighbors}


@every_beat()
def step(state):
    updates = []
    for node in nodes.values():
        own = node["opinion"]
        close = [own] + [nodes[key]["opinion"] for key in node["links"] if abs(nodes[key]["opinion"] - own) < BOUND]
        updates.append((node, sum(close) / len(close)))
    for node, opinion in updates:
        node["opinion"] = opinion
