"""The line in which a stopping node logs what its bucket has, and the conclusion from the lines of all nodes.

The log is the only record that outlasts a node. Commands of other releases read these lines too, so their beginnings
cannot change.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence

from agentworld_client.nodes.status import BACKUP_DAMAGED

MAX_TAKEOVER_STOP_SECONDS = 600.0
"""The longest time for which a stopping node waits for its takeover and uploads its blocks."""

_START = re.compile(r"node \S+ of world \S+ started at height ")
_REPORT = re.compile(r"the bucket (?:has all blocks up to (\d+)|lacks (?:the blocks after \d+, up to (\d+)|any )).*")


def describe_stop(height: int, *, saved: int | None, reason: str) -> str:
    """Return the report of a node at ``height``. ``saved`` is its last block in the bucket, or None if unknown."""
    if (saved or 0) >= height:
        return f"the bucket has all blocks up to {height}"
    if saved is None:
        return f"the bucket lacks any blocks that were committed here: {reason}"
    return f"the bucket lacks the blocks after {saved}, up to {height}: {reason}"


def lines_since_start(lines: Sequence[str]) -> Sequence[str]:
    """Return the lines that a node has logged in its last run."""
    return lines[max((number for number, line in enumerate(lines) if _START.search(line)), default=0) :]


def find_missing(lines: Iterable[str]) -> str | None:
    """Return the report of what the bucket lacks, "" if it has everything, or None if the lines have no report.

    One node's upload is enough, unless another node has later blocks. Damage counts regardless, because the nodes read
    different objects.
    """
    saved: float | None = None
    lacking: list[tuple[float, str]] = []
    for line in lines:
        if BACKUP_DAMAGED in line:
            return line[line.index(BACKUP_DAMAGED) :]
        if (match := _REPORT.search(line)) is None:
            continue
        if match[1]:
            saved = max(saved or 0, int(match[1]))
        else:
            lacking.append((int(match[2]) if match[2] else math.inf, match[0]))
    if not lacking:
        return None if saved is None else ""
    height, report = max(lacking, key=lambda item: item[0])
    return "" if saved is not None and saved >= height else report
