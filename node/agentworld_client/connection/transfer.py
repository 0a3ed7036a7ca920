"""One attempt of an HTTP request, with a deadline that follows its upload and its download. See ``progress``."""

from __future__ import annotations

__lazy_modules__ = ["agentworld_client.connection.watched_body"]

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from agentworld_client.connection.progress import PROXY_BYTES_PER_SECOND, LinkMeter, extend_deadline
from agentworld_client.connection.watched_body import WatchedBody

_MAX_UNWATCHED_BODY_BYTES = 16 * 1024
_SAMPLES_PER_TIMEOUT = 16


class Transfer:
    """The deadline of one attempt, which may be silent for ``seconds``.

    ``progress_at`` is the loop time at which the transfer last postponed its deadline.
    """

    def __init__(self, seconds: float):
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self.progress_at = self._started_at = self._loop.time()
        self._deadline = self._started_at + seconds
        self._uploaded_bytes = 0
        self._upload: tuple[asyncio.WriteTransport, LinkMeter] | None = None
        self._timeout = asyncio.timeout(None)
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def enforce(self) -> AsyncIterator[None]:
        """Cancel the code in this context with TimeoutError at the deadline."""
        try:
            async with self._timeout:
                self._schedule_check(self._deadline)
                yield
        finally:
            if self._timer is not None:
                self._timer.cancel()
            self._upload = None

    def wrap_body(self, data: bytes | None) -> WatchedBody | bytes | None:
        """Return the ``data`` argument for aiohttp. The upload of a large body counts as progress."""
        return data if data is None or len(data) <= _MAX_UNWATCHED_BODY_BYTES else WatchedBody(data, self.watch_upload)

    def watch_upload(self, transport: asyncio.WriteTransport) -> LinkMeter:
        """Start to measure the connection that carries the body, and return its meter."""
        meter = LinkMeter(transport)
        self._upload = transport, meter
        if not self._timeout.expired():
            self._schedule_check(self._deadline)
        return meter

    def note_response(self) -> None:
        """Record the arrival of a response's headers, which ends the upload."""
        self._upload, self._uploaded_bytes = None, 0
        self.progress_at = self._loop.time()
        self._deadline = self.progress_at + self._seconds

    def note_bytes(self, count: int) -> None:
        """Record that further bytes have moved."""
        self.progress_at = self._loop.time()
        self._deadline = extend_deadline(self._deadline, count, now=self.progress_at, seconds=self._seconds)

    def _schedule_check(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._upload is not None:
            deadline = min(deadline, self._loop.time() + self._seconds / _SAMPLES_PER_TIMEOUT)
        if math.isfinite(deadline):
            self._timer = self._loop.call_at(deadline, self._check)

    def _check(self) -> None:
        if self._upload is not None and (count := self._upload[1].sample().acknowledged_bytes):
            self._uploaded_bytes += count
            self.note_bytes(count)
        drained_at = self._started_at + self._uploaded_bytes / PROXY_BYTES_PER_SECOND
        deadline = max(self._deadline, drained_at + self._seconds)
        if deadline > self._loop.time():
            self._schedule_check(deadline)
            return
        self._timeout.reschedule(deadline)
        if self._upload is not None and not self._upload[0].is_closing():
            # An orderly close would send the rest of the body, beside the copy of the next attempt.
            self._loop.call_soon(self._upload[0].abort)
