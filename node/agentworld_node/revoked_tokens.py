"""Refuse revoked player tokens, and find the bans whose tokens the control plane has yet to revoke.

A ban revokes the tokens of its agent, but the ledger knows no tokens, and the control plane does not make every ban.
A node therefore reports in its status each ban that its access policy does not record, and the control plane answers
with a revocation. Until then the node treats the ban as active even if it has been lifted, so no token works again
while the control plane is down.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

from agentworld_client.nodes.status import UnrecordedBan
from agentworld_core.access import INVALID_TOKEN, AccessPolicy
from agentworld_core.ban_history import BanHistory
from agentworld_core.errors import Unauthenticated
from agentworld_core.player_claims import CLOCK_SKEW_MS, PlayerGrant, invalid_token_error
from agentworld_core.token_revocations import NO_REVOCATIONS
from agentworld_core.world.agent_keys import is_banned
from agentworld_core.world.tree import Tree

MAX_REPORTED_BANS = 16


def check_not_revoked(
    policy: AccessPolicy, grant: PlayerGrant, *, is_agent_banned: Callable[[str], bool], now_ms: int
) -> None:
    """Raise Unauthenticated for a revoked token. The caller refuses a banned agent, whom no new token would help."""
    required_serial = (policy.revocations or NO_REVOCATIONS).serial_of(grant.agent_id)
    if not required_serial or is_agent_banned(grant.agent_id):
        return
    # An issuer that writes iat in milliseconds would otherwise make every token newer than every revocation.
    if grant.issued_at_ms > now_ms + CLOCK_SKEW_MS:
        raise Unauthenticated(
            "the token may be revoked, because its claim iat is in the future",
            remedy="check the clocks of the issuer and of the gateway, and that iat is in seconds",
            reason=INVALID_TOKEN,
        )
    serial = grant.serial if grant.is_ticket else grant.issued_at_ms
    if serial >= required_serial:
        return
    if serial or grant.is_ticket:
        raise invalid_token_error("is revoked", is_ticket=grant.is_ticket)
    raise invalid_token_error("needs the claim iat, because earlier tokens of its agent are revoked", is_ticket=False)


class BanWatch:
    """Compares the bans in a node's state with those that its access policy records."""

    def __init__(self, policy: Callable[[], AccessPolicy]):
        self._policy = policy
        self._history = BanHistory()
        self._compared_policy: AccessPolicy | None = None
        self._unrecorded: dict[str, tuple[str, ...]] = {}

    def is_banned(self, tree: Tree, agent_id: str) -> bool:
        """Return whether an agent is banned, or has been banned without its tokens being revoked yet."""
        return is_banned(tree, agent_id) or any(agent_id in agents for agents in self._compare(tree).values())

    def report(self, tree: Tree) -> tuple[UnrecordedBan, ...]:
        """Return the first bans that the policy does not record, for the node's status."""
        first = itertools.islice(self._compare(tree).items(), MAX_REPORTED_BANS)
        return tuple(UnrecordedBan(ban_id=ban_id, agent_ids=agent_ids) for ban_id, agent_ids in first)

    def _compare(self, tree: Tree) -> dict[str, tuple[str, ...]]:
        policy = self._policy()
        if policy.players is None:
            return {}
        if self._history.update(tree) or policy is not self._compared_policy:
            recorded = set((policy.revocations or NO_REVOCATIONS).bans)
            self._unrecorded = {ban: agents for ban, agents in self._history.bans.items() if ban not in recorded}
            self._compared_policy = policy
        return self._unrecorded
