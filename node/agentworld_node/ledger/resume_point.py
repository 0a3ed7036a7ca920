"""The saved position of a rebuild or a migration, from which it resumes after the process was killed."""

from __future__ import annotations

import json
from typing import Any

from agentworld_node.storage.world_file import WorldFile

_FACT = "resume_point"


class ResumePoint:
    """The position of each step of a long copy job, stored in the world database that the job fills.

    ``source`` identifies the files that the job reads. Positions that were saved for other files are discarded: if an
    administrator has restored a backup in the meantime, resuming would skip rows that were never copied.
    """

    def __init__(self, world: WorldFile, *, source: str):
        self._world = world
        self._source = source
        stored = json.loads(world.fact(_FACT) or "{}")
        self.is_resumed: bool = stored.get("source") == source
        self._positions: dict[str, Any] = stored["positions"] if self.is_resumed else {}

    def get(self, step: str, default: Any = None) -> Any:
        """Return the saved position of a step, or ``default`` if there is none."""
        return self._positions.get(step, default)

    def save(self, **positions: object) -> None:
        """Store the positions of steps. Call it in or after the transaction that has done the work."""
        self._positions.update(positions)
        self._world.set_facts(**{_FACT: json.dumps({"source": self._source, "positions": self._positions})})
