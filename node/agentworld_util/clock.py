"""Wall-clock time, monotonic time for durations, and world time, which never goes backward.

Administrators and NTP can set a clock back. If a world's blocks were stamped by a clock that was ahead, its time stands
still until the wall clock catches up. Compare block timestamps with ``world_ms`` for that reason.
"""

from __future__ import annotations

import datetime
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # reading the time should not import the ledger
    from agentworld_core.ledger.chain import ChainState

_LAST_SECOND = int(datetime.datetime(9999, 12, 31, tzinfo=datetime.UTC).timestamp())


def unix_ms() -> int:
    """Return the wall-clock time in milliseconds since the Unix epoch."""
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    """Return a monotonic time in milliseconds, for measuring durations. Its origin is arbitrary."""
    return time.monotonic_ns() // 1_000_000


def lease_time() -> str:
    """Return the current time in the format of a Kubernetes Lease: RFC 3339 in UTC, with microseconds."""
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def format_utc(milliseconds: int) -> str:
    """Format a Unix time in milliseconds for display. It uses UTC, because nodes may be in any time zone."""
    return datetime.datetime.fromtimestamp(milliseconds / 1000, datetime.UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def format_iso(milliseconds: int) -> str:
    """Format a Unix time as ISO 8601 in UTC, with milliseconds."""
    moment = datetime.datetime(1970, 1, 1) + datetime.timedelta(milliseconds=milliseconds)  # noqa: DTZ001 - it is UTC
    return moment.isoformat(timespec="milliseconds") + "Z"


def timestamp(milliseconds: int) -> str:
    """Format a Unix time in milliseconds as a Kubernetes timestamp, in whole seconds.

    Times after the year 9999, which a faulty node may report, are clamped.
    """
    moment = datetime.datetime.fromtimestamp(min(milliseconds // 1000, _LAST_SECOND), tz=datetime.UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")


def parse_time(text: str) -> int | None:
    """Parse a time such as ``2026-01-31T12:00:00Z`` into Unix milliseconds.

    Returns None if the text is not an ISO 8601 time with a time zone.
    """
    try:
        parsed = datetime.datetime.fromisoformat(text)
    except ValueError:
        return None
    return None if parsed.tzinfo is None else int(parsed.timestamp() * 1000)


def world_ms(chain: ChainState) -> int:
    """Return the world time in milliseconds: the wall-clock time, but never less than the latest block's time."""
    return max(unix_ms(), chain.time_ms)
