"""A guild beside the town: it sees moves and sales, reads the town's people, and holds a lottery at every beat."""

from agentworld import chance, emit, every_beat, on, on_event, refuse, rows, start

members = rows("members")
people = rows("people", "town")

start({"prize": 0, "visited": ""})


def member(name):
    return members.setdefault(name, {"tokens": 10, "moves": 0, "sales": 0})


@on("agent.move")
def travel(guild, action):
    member(action.actor)["moves"] += 1


@on("guild.gamble")
def gamble(guild, action):
    """Wins up to five tokens, and one more for a person with a house."""
    won = chance(6) + min(people[action.actor]["houses"], 1)
    member(action.actor)["tokens"] += won
    return won


@on("guild.withdraw")
def withdraw(guild, action, tokens: int):
    one = member(action.actor)
    if one["tokens"] < tokens:
        refuse(f"you have {one['tokens']} tokens")
    one["tokens"] -= tokens


@on_event("town.sold")
def count_sale(guild, event):
    member(event.payload["seller"])["sales"] += 1


@every_beat()
def draw(guild):
    names = [name for name, _ in members.range(guild["visited"] + "\0", limit=20)]
    guild["visited"] = names[-1] if len(names) == 20 else ""
    if names:
        winner = names[chance(len(names))]
        members[winner]["tokens"] += 5
        guild["prize"] += 5
        emit("guild.won", winner=winner)
