"""Run a study from synchronous code, and let it save the answers in flight after Ctrl-C or SIGTERM.

Studies run in a thread of their own, because the caller's thread may have a running loop, as in a notebook. They share
one event loop, which stays open: the connections of a user's client belong to the loop in which they were opened.

The first signal only asks the study to stop. It is raised again afterwards, so that the program ends as it would have
without a study. A second signal takes effect at once.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from agentworld.cancellation import on_cancel

_CLEANUP_SECONDS = 5
_SIGNAL_CHECK_SECONDS = 0.2  # an endless wait would miss a signal that the system delivers to another thread


class _LoopThread:
    """An event loop that runs in a thread."""

    def __init__(self) -> None:
        self.loop = asyncio.SelectorEventLoop() if os.name == "posix" else asyncio.new_event_loop()  # see disown
        self.thread = threading.Thread(target=self._run, name="studies", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        while True:
            with suppress(SystemExit, KeyboardInterrupt):  # the task that raised it passes it to its caller
                self.loop.run_forever()

    def disown(self) -> None:
        """Make an inherited loop and its connections look closed, without an effect on the parent process.

        A client would otherwise send its request through the parent's socket, and wait for a loop without a thread.
        """
        loop: Any = self.loop
        loop._closed = True  # noqa: SLF001 - close() would change the selector that both processes share
        ended, peer = socket.socketpair()
        peer.close()
        with ended:
            for descriptor, transport in [*loop._transports.items()]:  # noqa: SLF001 - asyncio has no public list
                if not transport.is_closing():
                    os.dup2(ended.fileno(), descriptor, inheritable=False)


class _Loops:
    """The loops of this process. There is a second one only if a model or a prompt runs a study itself."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._started: list[_LoopThread] = []
        self._inherited: list[_LoopThread] = []  # their finalizers must not run

    def get(self) -> asyncio.AbstractEventLoop:
        """Return the first loop that the calling thread does not block by waiting."""
        with self._lock:
            threads = [started.thread for started in self._started]
            index = threads.index(threading.current_thread()) + 1 if threading.current_thread() in threads else 0
            if index == len(threads):
                self._started.append(_LoopThread())
            return self._started[index].loop

    def reset_after_fork(self) -> None:
        for started in self._started:
            started.disown()
        self._inherited += self._started
        self._lock, self._started = threading.Lock(), []


_loops = _Loops()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_loops.reset_after_fork)


def run_blocking[T](work: Coroutine[Any, Any, T], stop: asyncio.Event | None = None) -> T:
    """Run a coroutine and return its result. The first signal sets ``stop``, or without one cancels the coroutine."""
    loop, ended = _loops.get(), threading.Event()
    tasks: list[asyncio.Task[T]] = []

    def start() -> None:
        tasks.append(loop.create_task(work))
        tasks[0].add_done_callback(end)

    def end(task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            task.exception()  # after a signal, the caller never takes the error, and asyncio would print it
        ended.set()

    def cancel() -> None:
        for task in tasks:
            task.cancel()

    def interrupt() -> None:
        loop.call_soon_threadsafe(cancel if stop is None else stop.set)

    with _delaying_first_signal(interrupt):
        on_cancel(interrupt)
        loop.call_soon_threadsafe(start, context=contextvars.copy_context())
        try:
            while not ended.wait(_SIGNAL_CHECK_SECONDS):
                pass
        finally:
            if not ended.is_set():
                loop.call_soon_threadsafe(cancel)
                ended.wait(_CLEANUP_SECONDS)
    return tasks.pop().result()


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
