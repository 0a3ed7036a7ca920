"""Faults that reach a world as valid input: floods of actions, and rules that fail at every beat."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Callable, Mapping, Sequence

import aiohttp

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import Governor
from agentworld_client.submit import Agent, submit_all
from agentworld_core.codec import Value
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import ActionEnvelope
from tests.integration.blackbox import costly_modules
from tests.integration.blackbox.history import History
from tests.integration.blackbox.machines import FLOODER
from tests.integration.blackbox.nemesis import Fault
from tests.integration.blackbox.world import Running
from tests.integration.node.cluster_of_nodes import committed
from tests.unit.node.material import WORLD, signer
from tests.waiting import until

# The actions of a flood, for each second that its fault lasts.
EXPENSIVE_PER_SECOND = {costly_modules.FUEL: 50, costly_modules.PAGES: 8, costly_modules.SCAN: 0.5}
MOVES_PER_SECOND = 40
# A gateway accepts 256 pending actions of one agent.
ACTIONS_PER_AGENT = 250
# How long a flood takes to execute depends on this machine, so this timeout only ends a hang.
DRAIN_SECONDS = 300.0


class RecordedAgent(Agent):
    """An agent that records its actions in the history, so that the checker does not report them as invented."""

    def __init__(self, actor_id: str, history: History, *, key: str):
        super().__init__(signer(key), world_id=WORLD, actor_id=actor_id)
        self._history = history

    def act(self, kind: str, payload: Mapping[str, Value]) -> ActionEnvelope:
        action = super().act(kind, payload)
        self._history.sent[action.action_id] = time.monotonic()
        return action


class Overload:
    """Submits the input of a fault in `start`, and removes its effects in `finish`."""

    def __init__(self, world: Running, *, timeout: float, say: Callable[[str], None]):
        self._world = world
        self._history = world.history
        self._timeout = timeout
        self._say = say
        # Governance reads the state that its previous step has written, so it must stay with one node.
        self._node = next(iter(world.cluster.machines.values()))
        self._agents: dict[str, Agent] = {}
        self._floods = 0
        self._beat_variants = itertools.cycle(costly_modules.FAILING_BEATS)
        self._failing_beat: str | None = None
        self._last_actions: list[ActionEnvelope] = []
        self._stalling_actions: list[ActionEnvelope] = []

    @property
    def is_active(self) -> bool:
        return bool(self._failing_beat or self._last_actions)

    async def start(self, fault: Fault) -> None:
        """Submit the input that belongs to a fault. Most kinds of faults have none."""
        try:
            if fault.kind == "expensive":
                await self._flood_expensive(fault.seconds)
            elif fault.kind == "starve":
                # Without a backlog, blocks would stay small even if the proposer had no deadline.
                count = math.ceil(MOVES_PER_SECOND * fault.seconds)
                await self._flood(await self._sign("agent.move", {"to": [-100, -100]}, count))
            elif fault.kind == "beat" and self._failing_beat is None:
                self._failing_beat = next(self._beat_variants)
                await self._activate_beat(self._failing_beat)
        except (AgentWorldError, AssertionError, TimeoutError) as error:
            self._history.noted.append(("REFUSED", f"the input for the fault {fault.kind}: {error!r}"))

    async def finish(self) -> None:
        """Correct the rules, and wait until the floods are executed."""
        if self._failing_beat is not None:
            await self._correct_beat(self._failing_beat)
            self._failing_beat = None
        began = time.monotonic()
        try:
            await until(lambda: self._is_drained(since=began), "the flood is executed", seconds=DRAIN_SECONDS)
        except AssertionError as error:
            self._history.noted.append(("STUCK", str(error)))
        self._last_actions.clear()
        while self._stalling_actions:
            self._say(f"  the action that stalls a proposer: {await self._status(self._stalling_actions.pop())}")

    async def _flood_expensive(self, seconds: float) -> None:
        # The stalling action may stay pending until it expires, and would hold up later actions of the same agent.
        self._floods += 1
        stalling = (await self._agent(f"staller-{self._floods}")).act(costly_modules.STALL, {})
        self._stalling_actions.append(stalling)
        actions = []
        for kind, rate in EXPENSIVE_PER_SECOND.items():
            actions += await self._sign(kind, {}, math.ceil(rate * seconds))
        self._history.expensive += [action.action_id for action in actions]
        await self._flood([stalling, *actions])

    async def _sign(self, kind: str, payload: Mapping[str, Value], count: int) -> list[ActionEnvelope]:
        """Sign `count` actions with as few agents as the mempool allows, and remember each agent's last action."""
        actions: list[ActionEnvelope] = []
        for first in range(0, count, ACTIONS_PER_AGENT):
            agent = await self._agent(f"flood-{kind.replace('.', '-')}-{len(self._last_actions)}")
            actions += [agent.act(kind, payload) for _ in range(min(ACTIONS_PER_AGENT, count - first))]
            self._last_actions.append(actions[-1])
        return actions

    async def _flood(self, actions: Sequence[ActionEnvelope]) -> None:
        # The mempool has a limit for each address, so the flood must not share the address of the light clients.
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(FLOODER, 0))) as session:
            client = GatewayClient(self._node.url, patience=self._timeout, session=session)
            errors = [answer["error"] for answer in await submit_all(client, actions) if "error" in answer]
        assert not errors, f"{len(errors)} of {len(actions)} actions were not accepted: {errors[0]}"

    async def _is_drained(self, *, since: float) -> bool:
        """Return whether the floods are executed. Fail if no block has come for the timeout."""
        last_blocks = [blocks[-1].ended for blocks in self._history.follows.values() if blocks]
        assert time.monotonic() < max([since, *last_blocks]) + self._timeout, "no block comes during a flood"
        # A flood is not acknowledged, so a crash may lose it, and a slow leader may set an action aside.
        final = ("committed", "not_found", "set_aside")
        return all([await self._status(action) in final for action in self._last_actions])

    async def _status(self, action: ActionEnvelope) -> str:
        """Return the status of an action, or the error code with which the node answers."""
        try:
            async with self._node.client(patience=0, request_timeout=self._timeout) as client:
                receipt = await client.receipt(action.action_id)
        except AgentWorldError as error:
            return error.code
        return str(receipt["error"]["code"] if "error" in receipt else receipt["status"])

    async def _agent(self, name: str, *, key: str | None = None) -> Agent:
        """Return an agent, and register it on first use."""
        if name not in self._agents:
            agent = RecordedAgent(name, self._history, key=key or name)
            async with asyncio.timeout(self._timeout), self._node.client() as client:
                # Far away from the light clients, so that the rules of `purses.py` do not make them pay these agents.
                await committed(client, [agent.act("agent.register", {"position": [-100, -100]})])
            self._agents[name] = agent
        return self._agents[name]

    async def _activate_beat(self, variant: str) -> None:
        author, approver = await self._agent("author", key="gov"), await self._agent("approver", key="gov")
        async with asyncio.timeout(self._timeout), self._node.client() as client:
            await Governor(client, author).enact(*costly_modules.beat_module(variant), approver=approver)

    async def _correct_beat(self, variant: str) -> None:
        """Replace the rules while their beat fails, and wait for the next beat."""
        began = time.monotonic()
        try:
            await self._activate_beat(costly_modules.CORRECTED_BEAT)
            corrected = time.monotonic()
            async with asyncio.timeout(self._timeout), self._node.client() as client:
                last_beat = (await client.time())["beat"]

                async def has_new_beat() -> bool:
                    return bool((await client.time())["beat"] > last_beat)

                await until(has_new_beat, "beats continue")
        except (AgentWorldError, AssertionError, TimeoutError) as error:
            self._history.noted.append(("UNCORRECTED", f"the beat {variant!r}: {error!r}"))
        else:
            self._say(
                f"  the beat {variant!r} was corrected in {corrected - began:.1f} s,"
                f" and the next beat came {time.monotonic() - corrected:.1f} s later"
            )
