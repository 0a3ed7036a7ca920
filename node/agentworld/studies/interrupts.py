"""Run a study from synchronous code, and let it save the answers in flight after Ctrl-C or SIGTERM.

The study has a thread and an event loop of its own, because the caller's thread may have a running loop, as in a
notebook. The first signal only asks the study to stop. It is raised again afterwards, so that the program ends as it
would have without a study. A second signal takes effect at once.
"""

from __future__ import annotations

import asyncio
import contextvars
import signal
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

_T = TypeVar("_T")
_CLEANUP_SECONDS = 5
_SIGNAL_CHECK_SECONDS = 0.2  # an endless wait would miss a signal that the system delivers to another thread


def run_blocking(work: Coroutine[Any, Any, _T], stop: asyncio.Event | None = None) -> _T:
    """Run a coroutine and return its result. The first signal sets ``stop``, or without one cancels the coroutine."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(work)
    outcome, ended = Future[_T](), threading.Event()

    def run() -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                result = runner.get_loop().run_until_complete(task)
            outcome.set_result(result)
        except BaseException as error:  # noqa: BLE001 - the caller's thread raises it
            outcome.set_exception(error)
        ended.set()

    def call_in_loop(function: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the study has just ended, and closed its loop
            loop.call_soon_threadsafe(function)

    with _delaying_first_signal(lambda: call_in_loop(task.cancel if stop is None else stop.set)):
        threading.Thread(target=contextvars.copy_context().run, args=[run], name="study", daemon=True).start()
        try:
            while not ended.wait(_SIGNAL_CHECK_SECONDS):
                pass
        finally:
            call_in_loop(task.cancel)
            ended.wait(_CLEANUP_SECONDS)
    return outcome.result()


@contextmanager
def _delaying_first_signal(notify: Callable[[], None]) -> Iterator[None]:
    numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
    previous = {number: old for number in numbers if (old := signal.getsignal(number)) not in (None, signal.SIG_IGN)}
    received: list[int] = []

    def restore() -> None:
        for number, handler in previous.items():
            signal.signal(number, handler)

    def handle(number: int, _frame: object) -> None:
        restore()
        received.append(number)
        notify()
        sys.stderr.write("\nstopping when the answers in flight are saved; interrupt again to abandon them\n")

    for number in previous:
        signal.signal(number, handle)
    try:
        yield
    finally:
        restore()
    if received:
        signal.raise_signal(received[0])
