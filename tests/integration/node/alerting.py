"""Deliver alerts in a series of processes, each killed during a queue write: ``alerting.py FILE URL``.

The program exits when all alerts are delivered. For each kill it prints the kind of write, and whether the kill came
before or after the commit.
"""

import asyncio
import itertools
import logging
import os
import random
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

from agentworld_core.alerts.rules import WARN, Finding
from agentworld_core.manifests.delivery_spec import (
    AlertsSpec,
    DeliverySpec,
    RedeliverySpec,
    RevocationSpec,
    SinkSpec,
    WebSink,
)
from agentworld_core.planning.node_config import LeaseConfig, NodeSettings
from agentworld_node.alerts import delivery, queue, service
from agentworld_node.alerts.delivery import AlertDelivery
from agentworld_node.alerts.queue import AlertQueue, Letter
from agentworld_node.alerts.service import AlertService
from agentworld_node.config_files import SettingsFile, read_settings
from agentworld_util.ca_bundle import create_tls_context, read_ca_bundle

ALERT_COUNT, BATCH_SIZE, MAX_PENDING = 1000, 20, 60
WRITES = ("accept", "mark_delivered", "mark_failed", "redeliver")
MAX_WRITES = 20
REFUSED = "refused"
CODES = [f"{REFUSED if number % 100 == 0 else 'code'}_{number}" for number in range(ALERT_COUNT)]


class DyingQueue(AlertQueue):
    """A queue that kills its process at a write, immediately before or after the commit.

    The fatal write is the first one of ``kind`` once ``writes_left`` has run out, or any write if that kind does not
    occur within MAX_WRITES more.
    """

    writes_left = 0
    kind = ""
    committed = False

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        write = sys._getframe(2).f_code.co_name
        # Every poll clamps the due times. If that counted, a process on a busy machine would die before it sends.
        if write != "clamp_due_times":
            self.writes_left -= 1
        is_last = self.writes_left <= 0 and (write == self.kind or self.writes_left < -MAX_WRITES)
        with super()._transaction() as connection:
            yield connection
            if is_last and not self.committed:
                self._die(write)
        if is_last:
            self._die(write)

    def mark_delivered(self, letter: Letter) -> None:
        super().mark_delivered(letter)
        if self.counters().delivered == ALERT_COUNT:
            os._exit(0)

    def _die(self, write: str) -> None:
        os.write(1, f"{write} {'after' if self.committed else 'before'}\n".encode())
        os.kill(os.getpid(), signal.SIGKILL)


async def deliver(path: Path, url: str) -> None:
    """Raise, deliver and redeliver alerts until the process is killed or exits."""
    spec = RevocationSpec(
        alerts=AlertsSpec(suppress_window_ms=86_400_000),
        delivery=DeliverySpec(
            max_pending=MAX_PENDING,
            max_attempts=2,
            backoff_ms=100,
            max_backoff_ms=100,
            timeout_ms=120_000,  # a slow receiver on a busy machine must not count as failed
            sinks=(SinkSpec(webhook=WebSink(url=url)),),
        ),
    )
    content = NodeSettings(revocation=spec, replay=RedeliverySpec(interval_ms=100), secrets_folder=str(path.parent))
    settings = SettingsFile("", read_settings, initial=content)

    def find(_spec: RevocationSpec, _told: object) -> list[Finding]:
        """Return the next batch of findings. Earlier alerts stay open for a day, so their number is the offset."""
        codes = CODES[len(found.open) : len(found.open) + BATCH_SIZE]
        return [Finding(node_id="v0", code=code, severity=WARN, message="wrong", found_ms=0) for code in codes]

    found = AlertDelivery(
        world_id="aurora",
        queue=DyingQueue.open(path),
        find=find,
        settings=settings,
        lease=LeaseConfig(),
    )
    letters = AlertService(
        node_id="v0",
        delivery=found,
        ledger=cast("Any", None),  # only commands need it
        settings=settings,
        lease_config=LeaseConfig(),
    )
    async with asyncio.TaskGroup() as tasks:
        letters.start(tasks)


def all_delivered(path: Path) -> bool:
    """Return whether all alerts are delivered, and assert that the counters match the queue's contents."""
    with AlertQueue.open(path) as queue:
        now, dead = queue.counters(), len(queue.dead_letters(limit=ALERT_COUNT))
        waiting = len(queue.due("webhook", now_ms=2**50, limit=ALERT_COUNT))
    assert (now.waiting, now.dead) == (waiting, dead)
    assert now.accepted == now.delivered + waiting + dead
    return now.delivered == ALERT_COUNT


def main(path: Path, url: str) -> None:
    """Fork one delivery process after another until all alerts are delivered."""
    delivery.POLL_INTERVAL_SECONDS = service.POLL_INTERVAL_SECONDS = 0.01
    queue.MAX_REPEAT_INTERVAL_MS = 1000  # an alert that was refused for minutes must not back off for minutes more
    logging.disable()
    create_tls_context(read_ca_bundle(path.parent))  # cached, so that the children need not load the CAs
    rng = random.Random(14)
    # "accept" comes first, because only the first few processes raise alerts.
    kills = itertools.cycle(itertools.product(WRITES, (False, True)))
    while not all_delivered(path):
        DyingQueue.writes_left = rng.randint(1, MAX_WRITES)
        DyingQueue.kind, DyingQueue.committed = next(kills)
        # A forked child needs no imports, which makes hundreds of restarts affordable.
        child = os.fork()
        if child == 0:
            asyncio.run(deliver(path, url))
        _, status = os.waitpid(child, 0)
        if status not in (0, signal.SIGKILL):
            sys.exit(f"a life ended with {status}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
