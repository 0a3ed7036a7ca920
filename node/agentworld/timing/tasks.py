"""Find out what the tasks of an event loop are waiting for.

A task that awaits other tasks, or a queue that they fill, is blocked on them. One that awaits a timer, a socket or a
thread is not. asyncio has no public interface that tells them apart, so this module reads the future that a task
awaits and its stack of coroutines. Anything that it does not recognize counts as work in progress, which holds a
world's time back, so that an agent never loses time to a wrong guess.
"""

from __future__ import annotations

import asyncio
import enum
import gc
import inspect
from collections.abc import Collection, Container, Iterable, Iterator
from types import FrameType
from typing import Any, NamedTuple

Task = asyncio.Task[Any]
Future = asyncio.Future[Any]

_AWAITED_VARIABLES = {"_wait": "fs", "wait_for": "fut", "_cancel_and_wait": "fut"}
"""The variable that holds the awaited futures, for each function of ``asyncio.tasks`` that hides them."""


class State(enum.Enum):
    """What a task is doing, from the least to the most active."""

    WAITING = enum.auto()
    """It awaits the world or other tasks."""
    LOCKED_OUT = enum.auto()
    """It awaits a lock or a semaphore, which any task of the loop may hold."""
    SLEEPING = enum.auto()
    WORKING = enum.auto()
    """It awaits something outside the loop, such as a language model."""
    RUNNABLE = enum.auto()


class Activity(NamedTuple):
    """The state of a task, and the future that it awaits. That future changes whenever the task has run."""

    state: State
    future: Future | None


def survey(tasks: Iterable[Task], waits: Container[Future], *, packages: Collection[str]) -> dict[Task, Activity]:
    """Return the activities of some tasks, and of all tasks that they await.

    ``waits`` are the futures that the world completes. ``packages`` are the user's own, even if they are installed.
    """
    activities: dict[Task, Activity] = {}
    unread = [*tasks]
    while unread:
        task = unread.pop()
        if task in activities or task.done():
            continue
        future: Future | None = getattr(task, "_fut_waiter", None)
        if future is None or future.done():
            state = State.RUNNABLE
        elif future in waits:
            state = State.WAITING
        else:
            state, awaited = _read_stack(task, future, packages)
            for leaf in _unwrap(awaited):
                if isinstance(leaf, asyncio.Task):
                    unread.append(leaf)
                else:
                    state = State.WORKING
        activities[task] = Activity(state, future)
    return activities


def _read_stack(task: Task, future: Future, packages: Collection[str]) -> tuple[State, Collection[Future]]:
    """Return the state of a suspended task as its innermost call shows it, and the futures that remain to be judged."""
    frames = [*_list_frames(task)]
    if not frames:
        return State.WAITING, [future]
    innermost = frames[-1]
    module, function = _module_of(innermost), innermost.f_code.co_qualname
    if module == "asyncio.taskgroups" or (module.startswith("anyio.") and function == "TaskGroup.__aexit__"):
        return State.WAITING, ()
    if module == "asyncio.tasks" and function == "sleep":
        return State.SLEEPING, ()
    if module == "asyncio.tasks" and function in _AWAITED_VARIABLES:
        awaited = innermost.f_locals.get(_AWAITED_VARIABLES[function], future)
        return State.WAITING, [awaited] if asyncio.isfuture(awaited) else awaited
    if module in ("asyncio.locks", "asyncio.queues"):
        # A library may await a socket through an event, as httpx does.
        caller = next((frame for frame in reversed(frames) if _package_of(frame) != "asyncio"), innermost)
        if _is_library(caller, packages):
            return State.WORKING, ()
        return State.LOCKED_OUT if function.endswith(".acquire") else State.WAITING, ()
    return State.WAITING, [future]


def _unwrap(futures: Iterable[Future]) -> Iterator[Future]:
    """Yield the pending futures, with those of ``gather`` and ``shield`` replaced by their contents."""
    for future in futures:
        if future.done():
            continue
        contents = () if isinstance(future, asyncio.Task) else getattr(future, "_children", None) or _shielded(future)
        yield from _unwrap(contents) if contents else [future]


def _shielded(future: Future) -> list[Future]:
    return [
        inspect.getclosurevars(callback).nonlocals["inner"]
        for callback, _ in getattr(future, "_callbacks", None) or ()
        if getattr(callback, "__qualname__", "") == "shield.<locals>._outer_done_callback"
    ]


def _list_frames(task: Task) -> Iterator[FrameType]:
    """Yield the frames of a suspended task, outermost first."""
    link: Any = task.get_coro()
    while link is not None:
        if type(link).__name__ in ("async_generator_asend", "async_generator_athrow", "anext_awaitable"):
            link = gc.get_referents(link)[0]  # these wrappers have no attribute for their generator
        elif inspect.isasyncgen(link) and link.ag_frame is not None:
            yield link.ag_frame
            link = link.ag_await
        elif inspect.iscoroutine(link) and link.cr_frame is not None:
            yield link.cr_frame
            link = link.cr_await
        else:
            return


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _package_of(frame: FrameType) -> str:
    return _module_of(frame).partition(".")[0]


def _is_library(frame: FrameType, packages: Collection[str]) -> bool:
    path = frame.f_code.co_filename
    return ("site-packages" in path or "dist-packages" in path) and _package_of(frame) not in packages


def _is_plumbing(frame: FrameType) -> bool:
    return _package_of(frame) in ("asyncio", "contextlib", "agentworld", "agentworld_client")


def find_calling_package() -> str:
    """Return the package of the program that has called into agent-world."""
    frame = inspect.currentframe()
    while frame is not None and _is_plumbing(frame):
        frame = frame.f_back
    return "" if frame is None else _package_of(frame)


def describe_place(task: Task, packages: Collection[str]) -> str:
    """Name the line of the user's program at which a task is suspended."""
    frames = [frame for frame in _list_frames(task) if not _is_plumbing(frame)]
    own_frames = [frame for frame in frames if not _is_library(frame, packages)]
    if not frames:
        return task.get_name()
    frame = (own_frames or frames)[-1]
    return f"{frame.f_code.co_name} ({frame.f_code.co_filename}, line {frame.f_lineno})"
