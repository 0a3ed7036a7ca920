"""Show the progress of a study."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from typing import Any, TextIO

from agentworld.progress import progress_bar
from agentworld_core.terminal import printable


class Display:
    """A progress bar with the cost so far. With ``verbose``, each turn is printed too."""

    def __init__(self, turns: int, *, verbose: bool):
        items = range(turns)
        bar = progress_bar(items, "turns")
        self._bar: Any = None if bar is items else bar
        self._verbose = verbose

    def count_answer(self, spending: str = "") -> None:
        """Advance the bar."""
        if self._bar is not None:
            self._bar.set_postfix_str(spending, refresh=False)
            self._bar.update()

    def show_wait(self, reason: str) -> None:
        """Show why the study waits. An empty text means that the wait is over."""
        if self._bar is not None:
            self._bar.set_description_str(f"turns ({reason:.60})" if reason else "turns")
        elif reason:
            self.show_notice(reason)

    def show_notice(self, notice: str) -> None:
        """Print a line that stays visible."""
        self._write(notice, sys.stderr)

    def show_turn(self, number: int, agent: str, *, summary: str) -> None:
        """Print one line about a turn."""
        if self._verbose:
            line = printable(" ".join(summary.split()))
            self._write(f"round {number}, {agent}: {line:.200}", sys.stdout)

    def _write(self, line: str, stream: TextIO) -> None:
        encoding = stream.encoding or "utf-8"
        with nullcontext() if self._bar is None else self._bar.external_write_mode():
            stream.write(line.encode(encoding, "replace").decode(encoding) + "\n")
            stream.flush()

    def close(self) -> None:
        """End the bar."""
        if self._bar is not None:
            self._bar.refresh()
            self._bar.close()
