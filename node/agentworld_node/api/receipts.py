"""Convert the outcomes of submitted actions to JSON."""

from __future__ import annotations

from typing import Any

from agentworld_client.formats.json_format import receipt_document
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import Receipt
from agentworld_core.ordering.mempool import PendingAction
from agentworld_node.gateway.client_admission import SubmitResult


def result_document(result: SubmitResult) -> dict[str, Any]:
    """Return the JSON form of the result of one submitted action: its status, or the error that refused it."""
    if isinstance(result, AgentWorldError):
        return {"error": result.as_dict()}
    return status_document(result.receipt) | ({"duplicate": True} if result.duplicate else {})


def status_document(receipt: Receipt | PendingAction) -> dict[str, Any]:
    """Return the JSON form of a committed action's receipt, or of the status of an action in the mempool."""
    if isinstance(receipt, PendingAction):
        return {"action_id": receipt.action.action_id, "status": "pooled", "accepted_at_ms": receipt.accepted_at_ms}
    return receipt_document(receipt)
