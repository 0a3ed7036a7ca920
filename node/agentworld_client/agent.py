"""The main API for agent programs: ``connect`` to a world, submit actions, follow events and read messages.

Requests and event streams reconnect automatically after an interruption.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, overload

from agentworld_client import keys
from agentworld_client._moved import keep_old_names
from agentworld_client.agent_keys import SEED_VARIABLE, kept
from agentworld_client.errors import ActionNotTaken, GatewayError, GatewayUnreachable, OutcomeUnknown
from agentworld_client.events import Event, EventFilter
from agentworld_client.exactly_once import find_unknown_outcome
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent, submit_all
from agentworld_client.transport import MIN_BACKOFF_SECONDS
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
    """A message in an agent's mailbox.

    ``sequence`` is its number in the mailbox, ``sender`` is the id of the sending agent, and ``height`` is the block in
    which it was sent.
    """

    sequence: int
    sender: str
    body: Any
    height: int


class ConnectedAgent:
    """An agent with a connection to its world. Create one with ``connect``.

    ``id`` is the agent's id, ``client`` reads the world, and ``agent`` signs actions without submitting them.
    """

    def __init__(self, client: GatewayClient, agent: Agent):
        self.client = client
        self.agent = agent
        self.id = agent.actor_id

    def __repr__(self) -> str:
        return f"<ConnectedAgent {self.id!r} in {self.agent.world_id!r}>"

    async def register(self, x: int = 0, y: int = 0) -> None:
        """Register the agent at position (x, y). Do nothing if it is already registered.

        At the default position (0, 0), the agent is placed near the origin, next to the agents that came before it.
        Raises Unauthorized if the id belongs to another key.
        """
        record = await self.client.value(AgentRecord.key(self.id).decode())
        is_taken = isinstance(record, dict) and record["public_key"] != self.agent.signer.public_key
        if record is None:
            count = await self.client.value(AgentCount.key().decode()) if x == y == 0 else None
            position = next(start_positions(None if count is None else AgentCount.from_value(count), x, y))
            try:
                await self.act(AGENT_REGISTER, position=[*position])
            except ActionNotTaken as refused:
                if refused.code == "already_exists":
                    await self.register()
                elif refused.code == "unauthorized":  # also if the id's owner has left
                    is_taken = True
                else:
                    raise
        if is_taken:
            remedy = (
                "use the key that registered this agent, or choose a different ID. To keep agent keys when a container"
                f" restarts, set {SEED_VARIABLE} to a file in a mounted Secret"
            )
            raise Unauthorized("is registered with a different key", field="agent", value=self.id, remedy=remedy)

    async def leave(self) -> Receipt:
        """Remove the agent from the world and return the receipt. ``register`` brings the agent back.

        Raises the same errors as ``act``.
        """
        return await self.act(AGENT_LEAVE)

    async def act(self, kind: str, /, **payload: Value) -> Receipt:
        """Sign and submit an action, wait for its commit, and return the receipt.

        The keyword arguments are the payload, as in ``act("agent.move", to=[3, 4])``. Raises ActionNotTaken, with a
        ``code`` for the reason, if the action is refused. Raises OutcomeUnknown if no gateway reports the outcome in
        time.
        """
        if reason := await self.client.refusal(kind, payload):
            raise ActionNotTaken("denied", reason)
        return await self.submit(self.agent.act(kind, payload))

    async def submit(self, action: ActionEnvelope) -> Receipt:
        """Submit an action that is already signed, wait for its commit, and return the receipt.

        Submitting the same action again is safe, because it is executed only once. Raises the same errors as ``act``.
        """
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
        """Yield the world's events in order from height ``start`` (default: the next block).

        ``kind`` selects one or several event names, each of which may end with ``*``. ``agent`` selects the events that
        this agent id has caused or is named in. With ``follow=False``, the iteration ends at the latest block. The
        stream resumes automatically after a node restart.
        """
        kinds: tuple[str, ...]
        if kind == "*":
            kinds = ()
        elif isinstance(kind, str):
            kinds = (kind,)
        else:
            # An empty collection must match no event, whereas an empty filter would match all.
            kinds = tuple(kind) or ("",)
        to = None
        if not follow:
            tip = await self.client.tip()
            to = 0 if tip is None else tip.height
        async for block in self.client.events(start, to=to, wanted=EventFilter(kinds, agent)):
            for event in map(Event.from_json, block["events"]):
                yield event

    async def inbox(self) -> AsyncIterator[Message]:
        """Yield the messages in this agent's mailbox, and then new ones as they arrive.

        A message is deleted from the mailbox only after the program has asked for the next one, so the last messages
        are delivered again after a crash. The iteration ends when the agent leaves the world.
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
        """Delete the messages up to sequence number ``last`` from the mailbox, if they are still there."""
        if last:
            try:
                await self.act(MAILBOX_CLEAR, up_to=last)
            except ActionNotTaken as refused:
                if refused.code != "not_found":  # another process has cleared them, or the agent has left
                    raise


_Key = Ed25519Signer | Path | str | None


@overload
def connect(
    gateway: str | None = None,
    *,
    key: _Key = None,
    agent: str,
    patience: float = 300.0,
    token: str | None = None,
    token_file: Path | str | None = None,
    ca_file: Path | str | None = None,
) -> AbstractAsyncContextManager[ConnectedAgent]: ...
@overload
def connect(
    gateway: str | None = None,
    *,
    key: _Key = None,
    agents: Iterable[str],
    patience: float = 300.0,
    token: str | None = None,
    token_file: Path | str | None = None,
    ca_file: Path | str | None = None,
) -> AbstractAsyncContextManager[list[ConnectedAgent]]: ...
@asynccontextmanager
async def connect(
    gateway: str | None = None,
    *,
    key: _Key = None,
    agent: str | None = None,
    agents: Iterable[str] | None = None,
    patience: float = 300.0,
    token: str | None = None,
    token_file: Path | str | None = None,
    ca_file: Path | str | None = None,
) -> AsyncIterator[Any]:
    """Connect to a world, and yield a ``ConnectedAgent`` for the id ``agent``. Use it with ``async with``.

    Pass ``agents`` instead of ``agent`` to get a list of agents that share one client. This function does not register
    them.

    ``gateway`` is one address, or several separated by commas. It defaults to the environment variable
    AGENTWORLD_GATEWAY, and then to this machine. ``key`` is a private key file or a signer. Without it, a key is
    generated for each agent and stored for the next run. If the environment variable AGENTWORLD_KEY_SEED_FILE names a
    file, each agent's key is derived from the seed in that file instead.

    ``token`` or ``token_file`` gives the bearer token for a world with access control, and ``ca_file`` the CA of its
    certificate. They default to AGENTWORLD_TOKEN, AGENTWORLD_TOKEN_FILE and AGENTWORLD_CA_FILE.

    If no gateway responds, requests are retried for ``patience`` seconds; the default is long enough for a world to
    restart. The initial connection is retried for only ten seconds, and then raises GatewayUnreachable.
    """
    url = gateway or os.environ.get("AGENTWORLD_GATEWAY") or DEFAULT_GATEWAY
    # Each agent may have an event stream and a submission open at the same time. Stay below the common limit of 1,024
    # open files.
    connections = 100 if agents is None else 900
    async with GatewayClient(
        url, connections=connections, token=token, token_file=token_file, ca_file=ca_file
    ) as client:
        connected_agents = await connected(client, _create_agent, key=key, agent=agent, agents=agents)
        client.patience = patience
        yield connected_agents


def _create_agent(name: str, signer: Ed25519Signer | None, genesis: Genesis) -> Agent:
    """Create an agent that signs with the given key, or else with the key in the user's key store."""
    return Agent(signer or kept(name, genesis), world_id=genesis.world_id, actor_id=name)


async def connected(
    client: GatewayClient, signing: Callable[..., Agent], *, key: _Key, agent: str | None, agents: Iterable[str] | None
) -> Any:
    """Create the ``ConnectedAgent``, or the list of them, that ``connect`` yields.

    ``signing`` creates an ``Agent`` from an id, a signer or None, and the genesis. Raises TypeError unless exactly one
    of ``agent`` and ``agents`` is given, and InvalidField for a duplicate id.
    """
    if (agent is None) == (agents is None) or isinstance(agents, str):
        raise TypeError('connect takes either agent="ada" or agents=["ada", "bob"]')
    names = [*(agents or ())] if agent is None else [agent]
    if duplicates := [name for name, count in Counter(names).items() if count > 1]:
        raise InvalidField("is listed more than once", field="agent", value=duplicates[0])
    signer = key if key is None or isinstance(key, Ed25519Signer) else keys.load(Path(key))
    genesis = await client.genesis()
    connected_agents = [ConnectedAgent(client, signing(name, signer, genesis)) for name in names]
    return connected_agents if agent is None else connected_agents[0]


async def commit(client: GatewayClient, action: ActionEnvelope) -> dict[str, Any]:
    """Submit an action until it is committed, and return the gateway's JSON receipt.

    Raises ActionNotTaken if the action is refused, and OutcomeUnknown if the outcome is still unknown after the
    client's ``patience``. Raises GatewayError with the status 401 or 403 only if the action was not delivered.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + client.patience
    while True:
        try:
            (result,) = await submit_all(client, [action], wait=True)
        except (GatewayError, GatewayUnreachable) as error:
            if not error.retryable and find_unknown_outcome([action], error) is None:
                raise
            raise OutcomeUnknown(str(error), action=action) from error
        refused = result.get("error") or None
        if refused is None and result.get("ok") is False:  # committed, but refused by the rules
            refused = result
        if refused is None and result["status"] == "committed":
            return result
        # "waiting" means that another action with this nonce is in the mempool. Either of them may still be committed.
        if refused is not None and not refused.get("retryable") and "waiting" not in refused:
            raise ActionNotTaken(refused["code"], refused["message"], remedy=refused.get("remedy"))
        if now() > deadline:
            raise OutcomeUnknown(
                "the action is not committed yet" if refused is None else refused["message"], action=action
            )
        await asyncio.sleep(MIN_BACKOFF_SECONDS)


keep_old_names(__name__)
