"""The main API for agent programs: ``connect`` to a world, submit actions, follow events and read messages.

Requests and event streams reconnect automatically after an interruption.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, overload

from agentworld_client.access.projects import choose_gateway
from agentworld_client.connection.exactly_once import find_unknown_outcome
from agentworld_client.connection.transport import MIN_BACKOFF_SECONDS
from agentworld_client.deadlines import parse_clock_time
from agentworld_client.errors import ActionNotTaken, GatewayError, GatewayUnreachable, OutcomeUnknown
from agentworld_client.events import Event
from agentworld_client.gateway import GatewayClient, find_key, keeping_order
from agentworld_client.identity.agent_keys import SEED_VARIABLE
from agentworld_client.identity.key_lookup import (
    attach_key_ring,
    has_other_keys,
    is_wrong_key,
    wrong_key_error,
)
from agentworld_client.identity.key_rings import open_key_ring
from agentworld_client.identity.player_requests import WRONG_KEY, WRONG_KEY_REMEDY
from agentworld_client.key_change import finish_change, replace_key
from agentworld_client.mailbox_overflow import find_first_unread
from agentworld_client.player import (
    PlayerClient,
    PlayerWorld,
    agent_of_token,
    identify_world,
    open_agent,
    visible_blocks,
)
from agentworld_client.query.bounds import Bound, Moment
from agentworld_client.query.ranges import RangeFinder
from agentworld_client.query.reader import EventReader
from agentworld_client.query.selection import HeightOrTime, build_filter, parse_bounds
from agentworld_client.submit import Agent
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ids import check_agent_id
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.actions import AGENT_LEAVE, AGENT_REGISTER, MAILBOX_CLEAR
from agentworld_core.world.events import MESSAGE_SENT
from agentworld_core.world.modules.apply import AGENT_LEFT
from agentworld_core.world.state import MAILBOX_LIMIT, AgentCount, AgentRecord, start_positions
from agentworld_util.numpy_values import to_builtin

__all__ = ["ConnectedAgent", "Event", "Message", "commit", "connect", "connected"]

log = logging.getLogger(__name__)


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
    ``player`` reads only the data that the rules show to this agent, which is all that the role Player can read.
    """

    def __init__(self, client: GatewayClient, agent: Agent):
        self.client = client
        self.agent = agent
        self.id = agent.actor_id
        self.player = PlayerClient(client, agent)
        self._rekey_lock = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<ConnectedAgent {self.id!r} in {self.agent.world_id!r}>"

    async def register(self, x: int = 0, y: int = 0) -> None:
        """Register the agent at position (x, y). Do nothing if it is already registered.

        At the default position (0, 0), the agent is placed near the origin, next to the agents that came before it.
        Raises Unauthorized if the id belongs to another key.
        """
        plan_registration = self._plan_registration_as_player if self.client.is_player else self._plan_registration
        is_taken, position = await plan_registration(x, y)
        if position is not None:
            try:
                await self.act(AGENT_REGISTER, position=[*position])
            except ActionNotTaken as refused:
                if refused.code == "already_exists":
                    await self.register()
                elif refused.reason == WRONG_KEY:  # also if the id's owner has left
                    is_taken = True
                else:
                    raise
        if is_taken:
            hint = f"To keep agent keys when a container restarts, set {SEED_VARIABLE} to a file in a mounted Secret"
            raise wrong_key_error(self.id, f"{WRONG_KEY_REMEDY}. {hint}")

    async def _plan_registration(self, x: int, y: int) -> tuple[bool, tuple[int, int] | None]:
        """Return whether another key owns the id, and the position at which to register if that is needed."""
        record = await self.client.value(AgentRecord.key(self.id).decode())
        if isinstance(record, dict):
            if record["public_key"] != self.agent.signer.public_key and has_other_keys(self.agent):
                return await find_key(self.client, self.agent) is None, None
            return record["public_key"] != self.agent.signer.public_key, None
        count = await self.client.value(AgentCount.key().decode()) if x == y == 0 else None
        return False, next(start_positions(None if count is None else AgentCount.from_value(count), x, y))

    async def _plan_registration_as_player(self, x: int, y: int) -> tuple[bool, tuple[int, int] | None]:
        try:
            record = await self.player.record()
        except AgentWorldError as error:
            if error.reason != WRONG_KEY:
                raise
            return True, None
        if record["status"] == "active":
            return False, None
        if x == y == 0:
            x, y = record["start_position"]
        return False, (x, y)

    async def view(self) -> dict[str, Any]:
        """Return this agent's current observation. ``views`` has the result of each module's view, by module id."""
        return await self.player.view()

    async def wait_until(self, clock_ms: int) -> None:
        """Wait for the first block at which the world's clock shows ``clock_ms`` or later, such as a rule's deadline.

        The rules have then seen that time. ``view()["clock_ms"]`` is the clock at the latest block. The wait includes
        any pause of the world, and its precision is one beat.

        Raises EndlessWait if the world has no beats, and Unsupported below protocol version 8.
        """
        await self.client._wait_for_clock(parse_clock_time(clock_ms))  # noqa: SLF001 - not public API

    async def leave(self) -> Receipt:
        """Remove the agent from the world and return the receipt. ``register`` brings the agent back.

        Raises the same errors as ``act``.
        """
        return await self.act(AGENT_LEAVE)

    async def rekey(self, key: Ed25519Signer | None = None) -> None:
        """Replace the agent's key with ``key``, or with a new one. The agent keeps its id and all its data.

        The new key takes the place of the old one in the key file or the key store, and the old key is kept beside it.
        Actions and streams continue. If the program is interrupted, the next ``connect`` finds the valid key.

        If you have passed a signer to ``connect``, store ``key`` durably before this call. After an interruption,
        connect with the old key and repeat the call, which succeeds even if the change has already been made.

        Raises Unsupported below protocol version 5, InvalidField if the new key cannot be stored, and the same errors
        as ``act``. If another key owns the id, raises Unauthorized with the new public key, for the administrator.
        """
        async with self._rekey_lock:
            await replace_key(self.client, self.agent, key=key, commit=self.submit)

    async def act(self, kind: str, /, **payload: Any) -> Receipt:
        """Sign and submit an action, wait for its commit, and return the receipt.

        The keyword arguments are the payload, as in ``act("agent.move", to=[3, 4])``. Raises ActionNotTaken, with a
        ``code`` for the reason, if the action is refused. Raises OutcomeUnknown if no gateway reports the outcome in
        time.
        """
        payload = to_builtin(payload)
        if reason := await self.client.refusal(kind, payload):
            raise ActionNotTaken("denied", reason)
        return await self.submit(self.agent.act(kind, payload))

    async def submit(self, action: ActionEnvelope) -> Receipt:
        """Submit an action that is already signed, wait for its commit, and return the receipt.

        Submitting the same action again is safe, because it is executed only once. Raises the same errors as ``act``.
        With the role Player, the receipt's position and event numbers are 0, because they would count hidden events.
        """
        result = await commit(self.client, action)
        events = result.get("events", {"first": 0, "count": 0})
        return Receipt(
            action_id=result["action_id"],
            height=result["height"],
            ok=result["ok"],
            code=result["code"],
            message=result["message"],
            position=result.get("position", 0),
            first_event_id=events["first"],
            event_count=events["count"],
            results=result.get("results"),
        )

    async def events(
        self,
        start: HeightOrTime | None = None,
        *,
        kind: str | Collection[str] = "*",
        follow: bool = True,
        agent: str | None = None,
        to: HeightOrTime | None = None,
    ) -> AsyncIterator[Event]:
        """Yield the world's events in order from ``start``, a height or a time (default: the next block).

        ``kind`` selects one or several event names, each of which may end with ``*``. ``agent`` selects the events that
        this agent id has caused or is named in. With ``follow=False``, the iteration ends at the latest block, and
        raises NotAvailable if the gateway may lack blocks. It logs a warning if the world lacks a name. The stream
        resumes automatically after a node restart.

        With ``to``, it reads only the past, like ``agentworld.history.read_history``, by default from the first block.

        With the role Player, the agent must be registered, and gets only the events that it may see.
        """
        wanted, (first, last) = build_filter(None if kind == "*" else kind, agent=agent), parse_bounds(start, to)
        if last is not None:
            first, follow = first or 1, False
        first, last = await self._find_heights(first, last, follow=follow)
        if self.client.is_player:
            first = (await self.player.record())["height"] + 1 if first is None else first
            blocks = visible_blocks(self.player, first, to=last, wanted=wanted)
        else:
            blocks = self.client.events(first, to=last, wanted=wanted)
        names = set[str]()
        async for block in blocks:
            for entry in block["events"]:
                event = Event.from_json(entry, block["timestamp_ms"])
                if not follow:
                    names.add(event.name)
                yield event
        await EventReader(self.client).explain_unmatched(wanted, names)

    async def _find_heights(
        self, start: Bound | None, to: Bound | None, *, follow: bool
    ) -> tuple[int | None, int | None]:
        """Return the first and the last height for ``events``. None stands for the next block, and for no end."""
        if follow and not isinstance(start, Moment):
            return start, None
        heights = await RangeFinder(self.client).find_heights(start, to, is_live=follow)
        return max(heights.start, 1) if isinstance(start, Moment) else start, None if follow else heights.stop - 1

    async def inbox(self) -> AsyncIterator[Message]:
        """Yield this agent's unread messages, and then new ones as they arrive.

        A message is deleted from the mailbox only after the program has asked for the next one, so the last messages
        are delivered again after a crash. The iteration ends when the agent leaves the world.

        Messages that a full mailbox has dropped are read from the events. Raises NotFound if those are gone too.
        """
        height, waiting = await (self._read_mailbox_as_player() if self.client.is_player else self._read_mailbox())
        sequences = [*map(int, waiting)]
        last = newest = max(sequences, default=0)
        start = height + 1
        if len(waiting) >= MAILBOX_LIMIT and (unread := await find_first_unread(self.player, sequences[0])):
            last, start = unread[0] - 1, unread[1]
        else:
            for sequence, mail in waiting.items():
                yield Message(int(sequence), mail["from"], mail["body"], mail["tick"])
            await self.clear_mailbox(last)
        async for event in self.events(start, kind=(MESSAGE_SENT, AGENT_LEFT), agent=self.id):
            mail = event.payload
            if mail.get("agent_id") == self.id and event.height > height:
                return
            if mail.get("to") == self.id and mail["sequence"] > last:
                last = mail["sequence"]
                yield Message(last, mail["from"], mail["body"], event.height)
                if last >= newest:  # one action deletes all the messages that were waiting
                    await self.clear_mailbox(last)

    async def _read_mailbox(self) -> tuple[int, dict[str, Any]]:
        """Return a height, and the waiting messages by sequence number. They include all that were sent up to it."""
        tip, prefix = await self.client.tip(), f"mail/{self.id}/"
        entries = await self.client.state_entries(prefix)
        return tip.height if tip else 0, {entry["key"].removeprefix(prefix): entry["value"] for entry in entries}

    async def _read_mailbox_as_player(self) -> tuple[int, dict[str, Any]]:
        height = (await self.player.record())["height"]
        return height, await self.player.mailbox()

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
    agent: str | None = None,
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
    them. With a player token, omit both: the token names the agent.

    ``gateway`` is one address, or several separated by commas. It defaults to the environment variable
    AGENTWORLD_GATEWAY, then to the world of the project in the current directory, and then to port 8080 of this
    machine. NotAvailable is raised if the project's world is stopped and another project's has that port.

    ``key`` is a private key file or a signer. Without it, a key is generated for each agent and stored for the next
    run. If the environment variable AGENTWORLD_KEY_SEED_FILE names a file, each agent's key is derived from the seed in
    that file instead. An agent that still has the key of the previous seed moves to the current one, which takes a
    block.

    ``token`` or ``token_file`` gives the bearer token, and ``ca_file`` the CA of the gateway's certificate. They
    default to AGENTWORLD_TOKEN, AGENTWORLD_TOKEN_FILE and AGENTWORLD_CA_FILE, or else to those of the user's own local
    world. If AGENTWORLD_GATEWAY is set, no other gateway gets the token of the environment. A player's link with
    ``#token=`` is both the address and the token.

    If no gateway responds, requests are retried for ``patience`` seconds; the default is long enough for a world to
    restart. The initial connection is retried for only ten seconds, and then raises GatewayUnreachable.
    """
    url = gateway or os.environ.get("AGENTWORLD_GATEWAY")
    if not url:
        url, notice = choose_gateway()
        if notice:
            log.warning("%s", notice)
    # Each agent may have an event stream and a submission open at the same time. Stay below the common limit of 1,024
    # open files.
    connections = 100 if agents is None else 900
    async with GatewayClient(
        url, connections=connections, token=token, token_file=token_file, ca_file=ca_file
    ) as client:
        connected_agents = await _create_agents(client, None, key=key, agent=agent, agents=agents)
        client.patience = patience
        changes = (finish_change(client, each.agent, commit=each.submit) for each in connected_agents)
        for failure in filter(None, await asyncio.gather(*changes, return_exceptions=True)):
            raise failure
        yield connected_agents[0] if agents is None else connected_agents


async def connected(
    client: GatewayClient, signing: Callable[..., Agent], *, key: _Key, agent: str | None, agents: Iterable[str] | None
) -> Any:
    """Create the ``ConnectedAgent``, or the list of them, that ``connect`` yields.

    ``signing`` creates an ``Agent`` from an id, a signer or None, and the genesis. It is not used for the role
    Player, which cannot read the genesis. Raises TypeError if both ``agent`` and ``agents`` are given, or if neither is
    given and the token names no agent. Raises InvalidField for an invalid or duplicate id.
    """
    connected_agents = await _create_agents(client, signing, key=key, agent=agent, agents=agents)
    return connected_agents[0] if agents is None else connected_agents


async def _create_agents(
    client: GatewayClient,
    signing: Callable[..., Agent] | None,
    *,
    key: _Key,
    agent: str | None,
    agents: Iterable[str] | None,
) -> list[ConnectedAgent]:
    usage = 'connect takes either agent="ada" or agents=["ada", "bob"]'
    if (agent is not None and agents is not None) or isinstance(agents, str):
        raise TypeError(usage)
    names = [*(agents or ())] if agent is None else [agent]
    for name in names:
        check_agent_id(name)
    if duplicates := [name for name, count in Counter(names).items() if count > 1]:
        raise InvalidField("is listed more than once", field="agent", value=duplicates[0])
    ring = None if key is None else open_key_ring(key)
    world = await identify_world(client)
    if agent is None and agents is None:
        if not agent_of_token(world):
            raise TypeError(f"{usage}, unless a player token names the agent")
        names = [agent_of_token(world)]

    async def create_agent(name: str) -> Agent:
        if signing is None or isinstance(world, PlayerWorld):
            return await open_agent(client, name, world=world, ring=ring)
        created = signing(name, None if ring is None else ring.first, world)
        if ring is not None and created.signer.key_id == ring.first.key_id:
            attach_key_ring(created, ring)
        return created

    return [ConnectedAgent(client, await create_agent(name)) for name in names]


def refusal_error(refused: Mapping[str, Any]) -> ActionNotTaken:
    """Build the error for a refused action from its JSON receipt, or from the JSON error of a gateway.

    A gateway's message, such as "is not registered", has its subject in the fields ``field`` and ``value``.
    """
    message, field, remedy = refused["message"], refused.get("field"), refused.get("remedy")
    if field == "actor_id" and "value" in refused:
        message = f"the agent {refused['value']} {message}"
        remedy = remedy and remedy.replace(f"send {AGENT_REGISTER}", "call register()")
    elif field not in (None, "payload_cbor"):  # the kernel's text about a payload names its own field
        message = f"{field}: {message}"
    return ActionNotTaken(refused["code"], message, remedy=remedy, reason=refused.get("reason"))


async def commit(client: GatewayClient, action: ActionEnvelope) -> dict[str, Any]:
    """Submit an action until it is committed, and return the gateway's JSON receipt.

    Raises ActionNotTaken if the action is refused, and OutcomeUnknown if the outcome is still unknown after the
    client's ``patience``. Raises GatewayError with the status 401 or 403 only if the action was not delivered.
    """
    deadline = asyncio.get_running_loop().time() + client.patience
    async with keeping_order(client, [action]):
        return await _submit_until_committed(client, action, deadline)


async def _submit_until_committed(client: GatewayClient, action: ActionEnvelope, deadline: float) -> dict[str, Any]:
    now = asyncio.get_running_loop().time
    while True:
        try:
            (result,) = await client.submit([action], wait=True)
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
            if is_wrong_key(refused):
                refused = {**refused, "remedy": WRONG_KEY_REMEDY, "reason": WRONG_KEY}
            raise refusal_error(refused)
        if now() > deadline:
            raise OutcomeUnknown(
                "the action is not committed yet" if refused is None else refused["message"], action=action
            )
        await asyncio.sleep(MIN_BACKOFF_SECONDS)
