"""The handles through which a program acts as the agents of an in-process world."""

from __future__ import annotations

import functools
from typing import Any

from agentworld.action_checks import ActionChecker
from agentworld.chain import MemoryChain
from agentworld.event_kinds import check_action_kinds
from agentworld.fast.actions import NO_PAYLOAD, FastAction
from agentworld.fast.encoding import write_payload
from agentworld.fast.payload_check import MAX_CACHED_PAYLOADS, may_recur
from agentworld.views import view_of
from agentworld_client.errors import ActionNotTaken
from agentworld_client.rule_failures import RuleFailedWarning
from agentworld_client.submit import Agent
from agentworld_core.ids import is_kind
from agentworld_core.messages import MAX_PAYLOAD_BYTES, ActionEnvelope, Receipt
from agentworld_util.numpy_values import to_builtin

_is_kind = functools.lru_cache(maxsize=1024)(is_kind)
_create_object = object.__new__


class WorldAgent:
    """A handle for acting as one agent of an in-process world. Get it from ``World.agent``."""

    def __init__(self, chain: MemoryChain, agent: Agent, checker: ActionChecker | None = None):
        self.id = agent.actor_id
        self._chain, self._checker = chain, checker or ActionChecker(chain, {})
        self._agent = agent

    def __repr__(self) -> str:
        return f"<WorldAgent {self.id!r} in {self._chain.state.world_id!r}>"

    def act(self, kind: str, /, **payload: Any) -> Receipt:
        """Execute one action in a block of its own, as in ``ada.act("agent.move", to=[3, 4])``, and return its receipt.

        The keyword arguments are the action's payload. Raises ActionNotTaken, with an error code and the reason, if the
        action is refused. A strict world raises InvalidField for a malformed action, and RuleFailed if a rule fails.
        """
        action = self.action(kind, **payload)
        refusal = self._chain.refusal(action)
        if refusal is not None:
            if self._chain.reporter.strict:
                check_action_kinds(self._chain, {kind})
            raise ActionNotTaken(refusal.code, refusal.message, remedy=refusal.remedy)
        try:
            (receipt,) = self._chain.commit([action], time_ms=self._chain.state.time_ms)
        except RuleFailedWarning as warning:
            # The program treats warnings as errors, as many test suites do. A refused action must still raise
            # ActionNotTaken.
            (receipt,) = warning.receipts
            if receipt.ok:
                raise
        if not receipt.ok:
            self._checker.check_receipts([action], [receipt])
            raise ActionNotTaken(receipt.code, receipt.message)
        return receipt

    def action(self, kind: str, /, **payload: Any) -> ActionEnvelope:
        """Return a signed action without executing it. Pass the actions of many agents to ``World.step`` together.

        NumPy's numbers, strings and arrays in the payload are converted to Python's. A strict world raises
        InvalidField for an unknown field, a missing field or a value of the wrong type.
        """
        action = self._agent.act(kind, to_builtin(payload))
        self._checker.check(kind, payload, action.payload_cbor)
        return action

    def view(self) -> dict[str, Any]:
        """Return what this agent observes as a player, as ``World.view`` does."""
        return view_of(self._chain, self.id)


class FastWorldAgent(WorldAgent):
    """The handle of an agent in a fast world. Its actions are signed only when the run is verified."""

    def action(self, kind: str, /, **payload: Any) -> ActionEnvelope:
        key = (kind, *payload.items(), *map(type, payload.values())) if payload else kind
        try:
            data = self._checker.encodings.get(key)
        except TypeError:  # the payload has a list or a dict
            data = None
        if data is None and (data := self._encode(kind, payload, key)) is None:
            return super().action(kind, **payload)  # this raises the usual error, or leaves the decision to the kernel
        agent = self._agent
        action = _create_object(FastAction)  # calling the class would take twice as long
        action.agent, action.action_kind, action.payload_cbor = agent, kind, data
        action.timestamp_ms, action.world_id, action.known_id = self._chain.state.time_ms, agent.world_id, ""
        action.nonce = agent._nonce = agent._nonce + 1  # noqa: SLF001 - signed actions use the same sequence
        return action  # type: ignore[return-value]

    def _encode(self, kind: str, payload: dict[str, Any], key: object) -> bytes | None:
        """Check and encode a payload. Return None if it is too large or not plain data, or if the kind is invalid."""
        data = write_payload(payload) if payload else NO_PAYLOAD
        if data is None:
            data = write_payload(to_builtin(payload))
        if data is None or len(data) > MAX_PAYLOAD_BYTES or type(kind) is not str or not _is_kind(kind):
            return None
        self._checker.check(kind, payload, data)
        if len(self._checker.encodings) < MAX_CACHED_PAYLOADS and may_recur(payload, data):
            self._checker.encodings[key] = data
        return data
