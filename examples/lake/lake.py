"""Agents fish from a shared stock."""

from agentworld import emit, on, refuse, start

start({"stock": 100})


@on("lake.fish")
def catch(state, action, fish: int):
    """Catch some fish, and return the remaining stock."""
    if not 1 <= fish <= state["stock"]:
        refuse(f"you can catch 1 to {state['stock']} fish")
    state["stock"] -= fish
    emit("lake.caught", agent=action.actor, fish=fish)
    return state["stock"]
