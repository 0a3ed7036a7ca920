"""Simulated clients that submit actions to random nodes and record the acknowledgments for the oracles."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from typing import TYPE_CHECKING, Any

from agentworld_client.submit import Agent
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_node.gateway.client_admission import Accepted, SubmitResult
from agentworld_node.node import Node
from tests.unit.node.material import WORLD, signer

if TYPE_CHECKING:
    from tests.simulation.nodes.machine import Machine
    from tests.simulation.nodes.world import World

WAIT_SECONDS = 5.0
ANSWER_SECONDS = 8.0


class Client:
    """An agent that retries each action until it is acknowledged, and only then submits the next."""

    def __init__(self, world: World, name: str, *, key: str = ""):
        self.world = world
        self.name = name
        self.rng = world.rng(f"client/{name}")
        self.agent = Agent(signer(key or name), world_id=WORLD, actor_id=name, clock=lambda: 1_000_000)

    async def run(self) -> None:
        """Submit actions until the chaos phase ends."""
        await self.act("agent.register", {"position": [0, 0]})
        step = 0
        while not self.world.calm:
            await asyncio.sleep(self.rng.uniform(*self.world.scenario.pauses))
            step += 1
            await self.submit_next(step)
        await self.end()

    async def submit_next(self, step: int) -> None:
        """Submit the next action and wait for its commit."""
        await self.act("agent.move", {"to": [step, self.rng.randrange(100)]})

    async def end(self) -> None:
        """Submit a final action after the chaos phase."""
        await self.act("agent.move", {"to": [0, 0]})

    async def act(self, kind: str, payload: dict[str, Any]) -> ActionEnvelope:
        """Submit an action to random nodes until one reports it as committed. Sometimes try a forged copy first."""
        action, machines = self.agent.act(kind, payload), list(self.world.machines.values())
        acknowledged_height = max(self.world.acknowledged.values(), default=0)
        if self.rng.random() < 0.1:
            await self._forge(dataclasses.replace(action, signature=bytes(64)))
        while True:
            machine = self.rng.choice(machines)
            try:
                answer = await machine.ask(lambda node: _submit(node, action), seconds=ANSWER_SECONDS)
            except AgentWorldError as error:
                answer = error
            if isinstance(answer, Accepted) and isinstance(answer.receipt, Receipt):
                self.world.acknowledge(self.name, machine, answer.receipt, acknowledged_height=acknowledged_height)
                return action
            if isinstance(answer, AgentWorldError):
                self.world.reach(f"refused {answer.code}")
            await asyncio.sleep(self.rng.uniform(0.05, 0.5))

    async def _forge(self, action: ActionEnvelope) -> None:
        """Submit an action with an invalid signature, and fail the run if a node accepts it."""
        machine = self.rng.choice(list(self.world.machines.values()))
        with contextlib.suppress(AgentWorldError):  # the node is down or does not respond
            (result,) = await machine.ask(lambda node: node.gateway.submit([action]), seconds=ANSWER_SECONDS)
            if isinstance(result, Accepted):
                self.world.fail("FORGED", f"{machine.name} takes an action that {self.name} has not signed")


class HastyClient(Client):
    """An agent that submits each action once and does not wait for its commit."""

    async def submit_next(self, step: int) -> None:
        await self.submit_once(self.agent.act("agent.move", {"to": [step, 0]}))

    async def submit_once(self, action: ActionEnvelope) -> Machine | None:
        """Submit an action once, and return the machine that accepted it.

        Return None if the action was not accepted, or if the machine has lost its memory in the meantime.
        """
        machine = self.rng.choice(list(self.world.machines.values()))
        losses = machine.losses
        try:
            (result,) = await machine.ask(lambda node: node.gateway.submit([action]), seconds=ANSWER_SECONDS)
        except AgentWorldError:
            return None
        return machine if isinstance(result, Accepted) and losses == machine.losses else None

    async def end(self) -> None:
        """Submit no final action."""


class TrustingClient(HastyClient):
    """An agent that submits each action once and relies on the accepting node to get it committed."""

    async def submit_next(self, step: int) -> None:
        action = self.agent.act("agent.move", {"to": [step, 0]})
        machine = await self.submit_once(action)
        if machine is None:
            return  # no node has accepted it
        losses = machine.losses
        self.world.promised[action.action_id] = (machine, losses)
        # Wait for the commit, because the next action could otherwise overtake this one.
        while not self.world.calm and losses == machine.losses and not self.world.is_committed(action.action_id):
            await asyncio.sleep(0.25)
            await self._look_up(action, machine, losses)

    async def _look_up(self, action: ActionEnvelope, machine: Machine, losses: int) -> None:
        """Ask the node that accepted the action for it. It may be down, or give the reason why the action failed."""
        try:
            await machine.ask(lambda node: node.gateway.receipt(action.action_id), seconds=ANSWER_SECONDS)
        except NotFound:
            # A node that has started at a snapshot has no receipts of the blocks before it.
            if losses == machine.losses and not self.world.is_committed(action.action_id):
                self.world.fail("KNOWN", f"{machine.name} does not know an action of {self.name} that it accepted")
        except AgentWorldError as error:
            self.world.reach(f"look-up {error.code}")


async def _submit(node: Node, action: ActionEnvelope) -> SubmitResult:
    results = await node.gateway.submit([action], source="client", will_wait=True)
    (result,) = await node.gateway.wait_committed(results, seconds=WAIT_SECONDS)
    return result
