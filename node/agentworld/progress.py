"""A progress bar for long runs and sweeps, in a terminal or a notebook."""

from __future__ import annotations

import multiprocessing
import sys
from collections.abc import Callable, Iterable
from importlib.util import find_spec


def progress_bar[T](items: Iterable[T], label: str = "steps", *, total: int | None = None) -> Iterable[T]:
    """Return the same items, and show on standard error how many the loop has finished and how much time remains.

    ``label`` names the items. Pass ``total`` if they have no length. For example::

        for _ in progress_bar(range(10_000)):
            world.step(ms=1_000)

    The bar appears only in a terminal or a Jupyter notebook, so log files stay clean. Worker processes show none,
    because their bars would overwrite each other.
    """
    in_notebook = type(sys.stderr).__module__.startswith("ipykernel.")
    if multiprocessing.parent_process() is not None or not (in_notebook or _is_terminal(sys.stderr)):
        return items
    from tqdm import tqdm

    create_bar: Callable[..., Iterable[T]] = tqdm
    # Without ipywidgets, tqdm.auto would print a warning before it falls back to a text bar.
    if in_notebook and find_spec("ipywidgets"):
        from tqdm.auto import tqdm as widget

        create_bar = widget
    # With leave=None, the bar of a run inside a sweep disappears when the run ends.
    return create_bar(items, label, total, leave=None, unit="", dynamic_ncols=not in_notebook)


def _is_terminal(stream: object) -> bool:
    """Return whether a stream is a terminal. A program without a console has None as its standard error."""
    return hasattr(stream, "isatty") and bool(stream.isatty())
