"""Write fencing, which stops a reconcile from sending changes after the operator has lost its Lease.

A process can be paused at any instruction, including while it waits for a connection. The Lease is therefore checked as
late as possible: after a request has its connection, just before the first byte is written. Fencing covers requests to
the API server and to the nodes, because the latter carry documents that the operator has signed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import aiohttp

from agentworld_operator.errors import WriteBlocked

_CHECK: ContextVar[Callable[[], None] | None] = ContextVar("fence", default=None)


@contextmanager
def fenced(check: Callable[[], None]) -> Iterator[None]:
    """Call ``check`` before every write request that is sent from this context. It blocks a request by raising."""
    token = _CHECK.set(check)
    try:
        yield
    finally:
        _CHECK.reset(token)


def check_fence() -> None:
    """Run the check of the enclosing ``fenced`` context, if there is one. It raises if writes are not allowed."""
    check = _CHECK.get()
    if check is not None:
        check()


def fence_requests() -> aiohttp.TraceConfig:
    """Return an aiohttp trace config that runs the fence check before every request other than a GET.

    It refuses to open a WebSocket from a fenced context, because the messages on a socket would pass no check.
    """

    async def before_sending(
        _session: object, _context: object, request: aiohttp.TraceRequestHeadersSentParams
    ) -> None:
        if aiohttp.hdrs.UPGRADE in request.headers and _CHECK.get() is not None:
            raise WriteBlocked(f"a reconcile must not open a WebSocket to {request.url.host}; send HTTP requests")
        if request.method != "GET":
            check_fence()

    config = aiohttp.TraceConfig()
    config.on_request_headers_sent.append(before_sending)
    return config
