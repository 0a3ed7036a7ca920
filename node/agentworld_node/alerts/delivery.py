"""Delivery of a node's alerts: what is found is accepted, sent to each sink until that has taken it, or given up.

1. An alert is accepted in one transaction with what the rules know of it, and sent only then.
2. Each sink has a task of its own, which sends what is due, one alert after the other. Nobody waits for another sink.
3. A sink that does not answer, or asks for a pause, is left alone for a while; that costs the other alerts no attempts.

Where the disk refuses an alert, it is sent once to each sink without the queue.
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
    """The alerts of one node; ``counters`` are those of the queue, as of its last change."""

    world_id: str
    queue: AlertQueue
    find: Callable[[RevocationSpec, Mapping[Subject, OpenAlert]], list[Finding]]
    settings: SettingsFile
    lease: LeaseConfig
    chance: Callable[[], float] = random.random

    def __post_init__(self) -> None:
        self.counters = self.queue.counters()
        # Nothing is over because this node was away: a whole window has to pass from now on.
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
        """Finds, accepts and delivers until the task group ends; what is not delivered then stays in the queue."""
        self._spawner.open(tasks)
        tasks.create_task(self._run(), name="alerts")
        tasks.create_task(self._remind(), name="alerts-reminder")

    def sinks(self) -> dict[str, Sink]:
        """Returns the sinks of now by their names."""
        found = self._sinks_by_place()
        return {name: found[place] for name, (place, _) in self._seats_of(found).items() if place}

    def _sinks_by_place(self) -> dict[str, Sink]:
        settings = self.settings.content
        return sinks_of(settings.revocation.delivery, secrets=Path(settings.secrets_folder), lease=self.lease)

    def _seats_of(self, found: Mapping[str, Sink]) -> dict[str, SinkSlot]:
        return assign_sink_names({place: sink.address for place, sink in found.items()}, self._seats)

    def state(self) -> AlertsState:
        """Returns what the node says of its alerts, without their redelivery."""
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
        """Changes the queue in a thread, and returns what that returns."""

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
                    # The clock may have been set back since, or the World allows shorter pauses only.
                    longest_ms = self.settings.content.revocation.delivery.max_backoff_ms
                    await asyncio.to_thread(self.queue.hurry, now_ms=unix_ms(), longest_ms=longest_ms)
                    await self._send_due()
                except AgentWorldError as error:
                    self.complain(error)
            await sleep_aligned(LOOK_SECONDS)

    async def _insist(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Changes the queue, and waits while the disk refuses: until then the alert is not sent again."""
        while True:
            try:
                return await self.change(work, *args, **kwargs)
            except AgentWorldError as error:
                self.complain(error)
            await sleep_aligned(LOOK_SECONDS)

    def complain(self, error: AgentWorldError) -> None:
        """Tells once what is wrong with the queue, until it can be changed again."""
        if str(error) != self._disk_trouble:
            self._disk_trouble = str(error)
            log.warning("alerts cannot be stored: %s", error)

    async def _keep_names(self) -> None:
        """Notes which sink has which name: by that letters find it when the World names others beside it."""
        seats = self._seats_of(self._sinks_by_place())
        if seats != self._seats:
            try:
                await self.change(self.queue.keep, SINKS, seats)
                self._seats = seats
            except AgentWorldError as error:
                self.complain(error)

    # 1. What is found is accepted

    async def _look(self) -> None:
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
        """Repeats what is not over to those that would otherwise take it for over."""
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
        for alert in alerts:
            try:
                await sink.send(alert)
            except SinkFailed as error:
                log.warning("the sink %s did not take alert %s, which is not stored: %s", name, alert.code, error)

    # 2. What is accepted is sent

    def _is_left_alone(self, name: str) -> bool:
        return self._troubles.get(name, _Trouble()).until > asyncio.get_running_loop().time()

    async def _send_due(self) -> None:
        for name in await asyncio.to_thread(self.queue.due_sinks, now_ms=unix_ms()):
            if name not in self._sending and not self._is_left_alone(name):
                self._sending.add(name)
                self._spawner.spawn(self._send_all(name), name=f"alerts-{name}")

    async def _send_all(self, name: str) -> None:
        """Sends what is due to one sink, the longest due first, until nothing is left or the sink wants a pause."""
        try:
            while letters := await asyncio.to_thread(self.queue.due, name, now_ms=unix_ms()):
                if not await self._send(name, letters[0]):
                    return
        except AgentWorldError as error:
            self.complain(error)
        finally:
            self._sending.discard(name)

    async def _send(self, name: str, letter: Letter) -> bool:
        """Sends a letter and notes the outcome; False when its sink takes no others either."""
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

    # 3. What fails is tried again

    async def _failed(self, name: str, letter: Letter, error: SinkFailed) -> bool:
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
    """Why a sink took no alert, how often in a row it took none at all, and until when it is left alone."""

    error: str = ""
    failures: int = 0
    until: float = 0


def _open_alert(said: dict[str, Any], now_ms: int) -> OpenAlert:
    return OpenAlert(**{**said, "alert": Alert(**said["alert"]), "seen_ms": now_ms})
