"""How the town looks on its page: fields, houses, talk and a dog. Its laws are in town.py, and need none of this."""

from agentworld import agent, chance, emit, every_beat, on, on_event, rows

LANDS = [("🌾", "goldenrod"), ("🌲", "seagreen"), ("🐑", "lightsteelblue")]  # as GOODS in town.py
HOUSES = [(1, "⛺"), (2, "🏠"), (6, "🏡"), (50, "🏰")]  # from so many houses on

shown = rows("map")  # the page draws the rows of a table with this name
people = rows("people", "town")


@on("town.work")
def till(state, action):
    """Shows the land where somebody works, as a field of ten by ten."""
    x, y = (at // 10 for at in agent(action.actor).position)
    icon, color = LANDS[x % len(LANDS)]
    field = {"position": [10 * x + 5, 10 * y + 5], "size": [10, 10], "icon": icon, "color": color, "label": ""}
    shown.setdefault(f"field/{x}/{y}", field)


@on("town.build")
def settle(state, action):
    """Puts somebody's house on the plot where they first built, and lets it grow."""
    plot = [at // 5 * 5 + 3 for at in agent(action.actor).position]
    house = shown.setdefault(f"house/{action.actor}", {"position": plot, "label": "", "built": 0})
    house["built"] += 1
    house["icon"] = [icon for least, icon in HOUSES if house["built"] >= least][-1]


@on("town.tell")
def talk(state, action):
    """Shows what somebody tells, beside them."""
    emit("looks.said", says=action.payload.get("news") or people.get(action.actor, {}).get("news", ""))


@on_event("agent.left")
def decay(state, event):
    """Takes away the house of who leaves."""
    shown.pop(f"house/{event.payload['agent_id']}", None)


@every_beat()
def stray(state):
    """Lets a dog run about the market."""
    shown.setdefault("market", {"position": [30, 30], "icon": "🎪", "label": "Market"})
    dog = shown.setdefault("dog/rex", {"position": [32, 30], "icon": "🐕", "label": "Rex"})
    dog["position"] = [min(max(at + chance(5) - 3, 20), 40) for at in dog["position"]]
