"""Worlds whose links are too slow for their load. They must become slower, and must not stop or waste the links."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections.abc import Awaitable, Callable, Sequence

from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.messages import ActionEnvelope, BlockBundle
from agentworld_node.gateway.client_admission import Accepted
from agentworld_node.node import Node
from tests.simulation.kernel import Violation
from tests.simulation.nodes.clients import ANSWER_SECONDS, Client
from tests.simulation.nodes.machine import Machine
from tests.simulation.nodes.network import NetworkConditions
from tests.simulation.nodes.scenario import Scenario
from tests.simulation.nodes.world import World
from tests.unit.node.material import WORLD, signer

BYTES_PER_SECOND = 32_000
SLOW = NetworkConditions(latency=(0.12, 0.13), bytes_per_second=BYTES_PER_SECOND)
PAYLOAD_BYTES = 4000
"""Few large actions fill a link with less CPU time than many small ones."""
PROMPT_SECONDS = 10.0


def with_load(kind: str, *, leaseless: bool = False) -> Callable[[Scenario], Scenario]:
    """Return a scenario adjustment that replaces the faults with one of ``LOADS``."""
    return lambda drawn: Scenario(load=kind, conditions=SLOW, leaseless=leaseless, clients=0, busy=drawn.busy)


class SlowWorld(World):
    """A world without faults, whose links become slow once its agents are registered."""

    async def _run(self) -> None:
        self.bundles: dict[int, BlockBundle] = {}
        self.agents = [
            Agent(signer(f"b{number}"), world_id=WORLD, actor_id=f"b{number}", clock=lambda: 1_000_000)
            for number in range(8)
        ]
        for machine in self.machines.values():
            machine.start()
        self.client = Client(self, "a0")
        await self.client.act("agent.register", {"position": [0, 0]})
        registrations = [agent.act("agent.register", {"position": [0, 0]}) for agent in self.agents]
        await self.submit("g0", registrations)
        await self.wait_for(registrations, seconds=10)
        await self.wait_in_sync()
        self.hub.conditions = self.scenario.conditions
        self.hub.sent_bytes.clear()
        self.first_slow_height = max(self.blocks) + 1
        await LOADS[self.scenario.load](self)

    def committed(self, machine: Machine, bundle: BlockBundle) -> None:
        super().committed(machine, bundle)
        self.bundles.setdefault(bundle.block.height, bundle)

    def node(self, name: str) -> Node:
        """Return the node of a running machine."""
        node = self.machines[name].node
        assert node is not None
        return node

    def followers(self) -> list[str]:
        """Return the validators that have not proposed the last block."""
        return [name for name in self.material.validators if name != self.bundles[max(self.bundles)].block.proposer_id]

    def create_actions(self, agents: Sequence[Agent], count: int) -> list[ActionEnvelope]:
        """Return large actions of these agents in turn."""
        return [
            agent.act("object.create", {"object_id": f"{agent.actor_id}-{number}", "data": "x" * PAYLOAD_BYTES})
            for number, agent in zip(range(count), itertools.cycle(agents))
        ]

    async def submit(self, name: str, actions: Sequence[ActionEnvelope], *, source: str = "flooder") -> None:
        """Submit actions in one request, which the node must accept."""
        machine = self.machines[name]
        results = await machine.ask(lambda node: node.gateway.submit(actions, source=source), seconds=ANSWER_SECONDS)
        assert all(isinstance(result, Accepted) for result in results), results

    async def wait_for(self, actions: Sequence[ActionEnvelope], *, seconds: float, oracle: str = "PROMISED") -> None:
        """Wait for the commit of all these actions."""
        deadline = self.loop.now + seconds
        while True:
            committed = {action.action_id for bundle in self.bundles.values() for action in bundle.batch.actions}
            missing = sum(action.action_id not in committed for action in actions)
            if not missing:
                return
            if self.loop.now > deadline:
                raise Violation(oracle, f"{missing} of {len(actions)} actions are not committed after {seconds:g} s")
            await asyncio.sleep(0.25)

    def limit_traffic(self, actions: Sequence[ActionEnvelope]) -> None:
        """Fail the run as soon as these actions have cost much more than one copy for each node."""
        limit = 1.25 * size_of(actions) * (len(self.machines) - 1)
        sent = sum(size for topic, size in self.hub.sent_bytes.items() if topic.endswith("action"))
        if sent > limit:
            self.fail("TRAFFIC", f"the nodes have gossiped {sent} bytes of actions, more than {limit:.0f}")
        self.later(0.5, lambda: self.limit_traffic(actions))

    def check_steady(self) -> None:
        """Check that every block on the slow links was committed in the first attempt, and in one term."""
        slow = [bundle for height, bundle in self.bundles.items() if height >= self.first_slow_height]
        rounds = {(bundle.certificate.term, bundle.certificate.attempt) for bundle in slow}
        if len(rounds) > 1 or any(attempt for _, attempt in rounds):
            raise Violation("STEADY", f"the blocks were committed in the rounds {sorted(rounds)}")


def size_of(actions: Sequence[ActionEnvelope]) -> int:
    return sum(len(encode(action)) for action in actions)


async def burst(world: SlowWorld) -> None:
    """Every validator accepts as many actions at once as its links carry in 10 s."""
    actions: list[ActionEnvelope] = []
    for number, name in enumerate(world.material.validators):
        own = world.create_actions(world.agents[number::4], 75)
        await world.submit(name, own)
        actions += own
    world.limit_traffic(actions)
    # The time in which a leader could send them twice.
    await world.wait_for(actions, seconds=2 * size_of(actions) / BYTES_PER_SECOND)
    await world.wait_in_sync()
    sent, needed = world.hub.sent_bytes.total(), 2 * size_of(actions) * (len(world.machines) - 1)
    world.note("world", "sent", f"{sent} bytes; as gossip and in blocks, the actions take {needed}")
    if sent > 1.5 * needed:
        raise Violation("TRAFFIC", f"the nodes have sent {sent} bytes, where {needed} are needed")
    world.check_steady()


async def flood(world: SlowWorld) -> None:
    """One node has a backlog of 30 s. Another client uses that node, and the flooding agent also uses another one."""
    gateway, other = world.followers()[:2]
    actions = world.create_actions(world.agents[:1], 220)
    await world.submit(gateway, actions)
    actions.append(world.agents[0].act("agent.move", {"to": [2, 2]}))
    await world.submit(other, actions[-1:])
    world.limit_traffic(actions)
    await world.wait_for(actions[:1], seconds=PROMPT_SECONDS, oracle="STEADY")
    light = [world.agents[1].act("agent.move", {"to": [3, 3]})]
    await world.submit(gateway, light, source="light")
    await world.wait_for(light, seconds=PROMPT_SECONDS, oracle="STEADY")
    await world.wait_for(actions, seconds=3 * size_of(actions) / BYTES_PER_SECOND)
    world.check_steady()


async def returning(world: SlowWorld) -> None:
    """A validator has missed more blocks than its link carries within the timeout of a request."""
    name = world.followers()[0]
    world.hub.conditions = dataclasses.replace(SLOW, bytes_per_second=0)
    await world.machines[name].stop()
    actions = world.create_actions(world.agents, 150)
    await world.submit("g0", actions)
    await world.wait_for(actions, seconds=30)
    world.hub.conditions = SLOW
    world.machines[name].start()
    deadline = world.loop.now + 1.5 * size_of(actions) / BYTES_PER_SECOND
    while world.node(name).ledger.height < max(world.blocks):
        if world.loop.now > deadline:
            raise Violation("LIVE", f"{name} is at block {world.node(name).ledger.height} of {max(world.blocks)}")
        await asyncio.sleep(0.25)


LOADS: dict[str, Callable[[SlowWorld], Awaitable[None]]] = {"burst": burst, "flood": flood, "returning": returning}
