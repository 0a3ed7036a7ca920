"""A timed game with private data for the tests of the web page, and a local world that runs it."""

from __future__ import annotations

from pathlib import Path

from tests.integration.pages import create_world
from tests.integration.worlds import LocalWorld

RULES = '''"""Bid in secret for one lot after another. The highest bid wins when the time is up.

Only you know your cash, and how much the lot is worth to you.
"""

from typing import Annotated

from agentworld import emit, on, on_event, refuse, rows, start, view

ROUND_MS = 600_000
LOTS = ["vase", "clock", "map", "violin", "lamp"]

start({"round": 0, "deadline_ms": 0})
purses = rows("purses", private=True)
sales = rows("sales")
notes = rows("notes", private=True)


@view
def see(game, agent):
    purse = purses.get(agent)
    if purse is None:
        return None
    lot = LOTS[game["round"] % len(LOTS)]
    return {**game, **purse, "lot": lot, "worth": 40 + 7 * len(agent), "timeout_ms": ROUND_MS, **notes.get(agent, {})}


@on("agent.register")
def admit(game, action):
    purses[action.actor] = {"cash": 1000, "bid": None, "won": 0}
    if not game["round"]:
        begin(game, action.time_ms)


@on("auction.bid")
def bid(game, action, amount: Annotated[int, range(1, 10_000)], remark: str = ""):
    """Bid for the current lot. A later bid replaces this one."""
    purse = purses[action.actor]
    if amount > purse["cash"]:
        refuse(f"you have only {purse['cash']} coins")
    purse["bid"] = amount


@on("auction.close")
def close(game, action):
    """Sell the lot now."""
    sell(game, action.time_ms)


@on("auction.note")
def note(game, action, fields: dict):
    """Add anything to your view."""
    notes[action.actor] = fields


@on_event("step.beat")
def check_deadline(game, event):
    if game["deadline_ms"] and event.time_ms >= game["deadline_ms"]:
        sell(game, event.time_ms)


def sell(game, now_ms):
    price, buyer = max((purse["bid"] or 0, name) for name, purse in purses.items())
    purses[buyer]["cash"] -= price
    purses[buyer]["won"] += 1
    for name in list(purses):
        purses[name]["bid"] = None
    sales[f"{game['round']:03}"] = {"buyer": buyer, "paid": price, "sold_at": now_ms}
    emit("auction.sold", round=game["round"], paid=price, buyer=buyer)
    begin(game, now_ms)


def begin(game, now_ms):
    game.update(round=game["round"] + 1, deadline_ms=now_ms + ROUND_MS)
    emit("auction.opened", round=game["round"], closes_at=game["deadline_ms"])
'''


def create_auction(folder: Path) -> LocalWorld:
    return create_world(folder, "auction", RULES)
