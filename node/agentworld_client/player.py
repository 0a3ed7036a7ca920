"""Read a world as one of its agents: the agent's view, rows, events and receipts.

These requests work with every role, and they are the only way to read a world with the role Player.
"""

from __future__ import annotations

from typing import Any

from agentworld_client.agent_keys import key_path, load_or_create_key, seed_file, stored_keys
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.player_requests import DEFAULT_ROWS, WRONG_KEY
from agentworld_client.submit import Agent
from agentworld_core.access import PLAYER_ROLE
from agentworld_core.dataclass import dataclass
from agentworld_core.ids import check_hash
from agentworld_core.messages import Genesis
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.state import MAILBOX_LIMIT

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

    async def rows(self, table: str, *, prefix: str = "", after: str = "", limit: int = DEFAULT_ROWS) -> dict[str, Any]:
        """Return one page of a table that the view lists under ``tables``, as ``rows`` by key.

        If ``more`` is true, pass the result's ``after`` to get the next page.
        """
        query = {"table": table, "prefix": prefix, "after": after, "limit": str(limit)}
        return await self.client.player_request(self.agent, "rows", query)

    async def mailbox(self) -> dict[str, Any]:
        """Return all messages in the agent's mailbox, oldest first. The keys are their sequence numbers, as text."""
        page = await self.rows("mail", limit=MAILBOX_LIMIT)
        messages = dict(page["rows"])
        while page["more"]:
            page = await self.rows("mail", after=page["after"], limit=MAILBOX_LIMIT)
            messages |= page["rows"]
        return messages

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


@dataclass(frozen=True)
class PlayerWorld:
    """The identity of a world as a player knows it. It takes the place of the genesis, which a player cannot read."""

    world_id: str
    key_scope: str
    is_fork: bool


async def identify_world(client: GatewayClient) -> Genesis | PlayerWorld:
    """Return the genesis of the client's world, or its ``PlayerWorld`` if the client has the role Player."""
    try:
        return await client.genesis()
    except GatewayError as error:
        if error.reason != PLAYER_ROLE:
            raise
    world = await client.player_world()
    return PlayerWorld(str(world.get("world_id")), str(world.get("key_scope")), bool(world.get("is_fork")))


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
