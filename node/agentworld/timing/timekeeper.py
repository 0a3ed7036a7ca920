"""Commit the next beat of an in-process world when all of its connected agents wait.

The unit is the task and not the agent, because one task may play many agents, and an agent may listen in one task while
it thinks in another. A task is a *member* if it runs or was started inside ``async with world.connect``, or if it acts,
waits or calls ``World.step``. A context variable carries the membership to new tasks. While a task waits for a block, a
watcher looks at all members. If all of them are blocked on the world, the watcher commits the next beat. That moment
does not depend on the speed of the machine, and so neither do the blocks.

Other tasks of the program may be agents that have not connected yet, or a loop that is going to call ``World.step``.
They may also have nothing to do with the world, so they delay the first beat and an error only for a limited time.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import logging
import random
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from agentworld.chain import MemoryChain
from agentworld.timing.tasks import (
    Activity,
    Future,
    State,
    Task,
    describe_place,
    find_calling_package,
    survey,
)
from agentworld_client.errors import EndlessWait
from agentworld_client.identity.player_requests import MAX_POLL_SECONDS
from agentworld_core.world.modules.module_table import last_beat

log = logging.getLogger(__name__)

MAX_IDLE_BEATS = 10_000
"""The number of beats in a row in which no agent may act or receive anything."""
GRACE_SECONDS = 2.0
"""The real time in which the program can end a wait itself, with a timeout or with ``World.step``."""
PATIENCE_SECONDS = 20.0
"""The real time after which a world whose time stands still says so, although some task is still busy."""

_SETTLING_ROUNDS = 8  # the end of a task reaches its parent through a callback for each nested gather or shield
_SHORTEST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.001, 0.05
_WATCHER_NAME = "agentworld-timekeeper"


class _Membership:
    """The tasks of one connection. It ends with the connection, even for tasks that continue."""

    def __init__(self) -> None:
        self.is_open = True


_MEMBERSHIPS = ContextVar[tuple[_Membership, ...]]("memberships", default=())


class _Wait:
    """A task's wait for the next block. ``is_poll`` means that it times out within ``MAX_POLL_SECONDS``."""

    def __init__(self, subject: str, *, rank: int, is_poll: bool):
        self.subject, self.rank, self.is_poll = subject, rank, is_poll
        self.error: Exception | None = None


class Move(enum.Enum):
    """The next move of a world in which all members wait."""

    STAND = enum.auto()
    BEAT = enum.auto()
    FAIL = enum.auto()


class Standstill(NamedTuple):
    """A world in which all members have waited for ``seconds`` of real time."""

    seconds: float
    can_beat: bool
    may_be_driven: bool
    """Whether the program may be about to call ``World.step`` or to connect another agent."""
    has_busy_outsider: bool
    has_poll: bool


def choose_move(standstill: Standstill) -> Move:
    """Decide whether time passes, or whether the waits are given up."""
    if standstill.can_beat:
        return Move.STAND if standstill.may_be_driven and standstill.seconds < GRACE_SECONDS else Move.BEAT
    limit = PATIENCE_SECONDS if standstill.has_busy_outsider else GRACE_SECONDS
    if standstill.has_poll:
        limit += MAX_POLL_SECONDS
    return Move.STAND if standstill.seconds < limit else Move.FAIL


class Timekeeper:
    """Tracks the tasks that use a world, and advances its time while they all wait."""

    def __init__(self, chain: MemoryChain):
        self._chain = chain
        self._connections = set[_Membership]()
        self._waits: dict[Future, _Wait] = {}
        self._watcher: Task | None = None
        self._holds = 0
        self._packages = set[str]()
        self._ranks, self._next_rank = WeakKeyDictionary[Task, int](), itertools.count()
        self._idle_seconds = self._busy_seconds = 0.0
        self._has_warned = False
        self._start_session()

    def _start_session(self) -> None:
        """Reset the facts that last until all connections are closed."""
        self._newcomers = _Membership()
        self.has_beaten = False
        """Whether the watcher has committed a beat."""
        self._has_stepped = False
        self._idle_beats = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return Timekeeper, (self._chain,)  # the tasks belong to the original world

    @contextmanager
    def connection(self) -> Iterator[None]:
        """Make the current task a member, with all tasks that it starts, until the context ends."""
        membership = _Membership()
        self._connections.add(membership)
        self._packages.add(find_calling_package())
        _add_membership(membership)
        self.join()
        try:
            yield
        finally:
            # The variable cannot be reset, because an asynchronous generator may be closed by another task.
            membership.is_open = False
            self._connections.remove(membership)
            if not self._connections:
                self._newcomers.is_open = False
                self._start_session()

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Suspend automatic beats, for agents whose decisions are made outside the event loop."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1

    def join(self) -> None:
        """Make the current task a member if it uses an agent that another task has connected."""
        if self._connections and (task := _find_current_task()) is not None:
            if task not in self._ranks:
                self._ranks[task] = next(self._next_rank)
            if not self._includes(_MEMBERSHIPS.get()):
                _add_membership(self._newcomers)

    def note_step(self, ms: int) -> None:
        """Record a call of ``World.step``."""
        if self._connections:
            self.join()
            self.note_progress()
            self._has_stepped = self._has_stepped or ms > 0

    def note_progress(self) -> None:
        """Record that an agent has acted or has received something."""
        self._idle_beats = 0

    def find_current_member(self) -> Task | None:
        """Return the current task if it is a member."""
        return _find_current_task() if self._includes(_MEMBERSHIPS.get()) else None

    def is_in_charge(self) -> bool:
        """Return whether time would pass if all members waited."""
        return bool(self._connections) and not self._holds and last_beat(self._chain.state.tree) is not None

    def is_anyone_working(self) -> bool:
        """Return whether a member awaits something outside the event loop."""
        return any(each.state is State.WORKING for each in self._survey_members().values())

    async def wait_for_block(self, subject: str, *, is_poll: bool = False) -> None:
        """Wait until the next block is committed. ``subject`` names the purpose, as in "the event lake.dried".

        Raises EndlessWait if that purpose cannot be reached, and the error of a rule that fails at a beat.
        """
        self.join()
        task, future = _find_current_task(), self._chain.grown()
        wait = self._waits[future] = _Wait(subject, rank=self._ranks.get(task, -1) if task else -1, is_poll=is_poll)
        if not is_poll:
            self._idle_seconds = 0
        if self._watcher is None or self._watcher.done():
            self._watcher = future.get_loop().create_task(self._watch(), name=_WATCHER_NAME)
        try:
            await future
        finally:
            del self._waits[future]
            if not self._waits and self._watcher is not None:
                self._watcher.cancel()
                self._watcher = None
        self._idle_seconds = self._busy_seconds = 0
        if wait.error is not None:
            raise wait.error

    async def _watch(self) -> None:
        while True:
            try:
                await self._check()
            except Exception as error:  # noqa: BLE001 - nothing awaits this task, so the agents would wait forever
                self._end_waits(error)

    async def _check(self) -> None:
        """Look at the members, and then commit a beat, give up the waits, or pause."""
        now = asyncio.get_running_loop().time
        started_at = now()
        await asyncio.sleep(0)
        before = self._survey_members()
        for _ in range(_SETTLING_ROUNDS):
            await asyncio.sleep(0)
        members = self._survey_members()
        if any(future.done() for future in self._waits):
            return
        if running := [task for task, each in members.items() if each.state is State.RUNNABLE]:
            self._busy_seconds += min(now() - started_at, _LONGEST_PAUSE_SECONDS)
            self._warn_if_overdue(running)
            return
        if members != before:
            return
        busy = self._find_busy(members)
        if busy or self._holds:
            self._idle_seconds = 0
            self._busy_seconds += await _pause(self._busy_seconds)
            self._warn_if_overdue(busy)
            return
        match choose_move(self._describe_standstill(members)):
            case Move.BEAT:
                self._beat()
            case Move.FAIL:
                raise self._build_error()
            case Move.STAND:
                self._idle_seconds += await _pause(self._idle_seconds)

    def _includes(self, memberships: tuple[_Membership, ...]) -> bool:
        return self._newcomers in memberships or not self._connections.isdisjoint(memberships)

    def _survey_members(self) -> dict[Task, Activity]:
        members = [task for task in _list_tasks() if self._includes(_memberships_of(task))]
        return survey(members, self._waits, packages=self._packages)

    def _find_busy(self, members: dict[Task, Activity]) -> list[Task]:
        """Return the members that can continue without a block."""
        passive = {State.WAITING}
        # Several worlds may share a semaphore that limits the calls of a language model.
        if any(each.state is State.LOCKED_OUT for each in members.values()) and not self._find_busy_outsiders(members):
            passive.add(State.LOCKED_OUT)
        return [task for task, activity in members.items() if activity.state not in passive]

    def _find_busy_outsiders(self, members: dict[Task, Activity]) -> list[Task]:
        others = survey([task for task in _list_tasks() if task not in members], self._waits, packages=self._packages)
        return [task for task, each in others.items() if each.state not in (State.WAITING, State.LOCKED_OUT)]

    def _describe_standstill(self, members: dict[Task, Activity]) -> Standstill:
        can_beat = bool(self._connections) and last_beat(self._chain.state.tree) is not None
        outsiders = [] if can_beat and self.has_beaten else self._find_busy_outsiders(members)
        # The agents of other worlds are not going to connect to this one.
        has_busy_outsider = any(not _memberships_of(task) for task in outsiders)
        return Standstill(
            seconds=self._idle_seconds,
            can_beat=can_beat and self._idle_beats < MAX_IDLE_BEATS,
            may_be_driven=not self.has_beaten and (self._has_stepped or has_busy_outsider),
            has_busy_outsider=has_busy_outsider,
            has_poll=not can_beat and any(wait.is_poll for wait in self._waits.values()),
        )

    def _beat(self) -> None:
        """Commit the next beat, and wake the waiting tasks in an order that the world's seed determines.

        The order in which they began to wait depends on how long each one has thought. With a fixed order, the same
        agent would be the first to act after every beat.
        """
        state, beat = self._chain.state, last_beat(self._chain.state.tree)
        assert beat is not None
        futures = sorted(self._waits, key=lambda future: self._waits[future].rank)
        random.Random(f"{state.parameters.random_seed}/{beat.beat}").shuffle(futures)  # noqa: S311
        for future in futures:
            future.set_result(None)  # the tasks continue only after the commit
        self.has_beaten = True
        self._idle_beats += 1
        self._chain.commit((), time_ms=max(beat.due_ms, state.time_ms))

    def _end_waits(self, error: Exception) -> None:
        self._idle_beats = 0
        for future, wait in self._waits.items():
            wait.error = error
            if not future.done():
                future.set_result(None)

    def _build_error(self) -> EndlessWait:
        if not self._connections:
            cause, remedy = "no agent is connected any more", "wait inside `async with world.connect(...)`"
        elif last_beat(self._chain.state.tree) is None:
            cause = "every connected agent waits, and no time passes because the world has no beats"
            remedy = (
                "add a rule for beats, such as @every_beat, and keep beat_ms above 0;"
                " if another agent is to end the wait, connect it first"
            )
        else:
            cause = f"no agent has acted or received anything in {MAX_IDLE_BEATS:,} beats"
            remedy = (
                "check that the rules or an agent can still cause it, and cancel an agent that only listens when the"
                " run is over; for a longer wait, use wait_until or a larger beat_ms"
            )
        return EndlessWait(f"the wait for {self._describe_waits()} cannot end: {cause}", remedy=remedy)

    def _describe_waits(self) -> str:
        subjects = sorted({wait.subject for wait in self._waits.values()})
        more = f" and {len(subjects) - 3:,} more" if len(subjects) > 3 else ""
        return " and for ".join(subjects[:3]) + more

    def _warn_if_overdue(self, busy: list[Task]) -> None:
        if self._has_warned or self._busy_seconds < PATIENCE_SECONDS:
            return
        if all(wait.is_poll for wait in self._waits.values()):
            return
        self._has_warned = True
        if self._holds:
            cause = "an MCP server serves its agents; call world.step(ms=...) to advance it"
        else:
            place = min(describe_place(task, self._packages) for task in busy)
            cause = f"a task is busy in {place}; if it plays no agent, start it outside `async with world.connect(...)`"
        message = "the wait for %s has lasted %.0f s; no time passes in the world while %s"
        log.warning(message, self._describe_waits(), PATIENCE_SECONDS, cause)


async def _pause(waited_seconds: float) -> float:
    """Sleep for a tenth of the time waited so far, within limits, and return that duration."""
    seconds = min(max(waited_seconds / 10, _SHORTEST_PAUSE_SECONDS), _LONGEST_PAUSE_SECONDS)
    await asyncio.sleep(seconds)
    return seconds


def _list_tasks() -> list[Task]:
    return [task for task in asyncio.all_tasks() if task.get_name() != _WATCHER_NAME]


def _find_current_task() -> Task | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # this thread runs no event loop
        return None


def _memberships_of(task: Task) -> tuple[_Membership, ...]:
    return tuple([each for each in task.get_context().get(_MEMBERSHIPS, ()) if each.is_open])


def _add_membership(membership: _Membership) -> None:
    _MEMBERSHIPS.set((*(each for each in _MEMBERSHIPS.get() if each.is_open), membership))
