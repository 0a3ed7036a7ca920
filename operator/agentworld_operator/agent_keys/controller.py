"""Schedule the reconciles of AgentKeys.

They have their own queue and workers, so that a ban never waits for the deployment of a module. New blocks do not
cause a reconcile. Once the AgentKeys of a World are settled, they are checked again only when one of them or the World
is edited, and at each relist. A World without AgentKeys is not checked at a relist.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable

from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_operator.agent_keys.reconcile import reconcile_agent_keys
from agentworld_operator.errors import NotLeading
from agentworld_operator.fence import fenced
from agentworld_operator.leadership import Leadership
from agentworld_operator.queue import WorkQueue
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.ledger_access import LedgerAccess

log = logging.getLogger(__name__)

_Key = tuple[str, str]
"""The namespace and name of a World."""


class AgentKeyController:
    """Runs the reconcile of each World's AgentKeys. ``access_to`` returns the result of the World's last reconcile."""

    def __init__(
        self,
        context: Context,
        leadership: Leadership,
        *,
        access_to: Callable[[str, str], LedgerAccess | None],
        clock: Callable[[], float],
    ):
        self._context = context
        self._leadership = leadership
        self._access_to = access_to
        self.queue: WorkQueue[_Key] = WorkQueue(clock=clock, group_of=lambda key: key[0])
        self._unsettled: set[_Key] = set()
        self._assigners: dict[_Key, KeyAssigner] = {}

    async def run(self) -> None:
        """Run the workers until cancelled."""
        settings = self._context.settings
        await self.queue.run(self._reconcile, workers=settings.workers, detach_seconds=settings.detach_seconds)

    def request_check(self, key: _Key, *, is_urgent: bool = False) -> None:
        """Check a World's AgentKeys after its next reconcile or, if urgent and its nodes are known, at once."""
        self._unsettled.add(key)
        if is_urgent and self._access_to(*key) is not None:
            self.queue.add(key)

    def on_world_reconciled(self, key: _Key) -> None:
        """Queue the AgentKeys of a World unless they are settled."""
        if key in self._unsettled:
            self.queue.add(key)

    def forget(self, key: _Key) -> None:
        """Drop the memory of a World that was deleted, or that another operator manages."""
        self._unsettled.discard(key)
        self._assigners.pop(key, None)

    async def _reconcile(self, key: _Key) -> float | None:
        namespace, name = key
        # A request that arrives from here on adds the World again.
        self._unsettled.discard(key)
        assigner = self._assigners.pop(key, None) or KeyAssigner()
        term = self._leadership.term(namespace)
        if term is None:
            return None  # a check is requested when we acquire the Lease
        try:
            with fenced(functools.partial(self._leadership.check, namespace, term)):
                access = self._access_to(namespace, name)
                outcome = await reconcile_agent_keys(
                    self._context, namespace, world_name=name, access=access, assigner=assigner
                )
        except NotLeading as error:
            log.warning("%s: aborting the reconcile of the AgentKeys: %s", key, error)
            return None
        if not outcome.is_settled:
            self._unsettled.add(key)
            self._assigners[key] = assigner
        return outcome.requeue_seconds
