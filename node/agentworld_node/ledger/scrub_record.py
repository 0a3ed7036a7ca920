"""The position and the findings of the background scrub, which the ``facts`` table keeps across restarts."""

from __future__ import annotations

import dataclasses
import json
import logging

from agentworld_core.dataclass import dataclass
from agentworld_core.ids import is_hash
from agentworld_node.storage.world_file import WorldFile

log = logging.getLogger(__name__)

SCRUB = "scrub"


@dataclass(frozen=True, kw_only=True)
class ScrubRecord:
    """The state of the scrub. The default is that of a data directory without any sign of damage."""

    position: int = 0
    """The next height of the current round, which descends. 0 means that the next round has not begun."""
    urgent_rounds: int = 0
    """The number of rounds that must end before the node counts as a copy, because much may be damaged."""
    heights: tuple[int, ...] = ()
    """The heights that have damaged blobs."""
    blobs: tuple[str, ...] = ()
    """The damaged blobs whose heights are not known."""

    @staticmethod
    def read(world: WorldFile) -> ScrubRecord:
        """Read the stored record. An unreadable one may have listed damage, so it is replaced by ``SUSPECT``."""
        if (text := world.fact(SCRUB)) is None:
            return ScrubRecord()
        try:
            fields = json.loads(text)
            return ScrubRecord(
                position=int(fields["position"]),
                urgent_rounds=int(fields["urgent_rounds"]),
                heights=tuple(map(int, fields["heights"])),
                blobs=tuple(filter(is_hash, fields["blobs"])),
            )
        except (ValueError, KeyError, TypeError) as error:
            log.warning("failed to read the result of the last check, so all blocks will be checked: %r", error)
            return SUSPECT

    def write(self, world: WorldFile) -> None:
        """Store the record without a sync. If a power failure loses it, the scrub repeats its last steps."""
        with world.transaction(durable=False):
            world.set_facts(**{SCRUB: json.dumps(dataclasses.asdict(self))})


SUSPECT = ScrubRecord(urgent_rounds=1)
"""The record of a data directory in which any blob may be missing."""
