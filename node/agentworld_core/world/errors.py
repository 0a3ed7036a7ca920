"""Exceptions for refused actions and invalid state proofs."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.codec import Value
from agentworld_core.errors import AgentWorldError


class InvalidProof(AgentWorldError):
    """A state proof has too few or too many nodes for the path from the root to the key."""

    code = "invalid_proof"
    wire = "ERR_INVALID_HASH"


class ActionRefused(AgentWorldError):
    """A well-formed action was refused by the kernel or by a module.

    Action handlers raise this and the kernel catches it. The kernel then emits an ``action.rejected`` event, or the
    (kind, payload) events in ``instead`` if there are any. ``reason_code`` is a key of ``REFUSALS``.

    The code and the message are hashed into blocks and must never change. ``remedy`` is not recorded; a gateway shows
    it when it rejects the action before execution.
    """

    code = "action_refused"
    http_status = 409

    def __init__(
        self,
        reason_code: str,
        message: str,
        *,
        instead: Sequence[tuple[str, dict[str, Value]]] = (),
        remedy: str | None = None,
    ):
        super().__init__(message, remedy=remedy)
        if reason_code not in REFUSALS:
            raise ValueError(f"unknown refusal code {reason_code!r}")
        self.reason_code = reason_code
        self.instead = instead


REFUSALS = {
    "already_exists": "the agent is registered, or the object exists",
    "already_settled": "the effect has its receipt",
    "denied": "a rule of a module does not allow it",
    "expired": "the effect waits no longer for a receipt",
    "hash_mismatch": "a hash does not belong to what it names",
    "insufficient_resources": "the agent has less than the rules of modules charge",
    "invalid_field": "the payload is not one for this kind of action",
    "invalid_signature": "the receipt of an effect was not signed by its key",
    "invalid_state": "a step of a proposal out of its turn",
    "mailbox_full": "too many messages wait for the recipient, in a world with rules before 3",
    "nonce_used": "the nonce is used, or older than the window of the agent's key",
    "not_found": "the agent, object, message, proposal or effect does not exist",
    "rule_failed": "a module that had to allow or deny the action failed",
    "shadow_failed": "the proposal cannot be applied as it is; its report says why",
    "stale_base": "another proposal was applied since this one was made",
    "state_full": "the action would grow the state beyond its [maximum size](../operations/state-size.md)",
    "too_large": "a value exceeds its limit",
    "unauthorized": "the key that signed may not do this",
    "unsupported": "neither the kernel nor a module knows actions of this kind",
    "wrong_world": "the receipt of an effect is of another world",
}
"""The reasons for which a committed action can fail, by the ``code`` of its event and its receipt."""
