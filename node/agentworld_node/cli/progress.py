"""Progress bar for commands that process a range of blocks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from agentworld_node.cli.output import errors

Advance = Callable[[int, int], None]
"""Called with the height that is done and the height that is wanted."""


@contextmanager
def progress_bar(what: str) -> Iterator[Advance]:
    """Shows on a terminal how far a walk through the heights has come; elsewhere it shows nothing."""
    bar = Progress(
        TextColumn(what), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), console=errors,
        transient=True, disable=not errors.is_terminal,
    )  # fmt: skip
    with bar:
        task = bar.add_task(what, total=None)
        yield lambda done, goal: bar.update(task, completed=done, total=goal)
