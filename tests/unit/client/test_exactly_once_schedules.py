"""Exactly-once submission under random schedules, with three programs for one agent, lagging nodes and lost
responses.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from agentworld_client.connection import exactly_once
from agentworld_client.connection.exactly_once import Submission
from agentworld_client.errors import GatewayUnreachable
from agentworld_client.submit import Agent
from agentworld_core.codec import Value
from agentworld_core.errors import NonceUsed
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.mempool import NonceContested
from agentworld_core.world.state import NonceWindow, RulesRecord
from tests.effort import few_of
from tests.unit.core.world.agents import signer

CLOCKS_AHEAD = (0, 0, 1, 10**8, -(10**7))
"""Clock offsets in microseconds. Two programs with the same offset choose the same nonces."""


class Node:
    """A node with its applied height and its mempool."""

    def __init__(self) -> None:
        self.height = 0
        self.pool: dict[str, ActionEnvelope] = {}


class World:
    """Three nodes behind one address. A seeded random generator schedules gossip, commits and failures."""

    def __init__(self, seed: int):
        self.chance = random.Random(seed)
        self.nodes = [Node() for _ in range(3)]
        self.used = [NonceWindow()]
        self.heights: dict[str, int] = {}
        self.taken: Counter[bytes] = Counter()
        self.now = 10**15

    async def run(self) -> None:
        while True:
            self.now += self.chance.choice((100, 5_000, 10**6))
            self.gossip(*self.chance.sample(self.nodes, 2))
            self.commit(self.chance.choice(self.nodes))
            for node in self.nodes:
                self.apply(node)
            await asyncio.sleep(0)

    def gossip(self, sender: Node, receiver: Node) -> None:
        for action in sender.pool.values():
            if self.chance.random() < 0.5 and self.refusal(receiver, action) is None:
                receiver.pool[action.action_id] = action

    def commit(self, leader: Node) -> None:
        if leader.height < len(self.used) - 1 or not leader.pool or self.chance.random() < 0.5:
            return
        used = self.used[-1]
        for action in sorted(leader.pool.values(), key=lambda one: one.nonce)[: self.chance.choice((1, 3, 99))]:
            used = used.use(action.nonce)
            self.heights[action.action_id] = len(self.used)
            self.taken[action.payload_cbor] += 1
        self.used.append(used)

    def apply(self, node: Node) -> None:
        if node.height < len(self.used) - 1 and self.chance.random() < 0.6:
            node.height += 1
            used = self.used[node.height]
            node.pool = {name: action for name, action in node.pool.items() if used.usable(action.nonce)}

    def refusal(self, node: Node, action: ActionEnvelope) -> NonceUsed | None:
        if not self.used[node.height].usable(action.nonce):
            return NonceUsed("is used")
        rivals = [name for name, other in node.pool.items() if other.nonce == action.nonce]
        return NonceContested(action.nonce, waiting=rivals[0]) if rivals else None

    def answer(self, node: Node, action: ActionEnvelope) -> dict[str, Any]:
        if self.heights.get(action.action_id, len(self.used)) <= node.height:
            return {"action_id": action.action_id, "status": "committed", "ok": True}
        if action.action_id not in node.pool:
            if refused := self.refusal(node, action):
                return {"error": refused.as_dict()}
            node.pool[action.action_id] = action
        return {"action_id": action.action_id, "status": "pooled"}

    async def post(self, actions: Sequence[ActionEnvelope], _wait: bool) -> list[dict[str, Any]]:
        """Submit to a random node and respond once the actions have left its mempool.

        Requests and responses are lost at random. Raises GatewayUnreachable after four lost attempts.
        """
        for _ in range(4):
            await asyncio.sleep(0)
            node = self.chance.choice(self.nodes)
            if self.chance.random() < 0.2:
                continue
            results = [self.answer(node, action) for action in actions]
            while any(action.action_id in node.pool for action in actions):  # noqa: ASYNC110 - the world runs meanwhile
                await asyncio.sleep(0)
            if self.chance.random() < 0.8:
                pairs = zip(actions, results, strict=True)
                return [result if "error" in result else self.answer(node, action) for action, result in pairs]
        raise GatewayUnreachable("no answer")

    async def read(self, key: str) -> Value:
        return None if key == RulesRecord.KEY else self.used[self.chance.choice(self.nodes).height].to_value()


async def act(world: World, agent: Agent, name: int) -> list[bytes]:
    """Submit five batches of actions, retrying each until it is committed, and return their payloads."""
    wanted: list[bytes] = []
    for turn in range(5):
        count = world.chance.choice((1, 1, 5))
        actions = [agent.act("agent.move", {"to": [name, 10 * turn + number]}) for number in range(count)]
        wanted += [action.payload_cbor for action in actions]
        done = False
        while not done:
            try:
                results = await Submission(actions, wait=True, post=world.post, read=world.read).run(patience=10)
                done = all(result.get("status") == "committed" for result in results)
            except GatewayUnreachable:
                continue
    return wanted


class NoTime:
    """A stand-in for ``asyncio`` whose ``sleep`` only yields control."""

    get_running_loop = staticmethod(asyncio.get_running_loop)

    @staticmethod
    async def sleep(_seconds: float) -> None:
        await asyncio.sleep(0)


@pytest.mark.parametrize("seed", few_of(range(20), 3, 8))
async def test_each_action_is_committed_exactly_once(seed, monkeypatch):
    monkeypatch.setattr(exactly_once, "asyncio", NoTime)
    world = World(seed)

    def clock(ahead: int) -> Callable[[], int]:
        return lambda: (world.now + ahead) * 1000

    agents = [
        Agent(signer("ada"), world_id="aurora", actor_id="ada", clock=clock(world.chance.choice(CLOCKS_AHEAD)))
        for _ in range(3)
    ]
    running = asyncio.create_task(world.run())
    wanted = await asyncio.gather(*(act(world, agent, name) for name, agent in enumerate(agents)))
    running.cancel()
    assert world.taken == Counter(payload for payloads in wanted for payload in payloads)
