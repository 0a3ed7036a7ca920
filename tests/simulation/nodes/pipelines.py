"""Clients that send several requests without awaiting them, and the oracle for the fate of each action."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from agentworld_client.submit import Agent
from agentworld_core.errors import AgentWorldError, NonceUsed, NotFound
from agentworld_core.ledger.omissions import SET_ASIDE_MS, SetAside
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_core.ordering.mempool import agent_source
from agentworld_core.ordering.turns import Queue
from agentworld_node.node import Node
from agentworld_util.clock import unix_ms
from tests.simulation.nodes.clients import ANSWER_SECONDS, Client
from tests.unit.node.material import WORLD, signer

if TYPE_CHECKING:
    from tests.simulation.nodes.machine import Machine
    from tests.simulation.nodes.pipeline_world import PipelineWorld

ROW = 1000
"""Only these clients move to this row. The column is the index in ``PipelineWorld.moves``."""
CHEAP_FUEL = 10
FUELS = (CHEAP_FUEL, 2_000_000, 9_000_000, 10_000_000, 10_000_000)
POLL_SECONDS = 0.25


@dataclass(eq=False, kw_only=True)
class Move:
    """An action, how the sandboxes treat it, and what has become of it."""

    action: ActionEnvelope
    fuel: int
    is_fragile: bool
    """Whether a faulty sandbox gets it wrong."""
    previous: Move | None
    """The agent's action with the next lower nonce."""
    lives: dict[str, int]
    """How often each validator had started when it was signed."""
    wrong_on: set[str] = field(default_factory=set)
    """The machines that have failed to execute it, or have computed another result."""
    place: tuple[int, int] | None = None
    """Its height and its position in the block."""
    error: AgentWorldError | None = None
    """The final error for its latest submission."""
    queues: dict[object, Queue] = field(default_factory=dict)
    """Its sender's queue at a proposer, for each batch in which the senders took turns."""
    is_acknowledged: bool = False

    def __str__(self) -> str:
        return f"{self.action.action_id[:8]} of {self.action.actor_id}"

    def took_turns_with(self, other: Move) -> bool:
        """Return whether a proposer with a backlog had the two under different senders.

        That happens if an earlier action of one key was still pending there, or if it has missed an announcement.
        """
        return any(other.queues.get(batch, queue) is not queue for batch, queue in self.queues.items())

    @property
    def is_open(self) -> bool:
        """Whether its sender has neither a receipt nor a final error."""
        return self.error is None and not self.is_acknowledged

    @property
    def is_disturbed(self) -> bool:
        """Whether a sandbox got it wrong, or one of the uncommitted actions of its agent right before it."""
        previous = self.previous
        return bool(self.wrong_on) or (previous is not None and previous.place is None and previous.is_disturbed)


class PipelinedClient:
    """Sends bursts of requests to one gateway at a time. A player has one agent, and any other client has three."""

    def __init__(self, world: PipelineWorld, name: str, *, is_player: bool):
        self.world = world
        self.name = name
        self.rng = world.rng(f"pipeline/{name}")
        self._source = agent_source(name) if is_player else name
        names = [name] if is_player else [f"{name}-{number}" for number in range(3)]
        self._agents = [
            Agent(signer(name), world_id=WORLD, actor_id=name, clock=lambda: unix_ms() * 1_000_000) for name in names
        ]
        self._latest: dict[Agent, Move] = {}

    async def register(self) -> None:
        """Register the agents."""
        clients = [Client(self.world, agent.actor_id) for agent in self._agents]
        for client, agent in zip(clients, self._agents, strict=True):
            client.agent = agent
        await asyncio.gather(*(client.act("agent.register", {"position": [0, 0]}) for client in clients))

    async def run(self) -> None:
        """Send bursts until the chaos phase ends. After a ``set_aside``, continue, give up or follow the advice."""
        while not self.world.calm:
            machine = self.rng.choice(list(self.world.machines.values()))
            count = self.rng.choice((1, 1, 2, 3))
            requests = [[self._sign() for _ in range(self.rng.randint(1, 5))] for _ in range(count)]
            await self._deliver(machine, requests)
            self._check_request_order(*requests)
            if dropped := [move for move in itertools.chain(*requests) if isinstance(move.error, SetAside)]:
                reaction = self.rng.choice(("continue", "give up", "resubmit"))
                if reaction == "give up":
                    return  # the nonces stay unused, so only the vetoes keep the actions out of the ledger
                if reaction == "resubmit":
                    await self._follow_advice(machine, dropped)
            await asyncio.sleep(self.rng.uniform(0, max(self.world.scenario.pauses)))

    def _sign(self) -> Move:
        agent = self.rng.choice(self._agents)
        move = self._latest[agent] = Move(
            action=agent.act("agent.move", {"to": [len(self.world.moves), ROW]}),
            fuel=self.rng.choice(FUELS) if agent is self._agents[0] else CHEAP_FUEL,
            is_fragile=self.rng.random() < 0.4,
            previous=self._latest.get(agent),
            lives={name: machine.life for name, machine in self.world.machines.items() if name != "g0"},
        )
        self.world.add_move(move)
        return move

    async def _follow_advice(self, machine: Machine, moves: Sequence[Move]) -> None:
        await asyncio.sleep(SET_ASIDE_MS / 1000)  # all faults have ended by then
        moves = [move for move in moves if self._find_overtaker(move) is None]  # the advice names this exception
        for move in moves:
            move.error = None
        await self._deliver(machine, [moves])
        for move in moves:
            if move.place is None:
                self.world.fail("ADVICE", f"{move} was submitted again as advised, and got: {move.error}")
        self.world.reach("resubmitted as advised")

    async def _deliver(self, machine: Machine, requests: Sequence[Sequence[Move]]) -> None:
        """Send the requests, and then wait until each action has a receipt or a final error."""
        losses = machine.losses
        waiting = list(itertools.chain(*requests))
        for request in requests:
            await self._send(machine, request)
            await asyncio.sleep(self.rng.choice((0, 0.01, 0.2)))
        while waiting := [move for move in waiting if move.is_open]:
            await asyncio.sleep(POLL_SECONDS)
            if machine.losses != losses:
                losses = machine.losses
                await self._send(machine, waiting)
            else:
                await self._poll(machine, waiting)
        for request in requests:
            self._check_errors(request)

    async def _send(self, machine: Machine, moves: Sequence[Move]) -> None:
        """Repeat a request until each action is accepted or has a final error."""
        while moves := [move for move in moves if move.is_open]:
            actions = [move.action for move in moves]
            try:
                results = await machine.ask(
                    lambda node, actions=actions: _submit(node, actions, self._source),
                    seconds=ANSWER_SECONDS,
                )
            except AgentWorldError as error:
                results = [error] * len(moves)
            else:
                self.world.note(self.name, "sends", f"to {machine.name}: {', '.join(map(str, moves))}")
            for move, result in zip(moves, results, strict=True):
                self._note_result(move, result)
            if not any(isinstance(result, AgentWorldError) for result in results):
                return
            await asyncio.sleep(2 * POLL_SECONDS)

    async def _poll(self, machine: Machine, moves: Sequence[Move]) -> None:
        """Ask for the results of the actions, and send them again if the gateway has forgotten one in a restart."""
        try:
            results = await machine.ask(lambda node: _look_up(node, moves), seconds=ANSWER_SECONDS)
        except AgentWorldError:
            return
        for move, result in zip(moves, results, strict=True):
            self._note_result(move, result)
        if any(isinstance(result, NotFound) for result in results):
            await self._send(machine, moves)

    def _note_result(self, move: Move, result: object) -> None:
        if isinstance(result, Receipt):
            move.is_acknowledged = True
            self.world.acknowledged[result.action_id] = result.height
        elif isinstance(result, SetAside | NonceUsed):
            move.error = result
            self.world.note(self.name, "is told", f"{move}: {result.message}")
            self.world.reach(f"told {result.reason or result.code}")
            self.world.check_final(move)

    def _check_errors(self, moves: Sequence[Move]) -> None:
        """Check that the errors of a request are true, and that nothing was committed around a dropped action."""
        for move in moves:
            overtaker = self._find_overtaker(move)
            if isinstance(move.error, SetAside):
                if not move.is_disturbed or (move.error.reason == "error" and len(move.wrong_on) < 2):
                    self.world.fail("DROPPED", f"{move} went wrong on {sorted(move.wrong_on)}, and got: {move.error}")
                if overtaker is not None and not self.world.may_be_forgotten(move):
                    self.world.fail("GAP", f"{overtaker} was committed, although {move} was set aside")
            elif move.place is None and overtaker is None:
                self.world.fail("UNTRUE", f"nothing has overtaken {move}, but it got: {move.error}")
            elif move.place is None and move.wrong_on and overtaker in moves and not self.world.may_be_forgotten(move):
                self.world.fail("GAP", f"{overtaker} has overtaken {move}, which went wrong on {sorted(move.wrong_on)}")

    def _find_overtaker(self, move: Move) -> Move | None:
        """Return a committed later action of the same agent, or None."""
        later = self.world.moves[self.world.moves.index(move) + 1 :]
        return next((other for other in later if other.place and other.action.actor_id == move.action.actor_id), None)

    def _check_request_order(self, request: Sequence[Move], *others: Sequence[Move]) -> None:
        """Check the order of a request across its agents.

        An agent is exempt if it had to wait for a missing or faulty action, or if it is in one of the ``others``, which
        may have reached the leader first.
        """
        exempt = {move.action.actor_id for move in itertools.chain(*others)} | {
            move.action.actor_id
            for move in request
            if move.wrong_on or (move.previous is not None and move.previous.place is None)
        }
        placed = [(move.place, move) for move in request if move.place and move.action.actor_id not in exempt]
        for (place, move), (next_place, next_move) in itertools.pairwise(placed):
            if next_place < place and not move.took_turns_with(next_move):
                self.world.fail("REQUEST", f"{next_move} at {next_place} has overtaken {move} at {place}")


async def _submit(node: Node, actions: Sequence[ActionEnvelope], source: str) -> list[object]:
    """Submit actions. Like the HTTP API, look for one with a used nonce in the blocks that only other nodes have."""
    results: list[object] = [*await node.gateway.submit(actions, source=source)]
    for index, action in enumerate(actions):
        if isinstance(results[index], NonceUsed):
            results[index] = await node.history.receipt(action.action_id) or results[index]
    return results


async def _look_up(node: Node, moves: Sequence[Move]) -> list[object]:
    results: list[object] = []
    for move in moves:
        try:
            results.append(await node.gateway.receipt(move.action.action_id))
        except AgentWorldError as error:
            results.append(error)
    return results
