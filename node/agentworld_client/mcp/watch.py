"""Follow the facts about a world that all players share: its height, its description and whether it is paused."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import nullcontext, suppress
from itertools import chain, dropwhile, islice, repeat
from typing import Any

from agentworld_client.agent import ConnectedAgent
from agentworld_client.connection.transport import MAX_BACKOFF_SECONDS
from agentworld_client.errors import GatewayError, GatewayUnreachable, is_denied
from agentworld_client.identity.player_requests import WRONG_KEY
from agentworld_client.mcp.player import READ_ONLY_TOOLS, SECONDS_PER_CHECK, Player
from agentworld_core.errors import AgentWorldError, Unauthenticated, WrongWorld
from agentworld_core.world.state import MAILBOX_EVICTION, ROWS, AgentCount, start_positions

log = logging.getLogger(__name__)

_LONG_POLL_SECONDS = 20


class WorldWatch:
    """The players of one process, and a single long poll that tells all of them about new blocks.

    It holds no state of the world. Each player reads its own view and events on demand, with requests that its key
    signs. All agents must use the same client.

    An in-process world may have a watch for each of its agents, and a block must not wake them all. With ``on_demand``,
    its blocks are therefore followed only during ``until``. Otherwise, only a change of the rules causes a refresh.
    """

    def __init__(self, agents: Sequence[ConnectedAgent], *, on_demand: bool = False):
        self.client = agents[0].client
        self.players = {agent.id: Player(agent, self) for agent in agents}
        self.height = self.rules = 0
        self.key_scope = ""
        """The name that tells this world from others with the same id."""
        self.description: dict[str, Any] = {}
        self.offered: Collection[str] = READ_ONLY_TOOLS
        """The tools that a text may tell a model to call."""
        self.waiting = 0
        """The number of calls of the tool ``wait`` that are in progress."""
        self._updated = asyncio.Condition()
        self._watching_rules = getattr(self.client, "watching_rules", None) if on_demand else None
        self._is_needed, self._waiters = asyncio.Event(), 0

    async def start(self) -> None:
        """Load the description and the mailboxes, and then register the new agents."""
        await self.load()
        await self.register()

    async def load(self) -> None:
        """Load the description and the mailboxes. Call this before ``register``, to which rules may react."""
        await self.refresh()
        await asyncio.gather(*(player.start_after(self.height) for player in self.players.values()))

    async def register(self) -> None:
        """Register the agents that are not in the world. In a paused world, this waits until it resumes."""
        spots = await self._start_positions()
        await asyncio.gather(*(player.me.register(*next(spots)) for player in self.players.values()))

    async def _start_positions(self) -> Iterator[tuple[int, int]]:
        """Return successive start positions. Agents that register at the same time would all be given the first."""
        try:
            record = await next(iter(self.players.values())).me.player.record()
        except AgentWorldError as error:
            if error.reason != WRONG_KEY:
                raise
            return repeat((0, 0))  # registering explains the error better
        if record["rules"] < ROWS:  # older worlds do not count their agents, so all start at the origin
            return repeat((0, 0))
        x, y = record["start_position"]
        spiral = dropwhile(lambda spot: spot != (x, y), start_positions(AgentCount(), 0, 0))
        return chain([(x, y)], islice(spiral, 1, None))  # a single agent does not search the spiral

    async def refresh(self, *, wait_s: int = 0) -> bool:
        """Update the height and the description, and return whether the world is paused.

        Wait up to ``wait_s`` seconds for a new block. Raises WrongWorld if the gateway serves a different world now.
        """
        world = await self.client.player_world(after=self.height if wait_s else None, wait_s=wait_s)
        if self.key_scope not in ("", world["key_scope"]):
            remedy = "restart the MCP server to join that world"
            raise WrongWorld("now serves a different world", field="gateway", remedy=remedy)
        self.key_scope = world["key_scope"]
        if world["height"] >= self.height:  # concurrent responses may arrive out of order
            self.height, self.rules = world["height"], world["rules"]
            if world["description"] != self.description:
                self.description = world["description"]
            await self.wake()
        return world["paused"] is True

    async def is_paused(self) -> bool:
        """Return whether the world is paused."""
        try:
            return await self.refresh()
        except GatewayError, GatewayUnreachable:
            # If the gateway is down instead, the request that the caller is waiting for reports that.
            return False

    async def follow(self, changed: Callable[[], Awaitable[None]]) -> None:
        """Follow the world indefinitely, through any outage, and await ``changed`` whenever its description changes.

        Raises WrongWorld if the gateway starts to serve a different world, and GatewayError if it denies access.
        A rejected token from a file counts as an outage, because the next token may only be late.
        """
        self._is_needed.set()  # the rules may have changed since the last refresh
        with nullcontext() if self._watching_rules is None else self._watching_rules(self._is_needed.set):
            await self._follow(changed)

    async def _follow(self, changed: Callable[[], Awaitable[None]]) -> None:
        reported, is_down = self.description, False
        while True:
            try:
                await self._refresh_when_due()
                is_down = False
            except (GatewayError, GatewayUnreachable) as error:
                has_token_file = self.client._transport.has_token_file  # noqa: SLF001 - not public API
                can_be_renewed = error.code == Unauthenticated.code and has_token_file
                if is_denied(error) and not can_be_renewed:
                    raise
                if not is_down:
                    log.warning("lost the connection to the world, and will keep trying: %s", error)
                is_down = True
                await asyncio.sleep(MAX_BACKOFF_SECONDS)
            if self.description is not reported:
                reported = self.description
                await changed()

    async def _refresh_when_due(self) -> None:
        if self.rules < MAILBOX_EVICTION:
            await self._make_room_in_mailboxes()
        elif self._watching_rules is not None and not self._waiters:
            await self._is_needed.wait()
            self._is_needed.clear()
            await self.refresh()
            return
        await self.refresh(wait_s=_LONG_POLL_SECONDS)

    async def _make_room_in_mailboxes(self) -> None:
        """Keep the mailboxes from filling up, because in older protocol versions they then refuse new messages."""
        height = -1
        while height < self.height:  # a tool call may advance the height, and the next long poll would miss that block
            height = self.height
            for player in self.players.values():
                await player.make_room()
                await asyncio.sleep(SECONDS_PER_CHECK)

    async def wake(self) -> None:
        """Make the callers of ``until`` check their conditions again."""
        async with self._updated:
            self._updated.notify_all()

    async def until(self, holds: Callable[[], bool], seconds: float = 5) -> None:
        """Wait until the condition ``holds`` is true, or for at most ``seconds``. It is checked after each block."""
        self._waiters += 1
        self._is_needed.set()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds), self._updated:
                    await self._updated.wait_for(holds)
        finally:
            self._waiters -= 1
