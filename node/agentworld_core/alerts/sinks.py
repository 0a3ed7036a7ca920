"""Stable names for alert sinks (the receivers of alerts, such as webhooks).

Alerts are queued under the name of their sink. Stable names ensure that they still reach the right receiver after the
World's list of sinks has been reordered or edited.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain, count

SinkSlot = tuple[str, str]
"""A sink's position among the sinks of its kind (such as ``webhook-2``; empty if it was removed), and its address."""

_POSITION, _ADDRESS = 0, 1  # indexes into a SinkSlot

# Remember the names of this many removed sinks, in case they are configured again.
MAX_REMOVED_SINKS = 64


def assign_sink_names(addresses: Mapping[str, str], previous: Mapping[str, SinkSlot]) -> dict[str, SinkSlot]:
    """Assign a stable name to each configured sink, and return the position and address of each sink by name.

    ``addresses`` maps the position of each configured sink to its address, and ``previous`` is the previous result. The
    result lists the configured sinks in order, followed by the removed ones. These rules apply in turn:

    1. A known address keeps its name, even if it was removed in between.
    2. A new address at the position of a removed sink inherits its name, because this is likely a correction.
    3. Every other sink gets an unused name.
    """
    names: dict[str, str] = {}
    unmatched = dict(previous)
    for part in (_ADDRESS, _POSITION):  # rules 1 and 2
        for slot in addresses.items():
            matching_name = next((name for name, old in unmatched.items() if old[part] == slot[part]), None)
            if slot[_POSITION] not in names and matching_name is not None:
                names[slot[_POSITION]] = matching_name
                del unmatched[matching_name]
    for position in addresses:
        if position not in names:
            kind = position.partition("-")[0]
            taken = {*previous, *names.values()}
            candidates = chain([position], (f"{kind}-{number}" for number in count(2)))
            names[position] = next(name for name in candidates if name not in taken)
    removed = {name: ("", address) for name, (_, address) in list(unmatched.items())[:MAX_REMOVED_SINKS]}
    return {**{names[position]: (position, address) for position, address in addresses.items()}, **removed}
