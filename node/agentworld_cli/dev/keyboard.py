"""Reading of single key presses from a terminal, with support for job control (Ctrl-Z, ``bg``, ``fg``)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import termios
import tty
from collections.abc import AsyncIterator

_MAX_QUEUED_KEYS = 4
# A shell sends no signal when it brings a running job to the foreground, so the terminal has to be polled.
_POLL_SECONDS = 0.25


@contextlib.asynccontextmanager
async def single_keys(terminal: int) -> AsyncIterator[asyncio.Queue[bytes]]:
    """Wait until the process is in the foreground, then yield a queue of the keys pressed on ``terminal``.

    Keys are not echoed, and Ctrl-C keeps working. The terminal settings are restored on exit.
    """
    loop, pressed = asyncio.get_running_loop(), asyncio.Queue[bytes](_MAX_QUEUED_KEYS)
    while not _is_in_foreground(terminal):  # noqa: ASYNC110 - no event reports the change
        await asyncio.sleep(_POLL_SECONDS)
    settings = termios.tcgetattr(terminal)
    poll: asyncio.TimerHandle

    def read_key() -> None:
        key = os.read(terminal, 1) if _is_in_foreground(terminal) else b""
        if not key:  # The terminal is closed, or belongs to the shell again.
            loop.remove_reader(terminal)
        elif not pressed.full():  # Drop keys when the queue is full, so that a held key does not pile up.
            pressed.put_nowait(key)

    def take_terminal() -> None:
        nonlocal poll
        if _is_in_foreground(terminal):
            if termios.tcgetattr(terminal)[tty.LFLAG] & termios.ICANON:
                tty.setcbreak(terminal, termios.TCSANOW)
            loop.add_reader(terminal, read_key)
        poll = loop.call_later(_POLL_SECONDS, take_terminal)

    tty.setcbreak(terminal)
    poll = loop.call_later(0, take_terminal)
    try:
        yield pressed
    finally:
        poll.cancel()
        loop.remove_reader(terminal)
        if _is_in_foreground(terminal):
            termios.tcsetattr(terminal, termios.TCSAFLUSH, settings)


def _is_in_foreground(terminal: int) -> bool:
    """Return whether this process is the terminal's foreground job. A background job that uses it is stopped."""
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:  # The terminal is not the controlling terminal of this process.
        return False
