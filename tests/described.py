"""A rule script with fields of every type, for testing the code that consumes module descriptions."""

HARBOUR = '''"""A harbour."""
from typing import Annotated, Any, Literal
from agentworld import emit, on


@on("harbour.fish")
def fish(state, action, nets: Annotated[int, range(1, 11), "how many nets the boat casts"]):
    """Fish in the harbour."""
    emit("harbour.caught", fish=nets)
    return nets


@on("harbour.sail")
def sail(state, action, to: Literal["north", "south"], name: Annotated[str, range(5)] = "Ida", slow: bool = False,
         crew: list[str] = [], depth: int | None = None, load: dict[str, int] = {}, more: Any = "7"):
    """Sail away */ "now" \\\\$(touch sailed) `touch sailed` [/far]\\\\"""
    return [to, name, slow, crew, depth, load, more]


@on("harbour.look")
def look(state, action):
    return action.payload


@on("pier.*")
def pier(state, action):
    return action.kind
'''
