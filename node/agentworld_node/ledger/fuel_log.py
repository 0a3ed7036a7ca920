"""Log the lines at which rules run out of fuel. A block cannot record them, because they depend on the engine."""

from __future__ import annotations

import logging
from collections.abc import Mapping

log = logging.getLogger(__name__)

MAX_LOGGED_PLACES = 1024
_MAX_PLACE_CHARACTERS = 300


class FuelLog:
    """Logs each place once, and at most ``MAX_LOGGED_PLACES`` in all, because a failure can repeat in every block."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()

    def report(self, height: int, failure_places: Mapping[tuple[str, str], str]) -> None:
        """Log the new places among the ``Execution.failure_places`` of a committed block."""
        for (trace_id, detail), text in failure_places.items():
            module_id = trace_id.split("-", 2)[2]
            place = " ".join(text[:_MAX_PLACE_CHARACTERS].split())  # the module wrote it, and may not add log lines
            if (module_id, place) not in self._logged and len(self._logged) < MAX_LOGGED_PLACES:
                self._logged.add((module_id, place))
                log.warning("block %d: module %s ran out of fuel at %s; %s", height, module_id, place, detail)
