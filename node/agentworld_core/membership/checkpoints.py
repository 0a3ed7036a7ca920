"""Revocation checkpoints: each member's signed summary (count and hash) of the revoked keys that it knows.

From the latest checkpoint of each member, a node can tell which members are missing a revocation without querying them.
A checkpoint only proves what its member claimed, and never causes a key to be revoked.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from agentworld_core.codec import I64, U64, Hash, Id, KeyId, Signature, encode_value, message
from agentworld_core.errors import KeyRevoked, WrongWorld
from agentworld_core.hashing import content_id
from agentworld_core.membership.directory import key_in_directory
from agentworld_core.messages import Directory
from agentworld_core.signing import verify

MAX_CLOCK_SKEW_MS = 60_000


@message(77, "revocation_checkpoint")
class RevocationCheckpoint:
    """A member's signed summary of the revocations that it knows."""

    world_id: Id
    node_id: Id  #: member that signed the checkpoint
    announced_at_ms: I64  #: a later checkpoint replaces an earlier one
    count: U64  #: number of revoked keys that the member knows
    set_hash: Hash  #: content id of the sorted list of their key ids
    key_id: KeyId
    signature: Signature


def check_checkpoint(checkpoint: RevocationCheckpoint, directory: Directory, revoked_key_ids: Collection[str]) -> None:
    """Verify that a checkpoint is for this world, and that its member signed it with a trusted, unrevoked key.

    Raises an AgentWorldError otherwise.
    """
    if checkpoint.world_id != directory.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=checkpoint.world_id)
    key = key_in_directory(directory, checkpoint.node_id, checkpoint.key_id)
    if checkpoint.key_id in revoked_key_ids:
        raise KeyRevoked("is revoked", field="key_id", value=checkpoint.key_id)
    verify(checkpoint, key.public_key)


class Checkpoints:
    """The latest revocation checkpoint of each member."""

    def __init__(self) -> None:
        self._newest: dict[str, RevocationCheckpoint] = {}

    def __iter__(self) -> Iterator[RevocationCheckpoint]:
        return iter(tuple(self._newest.values()))

    def get(self, node_id: str) -> RevocationCheckpoint | None:
        """Return the latest checkpoint of a member, or None if there is none."""
        return self._newest.get(node_id)

    def is_newer(self, checkpoint: RevocationCheckpoint, now_ms: int) -> bool:
        """Return whether a checkpoint should replace the stored checkpoint of its member.

        The later timestamp normally wins. However, a checkpoint dated in the future always loses to one that is not, so
        that it does not outlive the correction of the member's clock. This must hold in both directions; otherwise two
        nodes with one checkpoint each would exchange them forever.
        """
        stored = self._newest.get(checkpoint.node_id)
        if stored is None:
            return True
        latest_plausible_ms = now_ms + MAX_CLOCK_SKEW_MS
        is_ahead = checkpoint.announced_at_ms > latest_plausible_ms
        stored_is_ahead = stored.announced_at_ms > latest_plausible_ms
        if is_ahead != stored_is_ahead:
            return stored_is_ahead
        return checkpoint.announced_at_ms > stored.announced_at_ms

    def add(self, checkpoint: RevocationCheckpoint) -> None:
        """Store a verified checkpoint, replacing the previous one of its member."""
        self._newest[checkpoint.node_id] = checkpoint

    def retain(self, node_ids: Collection[str]) -> None:
        """Discard the checkpoints of all members that are not in ``node_ids``."""
        self._newest = {name: checkpoint for name, checkpoint in self._newest.items() if name in node_ids}

    @property
    def hash(self) -> str:
        """A digest of the member ids and timestamps of the stored checkpoints, for comparison with other nodes."""
        return content_id(encode_value(sorted([checkpoint.node_id, checkpoint.announced_at_ms] for checkpoint in self)))
