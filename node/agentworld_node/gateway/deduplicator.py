"""Recognize duplicate actions before their signatures are verified, with few queries of the ledger's index."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.dataclass import dataclass
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.mempool import Mempool
from agentworld_core.world.actions import ActorCache
from agentworld_node.ledger.ledger import Ledger

MAX_CACHED_ACTORS = 20_000


@dataclass(eq=False, kw_only=True)
class Deduplicator:
    """Filters out actions that are already in the mempool or committed."""

    ledger: Ledger
    mempool: Mempool

    def __post_init__(self) -> None:
        self._actors = ActorCache(self.ledger.chain.tree)

    def actors(self) -> ActorCache:
        """Return a cache of the actor records in the newest state.

        The cache is replaced when the state changes, or when it exceeds ``MAX_CACHED_ACTORS`` entries.
        """
        state = self.ledger.chain.tree
        if self._actors.state is not state or len(self._actors) > MAX_CACHED_ACTORS:
            self._actors = ActorCache(state)
        return self._actors

    def filter_unseen(self, actions: Sequence[ActionEnvelope], *, since: int | None = None) -> list[ActionEnvelope]:
        """Return the actions that are neither in the mempool nor committed.

        ``since`` is a height at which the caller has already filtered these actions. If the ledger is still at that
        height, only the mempool is checked.

        Committing an action normally uses up its nonce, so an action with a usable nonce needs no query of the ledger's
        index. The exception is a key for which the state records no nonces. From protocol version 4 on, a refused
        action of an unregistered actor is committed without such a record, so these keys always need the query.

        An action that falsely claims the id of a committed one may pass as new here, and is caught by verification.
        """
        not_pending = [action for action in actions if action.action_id not in self.mempool]
        if since == self.ledger.height:
            return not_pending
        nonces = self.actors().nonces
        candidates = []
        for action in not_pending:
            window = nonces(action.actor_id, action.public_key)
            if not (window.low or window.used) or not window.usable(action.nonce):
                candidates.append(action.action_id)
        if not candidates:
            return not_pending
        committed = self.ledger.committed(candidates)
        return [action for action in not_pending if action.action_id not in committed]
