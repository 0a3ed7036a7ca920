"""Stable names for alert sinks.

Letters are queued under the name of their sink. Stable names ensure that they still reach the right receiver after the
World's list of sinks has been reordered or edited.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count

Seat = tuple[str, str]
"""A sink's position among the sinks of its kind (such as ``webhook-2``; empty if it was removed), and its address."""

# Remember the names of this many removed sinks, in case they are configured again.
MOST_GONE = 64


def name_sinks(now: Mapping[str, str], before: Mapping[str, Seat]) -> dict[str, Seat]:
    """Assign a stable name to each configured sink, and return the position and address of each sink by name.

    ``addresses`` maps the position of each configured sink to its address, and ``previous`` is the previous result. The
    result lists the configured sinks in order, followed by the removed ones. These rules apply in turn:

    1. A known address keeps its name, even if it was removed in between.
    2. A new address at the position of a removed sink inherits its name, because this is likely a correction.
    3. Every other sink gets an unused name.
    """
    names: dict[str, str] = {}
    left = dict(before)
    for part in (1, 0):
        for seat in now.items():
            known = next((name for name, old in left.items() if old[part] == seat[part]), None)
            if seat[0] not in names and known is not None:
                names[seat[0]] = known
                del left[known]
    for place in now:
        if place not in names:
            kind, taken = place.partition("-")[0], {*before, *names.values()}
            others = (f"{kind}-{number}" for number in count(2))
            names[place] = place if place not in taken else next(name for name in others if name not in taken)
    gone = {name: ("", address) for name, (_, address) in list(left.items())[:MOST_GONE]}
    return {**{names[place]: (place, address) for place, address in now.items()}, **gone}
