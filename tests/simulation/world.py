"""One simulated world: a chaos phase, followed by healing and a liveness check."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from agentworld_core.codec import decode
from agentworld_core.messages import ActionEnvelope, Directory
from agentworld_core.world.modules.module_table import last_beat
from tests.simulation.adversary import Liar, Twin
from tests.simulation.chain import Executions, action, genesis_state
from tests.simulation.chaos import Chaos
from tests.simulation.history import History
from tests.simulation.kernel import Kernel, Violation
from tests.simulation.lease_store import LeaseStore
from tests.simulation.net import Net
from tests.simulation.node import SimNode
from tests.simulation.oracles import Oracles
from tests.simulation.scenario import CALM, Scenario, draw
from tests.unit.core.membership.worlds import first_directory

MAX_RETRIES_PER_STEP = 4
LAST_ACTION = 10**6
JOINERS = ("j1", "j2")
Adjust = Callable[[Scenario], Scenario]


def as_drawn(scenario: Scenario) -> Scenario:
    """Return the scenario unchanged."""
    return scenario


@dataclass(frozen=True)
class Setup:
    """The options of a run besides its seed: the node class, a scenario adjustment, and a full history."""

    node_class: type[SimNode] = SimNode
    adjust: Adjust = as_drawn
    history: bool = False


@dataclass
class Clients:
    """The submitted actions: their count, all of them by id, and those not yet known to be committed."""

    submitted: int = 0
    by_id: dict[str, ActionEnvelope] = field(default_factory=dict)
    waiting: dict[str, ActionEnvelope] = field(default_factory=dict)


class World:
    """The nodes, network, lease service, clients and fault injector of one seed."""

    def __init__(self, seed: int, setup: Setup | None = None):
        setup = setup or Setup()
        self.kernel = Kernel(seed, History(full=setup.history))
        self.rng = self.kernel.rng("world")
        self.scenario = setup.adjust(draw(self.kernel.rng("scenario")))
        self.first_directory: Directory = first_directory(self.scenario.members, fault_model=self.scenario.fault_model)
        self.genesis_state = genesis_state(
            self.first_directory, leaseless=self.scenario.leaseless, beat_ms=self.scenario.beat_ms
        )
        self.executions = Executions()
        self.net = Net(self.kernel, self.scenario.conditions)
        self.lease_store = LeaseStore(self.kernel)
        self.faulty = self.scenario.faulty
        self.oracles = Oracles(self)
        self._decoded: dict[tuple[type[Any], bytes], Any] = {}
        names = [name for name in self.scenario.members if name not in self.faulty]
        if "membership" in self.scenario.faults:
            names.extend(JOINERS)
        self.honest = [setup.node_class(self, name, name) for name in names]
        self.twins = [Twin(self, f"{name}-{number}", name) for name in self.faulty for number in (1, 2)]
        self.nodes: list[SimNode] = [*self.honest, *self.twins]
        self.liars = [Liar(self, name) for name in self.faulty if self.scenario.lies]
        self.clients = Clients()
        self.chaos = Chaos(self)

    def decode[T](self, cls: type[T], data: bytes) -> T:
        """Decode a message, caching the result because many nodes receive the same bytes."""
        key = (cls, data)
        decoded: T | None = self._decoded.get(key)
        if decoded is None:
            decoded = self._decoded[key] = decode(cls, data)
        return decoded

    def run(self) -> None:
        """Run the chaos phase, heal all faults, and require progress. Raise Violation if an invariant breaks."""
        for line in self.scenario.describe():
            self.kernel.note("world", "scenario", line)
        for node in self.nodes:
            node.boot()
        for liar in self.liars:
            liar.start()
        self._client()
        self.kernel.after(self.rng.randint(0, 500), self.chaos.step)
        self.kernel.run(self.scenario.chaos_ms)
        self.chaos.stop()
        self.net.set_conditions(CALM)
        self._require_progress()
        self.oracles.accusations.check(self.honest)

    def _client(self) -> None:
        """Submit a new action, resubmit a few uncommitted ones, and schedule the next call."""
        if not self.chaos.running:
            return
        clients = self.clients
        self.kernel.after(self.rng.choice(self.scenario.pauses_between_actions), self._client)
        committed = max((node.chain for node in self.honest), key=lambda chain: chain.height).applied
        for waiting in list(itertools.islice(clients.waiting.values(), MAX_RETRIES_PER_STEP)):
            if waiting.action_id in committed:
                del clients.waiting[waiting.action_id]
            else:
                self._submit(waiting)
        if self.scenario.most_actions is not None and clients.submitted >= self.scenario.most_actions:
            return
        envelope = action(clients.submitted)
        clients.submitted += 1
        clients.by_id[envelope.action_id] = envelope
        clients.waiting[envelope.action_id] = envelope
        self._submit(envelope)

    def _submit(self, envelope: ActionEnvelope) -> None:
        """Submit an action to most nodes but not all, so that they may disagree on whether work is pending."""
        for node in self.nodes:
            if node.up and node.paused_until <= self.kernel.now and self.rng.random() < 0.8:
                node.add_to_pool(envelope)

    def _require_progress(self) -> None:
        """Require that all honest nodes commit a new action within the recovery time."""
        healed = self.kernel.now
        last = action(LAST_ACTION)
        self.clients.by_id[last.action_id] = last

        def submit() -> None:
            self._submit(last)
            self.kernel.after(1000, submit)

        def done() -> bool:
            return all(last.action_id in node.chain.applied for node in self.honest)

        submit()
        if not self.kernel.run(healed + self.scenario.recovery_ms, done=done):
            state = [f"{node.end}:{node.chain.height} in {node.engine.round}" for node in self.honest]
            raise Violation("LIVE", f"no progress after healing: {', '.join(state)}")
        self.kernel.note("world", "recovered", f"after {self.kernel.now - healed} ms")
        if self.scenario.beat_ms:
            self._require_beat()

    def _require_beat(self) -> None:
        """Require that all honest nodes commit another beat, even though no agent acts."""

        def beats() -> list[int]:
            return [beat.beat for node in self.honest if (beat := last_beat(node.chain.state.tree))]

        latest = max(beats())
        if not self.kernel.run(self.kernel.now + self.scenario.recovery_ms, done=lambda: min(beats()) > latest):
            raise Violation("LIVE", f"time stands still at beat {latest}")
