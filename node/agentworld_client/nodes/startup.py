"""The response of a node that is still loading its data directory, as the supervisor and the operator read it.

Until such a node has a status, it responds to every request with the error ``not_available`` and the reason
``starting`` or ``startup_stalled``.
"""

from __future__ import annotations

import re

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable

STARTING, STARTUP_STALLED = "starting", "startup_stalled"

_PREFIX = "the node is starting: "
_MAX_DESCRIPTION_CHARACTERS = 256
_PERCENT = re.compile(r"(\d{1,3})%$")


@dataclass(frozen=True)
class Startup:
    """The current task of a starting node, such as ``migrating to data format 2: copying blobs, 40%``."""

    description: str
    is_stalled: bool = False

    def to_error(self) -> NotAvailable:
        """Return the error with which a node responds to requests during this task."""
        return NotAvailable(_PREFIX + self.description, reason=STARTUP_STALLED if self.is_stalled else STARTING)

    @staticmethod
    def from_error(error: AgentWorldError) -> Startup | None:
        """Parse the error response of a starting node. Return None for any other error."""
        if error.reason not in (STARTING, STARTUP_STALLED):
            return None
        description = error.message.removeprefix(_PREFIX)[:_MAX_DESCRIPTION_CHARACTERS]
        return Startup(description, is_stalled=error.reason == STARTUP_STALLED)


def round_progress(description: str) -> str:
    """Round a percentage down to tens, so that a log or a condition does not change at every poll."""
    return _PERCENT.sub(lambda match: f"{int(match[1]) // 10 * 10}%", description)
