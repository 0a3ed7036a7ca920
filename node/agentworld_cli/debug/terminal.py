"""The terminal while rules and pdb run in the command's process."""

from __future__ import annotations

import io
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from typing import TextIO

from agentworld_core.terminal import visible


class _EscapingStream(io.TextIOBase):
    """A stream that escapes control characters, because rules and pdb print the payloads of untrusted agents."""

    def __init__(self, stream: TextIO):
        self._stream = stream
        self.has_open_line = False

    def write(self, text: str) -> int:
        self._stream.write(visible(text))
        self._stream.flush()
        if text:
            self.has_open_line = not text.endswith("\n")
        return len(text)

    # input() needs these three members to offer line editing and history at the prompt of pdb.
    encoding = "utf-8"
    errors = "backslashreplace"

    def fileno(self) -> int:
        return self._stream.fileno()


@contextmanager
def lend_terminal(stream: TextIO) -> Iterator[None]:
    """Send the output of rules and pdb to ``stream``, and let Ctrl-C interrupt a rule."""
    escaping = _EscapingStream(stream)
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            # The handler of asyncio only cancels the task, which a rule in an endless loop would never notice.
            stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        stack.enter_context(redirect_stdout(escaping))
        try:
            yield
        finally:
            if escaping.has_open_line:
                escaping.write("\n")
