"""The alert service of a node: delivery, redelivery of dead letters, and signed commands.

A dead letter is an alert whose delivery was given up. Periodic redelivery runs give it one more attempt each, and a
lease (the "replay" lease) elects the process that starts them. Normally a *coordinator*, such as the operator, holds
the lease and triggers each run with a signed command. If the coordinator misses a run, the node acquires the lease and
starts the run itself. If no lease is configured, the node starts all scheduled runs. A user can also trigger a run at
any time.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from functools import partial
from typing import Any

from agentworld_client.nodes.status import AlertsState, ReplayState, SinkState
from agentworld_core.alerts.commands import DROP, REPLAY, TEST, AlertsCommand, check_command
from agentworld_core.alerts.delivery import Counters
from agentworld_core.alerts.redelivery import (
    Advice,
    RedeliveryPolicy,
    RedeliveryRecord,
    advise,
    latest_record,
    next_run_ms,
)
from agentworld_core.alerts.rules import WARN, Alert
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.delivery_spec import RedeliverySpec
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_node.alerts.delivery import AlertDelivery
from agentworld_node.alerts.queue import ADVICE_NOTE, REDELIVERY_NOTE, Letter
from agentworld_node.alerts.sinks import Sink, SinkFailed
from agentworld_node.config_files import SettingsFile
from agentworld_node.lease.loop import create_lease_loop
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)

POLL_INTERVAL_SECONDS = 1.0
EMPTY_RECORD = RedeliveryRecord()


@dataclass(kw_only=True, eq=False)
class AlertService:
    """Runs a node's alert delivery, and redelivers its dead letters on a schedule or on command.

    If ``lease_config`` defines a lease, only its holder starts scheduled redeliveries. The holder is either an external
    coordinator, such as the operator, or this node.
    """

    node_id: str
    delivery: AlertDelivery
    ledger: Ledger
    settings: SettingsFile
    lease_config: LeaseConfig

    def __post_init__(self) -> None:
        queue = self.delivery.queue
        self.record = RedeliveryRecord(**(queue.read_note(REDELIVERY_NOTE) or {}))
        self._advice = _restore_advice(queue.read_note(ADVICE_NOTE))
        self.lease = create_lease_loop(
            self.lease_config,
            name="replay",
            node_id=self.node_id,
            wanted=self.overdue,
            term_floor=lambda: self.record.term,
            on_demand=True,
        )
        self._redelivery_lock = asyncio.Lock()

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start alert delivery and scheduled redelivery in the task group."""
        self.delivery.start(tasks)
        if self.lease is not None:
            tasks.create_task(self.lease.run(), name="replay-lease")
        tasks.create_task(self._run(), name="replay")

    def close(self) -> None:
        """Close the queue. Undelivered alerts stay in it for the next start."""
        self.delivery.queue.close()

    @property
    def counters(self) -> Counters:
        """The delivery counters of the queue, as of its last update."""
        return self.delivery.counters

    async def dead_letters(self, *, after: int, limit: int) -> list[Letter]:
        """Return up to ``limit`` dead letters whose number is greater than ``after``, in ascending order."""
        return await asyncio.to_thread(self.delivery.queue.dead_letters, after=after, limit=limit)

    def state(self) -> AlertsState:
        """Return the delivery and redelivery status for the node's status report."""
        spec, record, counters = self.settings.content.replay, self._latest_record(), self.counters
        replay = ReplayState(
            last_ms=record.last_ms,
            next_ms=next_run_ms(record, spec, dead=counters.dead) or 0,
            prefer_capacity_evicted=record.prefer_capacity_evicted,
            replayed=counters.replayed,
            term=self.record.term,
            decision=self._advice.decision if self._advice is not None and spec.adaptive else "",
        )
        return dataclasses.replace(self.delivery.state(), replay=replay)

    def overdue(self) -> bool:
        """Return whether this node should start the scheduled redelivery of dead letters itself.

        If a lease is configured, an external coordinator such as the operator normally triggers the redelivery. The
        node then steps in only when it is a full interval late. Otherwise the node starts it as soon as it is due.
        """
        spec = self.settings.content.replay
        due_ms = next_run_ms(self._latest_record(), spec, dead=self.counters.dead)
        if due_ms is None:
            return False
        grace_ms = 0 if self.lease is None else spec.interval_ms
        return due_ms + grace_ms <= unix_ms()

    def _latest_record(self, reported: RedeliveryRecord = EMPTY_RECORD) -> RedeliveryRecord:
        """Return the record of the last dead letter redelivery: this node's, or ``reported`` if that is newer.

        ``reported`` comes from the sender of a command. A record that is dated in the future is ignored.
        """
        return latest_record(self.record, reported, now_ms=unix_ms())

    async def _run(self) -> None:
        while True:
            if self.overdue() and (self.lease is None or self.lease.is_held):
                term = 0 if self.lease is None else self.lease.view[0]
                try:
                    await self._redeliver(self.settings.content.replay, RedeliveryRecord(term=term))
                except AgentWorldError as error:
                    self.delivery.log_queue_error(error)
            await sleep_aligned(POLL_INTERVAL_SECONDS)

    async def _redeliver(self, spec: RedeliverySpec, reported: RedeliveryRecord) -> int:
        """Replay dead letters if a scheduled redelivery is due, and return their count.

        ``reported`` is the last redelivery that the caller knows of. The schedule counts from that one or from this
        node's last one, whichever is more recent.
        """
        async with self._redelivery_lock:
            queue, max_waiting = self.delivery.queue, self.settings.content.revocation.delivery.max_pending
            record = dataclasses.replace(self._latest_record(reported), term=max(reported.term, self.record.term))
            due_ms = next_run_ms(record, spec, dead=self.counters.dead)
            if due_ms is None or due_ms > unix_ms():
                return 0
            policy = RedeliveryPolicy(max_per_run=spec.max_per_run, max_streak=spec.max_retry_limit_exceeded_streak)
            if spec.adaptive:
                previous_advice = self._advice or Advice(active=policy, stable=policy)
                self._advice = advise(previous_advice, self.counters, limit=max_waiting, now_ms=unix_ms())
                await self.delivery.update_queue(queue.write_note, ADVICE_NOTE, dataclasses.asdict(self._advice))
                policy = self._advice.active
            sinks = [name for name in self.delivery.sinks() if not self.delivery.is_throttled(name)]
            run = partial(queue.redeliver, sinks=sinks, now_ms=unix_ms())
            count, self.record = await self.delivery.update_queue(run, policy, record, interval_ms=spec.interval_ms)
            if count:
                log.info("replaying %d dead letters", count)
            return count

    # Commands from a coordinator or a user

    async def command(self, command: AlertsCommand) -> dict[str, Any]:
        """Verify and execute a signed command: redeliver dead letters, drop them, or test the sinks.

        Return the number of affected dead letters and, for a test, the result of each sink. Raise an AgentWorldError if
        the command is invalid or unauthorized, or if it comes from a former holder of the redelivery lease.
        """
        check_command(
            command,
            self.ledger.chain.directories[-1].directory,
            node_id=self.node_id,
            revoked_key_ids=self.ledger.revocations.key_ids,
            highest_term=self.record.term,
            now_ms=unix_ms(),
        )
        if command.term > self.record.term:
            if self.lease is not None:
                # The coordinator has just acquired the lease, and its duration counts from when this node sees that.
                self.lease.poke()
            # Persist the term first, as a fencing token: a coordinator with a lower term is rejected from now on, even
            # after a crash.
            async with self._redelivery_lock:
                self.record = dataclasses.replace(self.record, term=command.term)
                await self.delivery.update_queue(self.delivery.queue.write_note, REDELIVERY_NOTE, vars(self.record))
        count, sink_results = 0, []
        if command.action == REPLAY:
            count = await self._redeliver_on_command(command)
        elif command.action == DROP:
            count = await self.delivery.update_queue(self.delivery.queue.drop, command.letters)
        elif command.action == TEST:
            sink_results = await self._test_sinks()
        else:
            raise InvalidField(
                "is not a valid alert command", field="action", value=command.action, remedy="use 1, 2 or 3"
            )
        return {"letters": count, "sinks": [dataclasses.asdict(result) for result in sink_results]}

    async def _redeliver_on_command(self, command: AlertsCommand) -> int:
        """Replay the dead letters that a command lists, and return their count.

        If it lists none, the configured redelivery policy selects them.
        """
        delivery, queue = self.delivery, self.delivery.queue
        if command.letters:
            sinks = await delivery.update_queue(queue.redeliver_by_number, command.letters, sinks=delivery.sinks())
            delivery.resume(sinks)
            return len(sinks)
        spec, prefer_evicted = self.settings.content.replay, command.prefer_capacity_evicted
        if not command.term:
            # A command without a term comes from a user. Run immediately, even if runs are suspended or not yet due.
            spec = dataclasses.replace(spec, interval_ms=0, suspend=False)
            # The user has repaired a sink, so the alerts that are not dead yet need not wait for their retry either.
            await delivery.update_queue(queue.clamp_due_times, now_ms=unix_ms(), max_delay_ms=0)
            delivery.resume(delivery.sinks())
        reported = RedeliveryRecord(last_ms=command.last_ms, prefer_capacity_evicted=prefer_evicted, term=command.term)
        return await self._redeliver(spec, reported)

    async def _test_sinks(self) -> list[SinkState]:
        """Send a test alert to all sinks concurrently, bypassing the queue, and return the result of each."""
        now_ms = unix_ms()
        alert = Alert(
            world_id=self.delivery.world_id,
            node_id=self.node_id,
            code="test",
            severity=WARN,
            message="this is a test alert; no action is required",
            started_ms=now_ms,
            raised_ms=now_ms,
        )

        async def test_sink(name: str, sink: Sink) -> SinkState:
            try:
                await sink.send(alert)
            except SinkFailed as error:
                return SinkState(name=name, error=error.message)
            await self.delivery.forget_failure(name)
            return SinkState(name=name)

        return list(await asyncio.gather(*(test_sink(*item) for item in self.delivery.sinks().items())))


def _restore_advice(stored: dict[str, Any] | None) -> Advice | None:
    """Rebuild the state that automatically tunes dead letter redelivery from its JSON, or return None for None."""
    if stored is None:
        return None
    active, stable = (RedeliveryPolicy(**stored[name]) for name in ("active", "stable"))
    return Advice(**{**stored, "active": active, "stable": stable, "seen": Counters(**stored["seen"])})
