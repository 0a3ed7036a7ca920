"""Report the current step and its duration on standard error, which keeps standard output free for results."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager


def elapsed(since: float) -> str:
    """Format the time since a `time.monotonic()` reading, for example as `4.2s` or `3m07s`."""
    seconds = time.monotonic() - since
    return f"{seconds:.1f}s" if seconds < 60 else f"{int(seconds) // 60}m{int(seconds) % 60:02d}s"


def say(text: str) -> None:
    """Print one line to standard error."""
    print(text, file=sys.stderr, flush=True)


class Step:
    """The progress line of a running step. On a terminal it is redrawn in place."""

    def __init__(self, title: str) -> None:
        self.title = title
        self.started = time.monotonic()
        self._is_terminal = sys.stderr.isatty()
        self._last_shown_at = self.started

    def update(self, detail: str) -> None:
        """Show the step's current activity, at most every 0.2 seconds on a terminal and every 15 seconds otherwise."""
        now = time.monotonic()
        if now - self._last_shown_at < (0.2 if self._is_terminal else 15):
            return
        self._last_shown_at = now
        line = f"  … {self.title}  {elapsed(self.started)}  {detail}"
        print(
            f"\r\033[K{line[:150]}" if self._is_terminal else line,
            end="" if self._is_terminal else "\n",
            file=sys.stderr,
            flush=True,
        )

    def finish(self, mark: str) -> None:
        """Print the step's final line, with a success or failure mark and the duration."""
        start = "\r\033[K" if self._is_terminal else ""
        say(f"{start}  {mark} {self.title}  {elapsed(self.started)}")


@contextmanager
def step(title: str) -> Iterator[Step]:
    """Show progress for the enclosed block, and print its duration when it succeeds or fails."""
    progress = Step(title)
    if sys.stderr.isatty():
        print(f"\r\033[K  … {title}", end="", file=sys.stderr, flush=True)
    try:
        yield progress
    except BaseException:
        progress.finish("✗")
        raise
    progress.finish("✓")
