"""The changes of agents' keys that the replay of a block has confirmed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.block import Execution
from agentworld_core.signing import key_id_of
from agentworld_core.world.modules.apply import AGENT_KEY_CHANGED
from agentworld_core.world.modules.state_records import ProposalRecord
from agentworld_core.world.tree import Tree


@dataclass(frozen=True, kw_only=True)
class KeyChange:
    """One change of an agent's key, made by the action ``action_id`` in the block at ``height``.

    ``old`` and ``new`` are public keys in hexadecimal digits. ``new`` is None for a ban, and ``old`` for an id that was
    free or banned. ``by`` is ``agent`` or ``governance``. ``signed_by`` has the ids of the keys that authorized the
    change: the agent's old key, or the keys of the author and the approvers of ``proposal``.
    """

    height: int
    action_id: str
    agent_id: str
    old: str | None
    new: str | None
    by: str
    proposal: int | None
    signed_by: list[str]


def key_changes_of(execution: Execution, tree: Tree) -> Iterator[KeyChange]:
    """Yield the key changes of an executed block in order. ``tree`` is the state after the block."""
    for event in execution.events:
        if event.kind == AGENT_KEY_CHANGED:
            payload = cast("dict[str, Any]", event.payload)
            old, new, proposal = payload["old"], payload["new"], payload.get("proposal")
            yield KeyChange(
                height=execution.block.height,
                action_id=event.caused_by,
                agent_id=payload["agent_id"],
                old=None if old is None else old.hex(),
                new=None if new is None else new.hex(),
                by=payload["by"],
                proposal=proposal,
                signed_by=[key_id_of(old)] if proposal is None else _proposal_signers(tree, proposal),
            )


def _proposal_signers(tree: Tree, number: int) -> list[str]:
    record = ProposalRecord.read(tree, number)
    assert record is not None, "the state keeps the record of an applied proposal"
    return [*dict.fromkeys([record.key_id, *(str(approval["key_id"]) for approval in record.approvals)])]
