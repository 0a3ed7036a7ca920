"""Signed commands that make a node resend or drop undelivered alerts (dead letters), or test its alert sinks.

A command must be signed with one of the target node's own keys. It can therefore come from the operator, the
supervisor, or a user with read access to the node's key directory.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated

from agentworld_core.codec import I64, U64, Id, KeyId, Signature, items_up_to, message
from agentworld_core.errors import InvalidField, KeyRevoked, StateMismatch, WrongWorld
from agentworld_core.membership.directory import key_in_directory
from agentworld_core.messages import Directory
from agentworld_core.signing import verify

REPLAY, DROP, TEST = 1, 2, 3
COMMAND_LIFETIME_MS = 60_000
"""The lifetime that senders give a command.

Nodes accept an expiry up to twice as far ahead, to allow for clock skew.
"""


@message(78, "alerts_command")
class AlertsCommand:
    """A command to replay or drop a node's dead letters, or to test its alert sinks. It is valid until it expires."""

    world_id: Id
    node_id: Id  #: node that must execute the command
    action: U64  #: 1 replay, 2 drop, 3 test
    letters: Annotated[tuple[U64, ...], items_up_to(1024)]  #: numbers of the dead letters; empty for all that are due
    term: U64  #: term of the replay lease; 0 for a manual command, which ignores the lease and the interval
    last_ms: I64  #: time of the latest redelivery run that the sender knows of
    prefer_capacity_evicted: bool  #: whether the run after that one starts with a letter evicted for capacity
    expires_at_ms: I64
    key_id: KeyId
    signature: Signature


def check_command(
    command: AlertsCommand,
    directory: Directory,
    *,
    node_id: str,
    revoked_key_ids: Collection[str],
    highest_term: int,
    now_ms: int,
) -> None:
    """Verify that a command is addressed to this node, signed with one of its valid keys, and not expired.

    Only the holder of the node's *replay lease* may trigger scheduled redeliveries of alerts. ``highest_term`` is the
    highest term of that lease that the node has seen. A command from an older term comes from a former holder, and is
    rejected. Manual commands (term 0) are exempt. Raises an AgentWorldError if any check fails.
    """
    if command.world_id != directory.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=command.world_id)
    if command.node_id != node_id:
        raise InvalidField(
            "does not match this node",
            field="node_id",
            value=command.node_id,
            remedy=f"send the command to {command.node_id}",
        )
    key = key_in_directory(directory, node_id, command.key_id)
    if command.key_id in revoked_key_ids:
        raise KeyRevoked("is revoked", field="key_id", value=command.key_id)
    verify(command, key.public_key)
    if not now_ms < command.expires_at_ms <= now_ms + 2 * COMMAND_LIFETIME_MS:
        remedy = "check that the clocks are synchronized, and send the command again"
        raise InvalidField(
            "is in the past or too far in the future", field="expires_at_ms", value=command.expires_at_ms, remedy=remedy
        )
    if 0 < command.term < highest_term:
        # Fencing: this coordinator stalled and then resumed, and another one has acquired the lease in the meantime.
        raise StateMismatch(
            f"is outdated: a coordinator with term {highest_term} has taken over", field="term", value=command.term
        )
