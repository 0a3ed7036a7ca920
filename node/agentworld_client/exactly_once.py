"""Submission of signed actions: each is retried until it is accepted or refused for good, and counts once.

An action that may have been taken is only ever sent again as it is: it counts once. It is signed again only when a
gateway has refused it because of its nonce, and the state shows that this nonce is spent, so that it can never be
committed. From then on the new one stands for the old one, also when that is submitted again. Where the program's
own later action came first, the refusal stands: the new one would follow what it was to come before.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

from agentworld_client.errors import GatewayError, GatewayUnreachable, retry_after_ms
from agentworld_client.transport import SHORTEST_PAUSE
from agentworld_core.codec import Value
from agentworld_core.errors import AgentWorldError, NonceUsed, ReceiptPruned
from agentworld_core.messages import ActionEnvelope
from agentworld_core.signing import key_id_of
from agentworld_core.world.state import ORDERED_NONCES, NonceWindow, RulesRecord

RENEWALS = 20
"""How often actions are signed again, while other programs of the same agent are always faster."""


SignAgain = Callable[[ActionEnvelope, NonceWindow], ActionEnvelope]
"""Returns an action with a nonce that its key has not used."""


class Turns:
    """Turns of an agent's submissions: each waits until few enough of those that were begun before it are under way.

    Nodes wait a moment for earlier actions that are missing. So these must not be at home still, for want of a
    connection, whatever gateways they take. ``first`` and ``last`` are the nonces that this program has signed.
    """

    AT_ONCE = 64

    def __init__(self, nonce: int) -> None:
        self.first = self.last = nonce
        self._here: tuple[asyncio.AbstractEventLoop, asyncio.Semaphore] | None = None

    def __getstate__(self) -> dict[str, Any]:
        """A copy has submissions of its own, maybe in another process."""
        return {**vars(self), "_here": None}

    def here(self) -> asyncio.Semaphore:
        """Returns what a submission holds while it is under way in this event loop."""
        loop = asyncio.get_running_loop()
        if self._here is None or self._here[0] is not loop:
            self._here = loop, asyncio.Semaphore(self.AT_ONCE)
        return self._here[1]

    def overtaken(self, nonce: int, used: NonceWindow) -> bool:
        """True when the newest action that the world has taken is a later one of this very program."""
        return nonce < used.next_free - 1 <= self.last and used.next_free - 1 >= self.first


def may_be_committed(action: ActionEnvelope) -> bool:
    """Return whether an earlier request may have brought this action into a block."""
    return getattr(action, "_may_be_committed", False)


def was_turned_away(result: dict[str, Any]) -> bool:
    """Return whether the gateway refused an action without adding it to its mempool."""
    return _refusal(result).get("code") in (NonceUsed.code, ReceiptPruned.code)


def _nonce_is_taken_by_another(action: ActionEnvelope, result: dict[str, Any]) -> bool:
    """Return whether a different action has used the nonce, so that signing again cannot execute this one twice."""
    code = _refusal(result).get("code")
    return code == NonceUsed.code or (code == ReceiptPruned.code and not may_be_committed(action))


def remember(action: ActionEnvelope, sign_again: SignAgain) -> ActionEnvelope:
    """Returns the action, which from now on knows how it is signed again; a copy does not."""
    object.__setattr__(action, "_renewal", sign_again)
    return action


def newest(action: ActionEnvelope) -> ActionEnvelope:
    """Returns what stands for the action: itself, unless it was signed again."""
    while isinstance(successor := getattr(action, "_renewal", None), ActionEnvelope):
        action = successor
    return action


class Submission:
    """Some actions on their way, and the result of each so far."""

    def __init__(
        self,
        actions: Iterable[ActionEnvelope],
        *,
        wait: bool,
        post: Callable[[Sequence[ActionEnvelope], bool], Awaitable[list[dict[str, Any]]]],
        read: Callable[[str], Awaitable[Value]],
    ):
        self._actions = [newest(action) for action in actions]
        self._wait = wait
        self._post = post
        self._read = read
        self._results: list[dict[str, Any]] = []

    async def run(self, patience: float) -> list[dict[str, Any]]:
        """Returns the results; ``patience`` is how long nothing may be taken before what was refused stays refused."""
        now = asyncio.get_running_loop().time
        self._results = await self._post(self._actions, self._wait)
        deadline = now() + patience
        renewals = RENEWALS
        while True:
            if renewals and (again := self._refused_for_nonce()):
                renewals = renewals - 1 if await self._renew(again) else 0
            else:
                pauses = {number: pause for number, result in enumerate(self._results) if (pause := _pause(result))}
                bearable = [pause for pause in pauses.values() if now() + pause <= deadline]
                if not bearable:
                    return self._results
                await asyncio.sleep(max(bearable))  # so that as many as possible go together
                again = list(pauses)
            await self._send(again)
            if not all(_pause(self._results[number]) for number in again):
                deadline = now() + patience

    async def _send(self, numbers: Sequence[int]) -> None:
        """Sends some of the actions again; when that fails as a whole, the results of the others are not lost."""
        self._wait = self._wait and not any(result.get("status") == "pooled" for result in self._results)
        chosen = [self._actions[number] for number in numbers]
        try:
            found = await self._post(chosen, self._wait)
        except (GatewayError, GatewayUnreachable) as error:
            if len(chosen) == len(self._results):
                raise
            found = unanswered(chosen, error)
        for number, result in zip(numbers, found, strict=True):
            self._results[number] = result

    def _refused_for_nonce(self) -> list[int]:
        """Returns the places of the actions that were refused for their nonce, and that an ``Agent`` can sign again."""
        return [
            number
            for number, (action, result) in enumerate(zip(self._actions, self._results, strict=True))
            if _nonce_is_taken_by_another(action, result) and hasattr(action, "_renewal")
        ]

    async def _renew(self, numbers: Sequence[int]) -> bool:
        """Signs those of the actions again whose nonces are spent; False when the state cannot be read."""
        used: dict[str, NonceWindow] = {}
        rules: Value = None
        is_open = False
        for number in numbers:
            action = self._actions[number]
            key = NonceWindow.key(action.actor_id, key_id_of(action.public_key)).decode()
            if key not in used:
                try:
                    found = await self._read(key)
                    used[key] = NonceWindow() if found is None else NonceWindow.from_value(found)
                    rules = await self._read(RulesRecord.KEY)
                except AgentWorldError:
                    return False  # the refusals stand, and are true
            if "waiting" in _refusal(self._results[number]) or used[key].usable(action.nonce):
                # Another action waits under this nonce, and either may be committed; or the state is that of a node
                # which is behind the one that refused, and does not say yet what is free.
                is_open = True
                continue
            in_order = rules is not None and RulesRecord.from_value(rules).number >= ORDERED_NONCES
            turns: Turns | None = getattr(action, "_turns", None)
            if in_order and turns is not None and turns.overtaken(action.nonce, used[key]):
                object.__delattr__(action, "_renewal")  # the refusal stands
                continue
            sign_again: SignAgain = getattr(action, "_renewal")  # noqa: B009 - no field of the message
            self._actions[number] = remember(sign_again(action, used[key]), sign_again)
            object.__setattr__(action, "_renewal", self._actions[number])
        if is_open:
            await asyncio.sleep(SHORTEST_PAUSE)
        return True


def unanswered(actions: Sequence[ActionEnvelope], error: AgentWorldError) -> list[dict[str, Any]]:
    """Returns what stands in the place of the receipts of actions that a failed request had, and might have brought."""
    return [{"action_id": action.action_id, "error": error.as_dict()} for action in actions]


def _refusal(result: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns what says why an action was refused, by the node or in a block; it has no code when it was not."""
    refusal = result.get("error", result)
    return refusal if isinstance(refusal, dict) else {}


def _pause(result: Mapping[str, Any]) -> float:
    """Returns the seconds after which a refused action is to be sent again, 0 for one that was taken or is wrong."""
    error = result.get("error")
    milliseconds = retry_after_ms(error) if isinstance(error, dict) else 0
    return max(milliseconds / 1000, SHORTEST_PAUSE) if milliseconds else 0.0
