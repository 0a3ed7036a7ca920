"""The rules of a small game with secrets, for the tests of the player API."""

from __future__ import annotations

from pathlib import Path

RESERVE = "secret-reserve"
SOURCE = f'''
"""Each agent seals a bid."""

from agentworld import emit, on, rows, start, view

start({{"reserve": "{RESERVE}"}})
sealed = rows("sealed", private=True)
notes = rows("notes")


@on("bids.seal")
def seal(state, action, amount: int):
    sealed[action.actor] = amount
    emit("bids.confirmed", to=[action.actor], amount=amount)
    emit("bids.placed", bidder=action.actor)


@on("bids.note")
def note(state, action, key: str):
    notes[key] = action.actor


@on("bids.crash")
def crash(state, action):
    raise ValueError(state["reserve"])


@view
def see(state, agent):
    if agent == "unlucky":
        raise ValueError(state["reserve"])
    return {{"mine": sealed.get(agent)}}
'''


def write_sealed_bids(directory: Path) -> Path:
    """Write the script into a directory, and return its path."""
    path = directory / "bids.py"
    path.write_text(SOURCE, encoding="utf-8")
    return path
