"""Move the sequencer role (the leader that orders actions) to another validator on request.

    kubectl annotate aw/aurora agentworld.dev/transfer-to=aurora-2

The operator signs the transfer with the governance keys, and the nodes hand over the Lease. An event then reports the
outcome, and the annotation is removed. While no node can carry out the transfer or its outcome is unknown, the
annotation stays and the condition Progressing says why. A signed transfer names the current term, so it cannot take
effect twice.
"""

from __future__ import annotations

import logging

from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.util.text import listing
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
    """Carry out the transfer that the World's annotation requests, if any. Return what it still waits for."""
    raw_world = scope.snapshot.raw_world
    asked = (raw_world["metadata"].get("annotations") or {}).get(TRANSFER_TO)
    if asked is None:
        return TransferResult()
    wanted = str(asked).strip()
    try:
        transfer = await _request_transfer(scope, nodes, wanted)
    except _Refused as why:
        reason, kind = reasons.TRANSFER_REFUSED, WARNING
        says = f"the writer lease does not go to {wanted or 'anybody'}: {why}. The annotation is removed"
    else:
        if transfer.waiting_for:
            return transfer
        reason, says, kind = reasons.WRITER_TRANSFERRED, transfer.done, NORMAL
    log.info("transfer of the writer of %s to %s: %s", scope.world.name, wanted, says)
    await post_world_event(scope, reason, says, kind=kind)
    await scope.applier.remove_annotation(raw_world, TRANSFER_TO)
    return TransferResult()


async def _request_transfer(scope: WorldScope, nodes: NodeObservation, wanted: str) -> TransferResult:
    """Sign a transfer and send it to the current sequencer. Raise _Refused if it is impossible.

    If the sequencer is unreachable, one other node is tried, which may know of a newer sequencer.
    """
    if scope.topology.party:
        raise _Refused("a shared world has no writer, its members propose in turn")
    target, directory = _resolve_target(scope, wanted), nodes.membership.directory
    if directory is None:
        return TransferResult(waiting_for=f"the writer lease is to go to {target}: no node answers")
    if find_member(directory, target) is None:
        raise _Refused(f"{target} is not among the validators that vote")
    holder, term = holder_of(scope.sequencer_lease)
    if holder == target:
        return TransferResult(done=f"{target} writes, in term {term}")
    if find_member(directory, holder) is None:
        says = f"the Lease names {holder}, which is no validator" if holder else "no validator holds the Lease"
        return TransferResult(waiting_for=f"the writer lease is to go to {target}: {says}")
    expires = scope.context.now_ms() + TRANSFER_VALIDITY_MS
    unsigned = WriterTransfer(
        world_id=directory.world_id, target_id=target, term=term, expires_at_ms=expires, signatures=()
    )
    try:
        revoked = nodes.membership.statements
        signed = sign_for_governance(scope.backend, scope.topology, unsigned, directory.governance, revoked=revoked)
        check_threshold(signed, directory)
    except AgentWorldError as error:
        people = "or have people who keep such keys elsewhere run `agentworld writer transfer`"
        raise _Refused(f"it cannot be signed: {error}; restore the Secrets of the governance keys, {people}") from error
    waits = f"the writer lease is to go from {holder} to {target}"
    for name in sorted(nodes.statuses, key=lambda name: (nodes.statuses[name].node_id != holder, name))[:2]:
        try:
            await scope.backend.client(name, request_timeout=REQUEST_TIMEOUT_SECONDS).transfer_writer(signed)
        except GatewayUnreachable as error:
            log.info("transfer of the writer of %s to %s: %s", directory.world_id, target, error)
        except GatewayError as error:
            if error.code != _TRANSIENT_ERROR_CODE:
                raise _Refused(error.message) from error
            return TransferResult(waiting_for=f"{waits}: {error.message}", retry_soon=True)
        else:
            return TransferResult(done=f"{target} writes instead of {holder}, in term {term + 1}, as the World asked")
    return TransferResult(waiting_for=f"{waits}: no node that could do it answers", retry_soon=True)


def _resolve_target(scope: WorldScope, wanted: str) -> str:
    """Return the id of the validator with this resource name or id. Raise _Refused if there is none."""
    by_name = {name: node.node_id for name, node in scope.validators.items()}
    if wanted in by_name:
        return by_name[wanted]
    if wanted in by_name.values():
        return wanted
    named = f"no Validator of this World is called {wanted}" if wanted else "names no Validator"
    raise _Refused(f"{named}; there are {listing(sorted(by_name), limit=8)}")
