"""Select the requests that a round has to read, so that its cost does not depend on the number of AgentKeys.

The next actions depend only on the requests that have a proposal, and on the most urgent others that fit into a new
one. Each round reads these again. The state of the other requests stays as an earlier round has found it.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from agentworld_control.agent_keys.plan import KeyChange, Plan, proposed_agents, urgency
from agentworld_control.agent_keys.requests import Request
from agentworld_control.proposals.ledger import GovernanceView
from agentworld_core.world.modules.key_assignments import MAX_ASSIGNMENTS


class Backlog:
    """The requests of one call of ``KeyAssigner.assign``. ``changes`` has the latest state of each, by agent ID."""

    def __init__(self, requests: Sequence[Request]):
        ordered = sorted(requests, key=lambda request: urgency(request.agent_id, request.public_key))
        self.changes: dict[str, KeyChange] = {}
        self._pending = {request.agent_id: request for request in ordered}
        self._following: list[str] = []

    def select(self, view: GovernanceView, *, is_complete: bool) -> list[Request]:
        """Return the requests on which the next actions depend, or with ``is_complete``, all that may be pending."""
        if is_complete:
            return list(self._pending.values())
        proposed = dict.fromkeys(name for name in (*self._following, *proposed_agents(view)) if name in self._pending)
        others = itertools.islice((name for name in self._pending if name not in proposed), MAX_ASSIGNMENTS)
        return [self._pending[name] for name in (*proposed, *others)]

    def update(self, plan: Plan) -> None:
        """Take over the states that a round has found for the selected requests."""
        self.changes |= plan.changes
        for name, change in plan.changes.items():
            if change.is_pending:
                self._pending[name] = change.request
            else:
                del self._pending[name]
        self._following = [name for name, change in plan.changes.items() if change.request.proposal]

    def is_covered_by(self, plan: Plan) -> bool:
        """Return whether a plan describes all pending requests."""
        return self._pending.keys() <= plan.changes.keys()
