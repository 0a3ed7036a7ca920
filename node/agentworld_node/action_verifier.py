"""Verification of actions: signatures in parallel threads, then rules in order.

The check of a signature lets other threads run, so that the threads do get as many cores as there are.
"""

from __future__ import annotations

import asyncio
import os
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from agentworld_core.codec import Value
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.actions import (
    ActorCache,
    check_admission,
    check_envelope,
    envelope_id,
    parse_payload,
    verify_envelopes_natively,
)
from agentworld_node.util.aio import SMALL_BYTES

Checked = list[tuple[ActionEnvelope, AgentWorldError | None]]

VERIFIED_KEPT = 50_000
COMMITTED_KEPT = 4096
"""Of the actions that do not wait any more: some still arrive from others."""
MOST_WORKERS = 8
"""The number of threads by default; a pod sees all cores of its machine, whatever it may use."""
_PIECE = 8
"""Fewer actions are not worth another thread."""
_TOGETHER = 32
"""So many actions are verified by one call of the native package: some 2 ms."""
_EXACT = 2**53 - 1
"""The largest integer up to which doubles hold each, which is all that numbers are in JavaScript."""
_FEW = 4
"""So many small ones, some 0.1 ms each, are checked at once: the way to a thread and back would cost more."""


def worker_count(setting: int) -> int:
    """Returns the number of threads that a setting asks for; 0 asks for one for each core, up to eight."""
    return setting or max(1, min(MOST_WORKERS, os.cpu_count() or 1))


class ActionVerifier:
    """Checks actions in threads of its own, and remembers which signed actions have passed the stateless checks."""

    def __init__(self, world_id: str, *, workers: int):
        self.workers = workers
        self._world_id = world_id
        self._threads = ThreadPoolExecutor(workers, thread_name_prefix="verification")
        self._verified: OrderedDict[str, None] = OrderedDict()  # a dict finds its oldest ever more slowly

    def __len__(self) -> int:
        return len(self._verified)

    def is_verified(self, signed_action_id: str) -> bool:
        """True when the signed action of this ``envelope_id`` has passed the stateless checks here."""
        return signed_action_id in self._verified

    def note(self, actions: Iterable[ActionEnvelope]) -> None:
        """Remembers that these signed actions have passed the stateless checks, which then are not repeated."""
        for action in actions:
            self._verified[envelope_id(action)] = None
        self._keep(VERIFIED_KEPT)

    async def check(
        self,
        actions: Sequence[ActionEnvelope],
        actors: ActorCache,
        registering: Container[str],
        *,
        now_ms: int | None = None,
        exact: bool = False,
    ) -> Checked:
        """Returns each action, in their order, with why it is refused, or None.

        ``registering`` are the actors whose registration waits, so that their other actions may wait as well.
        ``now_ms``, when given, bounds how far ahead the time of an action may be; ``exact`` refuses integers that not
        every reader of JSON keeps.
        """
        loop = asyncio.get_running_loop()
        prospects = partial(_check_prospects, actors=actors, registering=registering, now_ms=now_ms, exact=exact)
        pieces = self._pieces(actions)
        try:
            if len(actions) <= _FEW and sum(len(action.payload_cbor) for action in actions) <= SMALL_BYTES:
                return self._check_all(actions, prospects)
            if len(pieces) == 1:
                return await loop.run_in_executor(self._threads, self._check_all, actions, prospects)
            checks = [loop.run_in_executor(self._threads, self._check_signatures, piece) for piece in pieces]
            errors = [error for piece in await asyncio.gather(*checks) for error in piece]
            # By one thread: this is work of the interpreter, which only one can do at a time.
            return await loop.run_in_executor(self._threads, prospects, list(zip(actions, errors, strict=True)))
        finally:
            self._keep(VERIFIED_KEPT)

    def close(self) -> None:
        """Ends the threads when they have done what they do; what waits for them is cancelled."""
        self._threads.shutdown(wait=True, cancel_futures=True)

    def _pieces(self, actions: Sequence[ActionEnvelope]) -> list[Sequence[ActionEnvelope]]:
        count = max(1, min(self.workers, len(actions) // _PIECE))
        size = -(-len(actions) // count)
        return [actions[start : start + size] for start in range(0, len(actions), size)] or [actions]

    def _check_all(self, actions: Sequence[ActionEnvelope], prospects: Callable[[Checked], Checked]) -> Checked:
        return prospects(list(zip(actions, self._check_signatures(actions), strict=True)))

    def _check_signatures(self, actions: Sequence[ActionEnvelope]) -> list[AgentWorldError | None]:
        # Few at a time: a block with the same actions may be checked meanwhile, and need not verify them as well.
        for start in range(0, len(actions), _TOGETHER):
            few = actions[start : start + _TOGETHER]
            self._verified.update(dict.fromkeys(verify_envelopes_natively(few, self._world_id, self._verified)))
        errors: list[AgentWorldError | None] = []
        for action in actions:
            try:
                signed_id = envelope_id(action)
                if signed_id not in self._verified:
                    check_envelope(action, self._world_id)
                    self._verified[signed_id] = None
                errors.append(None)
            except AgentWorldError as error:
                errors.append(error.with_traceback(None))  # which would hold this list, and be a cycle
        return errors

    def committed(self, *, waiting: int) -> None:
        """Forgets the oldest actions, but for as many as still wait and a few more."""
        self._keep(waiting + COMMITTED_KEPT)

    def _keep(self, kept: int) -> None:
        while len(self._verified) > kept:
            self._verified.popitem(last=False)


def _check_prospects(
    checked: Checked, *, actors: ActorCache, registering: Container[str], now_ms: int | None, exact: bool
) -> Checked:
    result: Checked = []
    for action, error in checked:
        if error is None:
            try:
                check_admission(actors, action, now_ms=now_ms, register_pending=action.actor_id in registering)
                if exact:
                    _check_exact(parse_payload(action, custom=True, rules=actors.rules), "payload")
            except AgentWorldError as refused:
                result.append((action, refused.with_traceback(None)))
                continue
        result.append((action, error))
    return result


def _check_exact(value: Value, path: str) -> None:
    """Raises InvalidField for an integer that JavaScript would read as another one; worlds may hold older ones."""
    if isinstance(value, dict):
        for name, item in value.items():
            _check_exact(item, f"{path}.{name}")
    elif isinstance(value, list):
        for index, item in enumerate(value):
            _check_exact(item, f"{path}[{index}]")
    elif isinstance(value, int) and not -_EXACT <= value <= _EXACT:
        says = "is beyond 2^53-1, and programs whose numbers are doubles, as in JavaScript, would read another one"
        raise InvalidField(says, field=path[:200], value=value, remedy="send it as text")
