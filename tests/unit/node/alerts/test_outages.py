"""The alert service during outages of its sinks, with default settings and in virtual time."""

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

import pytest

from agentworld_core.alerts.commands import REPLAY
from agentworld_core.alerts.rules import WARN, Alert, Finding
from agentworld_core.manifests.delivery_spec import RedeliverySpec
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_node.alerts import delivery, service
from agentworld_node.alerts.queue import AlertQueue
from agentworld_node.alerts.sinks import Sink, SinkFailed
from tests.simulation.nodes.loop import SimulatedLoop
from tests.unit.node.alerts.test_service import signed_command
from tests.unit.node.material import settings_of


class Validator:
    """An alert service whose problems (``codes``) and sinks (``behaviors``) a test controls."""

    def __init__(self, seed: int, queue: AlertQueue):
        self.rng, self.queue, self.settings = random.Random(seed), queue, settings_of()
        self.loop = SimulatedLoop(self.rng)
        self.codes = ["one", "two", "three"]
        self.behaviors = {"webhook": "refuses"}
        self.address = "first"
        self.requests = 0
        self.received: list[Alert] = []

    def now_ms(self) -> int:
        return self.loop.time_ns() // 1_000_000

    def sinks(self, *_: object, **__: object) -> dict[str, Sink]:
        return {
            name: Sink(
                send=partial(self._send, name), address=name + self.address, expires_alerts=name == "alertmanager"
            )
            for name in self.behaviors
        }

    async def _send(self, name: str, alert: Alert) -> None:
        behavior = self.behaviors[name]
        self.requests += 1
        await asyncio.sleep(10 if behavior == "hangs" else 0.02)
        if behavior != "accepts" or alert.code == "poison":
            wait_ms = {"throttles": 30_000, "bans": 3_600_000}.get(behavior, 0)
            raise SinkFailed(behavior, sink_unavailable=behavior != "rejects", retry_after_ms=wait_ms)
        self.received.append(alert)

    def _find(self, *_: object) -> list[Finding]:
        return [
            Finding(node_id="v0", code=code, severity=WARN, message="m", found_ms=self.now_ms()) for code in self.codes
        ]

    async def _serve(self) -> None:
        sender = delivery.AlertDelivery(
            world_id="aurora",
            queue=self.queue,
            find=self._find,
            settings=self.settings,
            lease=LeaseConfig(),
            jitter=self.rng.random,
        )
        self.service = service.AlertService(
            node_id="v0", delivery=sender, ledger=cast("Any", None), settings=self.settings, lease_config=LeaseConfig()
        )
        async with asyncio.TaskGroup() as tasks:
            self.service.start(tasks)

    def start(self) -> None:
        self._task = self.loop.create_task(self._serve())

    def stop(self) -> None:
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            self.loop.run_until_complete(self._task)

    def restart(self) -> None:
        self.stop()
        self.start()

    def suspend(self) -> None:
        self.settings.content = dataclasses.replace(self.settings.content, replay=RedeliverySpec(suspend=True))

    def replay_now(self, *numbers: int) -> int:
        return self.loop.run_until_complete(self.service._redeliver_on_command(signed_command(REPLAY, *numbers)))

    def run(self, seconds: int) -> list[int]:
        """Let time pass, and return the number of dead letters in each second. All views of it must agree."""
        counts = []
        for _ in range(seconds):
            self.loop.run_until_complete(asyncio.sleep(1))
            state = self.service.state()
            assert state.dead == self.service.counters.dead == len(self.queue.dead_letters(limit=1000))
            assert state.accepted == state.delivered + state.pending + state.dead + state.dropped
            counts.append(state.dead)
        return counts


@pytest.fixture(params=[1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 5))])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Validator]:
    with AlertQueue.in_memory() as queue:
        validator = Validator(request.param, queue)
        monkeypatch.setattr(delivery, "create_sinks", validator.sinks)
        for module in (delivery, service):
            monkeypatch.setattr(module, "unix_ms", validator.now_ms)
        with contextlib.closing(validator.loop):
            validator.start()
            yield validator
            validator.stop()


@pytest.mark.parametrize("behavior", ["refuses", "hangs", "rejects", "throttles", "bans"])
def test_alerts_stay_dead_letters_throughout_an_outage_and_are_delivered_on_request(node, behavior):
    node.behaviors["webhook"] = behavior
    assert node.run(135)[-1] == 3
    numbers = [letter.number for letter in node.queue.dead_letters()]
    node.codes.remove("two")
    assert set(node.run(120)) == {3}
    node.restart()
    assert set(node.run(200)) == {3}
    assert [letter.number for letter in node.queue.dead_letters()] == numbers
    node.codes.append("late")
    assert node.run(145)[-1] == 4
    node.behaviors["webhook"] = "accepts"
    assert node.replay_now() == 4
    assert node.run(5)[-1] == 0
    assert sorted((alert.code, alert.resolved) for alert in node.received) == [
        ("late", False),
        ("one", False),
        ("three", False),
        ("two", True),
    ]


def test_alerts_become_dead_letters_although_the_node_keeps_restarting(node):
    node.codes = [f"code_{number}" for number in range(20)]
    for _ in range(5):
        node.run(2)
        node.restart()
    assert node.run(1) == [20]


def test_manual_replay_waits_neither_for_a_hanging_request_nor_for_another_sink(node):
    node.suspend()
    node.codes = [f"code_{number}" for number in range(30)]
    node.behaviors = {"webhook": "hangs", "webhook-2": "hangs"}
    assert node.run(135)[-1] == 60
    node.replay_now()
    node.run(2)
    node.behaviors["webhook-2"] = "accepts"
    node.replay_now()
    assert node.run(5)[-1] == len(node.received) == 30


def test_manual_replay_also_sends_the_alerts_that_wait_for_a_paused_sink(node):
    node.behaviors["webhook"] = "throttles"
    node.run(3)
    node.behaviors["webhook"] = "accepts"
    assert node.replay_now() == 0
    node.run(2)
    assert len(node.received) == 3


@pytest.mark.parametrize("remedy", ["replay by number", "new URL"])
def test_only_a_user_ends_the_delay_that_a_sink_has_asked_for(node, remedy):
    node.behaviors["webhook"] = "bans"
    node.run(130)
    assert (node.requests, node.service.counters.replayed) == (1, 0)
    node.behaviors["webhook"] = "accepts"
    if remedy == "new URL":
        node.address = "second"
    else:
        assert node.replay_now(1, 2, 3) == 3
    assert node.run(3)[-1] == 0


def test_alert_that_crashes_the_receiver_does_not_hold_back_the_others(node):
    node.codes.insert(0, "poison")
    node.run(90)
    node.behaviors["webhook"] = "accepts"
    node.replay_now()
    assert node.run(2)[-1] == 1


def test_dead_letters_stop_backing_off_when_their_sink_accepts_another_alert(node):
    node.run(90)
    node.codes = []
    node.run(65)
    for _ in range(8):
        node.replay_now()
        node.run(2)
    node.behaviors["webhook"] = "accepts"
    assert node.run(65)[-1] == 3
    node.codes = ["new"]
    assert node.run(65)[-1] == 0


def test_alertmanager_gets_a_replayed_alert_as_current_if_its_problem_persists(node):
    node.behaviors = {"alertmanager": "refuses"}
    node.run(90)
    node.behaviors["alertmanager"], repaired_ms = "accepts", node.now_ms()
    node.replay_now()
    assert node.run(2)[-1] == 0
    assert min(alert.raised_ms for alert in node.received) >= repaired_ms


def test_adaptive_policy_reverts_when_replays_fail(node):
    node.settings.content = dataclasses.replace(node.settings.content, replay=RedeliverySpec(adaptive=True))
    node.codes = [f"code_{number}" for number in range(70)]
    node.run(145)
    decision = node.service.state().replay.decision
    assert decision.startswith("64 per run")
    assert decision.endswith("attempts failed")
