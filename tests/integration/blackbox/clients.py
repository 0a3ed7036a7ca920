"""Clients that submit actions to random nodes, read from them, and record the results in a history.

Each submission goes over a WebSocket or over HTTP, at random. The agents share their clients, so that a fault meets
open connections with the actions of several agents.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any
from unittest import mock

from agentworld_client.connection.action_socket import ActionSocket
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.messages import ActionEnvelope
from tests.integration.blackbox.history import Acknowledged, History, Read
from tests.integration.blackbox.machines import Machine

REQUEST_TIMEOUT_SECONDS = 2.5
RETRY_DELAY_SECONDS = 0.2
POLL_SECONDS = 0.5
BURST_SIZE = 16
"""Number of actions that a fire-and-forget agent sends between two pauses."""
Errors = (GatewayError, GatewayUnreachable)


class Clients:
    """Agents and readers that record their observations in a shared history until `ended` is set."""

    def __init__(self, machines: Mapping[str, Machine], history: History, *, seed: int):
        self.history = history
        self.refusals: dict[str, int] = {}
        self.results_by_route = Counter(socket=0, HTTP=0)
        """A client with a socket may fall back to HTTP, so the route of each result is observed."""
        self.ended = asyncio.Event()
        self._machines = machines
        self._rng = random.Random(seed)
        self._submitters: dict[str, list[GatewayClient]] = {}

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Open two clients for each node. The one that follows no redirects uses only HTTP."""
        send = ActionSocket.send

        def note_route(future: asyncio.Future[Any]) -> None:
            if not future.cancelled() and future.exception() is None and future.result():
                future.result()["route"] = "socket"

        async def noting_send(socket: ActionSocket, action: ActionEnvelope, deadline: float) -> Any:
            future = await send(socket, action, deadline)
            future.add_done_callback(note_route)  # it runs before the caller, which awaits the future later
            return future

        async with AsyncExitStack() as stack:
            stack.enter_context(mock.patch.object(ActionSocket, "send", noting_send))
            for name, machine in self._machines.items():
                options = {"patience": 0, "request_timeout": REQUEST_TIMEOUT_SECONDS}
                pair = (machine.client(**options), machine.client(follow_redirects=False, **options))
                self._submitters[name] = [await stack.enter_async_context(client) for client in pair]
            yield

    async def _submit(self, name: str, action: ActionEnvelope, *, wait: bool) -> dict[str, Any]:
        (answer,) = await self._rng.choice(self._submitters[name]).submit([action], wait=wait)
        self.results_by_route[answer.get("route", "HTTP")] += 1
        return answer

    async def act(self, agent: Agent, *, pause: float) -> None:
        """Submit actions in a loop, waiting for each one to be acknowledged."""
        for number in itertools.count():
            if self.ended.is_set():
                return
            await self.submit_until_committed(agent.act("agent.move", {"to": [number, number % 7]}))
            await asyncio.sleep(pause)

    async def fire_and_forget(self, agent: Agent, *, pause: float) -> None:
        """Submit actions to random nodes without waiting for their commit. Lost actions are not resent."""
        signed = self.history.signed.setdefault(agent.actor_id, [])
        for number in itertools.count():
            if self.ended.is_set():
                return
            action = agent.act("agent.move", {"to": [number, number % 7]})
            signed.append(action.action_id)
            self.history.sent[action.action_id] = time.monotonic()
            try:
                answer = await self._submit(self._rng.choice(list(self._machines)), action, wait=False)
            except Errors as error:
                self._refused(error.code)
            else:
                if "error" in answer:
                    self._refused(str(answer["error"]["code"]))
            if number % BURST_SIZE == 0:
                await asyncio.sleep(pause)

    async def submit_until_committed(self, action: ActionEnvelope) -> bool:
        """Submit an action to random nodes, sometimes to two at once, until it is committed.

        Return False if the run ends first.
        """
        self.history.sent.setdefault(action.action_id, time.monotonic())
        while not self.ended.is_set():
            names = self._rng.sample(list(self._machines), 2 if self._rng.random() < 0.1 else 1)
            done = await asyncio.gather(*(self._try(name, action) for name in names))
            if any(done):
                if self._rng.random() < 0.1:  # simulate a client that retries because the response was lost
                    await self._try(self._rng.choice(list(self._machines)), action)
                return True
            await asyncio.sleep(RETRY_DELAY_SECONDS)
        return False

    async def _try(self, name: str, action: ActionEnvelope) -> bool:
        began = time.monotonic()
        try:
            answer = await self._submit(name, action, wait=True)
        except Errors as error:
            self._refused(error.code)
            return False
        if answer.get("status") != "committed":
            code = str(answer.get("error", {}).get("code", answer.get("status")))
            self._refused(code)
            if code == "set_aside" and action.action_id not in self.history.set_aside:
                self.history.set_aside.append(action.action_id)
            return False
        acknowledged = Acknowledged(
            action_id=action.action_id,
            height=int(answer["height"]),
            node=name,
            began=began,
            ended=time.monotonic(),
            refusal="" if answer["ok"] else f"{answer['code']}: {answer['message']}",
        )
        self.history.acknowledged.append(acknowledged)
        return True

    def _refused(self, code: str) -> None:
        self.refusals[code] = self.refusals.get(code, 0) + 1

    async def poll_head(self, name: str) -> None:
        """Poll the head of a node until the run ends."""
        while not self.ended.is_set():
            began = time.monotonic()
            try:
                async with self._machines[name].client(patience=0, request_timeout=REQUEST_TIMEOUT_SECONDS) as client:
                    status = await client.status()
            except Errors:
                pass
            else:
                self.history.reads.append(_read(name, status["head"], began))
            await asyncio.sleep(POLL_SECONDS)

    async def follow(self, name: str) -> None:
        """Stream the blocks of a node from height 1, and resume after the last one whenever the connection breaks."""
        blocks = self.history.follows.setdefault(name, [])
        while not self.ended.is_set():
            began = time.monotonic()
            try:
                async with self._machines[name].client(patience=0) as client:
                    async for block in client.events(blocks[-1].height + 1 if blocks else 1):
                        blocks.append(_read(name, block, began))
            except Errors:
                pass
            await asyncio.sleep(RETRY_DELAY_SECONDS)


def _read(node: str, block: Mapping[str, Any], began: float) -> Read:
    return Read(
        node=node,
        height=int(block["height"]),
        block_hash=str(block["block_hash"]),
        state_root=str(block["state_root"]),
        term=int(block["term"]),
        began=began,
        ended=time.monotonic(),
    )
