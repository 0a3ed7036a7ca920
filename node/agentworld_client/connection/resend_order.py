"""Keep an agent's later actions from overtaking an earlier one that may have to be sent again.

If a later nonce were committed first, the earlier action would be refused permanently. Any request or connection can
fail on its own, so it is not enough to send actions in order. Each submission therefore has a ``Place`` from its start
to its end, and its actions leave only in one of three ways:

- after the earlier submissions of the same agent have ended,
- behind them on the same WebSocket, or
- behind them in the same request, as a *passenger*.

Submissions whose nonces interleave are not ordered, because neither could go first. A wait needs no timer: it never
forms a cycle, and the submission at its front has deadlines.
"""

from __future__ import annotations

import asyncio
import bisect
from collections.abc import Iterator, Sequence
from typing import Any

from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import ActionEnvelope

Spans = dict[str, tuple[int, int]]
"""The lowest and the highest nonce of some actions, by agent id. An action keeps its nonce if it gets a new key."""


def _spans_of(actions: Sequence[ActionEnvelope]) -> Spans:
    spans: Spans = {}
    for action in actions:
        agent, nonce = action.actor_id, action.nonce
        span = spans.get(agent)
        spans[agent] = (nonce, nonce) if span is None else (min(span[0], nonce), max(span[1], nonce))
    return spans


class Place:
    """The position of one submission. ``actions`` and ``wait`` describe the part that it is sending now."""

    def __init__(self) -> None:
        self.spans: Spans = {}
        self.actions: Sequence[ActionEnvelope] = ()
        self.wait = False
        self.sending: Spans = {}
        self.is_waiting = False
        self.results: list[dict[str, Any]] | None = None
        """The results that an earlier submission has obtained for this one, as its passenger."""
        self.failure: tuple[str, AgentWorldError] | None = None
        """The address and the temporary error at which the submission has given up."""
        self._flight: tuple[object, asyncio.Future[Any]] | None = None
        self._blocker: Place | None = None
        self._followers: dict[Place, asyncio.Future[None]] = {}

    @property
    def can_be_followed(self) -> bool:
        """Whether the submission has one agent, and is sending its last action."""
        if len(self.spans) != 1:
            return False
        ((agent, (_, highest)),) = self.spans.items()
        return agent in self.sending and self.sending[agent][1] == highest

    def note_sent(self, socket: object, result: asyncio.Future[Any]) -> None:
        """Let later actions follow on ``socket`` until ``result`` is done."""
        if self.can_be_followed:
            self._flight = socket, result
            self.wake_followers()

    def is_on(self, socket: object) -> bool:
        """Return whether the submission awaits its result on ``socket``."""
        return self._flight is not None and self._flight[0] is socket and not self._flight[1].done()

    def precedes(self, other: Place) -> bool:
        """Return whether each agent has lower nonces here than in the actions that ``other`` is sending."""
        return all(self.spans[agent][1] < lowest for agent, (lowest, _) in other.sending.items() if agent in self.spans)

    def waits_for(self, other: Place) -> bool:
        """Return whether this submission waits for ``other``, directly or through further ones."""
        blocker = self._blocker if other._followers else None
        while blocker is not None and blocker is not other:
            blocker = blocker._blocker  # noqa: SLF001
        return blocker is other

    async def wait_for(self, blocker: Place) -> None:
        """Wait until ``blocker`` has changed, or until this submission has ``results``."""
        woken = blocker._followers[self] = asyncio.get_running_loop().create_future()
        self._blocker, self.is_waiting = blocker, True
        try:
            await woken
        finally:
            self.is_waiting = False
            self.wake()

    def wake(self) -> None:
        """End the call of ``wait_for``, if there is one."""
        blocker, self._blocker = self._blocker, None
        if blocker is not None and not (woken := blocker._followers.pop(self)).done():  # noqa: SLF001
            woken.set_result(None)

    def wake_followers(self) -> None:
        """Wake the submissions that wait for this one."""
        for follower in list(self._followers):
            follower.wake()


class ResendOrder:
    """The places of one client's running submissions. A task runs one submission at a time."""

    def __init__(self) -> None:
        self._queues: dict[str, list[Place]] = {}  # sorted by the lowest nonce
        self._places: dict[asyncio.Task[Any] | None, Place] = {}

    def has_place(self) -> bool:
        """Return whether the current task has called ``enter``."""
        return asyncio.current_task() in self._places

    def enter(self, actions: Sequence[ActionEnvelope]) -> asyncio.Task[Any] | None:
        """Give the current task a place for these actions. Return the task, which must be passed to ``leave``."""
        task = asyncio.current_task()
        place = self._places[task] = Place()
        for agent, span in _spans_of(actions).items():
            self._insert(place, agent, span)
        return task

    def leave(self, task: asyncio.Task[Any] | None) -> None:
        """Let later actions go, because the actions of a task have their results or were given up."""
        place = self._places.pop(task)
        for agent in list(place.spans):
            self._remove(place, agent)
        place.wake_followers()

    def start_sending(self, actions: Sequence[ActionEnvelope], *, wait: bool) -> Place:
        """Return the current task's place, and move it if its actions were signed again."""
        place = self._places[asyncio.current_task()]
        place.actions, place.wait, place.sending = actions, wait, _spans_of(actions)
        place.results = place.failure = None
        for agent, span in place.sending.items():
            known = place.spans[agent]
            if span[0] < known[0] or span[1] > known[1]:
                self._remove(place, agent)
                self._insert(place, agent, span)
                place.wake_followers()
        return place

    def find_blocker(self, place: Place, socket: object) -> Place | None:
        """Return the nearest submission that ``place`` could overtake on ``socket``, which is None for HTTP."""
        unordered: set[Place] = set()
        for agent in place.sending:
            places = self._queues[agent]
            for earlier in reversed(places[: places.index(place)]):
                if earlier.is_on(socket) or earlier in unordered:
                    continue
                if earlier.precedes(place) and not earlier.waits_for(place):
                    return earlier
                unordered.add(earlier)
        return None

    def find_passengers(self, place: Place) -> Iterator[Place]:
        """Yield the waiting submissions that can follow ``place`` in its request, in order."""
        if not place.can_be_followed:
            return
        (agent,) = place.spans
        places = self._queues[agent]
        for later in places[places.index(place) + 1 :]:
            if not (later.is_waiting and later.results is None and later.wait == place.wait and later.can_be_followed):
                return
            yield later

    def _insert(self, place: Place, agent: str, span: tuple[int, int]) -> None:
        place.spans[agent] = span
        bisect.insort(self._queues.setdefault(agent, []), place, key=lambda each: each.spans[agent][0])

    def _remove(self, place: Place, agent: str) -> None:
        del place.spans[agent]
        self._queues[agent].remove(place)
        if not self._queues[agent]:
            del self._queues[agent]
