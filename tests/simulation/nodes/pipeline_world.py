"""A world under random faults that also has pipelined clients, players, and sandboxes that go wrong."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import random
from collections.abc import Sequence
from typing import Any

import cbor2

from agentworld_core.codec import encode_value
from agentworld_core.messages import ActionEnvelope, BlockBundle
from agentworld_core.ordering.mempool import Mempool
from agentworld_core.world.modules.sandbox import SandboxFault
from agentworld_node.node import Node
from agentworld_util.clock import monotonic_ms
from tests.simulation.kernel import Violation
from tests.simulation.nodes.faults import FAULTS, choose_machines
from tests.simulation.nodes.machine import Machine
from tests.simulation.nodes.pipelines import CHEAP_FUEL, FUELS, ROW, Move, PipelinedClient
from tests.simulation.nodes.scenario import Scenario, draw_weights
from tests.simulation.nodes.world import RECOVERY_SECONDS, World
from tests.unit.core.world.modules.governed import LIMITS, FakeSandbox
from tests.unit.node.material import peer_id

CODE = b"fragile counter"


async def disagreement(world: PipelineWorld, rng: random.Random) -> None:
    """Make some machines compute other results for some actions."""
    await _break_sandboxes(world, rng, world.differing, "differs")


async def sandbox_fault(world: PipelineWorld, rng: random.Random) -> None:
    """Make the sandboxes of some machines fail on some actions."""
    await _break_sandboxes(world, rng, world.failing, "fails")


async def _break_sandboxes(world: PipelineWorld, rng: random.Random, broken: list[str], how: str) -> None:
    machines = list(world.machines.values()) if rng.random() < 0.4 else choose_machines(world, rng)
    names = [machine.name for machine in machines]
    world.note("sandbox", how, " ".join(names))
    broken += names
    await asyncio.sleep(rng.uniform(2, 8))
    world.note("sandbox", "recovers", " ".join(names))
    for machine in machines:
        broken.remove(machine.name)
        machine.start_again()


async def absent_proposer(world: PipelineWorld, rng: random.Random) -> None:
    """Disconnect the validator that is about to propose."""
    node = rng.choice(list(world.machines.values())).node
    if node is None or (absent := node.engine.proposer) not in world.machines:
        return
    world.note("network", "isolates", absent)
    world.hub.partition([peer_id(absent)], [peer_id(name) for name in world.machines if name != absent])
    await asyncio.sleep(rng.uniform(0.5, 8))
    world.note("network", "joins", "")
    world.hub.heal()


PIPELINE_FAULTS = {"disagreement": disagreement, "sandbox-fault": sandbox_fault, "absent-proposer": absent_proposer}


def pipelined(drawn: Scenario, rng: random.Random) -> Scenario:
    """Replace most clients of a scenario with pipelined ones, and draw from ``PIPELINE_FAULTS`` too."""
    faults = {kind: 2 * weight for kind, weight in draw_weights(rng, tuple(PIPELINE_FAULTS), 0.7).items()}
    return dataclasses.replace(
        drawn,
        faults=drawn.faults | faults,
        pipelines=rng.choice((1, 2)),
        players=rng.choice((0, 1, 2)),
        clients=1,
        pauses=(0.5, 3),
    )


class PipelineWorld(World):
    """A world whose module counts moves. Each ``Move`` sets the fuel of its call, and whether the call can go wrong."""

    faults = FAULTS | PIPELINE_FAULTS

    def __init__(self, *arguments: Any, **options: Any):
        super().__init__(*arguments, **options)
        self.differing: list[str] = []
        self.failing: list[str] = []
        self.moves: list[Move] = []
        self._moves_by_id: dict[str, Move] = {}
        self._pipelines: list[asyncio.Task[None]] = []

    def add_move(self, move: Move) -> None:
        """Follow a newly signed action."""
        self.moves.append(move)
        self._moves_by_id[move.action.action_id] = move

    def create_sandbox(self, name: str) -> FakeSandbox:
        fake = FakeSandbox()
        fake.add(CODE, functools.partial(self._count, name, fake))
        return fake

    def _count(self, name: str, fake: FakeSandbox, step_input: dict[str, Any]) -> dict[str, bytes]:
        count = cbor2.loads(step_input["state"]) if step_input["state"] else 0
        column, row = step_input["event"]["payload"]["to"]
        move = self.moves[column] if row == ROW else None
        fake.fuel = CHEAP_FUEL if move is None else move.fuel
        if move is not None and move.is_fragile and self._is_broken(name):
            if name not in move.wrong_on:
                self.note(name, "gets wrong", str(move))
            move.wrong_on.add(name)
            self.machines[name].excused = "it cannot execute a committed block"
            if name in self.failing:
                raise SandboxFault("injected")
            count += 100 ** list(self.machines).index(name)  # no wrong result may get a quorum
        return {"new_state": encode_value(count + 1)}

    def _is_broken(self, name: str) -> bool:
        """Return whether a machine's sandbox goes wrong now. That of a world's only validator never does."""
        if name not in self.failing and name not in self.differing:
            return False
        node = self.machines[name].node
        return node is not None and len(node.ledger.next_directory().members) > 1

    def may_dispute(self, actions: Sequence[ActionEnvelope]) -> bool:
        moves = (self._moves_by_id.get(action.action_id) for action in actions)
        return any(move is not None and move.wrong_on for move in moves)

    def fail(self, invariant: str, message: str) -> None:
        if invariant != "TRACEBACK" or "SandboxFault('injected')" not in message:
            super().fail(invariant, message)

    def configure(self, node: Node) -> None:
        node.gateway.gossip.has_players = lambda: self.scenario.players > 0
        node.mempool.take_batch = functools.partial(self._take_batch, node.mempool)

    def _take_batch(self, mempool: Mempool, now_ms: int) -> tuple[ActionEnvelope, ...]:
        batch = object()
        for entry in mempool if mempool._has_backlog(now_ms) else ():
            if (move := self._moves_by_id.get(entry.action.action_id)) is not None:
                move.queues[batch] = mempool._keys[entry.action.public_key].queue
        return Mempool.take_batch(mempool, now_ms)

    def committed(self, machine: Machine, bundle: BlockBundle) -> None:
        super().committed(machine, bundle)
        if machine.node is not None and machine.node.mempool.throttled(monotonic_ms()):
            self.reach("player throttled")
        for position, action in enumerate(bundle.batch.actions):
            if (move := self._moves_by_id.get(action.action_id)) is not None and move.place is None:
                move.place = bundle.block.height, position
                self.check_final(move)
                if move.wrong_on:
                    self.reach("committed despite a faulty sandbox")

    def check_final(self, move: Move) -> None:
        """Check that an action is not both committed and reported as dropped."""
        if move.place is not None and move.error is not None:
            self.fail("UNTRUE", f"{move} is committed at {move.place}, but its sender got: {move.error}")

    def may_be_forgotten(self, move: Move) -> bool:
        """Return whether several validators have forgotten a gap in restarts, which the protocol does not cover."""
        if is_forgotten := sum(self.machines[name].life > life for name, life in move.lives.items()) > 1:
            self.reach("gap forgotten in restarts")
        return is_forgotten

    async def _set_up(self) -> None:
        clients = [
            *(PipelinedClient(self, f"s{number}", is_player=False) for number in range(self.scenario.pipelines)),
            *(PipelinedClient(self, f"p{number}", is_player=True) for number in range(self.scenario.players)),
        ]
        activation = self.proposers.activate(CODE, ["agent.moved"], limits={**LIMITS, "max_gas": max(FUELS)})
        try:
            async with asyncio.timeout(RECOVERY_SECONDS):
                await asyncio.gather(activation, *(client.register() for client in clients))
        except TimeoutError:
            raise Violation("LIVE", f"{self._state()}, and the world is not set up") from None
        self._pipelines = [asyncio.create_task(client.run(), name=client.name) for client in clients]

    async def _wait_for_accepted_actions(self) -> None:
        # An action may wait for a veto to end, and its sender then waits as long again before it follows the advice.
        done, late = await asyncio.wait(self._pipelines, timeout=2 * RECOVERY_SECONDS)
        for task in done:
            task.result()
        if late:
            waiting = [str(move) for move in self.moves if move.is_open]
            raise Violation("PROMISED", f"neither committed nor refused: {', '.join(waiting)}")
        await super()._wait_for_accepted_actions()
