"""A pool of processes that replaces lost workers, and that never outlives its parent.

ProcessPoolExecutor fails all tasks when one worker dies, and cannot tell which task that worker had. Here, each worker
has its own pipe and one task at a time, and a thread of the parent waits for it. A worker confirms a task before it
calls it, so that a death while idle or while importing the model does not count against the task.

loky cannot replace this module, even with one executor for each worker. If a worker is killed while it sends a result,
as the kernel does when memory runs out, loky waits forever for the rest, and so does its shutdown. Its workers also
outlive a killed parent.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, Executor, Future, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.pool import ExceptionWithTraceback  # type: ignore[attr-defined]
from multiprocessing.reduction import ForkingPickler
from typing import Any

from agentworld_util.machine import usable_cores

MAX_ATTEMPTS = 3
_EXIT_SECONDS = 10.0
_INTERRUPT_SECONDS = 1.0
"""The time that runs get for their ``finally`` blocks after Ctrl-C, which a terminal also sends to the workers."""
_CANNOT_START = """a worker process exited before it finished its run. Each worker imports the model, so:
- in a notebook, move the model to a file, such as model.py, and import it from there;
- in a script, call batch_run inside the block: if __name__ == "__main__":
- otherwise, the machine may be out of memory: use fewer processes."""
_GUARD = """
import os, selectors, sys
parent, worker, sentinel = map(int, sys.argv[1:])
selector = selectors.DefaultSelector()
selector.register(sentinel, selectors.EVENT_READ)
while not selector.select(0.2):
    if os.getppid() != parent:
        os.kill(worker, 9)
        break
"""
"""The program that kills a worker once the parent is gone.

A thread in the worker could not run while native code holds the interpreter's lock, and only Linux has a signal for
the death of a parent.
"""


class WorkerLost(BrokenProcessPool):
    """Every worker that tried one particular run has died. The pool still works."""


def is_pool_failure(error: BaseException) -> bool:
    """Return whether an error concerns a whole executor, so that it must not be attributed to a run."""
    return isinstance(error, BrokenExecutor) and not isinstance(error, WorkerLost)


class _Worker:
    """The parent's end of a worker process, and the guard of that process."""

    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")  # forking is unsafe in a process with threads
        self.has_confirmed = False
        self.connection, other_end = context.Pipe()
        self.process = context.Process(target=_serve, args=(other_end,))
        self._guard: subprocess.Popen[bytes] | None = None
        with other_end:
            self.process.start()
        if os.name == "posix":
            arguments = map(str, (os.getpid(), self.process.pid, self.process.sentinel))
            try:
                self._guard = subprocess.Popen(  # noqa: S603 - our own program
                    [sys.executable, "-I", "-S", "-c", _GUARD, *arguments],
                    pass_fds=[self.process.sentinel],
                    start_new_session=True,  # it must survive the signals for the parent's process group
                )
            except OSError:
                self.kill()
                self.connection.close()
                raise

    def perform(self, task: bytes) -> bytes | None:
        """Send a task and return the pickled reply, or None if the worker has died."""
        self.has_confirmed = False
        try:
            self.connection.send_bytes(task)
            while not (message := self.connection.recv_bytes()):
                self.has_confirmed = True
        except EOFError, OSError:
            return None
        return message

    def kill(self) -> None:
        self.process.kill()
        self.process.join(_EXIT_SECONDS)
        if self._guard is not None:
            self._guard.kill()
            self._guard.wait(_EXIT_SECONDS)


class WorkerPool(Executor):
    """An executor that repeats a task in a new process if its worker dies, with ``MAX_ATTEMPTS`` attempts in all.

    Use it in a ``with`` block. If an error such as KeyboardInterrupt ends the block, running tasks are killed.
    """

    def __init__(self, size: int | None):
        if size is not None and size < 1:
            raise ValueError(f"number_processes is {size}; pass 1 or more, or None to use every core")
        self._threads = ThreadPoolExecutor(size or usable_cores(), thread_name_prefix="sweep")
        self._lock = threading.Lock()
        self._workers: dict[int, _Worker] = {}
        """The worker of each thread, by the thread's id."""
        self._is_closed = self._has_started_a_task = self._has_failed_to_start = False

    def submit[T](self, function: Callable[..., T], /, *arguments: Any, **keywords: Any) -> Future[T]:
        return self._threads.submit(self._run, functools.partial(function, *arguments, **keywords))

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type is None:
                self._threads.shutdown()
        finally:
            self._close(_EXIT_SECONDS if error_type is None else _INTERRUPT_SECONDS)

    def _close(self, seconds: float) -> None:
        """Ask the workers to exit, and kill any that is left after ``seconds``."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        with self._lock:
            self._is_closed = True
            workers = list(self._workers.values())

        def hang_up() -> None:
            self._threads.shutdown()  # a pipe must not be closed while a thread reads it
            for worker in workers:
                worker.connection.close()

        closer, deadline = threading.Thread(target=hang_up), time.monotonic() + seconds
        try:
            closer.start()
            for worker in workers:
                worker.process.join(max(0, deadline - time.monotonic()))
        finally:  # also after a second Ctrl-C
            for worker in workers:
                worker.kill()
        closer.join(_EXIT_SECONDS)

    def _run(self, function: Callable[[], Any]) -> Any:
        task = bytes(ForkingPickler.dumps(function))
        losses = failed_starts = 0
        while failed_starts < MAX_ATTEMPTS:
            is_new = threading.get_ident() not in self._workers
            worker = self._own_worker()
            reply = worker.perform(task)
            if worker.has_confirmed:
                self._has_started_a_task = True
            if reply is not None:
                value, error = pickle.loads(reply)  # noqa: S301 - from our own worker
                if error is not None:
                    raise error
                return value
            status = self._discard(worker)
            if worker.has_confirmed:
                losses += 1
                if losses == MAX_ATTEMPTS:
                    raise WorkerLost(_describe_loss(status))
            elif is_new and status == 1:  # it has printed a traceback, which the next worker would only repeat
                break
            else:
                failed_starts += 1
        self._has_failed_to_start = True
        raise BrokenProcessPool(_CANNOT_START)

    def _own_worker(self) -> _Worker:
        """Return the worker of this thread, and start one if it has none."""
        thread = threading.get_ident()
        with self._lock:
            if self._is_closed:
                raise BrokenProcessPool("the pool was closed before the run finished")
            if thread not in self._workers:
                if self._has_failed_to_start and not self._has_started_a_task:
                    raise BrokenProcessPool(_CANNOT_START)
                self._workers[thread] = _Worker()
            return self._workers[thread]

    def _discard(self, worker: _Worker) -> int | None:
        """Remove this thread's dead worker, and return its exit status. In a closed pool, ``_close`` removes it."""
        with self._lock:  # starting a process also reaps the dead ones, and only one thread would get the status
            if self._is_closed:
                return None
            del self._workers[threading.get_ident()]
            worker.connection.close()
            worker.process.join(_INTERRUPT_SECONDS)
            worker.kill()
            return worker.process.exitcode


def _describe_loss(status: int | None) -> str:
    cause, remedy = f"exit status {status}", "raise an error in the model instead of exiting"
    if status is not None and status < 0:
        cause = {member.value: member.name for member in signal.Signals}.get(-status, f"signal {-status}")
        remedy = "to find a crash in native code, set PYTHONFAULTHANDLER=1"
    if cause == "SIGKILL":
        remedy = "the machine may be out of memory: use fewer processes or a smaller model"
    return f"the worker process died in all {MAX_ATTEMPTS} attempts at one run, the last time with {cause}; {remedy}"


def _serve(connection: Connection) -> None:
    """Perform tasks in a worker, until the parent closes the pipe."""
    if os.name == "posix":  # a child of the model would keep the pipe open, and so hide the death of this process
        os.set_inheritable(connection.fileno(), False)
        os.register_at_fork(after_in_child=connection.close)
    with connection, suppress(EOFError, ConnectionError, KeyboardInterrupt):
        while True:
            connection.send_bytes(_answer(connection.recv_bytes(), connection))


def _answer(task: bytes, connection: Connection) -> memoryview:
    """Return the pickled pair of a task's value and its error."""
    try:
        function = pickle.loads(task)  # noqa: S301 - from our own parent
    except Exception as error:  # noqa: BLE001 - importing the model may raise anything
        cause = f"The import failed with {type(error).__name__}: {error}"
        remedy = "If a file was edited during the sweep, start the sweep again."
        failure = BrokenProcessPool(f"{_CANNOT_START}\n{cause}\n{remedy}")
        return ForkingPickler.dumps((None, ExceptionWithTraceback(failure, error.__traceback__)))
    connection.send_bytes(b"")
    try:
        return ForkingPickler.dumps((function(), None))
    except SystemExit:
        raise  # in the parent, it would end the program without naming the run, perhaps with the status 0
    except BaseException as error:  # noqa: BLE001 - the parent raises it
        return ForkingPickler.dumps((None, ExceptionWithTraceback(error, error.__traceback__)))
