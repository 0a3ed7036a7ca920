"""A shared lake in which any agent can fish. The stock regrows unless it is overfished."""

from agentworld import emit, every_beat, on, refuse, start

ROOM = 10_000  # maximum number of fish in the lake

start({"fish": ROOM, "caught": {}})


@on("lake.fish")
def fish(lake, action):
    """Casts 1 to 10 nets, and returns the number of fish caught."""
    nets = action.payload["nets"]
    if type(nets) is not int or not 1 <= nets <= 10:
        refuse("a boat has 1 to 10 nets")
    catch = nets * lake["fish"] // 1_000  # the emptier the lake, the emptier the nets
    if not catch:
        refuse("the nets stay empty: let the lake rest")
    lake["fish"] -= catch
    lake["caught"][action.actor] = lake["caught"].get(action.actor, 0) + catch
    emit("lake.caught", agent=action.actor, fish=catch, left=lake["fish"])
    return catch


@every_beat()
def renew(lake):
    """Grow the stock. Growth is fastest when the lake is half full."""
    lake["fish"] += lake["fish"] * (ROOM - lake["fish"]) // (8 * ROOM)
