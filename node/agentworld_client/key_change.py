"""Replace an agent's key, so that neither a crash nor a concurrent action can do harm.

The key ring stores the new key first. The agent's earlier submissions then finish, and later ones wait. Once the ledger
has the new key, the waiting actions are signed with it. If the process dies in between, ``key_lookup`` finds the valid
key at the next start.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from agentworld_client.connection.exactly_once import submitting_alone
from agentworld_client.errors import ActionNotTaken
from agentworld_client.gateway import GatewayClient, find_key
from agentworld_client.identity.key_lookup import key_ring_of, wrong_key_error
from agentworld_client.identity.key_rings import SeedKeys
from agentworld_client.submit import Agent
from agentworld_core.errors import NotFound, Unsupported
from agentworld_core.messages import ActionEnvelope
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.agent_keys import AGENT_REKEY, rekey_payload
from agentworld_core.world.state import AGENT_KEYS

log = logging.getLogger(__name__)

Commit = Callable[[ActionEnvelope], Awaitable[object]]
"""A function that submits an action and waits for its commit."""


async def replace_key(client: GatewayClient, agent: Agent, *, key: Ed25519Signer | None, commit: Commit) -> None:
    """Make ``key``, or else a key from the agent's ring, the agent's key. ``ConnectedAgent.rekey`` lists the errors."""
    if (version := (await client.player_world())["rules"]) < AGENT_KEYS:
        message = f"replacing an agent's key needs protocol version {AGENT_KEYS}, but the world has version {version}"
        raise Unsupported(message, remedy=f"set spec.governance.rules to {AGENT_KEYS} in the World")
    record = await find_key(client, agent)
    if record is not None and record["status"] == "unregistered":
        raise NotFound("is not registered", field="agent", value=agent.actor_id, remedy="register the agent first")
    new_key = key_ring_of(agent).prepare(key)
    if record is None:
        # The old key is lost or stolen, so the administrator must be shown the new one.
        record = await find_key(client, agent)
    elif agent.signer.key_id != new_key.key_id:
        await _submit_change(client, agent, new_key, commit=commit)
    if record is None or agent.signer.key_id != new_key.key_id:
        assignment = f"assign your new public key {new_key.public_key.hex()} to it with an AgentKey resource"
        raise wrong_key_error(agent.actor_id, f"ask the world's administrator to {assignment}")


async def _submit_change(client: GatewayClient, agent: Agent, new_key: Ed25519Signer, *, commit: Commit) -> None:
    payload = rekey_payload(agent.world_id, agent.actor_id, old_public_key=agent.signer.public_key, new_signer=new_key)
    action = agent.act(AGENT_REKEY, payload)
    async with submitting_alone(action):
        try:
            await commit(action)
        except ActionNotTaken:
            await find_key(client, agent)  # another process, or an interrupted call, may have made the same change
            if agent.signer.key_id != new_key.key_id:
                raise
        agent.signer = new_key
        key_ring_of(agent).confirm(new_key)


async def finish_change(client: GatewayClient, agent: Agent, *, commit: Commit) -> None:
    """Find the valid key after an interrupted change, and move an agent from the previous seed to the current one."""
    ring = key_ring_of(agent)
    if not ring.may_be_changing():
        return
    record = await find_key(client, agent)
    if record is None or record["status"] == "unregistered":
        return
    if isinstance(ring, SeedKeys) and agent.signer.key_id != ring.first.key_id:
        await replace_key(client, agent, key=None, commit=commit)
        log.warning("the agent %s has moved to the new seed", agent.actor_id)
