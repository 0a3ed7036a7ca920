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
    "already_exists": "the agent is already registered, or the object already exists",
    "already_settled": "the effect already has a receipt",
    "denied": "a module's rule denied the action",
    "expired": "the effect expired before its receipt arrived",
    "hash_mismatch": "a hash does not match the content that it refers to",
    "insufficient_resources": "the agent does not have enough resources to pay for the action",
    "invalid_field": "the payload is not valid for this kind of action",
    "invalid_signature": "the signature of an effect receipt is invalid",
    "invalid_state": (
        "the proposal or artifact is not in a state that allows the action, or too many proposals are open"
    ),
    "mailbox_full": "the recipient's mailbox is full (only before protocol version 3)",
    "nonce_used": "the nonce has already been used, or is older than the nonce window of the agent's key",
    "not_found": "the agent, object, message, proposal or effect does not exist",
    "rule_failed": "a module failed while it was checking or handling the action",
    "shadow_failed": "the dry run of the proposal failed; its report lists the errors",
    "stale_base": "another proposal was applied after this proposal was created",
    "state_full": "the action would grow the state beyond its [maximum size](../operations/sizing.md)",
    "too_large": "a value exceeds its limit",
    "unauthorized": "the signing key is not allowed to perform the action",
    "unsupported": "neither the kernel nor a module handles this kind of action",
    "wrong_world": "the effect receipt belongs to a different world",
}
"""The reasons for which a committed action can fail, by the ``code`` of its event and its receipt."""
