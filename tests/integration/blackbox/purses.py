"""Rules for the black-box world: an agent that moves pays its neighbors, so every action reads and writes rows."""

from agentworld import near, on, rows

purses = rows("purses")


@on("agent.move")
def pay(_state, action):
    mine = purses.setdefault(action.actor, {"gold": 0, "moves": 0})
    mine["moves"] += 1
    for other in near(*action.payload["to"], 3, most=2):
        if other.id != action.actor:
            purses.setdefault(other.id, {"gold": 0, "moves": 0})["gold"] += 1
            mine["gold"] -= 1
    return sum(purse["gold"] for purse in purses.values())
