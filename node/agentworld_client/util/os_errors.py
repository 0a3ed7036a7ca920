"""Messages for operating system errors: cause, place and remedy."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import resource
from pathlib import Path
from typing import Any

from agentworld_core.errors import AgentWorldError, NotAvailable

log = logging.getLogger(__name__)

QUIET_SECONDS = 60.0

_RIGHTS = "give the user who runs this the right to it"
_OPEN_FILES = "raise the limit of open files (ulimit -n)"
_ADDRESS = "use an address that this machine has, or 0.0.0.0 for all of them"
_ROOM = "free space or enlarge the volume"
_REMEDIES = {
    errno.EACCES: _RIGHTS,
    errno.EPERM: _RIGHTS,
    errno.EROFS: "mount it so that it can be written to",
    errno.EMFILE: _OPEN_FILES,
    errno.ENFILE: _OPEN_FILES,
    errno.ENOSPC: _ROOM,
    errno.EDQUOT: _ROOM,
    errno.ENOMEM: "free memory",
    errno.EAGAIN: "raise the limit of processes (ulimit -u)",
    errno.EADDRINUSE: "choose another port, or stop what uses it",
    errno.EADDRNOTAVAIL: _ADDRESS,
    errno.EAFNOSUPPORT: _ADDRESS,
}


class SystemRefused(NotAvailable):
    """The operating system refused something that a node needs."""

    code = "system_refused"


def reason_of(error: OSError) -> str:
    """Returns what the operating system says, without what libraries add to it."""
    number = error.errno or 0  # that of a name which is not found is negative, and has a text of its own
    return os.strerror(number) if number > 0 else error.strerror or str(error) or type(error).__name__


def remedy_of(error: OSError) -> str | None:
    """Returns what helps against an error of the operating system, as far as that is known."""
    return _REMEDIES.get(error.errno or 0)


def system_refused(error: OSError, doing: str = "", *, path: Path | None = None) -> SystemRefused:
    """Returns the error in our words, with its file; ``path`` is the one that people know, where that is another."""
    says = f"{doing}: {reason_of(error)}" if doing else reason_of(error)
    place = path or error.filename
    return SystemRefused(says, field=None if place is None else "path", value=place, remedy=remedy_of(error))


def explained(error: Exception, doing: str = "", *, path: Path) -> AgentWorldError:
    """Returns any error as one of ours."""
    if isinstance(error, AgentWorldError):
        return error
    if isinstance(error, OSError):
        return system_refused(error, doing, path=error.filename or path)
    says = f"unexpected {type(error).__name__}: {error}"
    return AgentWorldError(f"{doing}: {says}" if doing else says)


def raise_open_files() -> None:
    """Lets this process open as many files as it may: the usual 1,024 are kept low for programs that use ``select``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS calls it unlimited, and may refuse more than its OPEN_MAX.
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 10_240) if hard == resource.RLIM_INFINITY else hard, hard))


class LoopErrors:
    """Handles exceptions of an event loop: a line a minute for what the system refuses, none for clients that leave."""

    def __init__(self) -> None:
        self._told_at: dict[str, float] = {}

    def handle(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Is called by the loop; any other error is logged as usual."""
        error, doing = context.get("exception"), str(context.get("message"))
        if isinstance(error, ConnectionError):
            log.debug("%s: %s", doing, error)
        elif isinstance(error, OSError):
            # While no connection can be taken, the loop says so hundreds of times a second.
            now, says = loop.time(), str(system_refused(error, doing))
            if now - self._told_at.get(says, -QUIET_SECONDS) >= QUIET_SECONDS:
                self._told_at = {says: now}
                log.error("%s", says)
        else:
            loop.default_exception_handler(context)
