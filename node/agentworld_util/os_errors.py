"""Translate operating system errors into messages with a cause, a path and a remedy."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from pathlib import Path
from typing import Any

from agentworld_core.errors import AgentWorldError, NotAvailable

log = logging.getLogger(__name__)

LOG_INTERVAL_SECONDS = 60.0

_PERMISSION_REMEDY = "grant the required permissions to the user that runs this process"
_OPEN_FILES_REMEDY = "increase the open file limit (ulimit -n)"
_ADDRESS_REMEDY = "use an address of this machine, or 0.0.0.0 for all interfaces"
_SPACE_REMEDY = "free up disk space or expand the volume"
_REMEDIES = {
    errno.EACCES: _PERMISSION_REMEDY,
    errno.EPERM: _PERMISSION_REMEDY,
    errno.EROFS: "mount the volume read-write",
    errno.EMFILE: _OPEN_FILES_REMEDY,
    errno.ENFILE: _OPEN_FILES_REMEDY,
    errno.ENOSPC: _SPACE_REMEDY,
    errno.EDQUOT: _SPACE_REMEDY,
    errno.ENOMEM: "free up memory",
    errno.EAGAIN: "increase the process limit (ulimit -u)",
    errno.EADDRINUSE: "choose a different port, or stop the process that is using it",
    errno.EADDRNOTAVAIL: _ADDRESS_REMEDY,
    errno.EAFNOSUPPORT: _ADDRESS_REMEDY,
}


class SystemRefused(NotAvailable):
    """The operating system denied a resource or operation that a node needs."""

    code = "system_refused"


def reason_of(error: OSError) -> str:
    """Return the operating system's own text for an error, without the details that libraries add."""
    number = error.errno or 0  # DNS errors have a negative number and their own text
    if number > 0:
        return os.strerror(number)
    return error.strerror or str(error) or type(error).__name__


def remedy_of(error: OSError) -> str | None:
    """Return advice for fixing an operating system error, or None if there is none for its errno."""
    return _REMEDIES.get(error.errno or 0)


def system_refused(error: OSError, doing: str = "", *, path: Path | None = None) -> SystemRefused:
    """Convert an OSError into SystemRefused, with its cause, path and remedy.

    ``doing`` is a prefix for the message, such as "cannot read the key". ``path`` replaces the error's own filename,
    for example if that is a temporary file that the user does not know.
    """
    message = f"{doing}: {reason_of(error)}" if doing else reason_of(error)
    reported_path = path or error.filename
    return SystemRefused(
        message, field=None if reported_path is None else "path", value=reported_path, remedy=remedy_of(error)
    )


def exhaustion_error(error: MemoryError | RecursionError) -> SystemRefused:
    """Convert a lack of memory or of Python's stack into an error that names this machine as the cause."""
    if isinstance(error, MemoryError):
        remedy = "free up memory, or raise the memory limit of this process"
        return SystemRefused("this machine has run out of memory", remedy=remedy, reason="out_of_memory")
    remedy = "set AGENTWORLD_DEBUG=1 to see the traceback"
    return SystemRefused("Python has reached its recursion limit on this machine", remedy=remedy, reason="out_of_stack")


def as_agentworld_error(error: Exception, doing: str = "", *, path: Path) -> AgentWorldError:
    """Convert any exception into an AgentWorldError. One that already is of that type is returned unchanged.

    ``doing`` is a prefix for the message. ``path`` is reported for an OSError without a filename.
    """
    if isinstance(error, AgentWorldError):
        return error
    if isinstance(error, OSError):
        return system_refused(error, doing, path=error.filename or path)
    message = f"unexpected {type(error).__name__}: {error}"
    return AgentWorldError(f"{doing}: {message}" if doing else message)


def raise_open_file_limit() -> None:
    """Raise this process's soft limit of open files to the hard limit.

    The usual soft limit of 1,024 exists only for programs that use ``select``.
    """
    import resource  # Windows lacks it, and only nodes call this function

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS reports an unlimited hard limit, but may reject a value above its OPEN_MAX.
    limit = max(soft, 10_240) if hard == resource.RLIM_INFINITY else hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


class LoopErrorHandler:
    """An asyncio exception handler that keeps expected errors from flooding the log.

    A repeated operating system error is logged once a minute, and a client's disconnect only at debug level.
    """

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}

    def handle(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log an exception that the event loop reports. Unexpected errors go to the loop's default handler."""
        error, doing = context.get("exception"), str(context.get("message"))
        if isinstance(error, ConnectionError):
            log.debug("%s: %s", doing, error)
        elif isinstance(error, OSError):
            # While it cannot accept connections, the loop reports the same error hundreds of times a second.
            now, message = loop.time(), str(system_refused(error, doing))
            if now - self._logged_at.get(message, -LOG_INTERVAL_SECONDS) >= LOG_INTERVAL_SECONDS:
                self._logged_at = {message: now}
                log.error("%s", message)
        else:
            loop.default_exception_handler(context)
