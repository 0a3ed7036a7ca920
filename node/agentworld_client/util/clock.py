"""Clocks: wall time of the machine, world time, which never goes back, and monotonic time for how long something lasts.

People and NTP set clocks back. A world whose blocks come from a clock that was ahead keeps their time until the clock
has caught up, so whatever depends on the time of blocks is compared with ``world_ms``.
"""

from __future__ import annotations

import datetime
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # who only wants to know the time need not import what a ledger is made of
    from agentworld_core.ledger.chain import ChainState

_LAST_SECOND = int(datetime.datetime(9999, 12, 31, tzinfo=datetime.UTC).timestamp())


def unix_ms() -> int:
    """Returns the milliseconds since 1970 by this machine's clock."""
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    """Returns milliseconds that only ever grow, from a start of their own: for how long something has lasted."""
    return time.monotonic_ns() // 1_000_000


def lease_time() -> str:
    """Returns the present time as Lease objects have it."""
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def moment_text(milliseconds: int) -> str:
    """Returns a moment for people; in UTC, because the nodes of a world may be anywhere."""
    return datetime.datetime.fromtimestamp(milliseconds / 1000, datetime.UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def timestamp(milliseconds: int) -> str:
    """Returns a time as Kubernetes writes it, in whole seconds; what a node says may lie behind the last year."""
    moment = datetime.datetime.fromtimestamp(min(milliseconds // 1000, _LAST_SECOND), tz=datetime.UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")


def parse_time(text: str) -> int | None:
    """Returns the milliseconds since 1970 of a time such as ``2026-01-31T12:00:00Z``, None for other text."""
    try:
        parsed = datetime.datetime.fromisoformat(text)
    except ValueError:
        return None
    return None if parsed.tzinfo is None else int(parsed.timestamp() * 1000)


def world_ms(chain: ChainState) -> int:
    """Returns the time that the next block would have if it were made here and now."""
    return max(unix_ms(), chain.time_ms)
