"""The operator's memory of a World between its reconciles. It is dropped when another operator has had a turn."""

from __future__ import annotations

import dataclasses
import math

from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_core.dataclass import dataclass
from agentworld_operator.leadership import Term
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.outcome import Outcome


@dataclass
class ManagedWorld:
    """The caches, the last outcome and the schedule of one World. All times are monotonic seconds."""

    context: Context
    term: Term
    outcome: Outcome | None = None
    """The result of the last successful reconcile."""
    failing_since: float | None = None
    is_slow: bool = False
    """Whether the last reconcile timed out. The next one skips the cache, so that it reads a bucket only once."""
    changed_at: float = -math.inf
    """The time of the last reconcile that followed or found a change."""
    poll_at: float = 0.0
    is_polling: bool = False
    modules_at: float = 0.0
    """The time of the next resync of the modules."""
    has_unsettled_keys: bool = True
    """Whether the AgentKeys must be checked after each reconcile. The proposal of a deleted one may be open too."""
    assigner: KeyAssigner = dataclasses.field(default_factory=KeyAssigner)
