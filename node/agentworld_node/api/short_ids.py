"""Complete the shortened action IDs and block hashes in requests, from the indexes of this node.

Peers can be asked only for a full ID. A node that lacks old blocks therefore says that it has not searched them, and
the client can read these blocks itself.
"""

from __future__ import annotations

import asyncio

from agentworld_client.query.short_ids import ELLIPSIS, MIN_DIGITS, NotIndexed, is_id_prefix, only_match
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.ids import is_hash
from agentworld_node.node import Node

_REMEDY = f"use {MIN_DIGITS} to 64 hex digits"


async def complete_action_id(node: Node, name: str) -> str:
    """Return the full ID of a committed or pending action. A full ID is returned without a lookup."""
    digits = _remove_ellipsis(name)
    if is_hash(digits):
        return digits
    if not is_id_prefix(digits):
        raise InvalidField("is not a content id", field="action_id", value=name, remedy=_REMEDY)
    # The mempool comes first, so that an action that is committed in between is not missed.
    matches = {entry.action.action_id for entry in node.gateway.mempool if entry.action.action_id.startswith(digits)}
    first = node.ledger.first_height
    matches.update(await asyncio.to_thread(node.ledger.match_actions, digits))
    return _choose(digits, matches, first_height=first, noun="action", field="action_id")


async def complete_block_hash(node: Node, name: str) -> str:
    """Return the full hash of a committed block. A full hash is returned without a lookup."""
    digits = _remove_ellipsis(name)
    if is_hash(digits):
        return digits
    if name.isdecimal() or not is_id_prefix(digits):
        remedy = f"for a hash, {_REMEDY}, and append {ELLIPSIS} if none of them is a letter"
        raise InvalidField("must be a block height or a block hash", field="block", value=name, remedy=remedy)
    first = node.ledger.first_height
    matches = set(await asyncio.to_thread(node.ledger.match_blocks, digits))
    return _choose(digits, matches, first_height=first, noun="block", field="block")


def _remove_ellipsis(name: str) -> str:
    return name.removesuffix(ELLIPSIS).removesuffix("…").lower()


def _choose(digits: str, matches: set[str], *, first_height: int, noun: str, field: str) -> str:
    if match := only_match(digits, matches, field=field):
        return match
    message = f"{noun} not found on this node"
    if first_height > 1:
        remedy = "give all 64 digits, with which this node also asks its peers"
        raise NotIndexed(message, first_height=first_height, field=field, value=digits, remedy=remedy)
    raise NotFound(message, field=field, value=digits)
