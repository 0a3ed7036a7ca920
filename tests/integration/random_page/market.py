"""A world whose numbers change at every beat, and the true values of those numbers according to its API."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import decode_value
from tests.integration.pages import create_world
from tests.integration.worlds import LocalWorld

RULES = '''"""Bid for lots, or give to the pot."""

from agentworld import emit, every_beat, on, refuse, rows, start, view

start({"round": 0, "pot": 0})
purses, lots = rows("purses"), rows("lots")


@view
def see(market, agent):
    return {**market, **purses.get(agent, {})}


@on("agent.register")
def admit(market, action):
    purses[action.actor] = {"gold": 10_000 * len(action.actor), "deals": 0}


@on("market.bid")
def bid(market, action, amount: int):
    pay(market, action, amount)


@on("market.give")
def give(market, action, amount: int):
    pay(market, action, amount)


def pay(market, action, amount):
    purse = purses[action.actor]
    if amount > purse["gold"]:
        refuse("you are too poor")
    purse["gold"] -= amount
    purse["deals"] += 1
    market["pot"] += amount
    emit("market.paid", amount=amount)


@every_beat()
def trade(market):
    number = market["round"] = market["round"] + 1
    for name in list(purses):
        purses[name]["gold"] += 1 + number * len(name) % 7
    key = f"lot-{number % 5}"
    if number % 3 == 0 and key in lots:
        del lots[key]
    else:
        lots[key] = {"price": 100 + number}
'''
TABLES = {"purses": ("gold", "deals"), "lots": ("price",)}
"""The fields of each table. A field's name occurs only once in the world, so it identifies a number on the screen."""
FIELDS = ("round", "pot", *TABLES["purses"], *TABLES["lots"])

type Numbers = dict[tuple[str, str], float]
"""Numbers by their row's key and their field. The key is empty for the module's state."""


def create_market(folder: Path) -> LocalWorld:
    """Return the world. Its token ``default`` is the owner's, and ``players`` has the role Player."""
    tokens = [{"name": "default", "role": "Submit"}, {"name": "players", "role": "Player"}]
    return create_world(folder, "market", RULES, gateway={"access": {"tokens": tokens}})


@dataclass(frozen=True)
class Deal:
    """An action of the market. No two have the same amount."""

    kind: str
    amount: int


@dataclass(frozen=True, kw_only=True)
class Entry:
    """A deal in the ledger."""

    deal: Deal
    actor: str
    height: int
    is_accepted: bool


class Truth:
    """Answers questions about any block from the API."""

    def __init__(self, client: GatewayClient):
        self.client = client
        self._numbers: dict[int, Numbers] = {}
        self._entries: list[Entry] = []
        self._last_read = 0

    async def head(self) -> int:
        return (await self.client.status())["head"]["height"]

    async def numbers(self, height: int) -> Numbers:
        """Return all numbers of the module's state and tables at a block."""
        if height not in self._numbers:
            numbers = {}
            for entry in await self.client.state_entries("modstate/market", height=height):
                state = decode_value(bytes.fromhex(entry["value"]["state"]))
                numbers |= {("", field): value for field, value in state.items()}
            for entry in await self.client.state_entries("row/market/", height=height):
                key = entry["key"].rpartition("/")[2]
                numbers |= {(key, field): value for field, value in entry["value"].items()}
            self._numbers[height] = numbers
        return self._numbers[height]

    async def positions(self, height: int) -> dict[str, str]:
        """Return the position of each agent at a block, as the page writes it."""
        agents = await self.client.state_entries("agent/", height=height)
        return {one["key"].removeprefix("agent/"): "{}, {}".format(*one["value"]["position"]) for one in agents}

    async def entries(self) -> list[Entry]:
        """Return all deals up to the latest block."""
        for bundle in await self.client.blocks(self._last_read + 1):
            height = self._last_read = bundle.block.height
            for action in bundle.batch.actions:
                if action.action_kind.startswith("market."):
                    deal = Deal(action.action_kind, decode_value(action.payload_cbor)["amount"])
                    is_accepted = (await self.client.receipt(action.action_id))["ok"]
                    self._entries.append(
                        Entry(deal=deal, actor=action.actor_id, height=height, is_accepted=is_accepted)
                    )
        return self._entries
