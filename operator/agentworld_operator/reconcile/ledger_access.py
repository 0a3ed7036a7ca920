"""The keys and nodes that a World's reconcile hands to the reconcile of its modules."""

from __future__ import annotations

import dataclasses

from agentworld_client.gateway import GatewayClient
from agentworld_control.modules.observed import ObservedModules, observe_modules
from agentworld_control.proposals.serving import GatewayHeights
from agentworld_core.dataclass import dataclass
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.poll import NodeReports, poll_statuses
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import name_of

_REQUEST_TIMEOUT_SECONDS = 60.0


@dataclass(frozen=True, kw_only=True)
class LedgerAccess:
    """The validators that answered a World's last reconcile, and the governance keys that the cluster holds."""

    world_uid: str
    genesis_hash: str
    validators: tuple[PodState, ...]
    signers: tuple[Ed25519Signer, ...] = dataclasses.field(repr=False)
    modules: ObservedModules | None = None
    """The active modules that the nodes reported to that reconcile."""
    gateways: tuple[PodState, ...] | None = None
    """The gateway pods, or None if the World is meant to have none."""


def build_ledger_access(scope: WorldScope, genesis_hash: str, reports: NodeReports) -> LedgerAccess:
    """Collect the access to a World's ledger. It uses the validators, because a World may have no gateways."""
    governance_keys = [key for key in scope.topology.keys if not key.spec.validator]
    # The pods that this reconcile has created since its poll have no address yet.
    gateways = [scope.backend.pods.get(name_of(pod)) for pod in scope.applier.pods_of("gateway")]
    return LedgerAccess(
        world_uid=scope.world.metadata.uid,
        genesis_hash=genesis_hash,
        validators=tuple(scope.backend.pods[name] for name in scope.validators if name in reports.statuses),
        signers=tuple(signer for key in governance_keys for signer in scope.backend.signers(key.name).values()),
        modules=observe_modules(reports.statuses),
        gateways=tuple(filter(None, gateways)) if scope.world.spec.gateway.replicas else None,
    )


async def poll_gateways(context: Context, access: LedgerAccess | None) -> GatewayHeights | None:
    """Return the heights of the gateways that are ready, or that are in sync and may have become ready meanwhile."""
    if access is None or access.gateways is None:
        return None
    answers = await poll_statuses(context, access.gateways)
    statuses = {name: status for name, status in answers.items() if status.genesis_hash == access.genesis_hash}
    heights: dict[str, int | None] = {pod.name: None for pod in access.gateways if pod.ready}
    return heights | {name: item.head.height for name, item in statuses.items() if name in heights or item.in_sync}


async def connect_to_ledger(context: Context, access: LedgerAccess) -> GatewayClient | None:
    """Return a client for the voting validator that has the most blocks, or None if none is in sync.

    The validators are polled again, because a pod may have been replaced since the World's reconcile. A validator that
    is catching up, as during a restore, shows an earlier state. A plan for that state could undo later changes.
    """
    statuses = await poll_statuses(context, access.validators)
    heights = {
        name: status.head.height
        for name, status in statuses.items()
        if status.voting and status.in_sync and status.genesis_hash == access.genesis_hash
    }
    if not heights:
        return None
    highest = max(access.validators, key=lambda pod: heights.get(pod.name, -1))
    return context.client_of(highest, request_timeout=_REQUEST_TIMEOUT_SECONDS)
