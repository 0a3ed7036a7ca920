"""Sign and submit planned governance actions as helpers, the agents of a control plane's governance keys."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import ActionNotTaken
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import commit_all
from agentworld_client.submit import Agent
from agentworld_control.proposals.plan import Action, Helper
from agentworld_control.proposals.step import report_commit
from agentworld_core.hashing import content_id
from agentworld_core.signing import Ed25519Signer

# These refusals mean that another signer was faster, or that the action was delayed. They say nothing about the change.
_TRANSIENT_CODES = ("stale_base", "invalid_state", "already_exists", "expired", "nonce_used")


def create_helpers(signer: Ed25519Signer, prefix: str) -> list[Helper]:
    """Return the two agents of a governance key. The author of a proposal cannot approve it.

    An agent ID belongs to the first key that registers it. The suffix can be computed only with the private key, so
    that a player cannot block proposals by registering the ID first.
    """
    suffixes = [content_id(signer.sign(f"agentworld helper {prefix}{role}".encode()))[:8] for role in ("a", "b")]
    return [Helper(f"{prefix}{signer.key_id[:8]}-{suffix}", signer.key_id) for suffix in suffixes]


class Submitter:
    """Submits actions with a set of governance keys. The IDs of its ``helpers`` start with ``prefix``."""

    def __init__(self, client: GatewayClient, signers: Sequence[Ed25519Signer], *, prefix: str):
        self._client = client
        self._keys = {signer.key_id: signer for signer in signers}
        self.helpers = [item for key_id in sorted(self._keys) for item in create_helpers(self._keys[key_id], prefix)]

    async def submit(self, actions: Sequence[Action], *, world_id: str) -> ActionNotTaken | None:
        """Wait until the actions are committed. Return their refusal, unless it only calls for a new plan."""
        agents, refusal = {}, None
        try:
            for helper in dict.fromkeys(action.helper for action in actions):
                agents[helper] = Agent(self._keys[helper.key_id], world_id=world_id, actor_id=helper.agent_id)
                await ConnectedAgent(self._client, agents[helper]).register()
            await commit_all(self._client, [agents[item.helper].act(item.kind, item.payload) for item in actions])
        except ActionNotTaken as error:
            if error.code not in _TRANSIENT_CODES:
                refusal = error
        report_commit()
        return refusal
