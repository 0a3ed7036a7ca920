"""Batch outlines, with which a node rebuilds the batch of a compact proposal from the actions that it already has.

Gossip has usually delivered a block's actions before the block is proposed. An outline lists the first bytes of their
ids. Nothing in it is trusted: the rebuilt batch counts only if it has the content id that the block states. Two ids
with the same beginning therefore cost only a download.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from typing import Annotated

from agentworld_core.codec import U64, Hash, Id, bytes_up_to, encode, items_up_to, message
from agentworld_core.consensus.compact_proposals import MAX_OFFERED_BATCH_BYTES
from agentworld_core.errors import HashMismatch, InvalidField, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.messages import MAX_ACTIONS_PER_BATCH, ActionBatch, ActionEnvelope

ID_BYTES = 8
MAX_REQUEST_BYTES = 16 * 1024
MAX_GOSSIP_BYTES = 128 * 1024
MAX_RESPONSE_BYTES = 1024 * 1024


@message(86, "get_batch")
class GetBatch:
    """A request for the outline of a proposed batch, or for some of its actions."""

    world_id: Id
    action_root: Hash  #: content id of the batch
    positions: Annotated[tuple[U64, ...], items_up_to(MAX_ACTIONS_PER_BATCH)]  #: of the actions to send, ascending


@message(87, "batch_outline")
class BatchOutline:
    """A batch with the ids of its actions in their place. As the response to GetBatch, it may have some actions."""

    action_root: Hash  #: content id of the whole batch
    batch: ActionBatch  #: `actions` has only the requested ones
    #: the first 8 bytes of the id of each action of the batch, in order; empty if any actions were requested
    action_ids: Annotated[bytes, bytes_up_to(ID_BYTES * MAX_ACTIONS_PER_BATCH)]


def build_outline(batch: ActionBatch, positions: Sequence[int] = (), *, action_root: str) -> BatchOutline:
    """Build the outline of a batch, with the actions at these positions, or with the ids if there are no positions.

    Raises InvalidField unless the positions ascend within the batch. A repeated one could inflate the response.
    """
    if list(positions) != sorted(set(positions)) or any(position >= len(batch.actions) for position in positions):
        raise InvalidField("must be ascending positions in the batch", field="positions")
    requested = tuple([batch.actions[position] for position in positions])
    action_ids = b"" if positions else bytes.fromhex("".join([_short_id(action) for action in batch.actions]))
    return BatchOutline(action_root, dataclasses.replace(batch, actions=requested), action_ids)


def find_actions(outline: BatchOutline, pending: Iterable[ActionEnvelope]) -> list[ActionEnvelope | None]:
    """Return the batch's actions in order, with None for each one that is not among the ``pending`` actions."""
    by_id, ids = {_short_id(action): action for action in pending}, outline.action_ids
    return [by_id.get(ids[start : start + ID_BYTES].hex()) for start in range(0, len(ids), ID_BYTES)]


def _short_id(action: ActionEnvelope) -> str:
    return action.action_id[: 2 * ID_BYTES]


def rebuild_batch(outline: BatchOutline, known: Sequence[ActionEnvelope | None], *, action_root: str) -> ActionBatch:
    """Return the batch with the ``known`` actions, and the outline's own actions in place of each None.

    Raises HashMismatch if the result is not the batch ``action_root``. That need not be the fault of the outline's
    sender, because an action that this node has not verified yet may be forged. Raises TooLarge if no compact
    proposal can have so large a batch. An outline that repeats the id of one large action could otherwise cost 256 MB.
    """
    received = iter(outline.batch.actions)
    actions = tuple(filter(None, [action or next(received, None) for action in known]))
    if (size := sum([len(action.payload_cbor) for action in actions])) > MAX_OFFERED_BATCH_BYTES:
        raise TooLarge("name more data than the batch of a compact proposal holds", field="action_ids", value=size)
    batch = dataclasses.replace(outline.batch, actions=actions)
    if content_id(encode(batch)) != action_root:
        raise HashMismatch("differs from the content id of the rebuilt batch", field="action_root", value=action_root)
    return batch


GOSSIP_PATIENCE_MS = 1500
FEW_BYTES = 8 * 1024
"""So little missing data is requested at once, because a second copy of it costs less than waiting."""


class GossipWait:
    """Decides how long to wait for the actions of a batch that gossip may still be delivering.

    The wait lasts while missing actions arrive. One large action takes long to arrive, so any other data counts as
    progress too, until as much of it has arrived as is missing. A wasted wait thus costs about as much as the download.
    """

    def __init__(self, batch_bytes: int):
        self._batch_bytes = min(batch_bytes, MAX_RESPONSE_BYTES)  # the size in an offer is not signed
        self._known_bytes = -1
        self._progress_ms = self._progress_bytes = self._last_useful_byte = 0

    def lasts(self, now_ms: int, known_bytes: int, *, received_bytes: int) -> bool:
        """Return whether to keep waiting, given the size of the known actions and the bytes received on all links."""
        missing_bytes = self._batch_bytes - known_bytes
        if known_bytes > self._known_bytes:
            self._known_bytes, self._last_useful_byte = known_bytes, received_bytes + missing_bytes
            self._progress_ms, self._progress_bytes = now_ms, received_bytes
        elif self._progress_bytes + FEW_BYTES <= received_bytes <= self._last_useful_byte:
            self._progress_ms, self._progress_bytes = now_ms, received_bytes
        return missing_bytes > FEW_BYTES and now_ms - self._progress_ms < GOSSIP_PATIENCE_MS
