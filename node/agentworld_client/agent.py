"""Agent session: submits actions, follows events and reads messages; reconnects after any interruption."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, overload

from agentworld_client import keys
from agentworld_client.agent_keys import kept
from agentworld_client.errors import ActionNotTaken, GatewayError, GatewayUnreachable, OutcomeUnknown
from agentworld_client.events import Event, EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent, submit_all
from agentworld_client.transport import SHORTEST_PAUSE
from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, Unauthorized
from agentworld_core.messages import ActionEnvelope, Genesis, Receipt
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.actions import AGENT_LEAVE, AGENT_REGISTER, MAILBOX_CLEAR
from agentworld_core.world.events import MESSAGE_SENT
from agentworld_core.world.modules.apply import AGENT_LEFT
from agentworld_core.world.state import AgentCount, AgentRecord, start_positions

__all__ = ["DEFAULT_GATEWAY", "ConnectedAgent", "Event", "Message", "commit", "connect", "connected"]

DEFAULT_GATEWAY = "http://127.0.0.1:8080"


@dataclass(frozen=True)
class Message:
    """What another agent has written, and at which height."""

    sequence: int
    sender: str
    body: Any
    height: int


class ConnectedAgent:
    """An agent and its way into the world; ``connect`` makes one."""

    def __init__(self, client: GatewayClient, agent: Agent):
        self.client = client
        self.agent = agent
        self.id = agent.actor_id

    def __repr__(self) -> str:
        return f"<ConnectedAgent {self.id!r} in {self.agent.world_id!r}>"

    async def register(self, x: int = 0, y: int = 0) -> None:
        """Puts the agent into the world, unless it is there; Unauthorized when its id belongs to another key.

        In the middle of the world it begins beside those who are there.
        """
        record = await self.client.value(AgentRecord.key(self.id).decode())
        is_taken = isinstance(record, dict) and record["public_key"] != self.agent.signer.public_key
        if record is None:
            count = await self.client.value(AgentCount.key().decode()) if x == y == 0 else None
            place = next(start_positions(None if count is None else AgentCount.from_value(count), x, y))
            try:
                await self.act(AGENT_REGISTER, position=[*place])
            except ActionNotTaken as refused:
                if refused.code == "already_exists":
                    await self.register()
                elif not (is_taken := refused.code == "unauthorized"):  # also by one who has left
                    raise
        if is_taken:
            remedy = "use the key that registered it, or another id"
            raise Unauthorized("belongs to another key", field="agent", value=self.id, remedy=remedy)

    async def leave(self) -> Receipt:
        """Leaves the world, and raises as ``act`` does; ``register`` brings the agent back."""
        return await self.act(AGENT_LEAVE)

    async def act(self, kind: str, /, **payload: Value) -> Receipt:
        """Does something, such as ``act("agent.move", to=[3, 4])``, and returns its receipt once it is committed.

        Raises ActionNotTaken when it is refused, with the code that says why, and OutcomeUnknown when no node has said
        in time what became of it.
        """
        if why := await self.client.refusal(kind, payload):
            raise ActionNotTaken("denied", why)
        return await self.submit(self.agent.act(kind, payload))

    async def submit(self, action: ActionEnvelope) -> Receipt:
        """Brings a signed action into the world, and raises as ``act`` does; submitted again, it counts once."""
        result = await commit(self.client, action)
        events = result["events"]
        return Receipt(
            **{name: result[name] for name in ("action_id", "height", "position", "ok", "code", "message")},
            first_event_id=events["first"],
            event_count=events["count"],
            results=result.get("results"),
        )

    async def events(
        self,
        start: int | None = None,
        *,
        kind: str | Collection[str] = "*",
        follow: bool = True,
        agent: str | None = None,
    ) -> AsyncIterator[Event]:
        """Yields what happens, from a height on (default: the next block); goes on by itself after a restart.

        ``kind`` leaves out others, and may be several, or end with ``*``; ``agent`` leaves out what that agent has
        not caused and what does not name it. Without ``follow`` it ends with the newest block.
        """
        kinds = () if kind == "*" else (kind,) if isinstance(kind, str) else tuple(kind) or ("",)  # none is no event
        newest = None if follow else await self.client.tip()
        to = None if follow else 0 if newest is None else newest.height
        async for block in self.client.events(start, to=to, wanted=EventFilter(kinds, agent)):
            for event in map(Event.from_json, block["events"]):
                yield event

    async def inbox(self) -> AsyncIterator[Message]:
        """Yields the messages to this agent: those that wait, and then new ones as they come.

        They leave the mailbox when the program has asked for the next one, so after a crash the last ones come again.
        It ends when the agent leaves the world.
        """
        tip = await self.client.tip()
        prefix = f"mail/{self.id}/"
        last = 0
        for entry in await self.client.state_entries(prefix):
            last, mail = int(entry["key"].removeprefix(prefix)), entry["value"]
            yield Message(last, mail["from"], mail["body"], mail["tick"])
        await self.clear_mailbox(last)
        start = 1 if tip is None else tip.height + 1
        async for event in self.events(start, kind=(MESSAGE_SENT, AGENT_LEFT), agent=self.id):
            mail = event.payload
            if mail.get("agent_id") == self.id:
                return
            if mail.get("to") == self.id and mail["sequence"] > last:
                last = mail["sequence"]
                yield Message(last, mail["from"], mail["body"], event.height)
                await self.clear_mailbox(last)

    async def clear_mailbox(self, last: int) -> None:
        """Removes the messages up to a number from the mailbox, as far as they are there."""
        if last:
            try:
                await self.act(MAILBOX_CLEAR, up_to=last)
            except ActionNotTaken as refused:
                if refused.code != "not_found":  # another program of this agent was faster, or it has left
                    raise


_Key = Ed25519Signer | Path | str | None


@overload
def connect(
    gateway: str | None = None, *, key: _Key = None, agent: str, patience: float = 300.0
) -> AbstractAsyncContextManager[ConnectedAgent]: ...
@overload
def connect(
    gateway: str | None = None, *, key: _Key = None, agents: Iterable[str], patience: float = 300.0
) -> AbstractAsyncContextManager[list[ConnectedAgent]]: ...
@asynccontextmanager
async def connect(
    gateway: str | None = None,
    *,
    key: _Key = None,
    agent: str | None = None,
    agents: Iterable[str] | None = None,
    patience: float = 300.0,
) -> AsyncIterator[Any]:
    """Connects an agent with its world, through one gateway or several with commas between their addresses.

    ``gateway`` is that of the variable AGENTWORLD_GATEWAY, or of this machine, unless it is given; ``key`` the file of
    the agent's private key, or else one that is made and kept for the next time. For ``patience`` seconds everything is
    tried again when no gateway answers, as long as a world may take to restart; only when the connection is made, ten
    seconds are enough. With ``agents`` in the place of ``agent`` it gives a list of them, who share one client.
    """
    url = gateway or os.environ.get("AGENTWORLD_GATEWAY") or DEFAULT_GATEWAY
    # Each agent may listen and wait for a receipt at once; but many systems let a program open 1,024 files only.
    async with GatewayClient(url, connections=100 if agents is None else 900) as client:
        found = await connected(client, _signing, key=key, agent=agent, agents=agents)
        client.patience = patience
        yield found


def _signing(name: str, signer: Ed25519Signer | None, genesis: Genesis) -> Agent:
    return Agent(signer or kept(name, genesis), world_id=genesis.world_id, actor_id=name)


async def connected(
    client: GatewayClient, signing: Callable[..., Agent], *, key: _Key, agent: str | None, agents: Iterable[str] | None
) -> Any:
    """Returns what ``connect`` gives; ``signing`` makes an agent of its id, its key or None, and the genesis."""
    if (agent is None) == (agents is None) or isinstance(agents, str):
        raise TypeError('connect takes either agent="ada" or agents=["ada", "bob"]')
    names = [*(agents or ())] if agent is None else [agent]
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise InvalidField("is named twice", field="agent", value=twice[0])
    signer = key if key is None or isinstance(key, Ed25519Signer) else keys.load(Path(key))
    genesis = await client.genesis()
    found = [ConnectedAgent(client, signing(name, signer, genesis)) for name in names]
    return found if agent is None else found[0]


async def commit(client: GatewayClient, action: ActionEnvelope) -> dict[str, Any]:
    """Submits an action until it is committed and returns its receipt as the gateway gives it.

    Raises ActionNotTaken when it is refused, OutcomeUnknown when that has not been said for the client's patience.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + client.patience
    while True:
        try:
            (result,) = await submit_all(client, [action], wait=True)
        except (GatewayError, GatewayUnreachable) as error:
            if not error.retryable:
                raise
            raise OutcomeUnknown(str(error), action=action) from error
        refused = result.get("error") or (result if result.get("ok") is False else None)
        if refused is None and result["status"] == "committed":
            return result
        # Where another action waits under the same nonce, it is open which of the two is committed.
        if refused is not None and not refused.get("retryable") and "waiting" not in refused:
            raise ActionNotTaken(refused["code"], refused["message"], remedy=refused.get("remedy"))
        if now() > deadline:
            raise OutcomeUnknown("is not committed yet" if refused is None else refused["message"], action=action)
        await asyncio.sleep(SHORTEST_PAUSE)
