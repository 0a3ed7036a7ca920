"""Hold back the condition Ready of a WorldModule or an AgentKey until clients can use the change.

A control plane reads the ledger from a validator, but clients connect to gateways. A gateway checks actions against its
own latest block, and may need seconds to execute the block with the change. Once a resource is ready, the gateways no
longer matter: one that starts later takes no clients until it is in sync.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import READY, TRUE, Condition, false
from agentworld_control.deadlines import keep_deadline
from agentworld_control.health_checks import STALLED_MS
from agentworld_core.dataclass import dataclass
from agentworld_util.clock import timestamp
from agentworld_util.text import listing

GatewayHeights = Mapping[str, int | None]
"""The height of each gateway that takes clients, by name. It is None for a gateway that has not answered."""


@dataclass(frozen=True, kw_only=True)
class GatewayWait:
    """The wait for gateways that do not have a change yet. ``deadline`` is the value of ``status.progressDeadline``."""

    cause: str
    deadline: str
    is_overdue: bool

    def hold_back(self, ready: Condition) -> Condition:
        """Return the condition that replaces ``ready``, which describes the change on the ledger."""
        message = f"{ready.message}, but {self.cause}"
        if not self.is_overdue:
            return false(READY, reasons.DEPLOYING, message)
        remedy = "Check the World's conditions, and the log and the CPU of the gateways"
        message = f"no progress for {STALLED_MS // 60_000} minutes: {message}. {remedy}"
        return false(READY, reasons.PROGRESS_DEADLINE_EXCEEDED, message)


def was_served(height: int, previous: Mapping[str, Any]) -> bool:
    """Return whether a status already shows the change at ``height`` as ready."""
    is_ready = any((row["type"], row["status"]) == (READY, TRUE) for row in previous.get("conditions") or ())
    return is_ready and previous.get("sinceHeight") == height


def wait_for_gateways(
    height: int | None, gateways: GatewayHeights | None, *, previous: Mapping[str, Any], now_ms: int
) -> GatewayWait | None:
    """Return the wait for the change at ``height``, or None if there is none. ``previous`` is the last status.

    ``height`` is None if the change has not been made, and ``gateways`` is None for a World without gateways.
    """
    if height is None or gateways is None or was_served(height, previous):
        return None
    if not gateways:
        cause = "no gateway is ready"
    elif late := [name for name, reached in sorted(gateways.items()) if reached is None or reached < height]:
        cause = f"height {height} is not yet confirmed by {listing(late)}"
    else:
        return None
    is_same_change = previous.get("sinceHeight", height) == height
    deadline_ms = keep_deadline(previous.get("progressDeadline") if is_same_change else None, now_ms=now_ms)
    return GatewayWait(cause=cause, deadline=timestamp(deadline_ms), is_overdue=now_ms >= deadline_ms)
