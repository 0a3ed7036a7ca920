"""Alerts in the whole-node simulator: invented findings, an unreliable receiver, and redelivery coordinators."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agentworld_core.alerts.commands import COMMAND_LIFETIME_MS, REPLAY, AlertsCommand
from agentworld_core.alerts.delivery import CAPACITY, RETRY_LIMIT
from agentworld_core.alerts.redelivery import RedeliveryRecord
from agentworld_core.alerts.rules import WARN, Alert, Finding, OpenAlert, Subject
from agentworld_core.errors import AgentWorldError, NotAvailable
from agentworld_core.manifests.delivery_spec import AlertsSpec, DeliverySpec, RedeliverySpec, RevocationSpec
from agentworld_core.manifests.world_spec import NetworkSpec
from agentworld_core.ordering.lease import LeaseWrite
from agentworld_core.planning.node_config import NodeSettings
from agentworld_core.signing import sign
from agentworld_node.alerts.service import AlertService
from agentworld_node.alerts.sinks import Sink, SinkFailed
from agentworld_node.node import Node
from agentworld_util.clock import unix_ms
from tests.simulation.kernel import Violation
from tests.simulation.nodes.lease import LeaseService
from tests.simulation.nodes.loop import PROCESS

if TYPE_CHECKING:
    from tests.simulation.nodes.machine import Machine
    from tests.simulation.nodes.world import World

NODE_SETTINGS = NodeSettings(
    revocation=RevocationSpec(
        checkpoint_interval_ms=2_000,
        reconcile_interval_ms=5_000,
        alerts=AlertsSpec(suppress_window_ms=2_000),
        delivery=DeliverySpec(max_pending=16, max_attempts=2, backoff_ms=200, max_backoff_ms=1_000),
    ),
    replay=RedeliverySpec(interval_ms=1_000, max_per_run=4, max_retry_limit_exceeded_streak=2),
    replay_lease="replay",
    network=NetworkSpec(republish_interval_ms=5_000),
)
SUBJECTS = 64
TASK_LEASE = {"duration_ms": 5_000, "renew_deadline_ms": 3_000, "retry_period_ms": 1_000}
DELIVERED_SECONDS = 300.0
"""While alerts are outstanding, another one must arrive within this time. It is long because the backoff doubles."""


class Alerting:
    """Plays the receiver of all alerts, and checks the oracles CONSERVED, FAIR and COORDINATOR."""

    def __init__(self, world: World):
        self._world = world
        self._rng = world.rng("alerts")
        # by node: the id of the latest alert for each subject
        self._accepted: defaultdict[str, dict[Subject, str]] = defaultdict(dict)
        self._taken: defaultdict[str, set[str]] = defaultdict(set)
        self._away_until = 0.0
        self._terms: Counter[str] = Counter()
        self._promised: dict[str, int] = {}
        self._leases: dict[str, LeaseService] = {}

    def store_at(self, path: Path) -> LeaseService:
        """Return the simulated store for a lease file: a node's redelivery lease, or else the leader lease."""
        name = path.name
        if not name.startswith(NODE_SETTINGS.replay_lease):
            return self._world.lease
        if name not in self._leases:
            rng = self._world.rng(f"lease/{name}")
            self._leases[name] = LeaseService(rng, lambda kind, text: self._world.note(name, kind, text))
        return self._leases[name]

    def create_sinks(self, _spec: DeliverySpec, **_options: object) -> dict[str, Sink]:
        """Return the simulated receiver as the calling node's only sink."""
        process = PROCESS.get()
        assert process is not None
        return {"receiver": Sink(send=partial(self._receive, process.name))}

    async def _receive(self, name: str, alert: Alert) -> None:
        rng, now = self._rng, self._world.loop.now
        fate = (
            "takes"
            if self._world.calm
            else rng.choices(("takes", "leaves", "refuses", "hangs", "lies"), (8, 1, 2, 1, 1))[0]
        )
        if fate == "leaves":
            self._away_until = now + rng.uniform(0.5, 6)
        if now < self._away_until and not self._world.calm:
            raise SinkFailed("the receiver is away")
        if fate == "refuses":
            raise SinkFailed("the receiver does not want this one", sink_unavailable=False)
        await asyncio.sleep(rng.uniform(0, 3) if fate == "hangs" else 0.001)
        self._taken[name].add(alert.alert_id)
        if fate == "lies":
            raise SinkFailed("the receiver has taken it, and the connection broke")

    # Instrumentation of a node

    def watch(self, machine: Machine, alerts: AlertService) -> None:
        """Inject findings into a node that has just started, and record the alerts that it accepts and redelivers.

        Also check that the node's queue still holds every undelivered alert from before the restart.
        """
        name, delivery, queue = machine.name, alerts.delivery, alerts.delivery.queue
        find, accept, redeliver, run = delivery.find, queue.accept, queue.redeliver, alerts._redeliver
        rng = self._world.rng(f"findings/{name}/{machine.life}")

        def finding(spec: RevocationSpec, open_alerts: Mapping[Subject, OpenAlert]) -> list[Finding]:
            count = 0 if self._world.calm else rng.choice((0, 0, 0, 1, 2, 8))
            fields = {"node_id": name, "severity": WARN, "message": "invented", "found_ms": unix_ms()}
            # Use more subjects than the queue can hold, because a newer alert replaces an older one with the same
            # subject.
            codes = [f"invented_{number}" for number in rng.sample(range(SUBJECTS), count)]
            return [*find(spec, open_alerts), *(Finding(code=code, **fields) for code in codes)]  # type: ignore[arg-type]

        def accepting(raised: Collection[Alert], sinks: Collection[str], **options: Any) -> None:
            accept(raised, list(sinks), **options)
            self._accepted[name] |= {alert.subject: alert.alert_id for alert in raised}

        def replaying(*known: Any, now_ms: int, **options: Any) -> tuple[int, RedeliveryRecord]:
            before = {letter.number: letter.replays for letter in queue.dead_letters(limit=10_000)}
            count, record = redeliver(*known, now_ms=now_ms, **options)
            after = queue.dead_letters(limit=10_000)
            if len(after) != len(before):
                self._world.fail("CONSERVED", f"{name} no longer counts the dead letters that it replays")
            taken = Counter(letter.reason for letter in after if letter.replays > before[letter.number])
            left = Counter(reason for (reason,) in queue._rows("SELECT reason FROM letters WHERE turn = 0"))
            if count:
                self._check_fair(name, taken, left, now_ms)
            elif self._promised.pop(name, now_ms + 1) <= now_ms:
                self._promised[name] = now_ms
            return count, record

        async def for_a_coordinator(spec: RedeliverySpec, known: RedeliveryRecord) -> int:
            count, term = await run(spec, known), known.term
            if count:
                self._world.reach("dead letters replayed")
                self._world.note(name, "replays", f"{count} dead letters in term {term}")
                if term < self._terms[name]:
                    message = f"{name} replays for a coordinator of term {term} after one of {self._terms[name]}"
                    self._world.fail("COORDINATOR", message)
                self._terms[name] = term
            return count

        delivery.find, delivery.jitter = finding, rng.random
        queue.accept, queue.redeliver, alerts._redeliver = accepting, replaying, for_a_coordinator  # type: ignore[method-assign,assignment]
        held = [*queue.dead_letters(limit=10_000), *queue.due("receiver", now_ms=2**62, limit=10_000)]
        forgotten = self._missing(name).difference(letter.alert.alert_id for letter in held)
        if forgotten:
            self._world.fail("CONSERVED", f"{name} has forgotten {len(forgotten)} alerts that it had accepted")

    def _missing(self, name: str) -> set[str]:
        """Return the ids of the node's undelivered alerts, counting only the latest one for each subject."""
        return set(self._accepted[name].values()) - self._taken[name]

    def _check_fair(self, name: str, taken: Counter[str], left: Counter[str], now_ms: int) -> None:
        """Check that redelivery does not starve the dead letters that were evicted for capacity.

        One of them is due after each streak of other letters. If a run takes none, the next run must take one.
        """
        others, evicted = taken[RETRY_LIMIT], taken[CAPACITY]
        streak = NODE_SETTINGS.replay.max_retry_limit_exceeded_streak
        promised_ms = self._promised.pop(name, now_ms + 1)
        # A record dated in the future comes from a wrong clock, and is ignored.
        is_due = promised_ms <= now_ms and taken.total() > 0
        if left[CAPACITY] and (others > streak * (evicted + 1) or (is_due and not evicted)):
            self._world.fail("FAIR", f"{name} replays {others} that ran out of attempts and {evicted} without room")
        if left[CAPACITY] and not evicted:
            self._promised[name] = now_ms

    # Final check

    async def check_delivery(self) -> None:
        """Wait until every accepted alert has arrived. Raise Violation if delivery stalls or the counters do not add
        up.
        """
        fewest, deadline = None, 0.0
        while True:
            lost: dict[str, int] = {}
            for machine in self._world.machines.values():
                if machine.node is None or machine.node.alerts is None:
                    continue
                now = machine.node.alerts.delivery.queue.counters()
                if now.accepted != now.delivered + now.waiting + now.dead + now.dropped:
                    raise Violation("CONSERVED", f"{machine.name} does not know where its alerts are: {now}")
                lost[machine.name] = len(self._missing(machine.name))
            if not any(lost.values()):
                return
            if fewest is None or sum(lost.values()) < fewest:
                fewest, deadline = sum(lost.values()), self._world.loop.now + DELIVERED_SECONDS
            if self._world.loop.now > deadline:
                raise Violation("CONSERVED", f"alerts were accepted and never arrived, by node: {lost}")
            await asyncio.sleep(0.5)


class Coordinator:
    """Plays an operator that takes a node's redelivery lease and commands the node to redeliver its dead letters."""

    def __init__(self, world: World, name: str):
        self._world = world
        self._name = name
        self._rng: random.Random = world.rng(f"coordinator/{name}")

    async def run(self) -> None:
        """Trigger redelivery on all nodes at random intervals, until cancelled."""
        while True:
            await asyncio.sleep(self._rng.uniform(0.5, 3))
            for machine in self._world.machines.values():
                try:
                    await self._redeliver(machine)
                except NotAvailable:
                    continue  # the node is down; retry in the next round
                except AgentWorldError as error:
                    self._world.reach("coordinator refused")
                    self._world.note(self._name, "is refused", f"by {machine.name}: {error}")

    async def _redeliver(self, machine: Machine) -> None:
        node, lease = machine.node, self._world.alerts.store_at(Path(f"{NODE_SETTINGS.replay_lease}-{machine.name}"))
        if node is None or node.alerts is None or not node.alerts.counters.dead:
            return
        record = await lease.read()
        if record is not None and record.holder == machine.name:
            return
        term = max(0 if record is None else record.term, node.alerts.record.term) + 1
        version = None if record is None else record.version
        wanted = LeaseWrite(holder=self._name, term=term, duration_ms=2_500, expected_version=version)
        taken = await lease.write(wanted)
        if taken is None:
            return
        if not self._world.calm and self._rng.random() < 0.3:
            # Stall, so that the other coordinator can take the lease without this one noticing.
            await asyncio.sleep(self._rng.uniform(1, 6))
        letters = 0
        try:
            letters = await machine.ask(lambda node: self._command(node, term), seconds=5)
        finally:
            if not letters:
                # Release the lease, so that the node can redeliver by itself.
                await lease.write(dataclasses.replace(wanted, holder=None, expected_version=taken.version))

    async def _command(self, node: Node, term: int) -> int:
        """Send a node a signed redelivery command, and return the number of letters that it redelivered."""
        signer, alerts = node.keyring.signer_at(node.ledger.chain.next_height), node.alerts
        if signer is None or alerts is None:
            return 0
        known = alerts.state().replay
        command = AlertsCommand(
            world_id=node.config.world_id,
            node_id=node.config.node_id,
            action=REPLAY,
            letters=(),
            term=term,
            last_ms=known.last_ms,
            prefer_capacity_evicted=known.prefer_capacity_evicted,
            expires_at_ms=unix_ms() + COMMAND_LIFETIME_MS,
            key_id=signer.key_id,
            signature=b"",
        )
        return int((await alerts.command(sign(command, signer)))["letters"])
