"""Exactly-once submission: retry each signed action until it is accepted or permanently refused.

An action that may have been accepted is only ever resent unchanged, and the world deduplicates it by its id. It is
signed again with a new nonce only if a gateway has refused its nonce and the state confirms that the nonce is spent, so
that the original can never be committed. The new action then replaces the original, even if the caller submits the
original again.

There is one exception. If a later action of the same program has spent the nonce, the refusal is final, because signing
again would reverse the order of the two actions.

An action that is refused because its agent's key has been replaced is signed with the new key, if the agent has it. It
keeps its nonce, which each key counts separately. The actions thus stay in order, and signing twice gives one action.

An ``ActionEnvelope`` is frozen, so the submission state is attached to it as attributes that are not part of the
message:

- ``_renewal``: the function that signs the action again, or the action that has replaced it.
- ``_turns``: the ``Turns`` of the agent that signed it.
- ``_may_be_committed``: whether an earlier request may have delivered it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from agentworld_client.connection.transport import MIN_BACKOFF_SECONDS, log
from agentworld_client.errors import GatewayError, GatewayUnreachable, OutcomeUnknown, is_denied, retry_after_ms
from agentworld_client.identity.key_lookup import is_wrong_key
from agentworld_client.identity.player_requests import SigningAgent
from agentworld_core.codec import Value
from agentworld_core.errors import AgentWorldError, NonceUsed, ReceiptPruned
from agentworld_core.messages import ActionEnvelope
from agentworld_core.signing import key_id_of
from agentworld_core.world.actions import sign_action
from agentworld_core.world.state import ORDERED_NONCES, NonceWindow, RulesRecord

MAX_SIGNING_ROUNDS = 20
"""The maximum number of times that a submission signs actions again because other programs have used their nonces."""


SignAgain = Callable[[ActionEnvelope, NonceWindow], ActionEnvelope]
"""A function that signs a copy of an action with a new nonce, given the nonces that the agent has already used."""


class Turns:
    """Starts the submissions of one agent in order, with at most ``AT_ONCE`` in flight.

    A node expects an agent's nonces in order, and waits only briefly for a missing one. An earlier action must
    therefore not wait for a free connection while later ones are sent, even through a different client. ``first`` and
    ``last`` bound the current run of consecutive nonces that this program has signed.
    """

    AT_ONCE = 64

    def __init__(self, nonce: int) -> None:
        self.first = self.last = nonce
        self._loop_and_semaphore: tuple[asyncio.AbstractEventLoop, asyncio.Semaphore] | None = None
        self._gate: asyncio.Lock | None = None
        self._tasks_at_gate = 0

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the semaphore: a copy limits its own submissions."""
        return {**vars(self), "_loop_and_semaphore": None, "_gate": None, "_tasks_at_gate": 0}

    def here(self) -> asyncio.Semaphore:
        """Return the semaphore that a submission holds while it is in flight. Each event loop gets a new one."""
        loop = asyncio.get_running_loop()
        if self._loop_and_semaphore is None or self._loop_and_semaphore[0] is not loop:
            self._loop_and_semaphore = loop, asyncio.Semaphore(self.AT_ONCE)
        return self._loop_and_semaphore[1]

    @asynccontextmanager
    async def _at_gate(self) -> AsyncIterator[None]:
        """Hold the gate, which exists only during a change of the key and lets the waiting tasks through in order."""
        gate = self._gate = self._gate or asyncio.Lock()
        self._tasks_at_gate += 1
        try:
            async with gate:
                yield
        finally:
            self._tasks_at_gate -= 1
            if not self._tasks_at_gate:
                self._gate = None

    def overtaken(self, nonce: int, used: NonceWindow) -> bool:
        """Return whether a later action of this program has been committed ahead of the action with ``nonce``.

        ``used`` has the agent's used nonces. An overtaken action must not be signed again, because the two actions
        would then run in reverse order.
        """
        highest_used = used.next_free - 1
        return nonce < highest_used and self.first <= highest_used <= self.last


async def wait_for_turn(actions: Sequence[ActionEnvelope]) -> asyncio.Semaphore | None:
    """Wait until the first action's agent may submit, and return the semaphore that the caller must then release.

    Actions that wait for a change of the agent's key get the new one.
    """
    turns: Turns | None = getattr(actions[0], "_turns", None) if actions else None
    if turns is None:
        return None
    if turns._gate is not None:  # noqa: SLF001
        async with turns._at_gate():  # noqa: SLF001
            for action in map(latest_version, actions):
                if not may_be_committed(action):
                    _sign_with_current_key(action)
    semaphore = turns.here()
    await semaphore.acquire()
    return semaphore


@asynccontextmanager
async def submitting_alone(action: ActionEnvelope) -> AsyncIterator[None]:
    """Wait for the earlier submissions of an action's agent, and hold back later ones. The action itself may pass."""
    turns: Turns = getattr(action, "_turns")  # noqa: B009 - not a field of the message
    object.__delattr__(action, "_turns")
    async with turns._at_gate(), AsyncExitStack() as stack:  # noqa: SLF001
        for _ in range(turns.AT_ONCE):
            await stack.enter_async_context(turns.here())
        yield


def _sign_with_current_key(action: ActionEnvelope) -> ActionEnvelope:
    """Replace an action that can never be executed with one signed by its agent's current key, and return that."""
    agent = signing_agent(action)
    if agent is None or agent.signer.public_key == action.public_key:
        return action
    successor = sign_action(action, agent.signer)
    for name in ("_renewal", "_turns"):
        object.__setattr__(successor, name, getattr(action, name, None))
    object.__setattr__(action, "_renewal", successor)
    return successor


def may_be_committed(action: ActionEnvelope) -> bool:
    """Return whether this action may already be committed, because an earlier request may have delivered it."""
    return getattr(action, "_may_be_committed", False)


def was_turned_away(result: dict[str, Any]) -> bool:
    """Return whether the gateway refused an action because its nonce was used. It then never entered the mempool."""
    return _refusal(result).get("code") in (NonceUsed.code, ReceiptPruned.code)


def _nonce_is_taken_by_another(action: ActionEnvelope, result: dict[str, Any]) -> bool:
    """Return whether a different action has used the nonce, so that signing again cannot execute this one twice."""
    code = _refusal(result).get("code")
    return code == NonceUsed.code or (code == ReceiptPruned.code and not may_be_committed(action))


def allow_signing_again(action: ActionEnvelope, sign_again: SignAgain) -> ActionEnvelope:
    """Attach the function that signs an action again if its nonce is spent, and return the action.

    A copy of the action does not inherit the function.
    """
    object.__setattr__(action, "_renewal", sign_again)
    return action


def signing_agent(action: ActionEnvelope) -> SigningAgent | None:
    """Return the ``Agent`` that would sign an action again, or None if no agent would."""
    return getattr(getattr(latest_version(action), "_renewal", None), "__self__", None)


def latest_version(action: ActionEnvelope) -> ActionEnvelope:
    """Return the latest replacement of an action that was signed again, or else the action itself."""
    while isinstance(successor := getattr(action, "_renewal", None), ActionEnvelope):
        action = successor
    return action


class Submission:
    """One batch of actions that is being submitted, with the latest result of each.

    ``post`` sends actions to a gateway and returns their results. ``read`` returns the value of a state key. With
    ``wait``, the gateway is asked to respond only after the commit. ``recover_key`` gets an agent and its refused
    public key, and returns whether the agent now signs with the key that the world has.
    """

    def __init__(
        self,
        actions: Iterable[ActionEnvelope],
        *,
        wait: bool,
        post: Callable[[Sequence[ActionEnvelope], bool], Awaitable[list[dict[str, Any]]]],
        read: Callable[[str], Awaitable[Value]],
        recover_key: Callable[[SigningAgent, bytes], Awaitable[bool]] | None = None,
    ):
        self._recover_key = recover_key
        self._actions = [latest_version(action) for action in actions]
        self._wait = wait
        self._post = post
        self._read = read
        self._results: list[dict[str, Any]] = []

    async def run(self, patience: float) -> list[dict[str, Any]]:
        """Submit the actions, retry the refused ones where that is safe, and return one result per action.

        Actions that were refused with a retry delay are resent until none of them has been accepted for ``patience``
        seconds.
        """
        now = asyncio.get_running_loop().time
        self._results = await self._post(self._actions, self._wait)
        if len(self._results) == 1 and self._results[0].get("ok") is True:  # the common case needs no further checks
            return self._results
        deadline = now() + patience
        rounds_left = MAX_SIGNING_ROUNDS
        while True:
            if rounds_left and (indexes := await self._sign_with_new_keys()):
                rounds_left -= 1
            elif rounds_left and (indexes := self._refused_for_nonce()):
                if await self._sign_again(indexes):
                    rounds_left -= 1
                else:
                    rounds_left = 0
            else:
                delays = {index: delay for index, result in enumerate(self._results) if (delay := _retry_delay(result))}
                delays_in_time = [delay for delay in delays.values() if now() + delay <= deadline]
                if not delays_in_time:
                    return self._results
                await asyncio.sleep(max(delays_in_time))  # the longest delay lets the most actions share one request
                indexes = list(delays)
            await self._resend(indexes)
            if not all(_retry_delay(self._results[index]) for index in indexes):
                deadline = now() + patience

    async def _resend(self, indexes: Sequence[int]) -> None:
        """Resend the actions at these indexes and store their results.

        If the request fails, its error becomes the result of each of them, so that the results of the other actions are
        not lost. The error is raised if there are no other actions.
        """
        # If the wait for a commit has already timed out once, do not wait again for the remaining actions.
        self._wait = self._wait and not any(result.get("status") == "pooled" for result in self._results)
        actions = [self._actions[index] for index in indexes]
        try:
            results = await self._post(actions, self._wait)
        except (GatewayError, GatewayUnreachable) as error:
            if len(actions) == len(self._results):
                raise
            results = error_results(actions, error)
        for index, result in zip(indexes, results, strict=True):
            self._results[index] = result

    async def _sign_with_new_keys(self) -> list[int]:
        """Sign the actions that were refused for their key with the agent's valid key, and return their indexes."""
        indexes = []
        is_recovered: dict[tuple[str, bytes], bool] = {}
        for index, result in enumerate(self._results):
            action = self._actions[index]
            if self._recover_key is None or not is_wrong_key(_refusal(result)):
                continue
            if (agent := signing_agent(action)) is None:
                continue
            if (sender := (action.actor_id, action.public_key)) not in is_recovered:
                try:
                    is_recovered[sender] = await self._recover_key(agent, action.public_key)
                except AgentWorldError as error:  # the caller gets the refusals, which are accurate
                    log.warning("failed to look for the current key of %s: %s", action.actor_id, error)
                    is_recovered[sender] = False
            if is_recovered[sender]:
                self._actions[index] = _sign_with_current_key(latest_version(action))
                indexes.append(index)
        return indexes

    def _refused_for_nonce(self) -> list[int]:
        """Return the indexes of the actions that were refused for their nonce and can be signed again."""
        return [
            index
            for index, (action, result) in enumerate(zip(self._actions, self._results, strict=True))
            if _nonce_is_taken_by_another(action, result) and hasattr(action, "_renewal")
        ]

    async def _sign_again(self, indexes: Sequence[int]) -> bool:
        """Sign the actions at these indexes again, if the state confirms that their nonces are spent.

        Returns False if the state cannot be read.
        """
        used: dict[str, NonceWindow] = {}
        rules: Value = None
        is_undecided = False
        for index in indexes:
            action = self._actions[index]
            key = NonceWindow.key(action.actor_id, key_id_of(action.public_key)).decode()
            if key not in used:
                try:
                    record = await self._read(key)
                    used[key] = NonceWindow() if record is None else NonceWindow.from_value(record)
                    rules = await self._read(RulesRecord.KEY)
                except AgentWorldError:
                    return False  # the caller gets the refusals, which are accurate
            if "waiting" in _refusal(self._results[index]) or used[key].usable(action.nonce):
                # Either another action with this nonce is in the mempool, and it is undecided which of the two will be
                # committed. Or we have read the state of a node that lags behind the refusing one, so we do not know
                # the free nonces yet.
                is_undecided = True
                continue
            nonces_must_grow = rules is not None and RulesRecord.from_value(rules).number >= ORDERED_NONCES
            turns: Turns | None = getattr(action, "_turns", None)
            if nonces_must_grow and turns is not None and turns.overtaken(action.nonce, used[key]):
                object.__delattr__(action, "_renewal")  # the refusal is final
                continue
            sign_again: SignAgain = getattr(action, "_renewal")  # noqa: B009 - not a field of the message
            self._actions[index] = allow_signing_again(sign_again(action, used[key]), sign_again)
            object.__setattr__(action, "_renewal", self._actions[index])
        if is_undecided:
            await asyncio.sleep(MIN_BACKOFF_SECONDS)
        return True


def error_results(actions: Sequence[ActionEnvelope], error: AgentWorldError) -> list[dict[str, Any]]:
    """Return an error result for each action of a failed request. The actions may still have been delivered."""
    return [
        {"action_id": action.action_id, "error": (find_unknown_outcome([action], error) or error).as_dict()}
        for action in actions
    ]


def find_unknown_outcome(actions: Iterable[ActionEnvelope], error: AgentWorldError) -> OutcomeUnknown | None:
    """Return OutcomeUnknown if ``error`` denies a request, but an earlier one may have delivered one of its actions.

    A token can be revoked while a request waits for the commit. The denial of the retry then does not refuse it.
    """
    delivered = (action for action in map(latest_version, actions) if may_be_committed(action))
    action = next(delivered, None) if is_denied(error) else None
    return None if action is None else OutcomeUnknown(str(error), action=action)


def _refusal(result: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the part of a result that has the refusal ``code``: the node's error, or else the receipt itself."""
    refusal = result.get("error", result)
    return refusal if isinstance(refusal, dict) else {}


def _retry_delay(result: Mapping[str, Any]) -> float:
    """Return the seconds to wait before resending an action, or 0 if it was accepted or permanently refused."""
    error = result.get("error")
    milliseconds = retry_after_ms(error) if isinstance(error, dict) else 0
    return max(milliseconds / 1000, MIN_BACKOFF_SECONDS) if milliseconds else 0.0
