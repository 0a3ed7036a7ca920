"""Tell the work in a sweep's threads that the sweep has ended.

Only the main thread receives Ctrl-C, and Python cannot stop another thread. A study there would keep paying.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar

_canceled: ContextVar[Future[None] | None] = ContextVar("canceled", default=None)


def run_cancelable[T](function: Callable[[], T], canceled: Future[None]) -> T:
    """Call a function. Canceling the future notifies the callbacks that the function passes to ``on_cancel``."""
    token = _canceled.set(canceled)
    try:
        return function()
    finally:
        _canceled.reset(token)


def on_cancel(callback: Callable[[], object]) -> None:
    """Call back, from any thread, as soon as the caller's work is canceled."""
    if (canceled := _canceled.get()) is not None:
        canceled.add_done_callback(lambda _: callback())
