"""Clients that submit actions until each is committed, to whichever node answers, and remember what they were told."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from typing import TYPE_CHECKING, Any

from agentworld_client.submit import Agent
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_node.gateway.gateway import Accepted, SubmitResult
from agentworld_node.node import Node
from tests.unit.node.material import WORLD, signer

if TYPE_CHECKING:
    from tests.simulation.nodes.machine import Machine
    from tests.simulation.nodes.world import World

WAIT_SECONDS = 5.0
ANSWER_SECONDS = 8.0


class Client:
    """One agent; its next action comes when the one before is committed, as far as it was told."""

    def __init__(self, world: World, name: str, *, key: str = ""):
        self.world = world
        self.name = name
        self.rng = world.rng(f"client/{name}")
        self.agent = Agent(signer(key or name), world_id=WORLD, actor_id=name, clock=lambda: 1_000_000)

    async def run(self) -> None:
        """Acts until the chaos is over."""
        await self.act("agent.register", {"position": [0, 0]})
        step = 0
        while not self.world.calm:
            await asyncio.sleep(self.rng.uniform(*self.world.scenario.pauses))
            step += 1
            await self.hand_in(step)
        await self.end()

    async def hand_in(self, step: int) -> None:
        """Has the next action committed."""
        await self.act("agent.move", {"to": [step, self.rng.randrange(100)]})

    async def end(self) -> None:
        """Acts once more, now that all is healed."""
        await self.act("agent.move", {"to": [0, 0]})

    async def act(self, kind: str, payload: dict[str, Any]) -> None:
        """Submits an action again and again until somebody says that it is committed."""
        action, machines = self.agent.act(kind, payload), list(self.world.machines.values())
        told = max(self.world.acknowledged.values(), default=0)
        if self.rng.random() < 0.1:
            await self._forge(dataclasses.replace(action, signature=bytes(64)))
        while True:
            machine = self.rng.choice(machines)
            try:
                answer = await machine.ask(lambda node: _submit(node, action), seconds=ANSWER_SECONDS)
            except AgentWorldError as error:
                answer = error
            if isinstance(answer, Accepted) and isinstance(answer.receipt, Receipt):
                self.world.acknowledge(self.name, machine, answer.receipt, told=told)
                return
            if isinstance(answer, AgentWorldError):
                self.world.reach(f"refused {answer.code}")
            await asyncio.sleep(self.rng.uniform(0.05, 0.5))

    async def _forge(self, action: ActionEnvelope) -> None:
        """Hands in an action that it has not signed, which every node must refuse."""
        machine = self.rng.choice(list(self.world.machines.values()))
        with contextlib.suppress(AgentWorldError):  # nobody is there
            (result,) = await machine.ask(lambda node: node.gateway.submit([action]), seconds=ANSWER_SECONDS)
            if isinstance(result, Accepted):
                self.world.fail("FORGED", f"{machine.name} takes an action that {self.name} has not signed")


class HastyClient(Client):
    """An agent that hands each action in once, and does not wait for what becomes of it."""

    async def hand_in(self, step: int) -> None:
        await self.hand_in_once(self.agent.act("agent.move", {"to": [step, 0]}))

    async def hand_in_once(self, action: ActionEnvelope) -> Machine | None:
        """Returns the node that has taken the action, None when nobody has said so."""
        machine = self.rng.choice(list(self.world.machines.values()))
        losses = machine.losses
        try:
            (result,) = await machine.ask(lambda node: node.gateway.submit([action]), seconds=ANSWER_SECONDS)
        except AgentWorldError:
            return None
        return machine if isinstance(result, Accepted) and losses == machine.losses else None

    async def end(self) -> None:
        """Leaves it at that."""


class TrustingClient(HastyClient):
    """An agent that hands each action in once, and relies on the node that took it."""

    async def hand_in(self, step: int) -> None:
        action = self.agent.act("agent.move", {"to": [step, 0]})
        machine = await self.hand_in_once(action)
        if machine is None:
            return  # nobody has promised anything
        losses = machine.losses
        self.world.promised[action.action_id] = (machine, losses)
        # The next one would come before it, if it were faster.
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
    results = await node.gateway.submit([action], source="client")
    (result,) = await node.gateway.wait_committed(results, seconds=WAIT_SECONDS)
    return result
