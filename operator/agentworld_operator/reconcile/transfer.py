"""Move the leader lease to another validator on request.

    kubectl annotate aw/aurora agentworld.dev/transfer-to=aurora-2

The operator signs the transfer with the governance keys, and the nodes hand over the Lease. An event then reports the
outcome, and the annotation is removed. While no node can carry out the transfer or its outcome is unknown, the
annotation stays and the condition Progressing says why. A signed transfer names the current term, so it cannot take
effect twice.
"""

from __future__ import annotations

import logging

from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_control import conditions as reasons
from agentworld_control.signature_collector import sign_for_governance
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.directory import check_threshold, find_member
from agentworld_core.ordering.lease import WriterTransfer
from agentworld_core.planning.topology import TRANSFER_TO
from agentworld_operator.plan.observation import NodeObservation, holder_of
from agentworld_operator.reconcile.events import NORMAL, WARNING, post_world_event
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_util.text import listing

log = logging.getLogger(__name__)

TRANSFER_VALIDITY_MS = 60_000
"""How long a signed transfer is valid, by the nodes' clocks."""

REQUEST_TIMEOUT_SECONDS = 20
"""This exceeds the longest time that a node takes to complete or abort a transfer."""

_TRANSIENT_ERROR_CODE = "state_mismatch"
"""The error code with which a node reports that the Lease has just moved, or has no holder at the moment."""


@dataclass(frozen=True, kw_only=True)
class TransferResult:
    """The state of a requested transfer. All fields are empty if none is pending.

    ``waiting_for`` says why the transfer has not finished, and ``done`` is the message if it has succeeded.
    ``retry_soon`` is true if a request to a node has failed in a way that may not last.
    """

    waiting_for: str = ""
    done: str = ""
    retry_soon: bool = False


class _Refused(Exception):
    """The transfer cannot be carried out, and is not retried. The message says why."""


async def reconcile_transfer(scope: WorldScope, nodes: NodeObservation) -> TransferResult:
    """Carry out the transfer that the World's annotation requests, if any, and return its state."""
    raw_world = scope.snapshot.raw_world
    annotation_value = (raw_world["metadata"].get("annotations") or {}).get(TRANSFER_TO)
    if annotation_value is None:
        return TransferResult()
    requested = str(annotation_value).strip()
    try:
        transfer = await _request_transfer(scope, nodes, requested)
    except _Refused as refusal:
        reason, kind = reasons.TRANSFER_REFUSED, WARNING
        message = (
            f"the leadership transfer to {requested or 'an unspecified validator'} was rejected: {refusal}. The"
            " annotation has been removed"
        )
    else:
        if transfer.waiting_for:
            return transfer
        reason, message, kind = reasons.LEADER_TRANSFERRED, transfer.done, NORMAL
    log.info("leadership transfer of %s to %s: %s", scope.world.name, requested, message)
    await post_world_event(scope, reason, message, kind=kind)
    await scope.applier.remove_annotation(raw_world, TRANSFER_TO)
    return TransferResult()


async def _request_transfer(scope: WorldScope, nodes: NodeObservation, requested: str) -> TransferResult:
    """Sign a transfer and send it to the current leader. Raise _Refused if it is impossible.

    If the leader is unreachable, one other node is tried, which may know of a newer leader.
    """
    if scope.topology.party:
        raise _Refused("a shared world has no leader, because its members take turns proposing blocks")
    target, directory = _resolve_target(scope, requested), nodes.membership.directory
    if directory is None:
        return TransferResult(waiting_for=f"waiting to transfer leadership to {target}: no node is responding")
    if find_member(directory, target) is None:
        raise _Refused(f"{target} is not a voting validator")
    holder, term = holder_of(scope.leader_lease)
    if holder == target:
        return TransferResult(done=f"{target} is already the leader (term {term})")
    if find_member(directory, holder) is None:
        cause = f"the Lease is held by {holder}, which is not a validator" if holder else "no validator holds the Lease"
        return TransferResult(waiting_for=f"waiting to transfer leadership to {target}: {cause}")
    expires_at_ms = scope.context.now_ms() + TRANSFER_VALIDITY_MS
    unsigned = WriterTransfer(
        world_id=directory.world_id, target_id=target, term=term, expires_at_ms=expires_at_ms, signatures=()
    )
    try:
        revoked = nodes.membership.statements
        signed = sign_for_governance(scope.backend, scope.topology, unsigned, directory.governance, revoked=revoked)
        check_threshold(signed, directory)
    except AgentWorldError as error:
        alternative = "or ask the holders of the offline governance keys to run `agentworld leader transfer`"
        raise _Refused(
            f"the transfer cannot be signed: {error}; restore the Secrets of the governance keys, {alternative}"
        ) from error
    summary = f"waiting to transfer leadership from {holder} to {target}"
    for name in sorted(nodes.statuses, key=lambda name: (nodes.statuses[name].node_id != holder, name))[:2]:
        try:
            await scope.backend.client(name, request_timeout=REQUEST_TIMEOUT_SECONDS).transfer_writer(signed)
        except GatewayUnreachable as error:
            log.info("leadership transfer of %s to %s: %s", directory.world_id, target, error)
        except GatewayError as error:
            if error.code != _TRANSIENT_ERROR_CODE:
                raise _Refused(error.message) from error
            return TransferResult(waiting_for=f"{summary}: {error.message}", retry_soon=True)
        else:
            return TransferResult(
                done=f"transferred leadership from {holder} to {target} as requested (term {term + 1})"
            )
    return TransferResult(
        waiting_for=f"{summary}: no node that can perform the transfer is responding", retry_soon=True
    )


def _resolve_target(scope: WorldScope, name_or_id: str) -> str:
    """Return the id of the validator with this resource name or id. Raise _Refused if there is none."""
    by_name = {name: node.node_id for name, node in scope.validators.items()}
    if name_or_id in by_name:
        return by_name[name_or_id]
    if name_or_id in by_name.values():
        return name_or_id
    problem = (
        f"this World has no Validator named {name_or_id}" if name_or_id else "the annotation does not name a Validator"
    )
    raise _Refused(f"{problem}; the Validators are {listing(sorted(by_name), limit=8)}")
