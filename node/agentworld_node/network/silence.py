"""Decide when a request has waited in silence for too long.

A request starts with ``timeout`` seconds of patience. Time uses it up, and each byte of progress restores a little, up
to the full amount. A transfer of any size thus succeeds if it keeps above ``MIN_BYTES_PER_SECOND``, and a peer that
trickles bytes runs out of patience.

Progress is the upload of the request and the arrival of its response. Other data from the peer may be queued ahead of
the response, or may be chatter of a peer that will never respond. A ping tells the two apart: it is answered behind all
data that the peer has committed to the link. The request fails if that answer arrives and no response is under way.
"""

from __future__ import annotations

import enum

from agentworld_core.dataclass import dataclass
from agentworld_node.network.interface import MIB

MIN_BYTES_PER_SECOND = 1024
CHECKS_PER_TIMEOUT = 4
# Limits on the other data that extends the wait, for a peer that withholds the answer to the ping.
_MAX_BYTES_IN_BUFFERS = MIB
_MAX_BYTES_OF_OTHER_RESPONSES = 32 * MIB


@dataclass(frozen=True, kw_only=True, slots=True)
class Progress:
    """The traffic on a stream since a request was made."""

    own_bytes: int = 0
    """The confirmed bytes of the request and of the data ahead of it, plus the received bytes of its response."""
    received_bytes: int = 0
    response_bytes: int = 0
    """The part of ``received_bytes`` that belongs to responses to any request."""
    is_receiving_response: bool = False
    is_ping_answered: bool = False
    """Whether the peer has answered the ping of the latest ``Verdict.PING``."""


class Verdict(enum.Enum):
    """The next step for a pending request. After ``PING``, the request keeps waiting."""

    WAIT = enum.auto()
    PING = enum.auto()
    FAIL = enum.auto()


class _Patience:
    def __init__(self, seconds: float):
        self._full = self._left = seconds
        self._bytes = 0

    def lasts(self, total_bytes: int) -> bool:
        """Account for the time of one check and the bytes since the last one, and return whether any is left."""
        step = self._full / CHECKS_PER_TIMEOUT
        restored = (total_bytes - self._bytes) / MIN_BYTES_PER_SECOND
        self._left, self._bytes = min(self._full, max(self._left, 0) - step + restored), total_bytes
        return self._left > step / 2


class SilenceLimit:
    """The timeout of one request, in seconds. Call ``check`` every ``interval`` seconds."""

    def __init__(self, timeout: float):
        self.interval = timeout / CHECKS_PER_TIMEOUT
        self._for_request = _Patience(timeout)
        self._for_link = _Patience(timeout)
        self._has_pinged = False

    def check(self, progress: Progress) -> Verdict:
        """Account for one interval with the progress so far, and return the next step."""
        max_bytes_ahead = _MAX_BYTES_IN_BUFFERS + min(progress.response_bytes, _MAX_BYTES_OF_OTHER_RESPONSES)
        if not self._for_link.lasts(progress.own_bytes + min(progress.received_bytes, max_bytes_ahead)):
            return Verdict.FAIL
        if self._for_request.lasts(progress.own_bytes) or progress.is_receiving_response:
            self._has_pinged = False
            return Verdict.WAIT
        if not self._has_pinged:
            self._has_pinged = True
            return Verdict.PING
        return Verdict.FAIL if progress.is_ping_answered else Verdict.WAIT
