"""A player with a valid ticket who tries to take more than its share of a test's own world of Werewolf."""

from __future__ import annotations

import asyncio
import itertools
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import aiohttp

from agentworld_client import keys
from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_node.api.agent_requests import MAX_AGENT_REQUESTS
from agentworld_node.api.connections import PIECE_BYTES
from agentworld_node.api.limits import MAX_CONCURRENT_BODIES
from tests.waiting import eventually

EXPECTED_REFUSALS = {
    "another player's name": {"other_agent"},
    "a second seat": {"other_agent"},
    "objects": {"objects_unused"},
}
"""The value of ``DisruptivePlayer.refusals`` in a world that refuses all single attempts."""


class DisruptivePlayer:
    """``refusals`` has the outcomes of each single attempt, and ``flood_outcomes`` those of the continuous flood.

    An outcome is the reason or the code of an error, or the status of a receipt.
    """

    def __init__(self, session: aiohttp.ClientSession, url: str, world: dict[str, Any]):
        self._session, self._url, self._world_id = session, url, world["world_id"]
        self.agent = self._new_agent(world["agent_id"])
        self.refusals: dict[str, set[str]] = {}
        self.flood_outcomes: set[str] = set()

    @property
    def is_banned(self) -> bool:
        return "agent_banned" in self.flood_outcomes

    async def try_single_attempts(self, victim: str) -> None:
        assert await self._post([_register(self.agent)]) == {"committed"}
        impostor, twin = self._new_agent(victim), self._new_agent(f"{self.agent.actor_id}-2")
        objects = [
            self.agent.act("object.create", {"object_id": object_id, "data": "x" * 16_000})
            for object_id in ("note", "record-note")
        ]
        self.refusals = {
            "another player's name": await self._post([_register(impostor)]),
            "a second seat": await self._post([_register(twin), twin.act("werewolf.join", {})]),
            "objects": await self._post(objects),
        }

    async def flood(self) -> None:
        """Send mail, and small and large actions that the rules refuse, as fast as the gateway accepts them."""
        name = self.agent.actor_id
        attempts: list[tuple[str, dict[str, Any], int]] = [
            ("message.send", {"to": name, "body": "x" * 1000}, 16),
            ("werewolf.say", {"text": "x" * 16_000}, 1),
            *[("werewolf.choose", {"player": name}, 64)] * 4,
        ]
        # Each request is small, so that it does not wait behind the player's own stalled uploads.
        for kind, payload, count in itertools.cycle(attempts):
            with suppress(aiohttp.ClientError):  # a ban cuts the request
                outcomes = await self._post([self.agent.act(kind, payload) for _ in range(count)], query="")
                self.flood_outcomes |= outcomes
                if self.is_banned:
                    return
                if outcomes <= {"rate_limited", "busy", "actor_limit"}:
                    await asyncio.sleep(0.1)  # leave some CPU time to the nodes

    async def stall_upload(self, size: int) -> None:
        """Send the first ``size`` bytes of a body, and nothing more."""

        async def body() -> AsyncIterator[bytes]:
            yield bytes(size)
            await asyncio.Event().wait()

        with suppress(aiohttp.ClientError):
            async with self._session.post(f"{self._url}/v1/actions", data=body()) as response:
                await response.read()

    async def hold_poll(self) -> None:
        with suppress(aiohttp.ClientError):
            async with self._session.get(f"{self._url}/v1/player/world?after={2**40}&wait_s=30") as response:
                await response.read()

    def _new_agent(self, agent_id: str) -> Agent:
        return Agent(keys.generate(), world_id=self._world_id, actor_id=agent_id)

    async def _post(self, actions: Sequence[ActionEnvelope], *, query: str = "?wait=committed") -> set[str]:
        async with self._session.post(
            f"{self._url}/v1/actions{query}", data=encode(Actions(tuple(actions)))
        ) as response:
            answer = await response.json()
        return {_outcome(result) for result in answer.get("results", [answer])}


def _register(agent: Agent) -> ActionEnvelope:
    return agent.act("agent.register", {"position": [0, 0]})


def _outcome(result: dict[str, Any]) -> str:
    error = result.get("error")
    return str(result["status"] if error is None else error.get("reason") or error["code"])


@asynccontextmanager
async def disrupting(
    url: str, ticket: str, *, victim: str, tls: ssl.SSLContext | bool = True
) -> AsyncIterator[DisruptivePlayer]:
    """Make the single attempts, and keep flooding and holding connections until the context ends.

    ``victim`` is the ID of another player. The context is entered when the flood has used up the rate limit.
    """
    headers = {"Authorization": f"Bearer {ticket}", "Content-Type": "application/cbor"}
    async with aiohttp.ClientSession(headers=headers, connector=aiohttp.TCPConnector(limit=0, ssl=tls)) as session:
        async with session.get(f"{url}/v1/player/world") as response:
            player = DisruptivePlayer(session, url, await response.json())
        await player.try_single_attempts(victim)
        work = [player.stall_upload(size) for size in (1, PIECE_BYTES + 1) for _ in range(MAX_CONCURRENT_BODIES // 2)]
        work += [player.hold_poll() for _ in range(MAX_AGENT_REQUESTS // 4)]
        tasks = [asyncio.create_task(item) for item in (*work, player.flood())]
        try:
            await eventually(lambda: "rate_limited" in player.flood_outcomes, "the flood reaches the rate limit")
            yield player
        finally:
            for task in tasks:
                task.cancel()
            for task in tasks:
                with suppress(asyncio.CancelledError):
                    await task
