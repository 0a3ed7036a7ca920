"""Turn a node's findings into alerts, and deliver them to the sinks with retries.

1. A new alert is written to the queue, in one transaction with the state of the open alerts, before it is sent. The
   queue holds one *letter* per alert and sink.
2. Each sink has its own task, which sends the due letters one at a time. A slow sink does not delay the others.
3. A failed letter is retried with backoff, and becomes a dead letter after its last attempt. If a sink is unreachable
   or asks for a delay, the whole sink is paused and its letters share their attempts. After the last one they all
   become dead letters, so an outage shows equally soon however many alerts are waiting.
4. A dead letter is not retried here. It gets one attempt for each replay, and for each newer alert that it carries.
   That attempt ignores the backoff. It waits for the sink's Retry-After, unless a user has asked for the replay.

If the queue cannot be written, for example on a full disk, a new alert is sent to each sink once, without retries.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import random
import threading
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from agentworld_client.nodes.status import AlertsState, LastAlert, SinkState
from agentworld_core.alerts.delivery import is_outage, retry_delay_ms
from agentworld_core.alerts.rules import Alert, Finding, OpenAlert, Subject, raise_alerts
from agentworld_core.alerts.sinks import SinkSlot, assign_sink_names
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_node.alerts.queue import OPEN_ALERTS_NOTE, SINK_NAMES_NOTE, AlertQueue, Letter
from agentworld_node.alerts.sinks import Sink, SinkFailed, create_sinks
from agentworld_node.config_files import SettingsFile
from agentworld_node.util.aio import Spawner, sleep_aligned
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)

POLL_INTERVAL_SECONDS = 1.0
REFRESH_INTERVAL_SECONDS = 60.0
STALE_ATTEMPT_SECONDS = 3.0
"""How long a manual replay waits for an attempt in progress, which may hang on a connection from before the repair."""


@dataclass(kw_only=True, eq=False)
class AlertDelivery:
    """Polls for problems, queues the resulting alerts and delivers them to the sinks, such as webhooks.

    ``counters`` is a copy of the queue's counters as of its last update. ``open`` holds the unresolved alerts, keyed by
    node id and alert code.
    """

    world_id: str
    queue: AlertQueue
    find: Callable[[RevocationSpec, Mapping[Subject, OpenAlert]], list[Finding]]
    settings: SettingsFile
    lease: LeaseConfig
    jitter: Callable[[], float] = random.random

    def __post_init__(self) -> None:
        self.counters = self.queue.counters()
        # Treat the restored alerts as just seen. Otherwise this node's downtime would count as time without the
        # problem, and could resolve them.
        restored = [_restore_open_alert(item, unix_ms()) for item in self.queue.read_note(OPEN_ALERTS_NOTE) or ()]
        self.open = {item.alert.subject: item for item in restored}
        self._sink_slots: dict[str, SinkSlot] = {
            name: (position, address)
            for name, (position, address) in (self.queue.read_note(SINK_NAMES_NOTE) or {}).items()
        }
        self._spawner = Spawner()
        self._queue_lock = threading.Lock()
        self._sending: set[str] = set()
        self._attempt_timeouts: dict[str, asyncio.Timeout] = {}
        self._sink_failures = {
            name: _SinkFailure(error=error, failures=failures) for name, error, failures in self.queue.failures()
        }
        self._last_queue_error = ""

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start detecting and delivering alerts in the task group. Undelivered alerts stay queued when it ends."""
        self._spawner.open(tasks)
        tasks.create_task(self._run(), name="alerts")
        tasks.create_task(self._refresh_forever(), name="alerts-reminder")

    def sinks(self) -> dict[str, Sink]:
        """Return the configured alert sinks by name. A sink keeps its name when the list of sinks changes."""
        by_position = self._sinks_by_position()
        return {
            name: by_position[position] for name, (position, _) in self._assign_slots(by_position).items() if position
        }

    def _sinks_by_position(self) -> dict[str, Sink]:
        settings = self.settings.content
        return create_sinks(settings.revocation.delivery, secrets=Path(settings.secrets_folder), lease=self.lease)

    def _assign_slots(self, by_position: Mapping[str, Sink]) -> dict[str, SinkSlot]:
        return assign_sink_names({position: sink.address for position, sink in by_position.items()}, self._sink_slots)

    def state(self) -> AlertsState:
        """Return the delivery counters, unresolved alerts and sink errors for the node's status report.

        The caller adds the section about the redelivery of dead letters.
        """
        counters = self.counters
        alerts = [item.alert for item in self.open.values()]
        return AlertsState(
            accepted=counters.accepted,
            delivered=counters.delivered,
            pending=counters.waiting,
            dead=counters.dead,
            dropped=counters.dropped,
            suppressed=counters.suppressed,
            last=tuple(
                LastAlert(node_id=alert.node_id, code=alert.code, raised_ms=alert.raised_ms) for alert in alerts
            ),
            sinks=tuple(
                SinkState(name=name, error=self._sink_failures.get(name, _SinkFailure()).error) for name in self.sinks()
            ),
        )

    async def update_queue[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function that modifies the queue in a worker thread, refresh ``counters``, and return its result."""

        def run() -> T:
            with self._queue_lock:
                result = function(*args, **kwargs)
                self.counters = self.queue.counters()
                return result

        result = await asyncio.to_thread(run)
        self._last_queue_error = ""
        return result

    async def _run(self) -> None:
        while True:
            await self._save_sink_names()
            await self._detect_and_queue()
            if self.counters.waiting or self.counters.dead:
                try:
                    # Shorten delays that are too long because the clock was set back or the maximum backoff was
                    # lowered.
                    max_delay_ms = self.settings.content.revocation.delivery.max_backoff_ms
                    await asyncio.to_thread(self.queue.clamp_due_times, now_ms=unix_ms(), max_delay_ms=max_delay_ms)
                    await self._send_due()
                except AgentWorldError as error:
                    self.log_queue_error(error)
            await sleep_aligned(POLL_INTERVAL_SECONDS)

    async def _update_with_retry[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function that modifies the alert queue, and retry it until the write succeeds.

        The calling task sends nothing in the meantime. An alert is thus not resent while its outcome cannot be
        recorded.
        """
        while True:
            try:
                return await self.update_queue(function, *args, **kwargs)
            except AgentWorldError as error:
                self.log_queue_error(error)
            await sleep_aligned(POLL_INTERVAL_SECONDS)

    def log_queue_error(self, error: AgentWorldError) -> None:
        """Log a failure of the queue, unless the same failure was already logged since the last successful update."""
        if str(error) != self._last_queue_error:
            self._last_queue_error = str(error)
            log.warning("failed to store alerts: %s", error)

    async def _save_sink_names(self) -> None:
        """Persist the sinks' names, so that queued alerts still reach the right sink after the sink list changes."""
        slots = self._assign_slots(self._sinks_by_position())
        if slots != self._sink_slots:
            try:
                await self.update_queue(self.queue.write_note, SINK_NAMES_NOTE, slots)
                addresses = {name: address for name, (_, address) in self._sink_slots.items()}
                self._sink_slots = slots
                # The delays that a wrong URL has caused do not apply to the corrected one.
                for name, (_, address) in slots.items():
                    if addresses.get(name, address) != address:
                        await self.forget_failure(name)
            except AgentWorldError as error:
                self.log_queue_error(error)

    # 1. Detection and queuing

    async def _detect_and_queue(self) -> None:
        """Check for problems once, and queue the resulting alerts. If the queue fails, send them directly."""
        spec, now_ms = self.settings.content.revocation, unix_ms()
        window_ms = spec.alerts.suppress_window_ms
        alerts, self.open = raise_alerts(
            self.find(spec, self.open), self.open, world_id=self.world_id, now_ms=now_ms, window_ms=window_ms
        )
        if not alerts:
            return
        sinks, open_alerts = self.sinks(), [dataclasses.asdict(item) for item in self.open.values()]
        accept = partial(
            self.queue.accept, max_waiting=spec.delivery.max_pending, now_ms=now_ms, open_alerts=open_alerts
        )
        try:
            await self.update_queue(accept, alerts, sinks)
        except AgentWorldError as error:
            self.log_queue_error(error)
            for name, sink in sinks.items():
                self._spawner.spawn(self._send_directly(name, sink, alerts), name="alerts-unstored")

    async def _refresh_forever(self) -> None:
        """Periodically resend the active alerts to the sinks that would otherwise let them expire (Alertmanager)."""
        while True:
            await sleep_aligned(REFRESH_INTERVAL_SECONDS)
            sinks = {name: sink for name, sink in self.sinks().items() if sink.expires_alerts}
            await asyncio.gather(*(self._refresh(name, sink) for name, sink in sinks.items()))

    async def _refresh(self, name: str, sink: Sink) -> None:
        """Resend the active alerts to one sink, bypassing the queue. Stop if the sink is unavailable."""
        accepted = []
        for subject in list(self.open):
            alert = self._active_alert(subject)
            if alert is None or self._is_paused(name):
                continue
            try:
                await sink.send(alert)
                accepted.append(True)
            except SinkFailed as error:
                log.warning("failed to refresh alert %s at sink %s: %s", alert.code, name, error)
                accepted.append(False)
                if error.sink_unavailable:
                    return
        if accepted and all(accepted):
            await self.forget_failure(name)

    def _active_alert(self, subject: Subject) -> Alert | None:
        """Return the alert about a subject as if it were raised now, or None if this node no longer reports it."""
        item, now_ms = self.open.get(subject), unix_ms()
        if item is None or item.quiet or not (item.found_ms or item.alert.until_ms > now_ms):
            return None
        return dataclasses.replace(item.alert, raised_ms=now_ms)

    async def _send_directly(self, name: str, sink: Sink, alerts: list[Alert]) -> None:
        """Send alerts to a sink once, bypassing the queue. Failures are only logged."""
        for alert in alerts:
            try:
                await sink.send(alert)
            except SinkFailed as error:
                log.warning(
                    "failed to deliver an alert to sink %s: alert %s is not queued and will not be retried: %s",
                    name,
                    alert.code,
                    error,
                )

    # 2. Sending

    def _is_paused(self, name: str) -> bool:
        return self._sink_failures.get(name, _SinkFailure()).paused_until > asyncio.get_running_loop().time()

    def is_throttled(self, name: str) -> bool:
        """Return whether the delay that the named sink has asked for with Retry-After is still running."""
        return self._sink_failures.get(name, _SinkFailure()).throttled_until > asyncio.get_running_loop().time()

    def resume(self, names: Collection[str]) -> None:
        """End the pauses of the named sinks, and restart their attempts that hang."""
        for name in names:
            if failure := self._sink_failures.get(name):
                self._sink_failures[name] = _SinkFailure(error=failure.error, failures=failure.failures)
            if timeout := self._attempt_timeouts.pop(name, None):
                timeout.reschedule(asyncio.get_running_loop().time() + STALE_ATTEMPT_SECONDS)

    async def forget_failure(self, name: str) -> None:
        """End the pause of a sink that has been repaired, and the backoff of its dead letters."""
        if self._sink_failures.pop(name, None) is not None:
            try:
                await self.update_queue(self.queue.end_backoff, name)
            except AgentWorldError as error:
                self.log_queue_error(error)

    async def _send_due(self) -> None:
        """Start a sending task for each sink that has letters to send, unless it already has such a task."""
        for name in await asyncio.to_thread(lambda: [*self.queue.due_sinks(now_ms=unix_ms()), *self.queue.replaying()]):
            if name not in self._sending:
                self._sending.add(name)
                self._spawner.spawn(self._send_all(name), name=f"alerts-{name}")

    async def _send_all(self, name: str) -> None:
        """Send a sink's waiting and replayed letters alternately, until none is left or the sink is paused."""
        try:
            while True:
                sent_waiting, sent_dead = await self._send_waiting(name), await self._send_dead(name)
                if not (sent_waiting or sent_dead):
                    return
        except AgentWorldError as error:
            self.log_queue_error(error)
        finally:
            self._sending.discard(name)

    async def _send_waiting(self, name: str) -> bool:
        """Attempt the waiting letter of a sink that is due first, and return whether there was an attempt."""
        letters = await asyncio.to_thread(self.queue.due, name, now_ms=unix_ms())
        if not letters:
            return False
        if not self._is_paused(name):
            await self._send(name, letters[0])
            return True
        if (failure := self._sink_failures[name]).given_up:
            await self.update_queue(self.queue.give_up, name, failure.error, now_ms=unix_ms())
        return False

    async def _send_dead(self, name: str) -> bool:
        """Attempt the dead letter of a sink that has the first turn, and return whether there was an attempt."""
        if not self.counters.dead or self.is_throttled(name):
            return False
        letter = await asyncio.to_thread(self.queue.next_replay, name)
        if letter is not None:
            await self._send(name, letter)
        return letter is not None

    async def _send(self, name: str, letter: Letter) -> None:
        """Send one queued alert (``letter``) to the named sink, and record the outcome in the queue."""
        sink = self.sinks().get(name)
        if sink is None:
            reason = "the sink is no longer configured in the World"
            await self._update_with_retry(self.queue.mark_failed, letter, reason, due_ms=None, now_ms=unix_ms())
            return
        alert = letter.alert
        if sink.expires_alerts and not alert.resolved:
            # After a long outage the queued alert has expired, and the sink would take it for a resolution.
            alert = self._active_alert(alert.subject) or alert
        try:
            await self._attempt(name, sink, alert)
        except SinkFailed as error:
            await self._handle_failure(name, letter, error)
            return
        if name in self._sink_failures:
            log.info("sink %s is accepting alerts again", name)
            await self.forget_failure(name)
        await self._update_with_retry(self.queue.mark_delivered, letter)

    async def _attempt(self, name: str, sink: Sink, alert: Alert) -> None:
        """Send an alert, and start over once if ``resume`` interrupts the request."""
        try:
            async with asyncio.timeout(None) as self._attempt_timeouts[name]:
                await sink.send(alert)
        except TimeoutError:
            await self.sinks().get(name, sink).send(alert)
        finally:
            self._attempt_timeouts.pop(name, None)

    # 3. Retries

    async def _handle_failure(self, name: str, letter: Letter, error: SinkFailed) -> None:
        """Record that a sink did not accept a letter, and schedule a retry if it is waiting and has attempts left.

        If the sink as a whole is unavailable, pause it with backoff, or give up on all of its waiting letters.
        """
        previous, spec = self._sink_failures.get(name, _SinkFailure()), self.settings.content.revocation.delivery
        if previous.error != error.message:
            log.warning("failed to deliver an alert to sink %s: %s", name, error.message)
        now, now_ms = asyncio.get_running_loop().time(), unix_ms()
        failures, paused_until, jitter = previous.failures, previous.paused_until, self.jitter()
        if error.sink_unavailable and not letter.reason:
            failures += 1
            paused_until = now + retry_delay_ms(failures, spec, jitter=jitter) / 1000
        given_up = error.sink_unavailable and is_outage(max(failures, 1), spec, retry_after_ms=error.retry_after_ms)
        if given_up:
            # The next new alert starts a new series of attempts.
            failures, paused_until = 0, now
        throttled_until = now + error.retry_after_ms / 1000
        self._sink_failures[name] = _SinkFailure(
            error=error.message,
            failures=failures,
            paused_until=max(paused_until, throttled_until),
            throttled_until=throttled_until,
            given_up=given_up,
        )
        due_ms = None
        if not letter.reason and letter.attempts + 1 < spec.max_attempts:
            due_ms = now_ms + retry_delay_ms(letter.attempts + 1, spec, jitter=jitter)
        await self._update_with_retry(self.queue.mark_failed, letter, error.message, due_ms=due_ms, now_ms=now_ms)
        if given_up:
            await self._update_with_retry(self.queue.give_up, name, error.message, now_ms=now_ms)


@dataclass(frozen=True, kw_only=True)
class _SinkFailure:
    """A sink's last error, and the number of consecutive attempts of waiting letters that found it unavailable.

    No waiting letter is sent before the loop time ``paused_until``, and no dead letter before ``throttled_until``.
    ``given_up`` means that the pause is too long to wait for, so that new alerts become dead letters while it lasts.
    """

    error: str = ""
    failures: int = 0
    paused_until: float = 0
    throttled_until: float = 0
    given_up: bool = False


def _restore_open_alert(stored: dict[str, Any], now_ms: int) -> OpenAlert:
    """Rebuild an unresolved alert from its stored JSON, and record its problem as last seen at ``now_ms``."""
    return OpenAlert(**{**stored, "alert": Alert(**stored["alert"]), "seen_ms": now_ms})
