"""Schedule the polls of the nodes, whose state no watch reports."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from agentworld_core.errors import AgentWorldError
from agentworld_operator.cache.changes import WorldKey
from agentworld_operator.errors import WriteBlocked
from agentworld_operator.managed_world import ManagedWorld
from agentworld_operator.queue import Priority, WorkQueue
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.reconcile.progress import poll_world, publish_progress
from agentworld_operator.runner import Runner
from agentworld_operator.settings import Settings

log = logging.getLogger(__name__)

ACTIVE_SECONDS = 60.0
"""How long after a change the nodes of a World are polled at the shorter interval, because more changes follow."""

POLL_BATCH_SIZE, POLL_PAUSE_SECONDS = 10, 0.05
"""The number of polls that start together, and the pause until the next batch.

If all Worlds were polled at once, the last answers would time out on the event loop, and each would cause a reconcile.
"""

SEARCH_PAUSE_SECONDS = 0.5
"""The shortest pause after all due polls have started. Each search for the next ones visits every World."""

FAILURE_DELAY_SECONDS = 60.0
"""The delay until a World is reconciled whose poll has failed unexpectedly."""


class Poller:
    """Polls the nodes of each managed World, publishes their heights, and queues the World if anything else changes."""

    def __init__(
        self,
        worlds: Mapping[WorldKey, ManagedWorld],
        queue: WorkQueue[WorldKey],
        *,
        runner: Runner,
        settings: Settings,
        clock: Callable[[], float],
    ):
        self._worlds = worlds
        self._queue = queue
        self._runner = runner
        self._settings = settings
        self._clock = clock
        self.polls = 0

    def schedule(self, world: ManagedWorld) -> None:
        """Set the time of a World's next poll, because its nodes have just been polled."""
        now, settings = self._clock(), self._settings
        is_active = now < world.changed_at + ACTIVE_SECONDS
        world.poll_at = now + (settings.poll_seconds if is_active else settings.quiet_poll_seconds)

    async def run(self) -> None:
        """Start the polls that are due until cancelled. Each is a task, so that no World waits for a slow one."""
        longest_pause = self._settings.poll_seconds
        async with asyncio.TaskGroup() as polls:
            while True:
                now = self._clock()
                waiting = sorted((world.poll_at, key) for key, world in self._worlds.items() if _can_be_polled(world))
                patience = longest_pause if self._queue.is_editing else 0.0  # an edit goes first
                for poll_at, key in waiting[:POLL_BATCH_SIZE]:
                    if poll_at + patience <= now:
                        polls.create_task(self.poll(key))
                if len(waiting) > POLL_BATCH_SIZE and waiting[POLL_BATCH_SIZE][0] <= now:
                    pause = POLL_PAUSE_SECONDS
                else:
                    pause = max(waiting[0][0] - now, SEARCH_PAUSE_SECONDS) if waiting else longest_pause
                await asyncio.sleep(min(pause, longest_pause))

    async def poll(self, key: WorldKey) -> None:
        """Poll the nodes of a World, unless another operator manages it or a reconcile is about to poll them."""
        world = self._worlds.get(key)
        if world is None or world.outcome is None:
            return
        world.is_polling = True
        try:
            if self._runner.leadership.term(key.namespace) == world.term and not self._queue.is_pending(key):
                await self._poll(key, world, world.outcome)
        except WriteBlocked:
            self._queue.add(key)
        except Exception as error:
            log.warning("%s: failed to poll the nodes: %s", key, error, exc_info=not isinstance(error, AgentWorldError))
            # A reconcile reads the same sources, and reports a persistent failure in the World's status.
            self._queue.add(key, delay=FAILURE_DELAY_SECONDS)
        finally:
            world.is_polling = False
            self.schedule(world)

    async def _poll(self, key: WorldKey, world: ManagedWorld, outcome: Outcome) -> None:
        self.polls += 1
        statuses = await poll_world(world.context, outcome)
        if world.outcome is not outcome or self._queue.is_pending(key):
            return  # a reconcile has newer answers, or is about to get them
        if statuses is None:
            self._queue.add(key, priority=Priority.CHANGE)
            return
        published = await self._runner.run_progress(
            lambda context: publish_progress(context, outcome, statuses), world.context, world=key, term=world.term
        )
        if published is None:
            self._queue.add(key)
        elif world.outcome is outcome:
            world.outcome = published


def _can_be_polled(world: ManagedWorld) -> bool:
    return world.outcome is not None and bool(world.outcome.pods) and not world.is_polling
