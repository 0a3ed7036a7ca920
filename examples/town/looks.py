"""Optional rules that draw the town in the web UI: fields, houses, speech and a dog. The game logic is in town.py."""

from agentworld import agent, chance, emit, every_beat, on, on_event, rows

LANDS = [("🌾", "goldenrod"), ("🌲", "seagreen"), ("🐑", "lightsteelblue")]  # in the order of GOODS in town.py
HOUSES = [(1, "⛺"), (2, "🏠"), (6, "🏡"), (50, "🏰")]  # minimum number of houses for each icon

shown = rows("map")  # the web UI draws the rows of a table with this name
people = rows("people", "town")


@on("town.work")
def till(state, action):
    """Draw a 10 by 10 field where the agent works."""
    x, y = (at // 10 for at in agent(action.actor).position)
    icon, color = LANDS[x % len(LANDS)]
    field = {"position": [10 * x + 5, 10 * y + 5], "size": [10, 10], "icon": icon, "color": color, "label": ""}
    shown.setdefault(f"field/{x}/{y}", field)


@on("town.build")
def settle(state, action):
    """Draw the agent's house where it first built, and upgrade the icon as it builds more."""
    plot = [at // 5 * 5 + 3 for at in agent(action.actor).position]
    house = shown.setdefault(f"house/{action.actor}", {"position": plot, "label": "", "built": 0})
    house["built"] += 1
    house["icon"] = [icon for least, icon in HOUSES if house["built"] >= least][-1]


@on("town.tell")
def talk(state, action):
    """Show the news next to the agent that tells it."""
    emit("looks.said", says=action.payload.get("news") or people.get(action.actor, {}).get("news", ""))


@on_event("agent.left")
def decay(state, event):
    """Remove the house of an agent that has left."""
    shown.pop(f"house/{event.payload['agent_id']}", None)


@every_beat()
def stray(state):
    """Move a dog randomly around the market."""
    shown.setdefault("market", {"position": [30, 30], "icon": "🎪", "label": "Market"})
    dog = shown.setdefault("dog/rex", {"position": [32, 30], "icon": "🐕", "label": "Rex"})
    dog["position"] = [min(max(at + chance(5) - 3, 20), 40) for at in dog["position"]]
