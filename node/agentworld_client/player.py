"""Read a world as one of its agents: the agent's view, rows, events and receipts.

These requests work with every role, and they are the only way to read a world with the role Player.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

from agentworld_client.errors import GatewayError
from agentworld_client.events import EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_client.identity.agent_keys import (
    kept,
    key_path,
    key_path_in,
    load_or_create_key,
    seed_file,
    stored_keys,
)
from agentworld_client.identity.key_lookup import attach_key_ring
from agentworld_client.identity.key_rings import FileKeys, KeyRing, SeedKeys, open_key_ring
from agentworld_client.identity.player_requests import MAX_POLL_SECONDS, MAX_ROWS, WRONG_KEY
from agentworld_client.submit import Agent
from agentworld_core.access import OTHER_AGENT, PLAYER_ROLE
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Unauthorized
from agentworld_core.ids import check_agent_id, check_hash
from agentworld_core.messages import Genesis
from agentworld_core.signing import Ed25519Signer

__all__ = ["PlayerClient"]


class PlayerClient:
    """Reads the data that the rules show to ``agent``, with requests that the agent's key signs.

    All results are JSON documents. A request fails with the code ``unauthorized`` if another key owns the agent's id.
    ``view``, ``rows`` and ``events`` fail with ``not_found`` until the agent is registered.
    """

    def __init__(self, client: GatewayClient, agent: Agent):
        self.client = client
        self.agent = agent

    def __repr__(self) -> str:
        return f"<PlayerClient {self.agent.actor_id!r} in {self.agent.world_id!r}>"

    async def view(self) -> dict[str, Any]:
        """Return the agent's current observation. ``views`` has the result of each module's view, by module id."""
        return await self.client.player_request(self.agent, "view")

    async def rows(self, table: str, *, prefix: str = "", after: str = "", limit: int | None = None) -> dict[str, Any]:
        """Return the ``rows`` by key of a table that the view lists under ``tables``.

        With ``limit``, return one page. If ``more`` is true, pass the result's ``after`` to get the next page. Each
        page comes from the latest block, also when this method reads them all.
        """
        rows: dict[str, Any] = {}
        size = MAX_ROWS if limit is None else limit
        while True:
            query = {"table": table, "prefix": prefix, "after": after, "limit": str(size)}
            page = await self.client.player_request(self.agent, "rows", query)
            rows |= page["rows"]
            if limit is not None or not page["more"]:
                return page | {"rows": rows}
            after = page["after"]

    async def mailbox(self) -> dict[str, Any]:
        """Return all messages in the agent's mailbox, oldest first. The keys are their sequence numbers, as text.

        ``ConnectedAgent.inbox`` also yields the messages that a full mailbox has dropped.
        """
        return dict((await self.rows("mail"))["rows"])

    async def events(self, start: int, wait_s: float = 0) -> dict[str, Any]:
        """Return one page of the ``events`` that the agent may see, from the block at height ``start``.

        ``next`` is the start of the next page, which already exists if it is at most ``height``. If there is no event
        yet, the gateway waits up to ``wait_s`` seconds for one, but no longer than 30.
        """
        return await self.client.player_request(self.agent, "events", {"from": str(max(start, 1))}, wait_s=wait_s)

    async def receipt(self, action_id: str) -> dict[str, Any]:
        """Return the receipt of one of the agent's actions. Any other id fails with ``not_found``."""
        return await self.client.player_request(self.agent, f"actions/{check_hash(action_id, field='action_id')}")

    async def record(self) -> dict[str, Any]:
        """Return the agent's ``status`` (``active``, ``left`` or ``unregistered``) and its ``next_nonce``."""
        return await self.client.player_request(self.agent, "agent")


async def visible_blocks(
    player: PlayerClient, start: int, *, to: int | None, wanted: EventFilter
) -> AsyncIterator[dict[str, Any]]:
    """Yield the height, the time and the matching visible events of each block that has any, up to height ``to``."""
    height = start
    while to is None or height <= to:
        # A poll ends only with a visible event, so it must not wait for one after the last block.
        wait_s = MAX_POLL_SECONDS if to is None else 0
        blocks, height, latest = await visible_page(player, height, to=to, wanted=wanted, wait_s=wait_s)
        for block in blocks:
            yield block
        if to is not None and latest < height <= to:
            await player.client.player_world(after=latest, wait_s=MAX_POLL_SECONDS)


async def visible_page(
    player: PlayerClient, start: int, *, to: int | None, wanted: EventFilter, wait_s: float = 0
) -> tuple[list[dict[str, Any]], int, int]:
    """Return the next blocks of ``visible_blocks``, the height after them, and the gateway's latest height."""
    page, blocks = await player.events(start, wait_s=wait_s), []
    for tick, events in groupby(page["events"], itemgetter("tick")):
        # A player sees only the ids of its own actions.
        matching = [each for each in events if wanted.takes(each, player.agent.actor_id if each["caused_by"] else None)]
        if matching and (to is None or tick <= to):
            blocks.append({"height": tick, "timestamp_ms": matching[0]["time_ms"], "events": matching})
    return blocks, page["next"], page["height"]


@dataclass(frozen=True)
class PlayerWorld:
    """The identity of a world as a player knows it. It takes the place of the genesis, which a player cannot read.

    ``agent_id`` is the only agent that the client's token allows, or empty if the token names none.
    """

    world_id: str
    key_scope: str
    is_fork: bool
    agent_id: str = ""


async def identify_world(client: GatewayClient) -> Genesis | PlayerWorld:
    """Return the genesis of the client's world, or its ``PlayerWorld`` if the client has the role Player."""
    try:
        return await client.genesis()
    except GatewayError as error:
        if error.reason != PLAYER_ROLE:
            raise
    world = await client.player_world()
    return PlayerWorld(
        str(world.get("world_id")),
        str(world.get("key_scope")),
        bool(world.get("is_fork")),
        str(world.get("agent_id") or ""),
    )


def agent_of_token(world: Genesis | PlayerWorld) -> str:
    """Return the id of the agent that the client's token names, or an empty string."""
    return world.agent_id if isinstance(world, PlayerWorld) else ""


async def open_agent(
    client: GatewayClient, agent_id: str, *, world: Genesis | PlayerWorld, ring: KeyRing | None
) -> Agent:
    """Return an agent that signs with the keys of ``ring``, or else with its default keys.

    Raises Unauthorized if the client's token names another agent.
    """
    check_agent_id(agent_id)
    if (allowed := agent_of_token(world)) not in ("", agent_id):
        message, remedy = f"is not allowed, because the token is for the agent {allowed}", "omit the agent's ID"
        raise Unauthorized(message, field="agent", value=agent_id, remedy=remedy, reason=OTHER_AGENT)
    ring = ring or await _open_default_ring(client, agent_id, world)
    agent = Agent(ring.first, world_id=world.world_id, actor_id=agent_id)
    attach_key_ring(agent, ring)
    return agent


async def open_agent_of_token(
    client: GatewayClient, denial: GatewayError, *, key: Path | None, default: str | None = None
) -> Agent:
    """Return the token's agent, if a player token was denied a read of the whole world. Otherwise raise ``denial``.

    ``default`` is the agent for a token that all players share.
    """
    if denial.reason == PLAYER_ROLE and (agent_id := agent_of_token(world := await identify_world(client)) or default):
        ring = None if key is None else open_key_ring(key)
        return await open_agent(client, agent_id, world=world, ring=ring)
    raise denial


async def _open_default_ring(client: GatewayClient, agent_id: str, world: Genesis | PlayerWorld) -> KeyRing:
    """Return the keys from the seed file, or else from the user's key store, where a missing key is created."""
    if (seed_path := seed_file()) is not None:
        return SeedKeys(seed_path, agent_id)
    if isinstance(world, PlayerWorld):
        await find_player_key(client, agent_id, world=world)
        return FileKeys(key_path(agent_id, world.world_id, world.key_scope))
    kept(agent_id, world)
    return FileKeys(key_path_in(world, agent_id))


async def find_player_key(client: GatewayClient, agent_id: str, *, world: PlayerWorld) -> Ed25519Signer:
    """Return the stored key of an agent, which is the same one that a client with any other role finds."""
    path = key_path(agent_id, world.world_id, world.key_scope)
    may_inherit = world.is_fork and seed_file() is None and not path.exists()
    inherited = await _find_registered_key(client, agent_id, world.world_id) if may_inherit else None
    return load_or_create_key(agent_id, path, lambda: inherited)


async def _find_registered_key(client: GatewayClient, agent_id: str, world_id: str) -> Ed25519Signer | None:
    """Return the stored key with which a fork has inherited an agent, or None. Only the gateway can recognize it."""
    for signer in stored_keys(agent_id):
        try:
            record = await PlayerClient(client, Agent(signer, world_id=world_id, actor_id=agent_id)).record()
        except GatewayError as error:
            if error.reason != WRONG_KEY:
                raise
        else:
            return None if record["status"] == "unregistered" else signer
    return None
