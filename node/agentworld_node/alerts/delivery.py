"""Turn a node's findings into alerts, and deliver them to the sinks with retries.

1. A new alert is written to the queue, in one transaction with the state of the open alerts, before it is sent. The
   queue holds one *letter* per alert and sink.
2. Each sink has its own task, which sends the due letters one at a time. A slow sink does not delay the others.
3. A failed letter is retried with backoff, and becomes a dead letter after its last attempt. If a sink is unreachable
   or asks for a delay, the whole sink is paused, so its other letters do not use up their attempts.

If the queue cannot be written, for example on a full disk, a new alert is sent to each sink once, without retries.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import random
import threading
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from agentworld_client.status import AlertsState, LastAlert, SinkState
from agentworld_client.util.clock import unix_ms
from agentworld_core.alerts.delivery import retry_delay_ms
from agentworld_core.alerts.rules import Alert, Finding, OpenAlert, Subject, raise_alerts
from agentworld_core.alerts.sinks import SinkSlot, assign_sink_names
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_node.alerts.queue import RULES, SINKS, AlertQueue, Letter
from agentworld_node.alerts.sinks import Sink, SinkFailed, sinks_of
from agentworld_node.config_files import SettingsFile
from agentworld_node.util.aio import Spawner, sleep_aligned

log = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
REMIND_SECONDS = 60.0

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(kw_only=True, eq=False)
class AlertDelivery:
    """Polls for problems, queues the resulting alerts and delivers them to the sinks.

    ``counters`` is a copy of the queue's counters as of its last update. ``open`` holds the unresolved alerts by
    subject.
    """

    world_id: str
    queue: AlertQueue
    find: Callable[[RevocationSpec, Mapping[Subject, OpenAlert]], list[Finding]]
    settings: SettingsFile
    lease: LeaseConfig
    chance: Callable[[], float] = random.random

    def __post_init__(self) -> None:
        self.counters = self.queue.counters()
        # Treat the restored alerts as just seen. Otherwise this node's downtime would count as time without the
        # problem, and could resolve them.
        items = [_open_alert(item, unix_ms()) for item in self.queue.note(RULES) or ()]
        self.open = {item.alert.subject: item for item in items}
        self._seats: dict[str, SinkSlot] = {
            name: (place, url) for name, (place, url) in (self.queue.note(SINKS) or {}).items()
        }
        self._spawner = Spawner()
        self._changing = threading.Lock()
        self._sending: set[str] = set()
        self._troubles: dict[str, _Trouble] = {}
        self._disk_trouble = ""

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start detecting and delivering alerts in the task group. Undelivered alerts stay queued when it ends."""
        self._spawner.open(tasks)
        tasks.create_task(self._run(), name="alerts")
        tasks.create_task(self._remind(), name="alerts-reminder")

    def sinks(self) -> dict[str, Sink]:
        """Return the currently configured sinks by their stable names."""
        found = self._sinks_by_place()
        return {name: found[place] for name, (place, _) in self._seats_of(found).items() if place}

    def _sinks_by_place(self) -> dict[str, Sink]:
        settings = self.settings.content
        return sinks_of(settings.revocation.delivery, secrets=Path(settings.secrets_folder), lease=self.lease)

    def _seats_of(self, found: Mapping[str, Sink]) -> dict[str, SinkSlot]:
        return assign_sink_names({place: sink.address for place, sink in found.items()}, self._seats)

    def state(self) -> AlertsState:
        """Return the alert status for the node's status report, without the redelivery section."""
        now = self.counters
        told = [item.alert for item in self.open.values()]
        return AlertsState(
            accepted=now.accepted,
            delivered=now.delivered,
            pending=now.waiting,
            dead=now.dead,
            dropped=now.dropped,
            suppressed=now.suppressed,
            last=tuple(LastAlert(node_id=each.node_id, code=each.code, raised_ms=each.raised_ms) for each in told),
            sinks=tuple(
                SinkState(name=name, error=self._troubles.get(name, _Trouble()).error) for name in self.sinks()
            ),
        )

    async def change(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function that modifies the queue in a worker thread, refresh ``counters``, and return its result."""

        def run() -> T:
            with self._changing:
                result = work(*args, **kwargs)
                self.counters = self.queue.counters()
                return result

        result = await asyncio.to_thread(run)
        self._disk_trouble = ""
        return result

    async def _run(self) -> None:
        while True:
            await self._keep_names()
            await self._look()
            if self.counters.waiting:
                try:
                    # Shorten delays that are too long because the clock was set back or the maximum backoff was
                    # lowered.
                    longest_ms = self.settings.content.revocation.delivery.max_backoff_ms
                    await asyncio.to_thread(self.queue.hurry, now_ms=unix_ms(), longest_ms=longest_ms)
                    await self._send_due()
                except AgentWorldError as error:
                    self.complain(error)
            await sleep_aligned(LOOK_SECONDS)

    async def _insist(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Update the queue, retrying until the write succeeds.

        This blocks the sink's task, so a letter is not resent while its outcome cannot be recorded.
        """
        while True:
            try:
                return await self.change(work, *args, **kwargs)
            except AgentWorldError as error:
                self.complain(error)
            await sleep_aligned(LOOK_SECONDS)

    def complain(self, error: AgentWorldError) -> None:
        """Log a failure of the queue, unless the same failure was already logged since the last successful update."""
        if str(error) != self._disk_trouble:
            self._disk_trouble = str(error)
            log.warning("alerts cannot be stored: %s", error)

    async def _keep_names(self) -> None:
        """Persist the sinks' names, so that queued letters still reach the right sink after the sink list changes."""
        seats = self._seats_of(self._sinks_by_place())
        if seats != self._seats:
            try:
                await self.change(self.queue.keep, SINKS, seats)
                self._seats = seats
            except AgentWorldError as error:
                self.complain(error)

    # 1. Detection and queuing

    async def _look(self) -> None:
        """Check for problems once, and queue the resulting alerts. If the queue fails, send them directly."""
        spec, now_ms = self.settings.content.revocation, unix_ms()
        window_ms = spec.alerts.suppress_window_ms
        alerts, self.open = raise_alerts(
            self.find(spec, self.open), self.open, world_id=self.world_id, now_ms=now_ms, window_ms=window_ms
        )
        if not alerts:
            return
        sinks, rules = self.sinks(), [dataclasses.asdict(item) for item in self.open.values()]
        accept = partial(self.queue.accept, max_waiting=spec.delivery.max_pending, now_ms=now_ms, rules=rules)
        try:
            await self.change(accept, alerts, sinks)
        except AgentWorldError as error:
            self.complain(error)
            for name, sink in sinks.items():
                self._spawner.spawn(self._send_unstored(name, sink, alerts), name="alerts-unstored")

    async def _remind(self) -> None:
        """Periodically resend the active alerts to the sinks that would otherwise let them expire (Alertmanager)."""
        while True:
            await sleep_aligned(REMIND_SECONDS)
            now_ms = unix_ms()
            mine = [item for item in self.open.values() if not item.quiet]
            lasting = [item.alert for item in mine if item.found_ms or item.alert.until_ms > now_ms]
            alerts = [dataclasses.replace(alert, raised_ms=now_ms) for alert in lasting]
            for name, sink in self.sinks().items():
                if sink.forgets and not self._is_left_alone(name):
                    await self._send_unstored(name, sink, alerts)

    async def _send_unstored(self, name: str, sink: Sink, alerts: list[Alert]) -> None:
        """Send alerts to a sink once, bypassing the queue. Failures are only logged."""
        for alert in alerts:
            try:
                await sink.send(alert)
            except SinkFailed as error:
                log.warning("the sink %s did not take alert %s, which is not stored: %s", name, alert.code, error)

    # 2. Sending

    def _is_left_alone(self, name: str) -> bool:
        return self._troubles.get(name, _Trouble()).until > asyncio.get_running_loop().time()

    async def _send_due(self) -> None:
        """Start a sending task for each sink that has due letters, unless it is paused or already has a task."""
        for name in await asyncio.to_thread(self.queue.due_sinks, now_ms=unix_ms()):
            if name not in self._sending and not self._is_left_alone(name):
                self._sending.add(name)
                self._spawner.spawn(self._send_all(name), name=f"alerts-{name}")

    async def _send_all(self, name: str) -> None:
        """Send a sink's due letters, earliest first, until none is left or the sink becomes unavailable."""
        try:
            while letters := await asyncio.to_thread(self.queue.due, name, now_ms=unix_ms()):
                if not await self._send(name, letters[0]):
                    return
        except AgentWorldError as error:
            self.complain(error)
        finally:
            self._sending.discard(name)

    async def _send(self, name: str, letter: Letter) -> bool:
        """Send one letter and record the outcome. Return False if the sink is unavailable for other letters too."""
        sink = self.sinks().get(name)
        if sink is None:
            says = "the World has no such sink any more"
            await self._insist(self.queue.failed, letter, says, due_ms=None, now_ms=unix_ms())
            return True
        try:
            await sink.send(letter.alert)
        except SinkFailed as error:
            return await self._failed(name, letter, error)
        await self._insist(self.queue.delivered, letter)
        if self._troubles.pop(name, None) is not None:
            log.info("the sink %s takes alerts again", name)
        return True

    # 3. Retries

    async def _failed(self, name: str, letter: Letter, error: SinkFailed) -> bool:
        """Schedule a failed letter's next attempt, or make it a dead letter if that was the last one.

        If the sink as a whole is unavailable, pause it and return False.
        """
        before, spec = self._troubles.get(name, _Trouble()), self.settings.content.revocation.delivery
        if before.error != error.message:
            log.warning("the sink %s did not take an alert: %s", name, error.message)
        trouble = dataclasses.replace(before, error=error.message)
        if error.closed:
            wait_ms = max(retry_delay_ms(before.failures + 1, spec, jitter=self.chance()), error.retry_after_ms)
            until = asyncio.get_running_loop().time() + wait_ms / 1000
            trouble = _Trouble(error=error.message, failures=before.failures + 1, until=until)
        self._troubles[name] = trouble
        now_ms, attempts = unix_ms(), letter.attempts + 1
        due_ms = now_ms + retry_delay_ms(attempts, spec, jitter=self.chance()) if attempts < spec.max_attempts else None
        await self._insist(self.queue.failed, letter, error.message, due_ms=due_ms, now_ms=now_ms)
        return not error.closed


@dataclass(frozen=True, kw_only=True)
class _Trouble:
    """A sink's last error, its number of consecutive outages, and the loop time until which it is paused."""

    error: str = ""
    failures: int = 0
    until: float = 0


def _open_alert(said: dict[str, Any], now_ms: int) -> OpenAlert:
    """Restore an open alert from its stored form, marking it as last seen at ``now_ms``."""
    return OpenAlert(**{**said, "alert": Alert(**said["alert"]), "seen_ms": now_ms})
