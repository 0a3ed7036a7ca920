"""Obtain the genesis for a party of a shared world.

All founding parties sign that genesis together, so the operator never creates it. The user submits it as a file, or a
temporary pod fetches it from a peer. Either way, it is accepted only if it matches ``spec.join.genesisHash``.
"""

from __future__ import annotations

import logging

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.membership.directory import is_shared
from agentworld_core.membership.drafts import read_draft
from agentworld_core.messages import Genesis
from agentworld_core.planning.genesis import check_shared_genesis
from agentworld_operator.plan import services
from agentworld_operator.plan.files import GENESIS_FILE
from agentworld_operator.plan.helper_pods import build_service_account, choose_template
from agentworld_operator.plan.pod_state import read_pod_state
from agentworld_operator.plan.pods import genesis_pod
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import TEMPLATE_HASH, annotation, name_of

log = logging.getLogger(__name__)


def check_pinned_genesis(scope: WorldScope, genesis: Genesis) -> None:
    """Raise an AgentWorldError unless a genesis is consistent with ``spec.join``.

    A party accepts only the genesis whose hash it has pinned. Any other World rejects the genesis of a shared world.
    """
    spec = scope.world.spec
    if spec.join is None:
        if is_shared(genesis.directory):
            raise InvalidField("is required, because the genesis belongs to a shared world", field="spec.join")
    elif not spec.join.genesis_hash:
        raise InvalidField("is required to verify the genesis", field="spec.join.genesisHash")
    else:
        check_shared_genesis(genesis, world_id=spec.world_id, pinned=spec.join.genesis_hash)


async def obtain_shared_genesis(scope: WorldScope) -> Genesis | str:
    """Return a party's genesis, or a message for the user that explains why it is not available yet.

    This also creates the validators' Services, and the ConfigMap through which the user submits documents.
    """
    world, applier, join = scope.world, scope.applier, scope.world.spec.join
    assert join is not None
    # The party's card needs the addresses of its load balancers, and the user needs a ConfigMap for the genesis.
    for service in services.validator_services(scope.topology):
        await applier.ensure(service)
    await scope.backend.save_unsigned(scope.backend.unsigned())
    kubectl_target = f"{world.name} -n {world.metadata.namespace}"
    how_to_submit = f"submit the genesis file: kubectl agentworld sign {kubectl_target} --filename {GENESIS_FILE}"
    if pending_services := services.services_without_address(scope.topology):
        advice = (
            "this party's card cannot be created until a load balancer assigns an address to Service"
            f" {', '.join(pending_services)}"
        )
        result: Genesis | str = (
            f"{advice}. If the cluster has no load balancer, set spec.join.addresses and spec.join.service.type"
        )
    elif not join.genesis_hash:
        advice = (
            f"send this party's card to the other parties: kubectl get aw {kubectl_target} -o"
            f" jsonpath='{{.status.card}}'"
        )
        result = (
            f"{advice} # then set spec.join.genesisHash and spec.join.peers to the values that `agentworld invite`"
            " prints"
        )
    else:
        result = (
            _read_submitted_genesis(scope)
            or f"add a node of the world to spec.join.peers so that the genesis can be fetched, or {how_to_submit}"
        )
        if isinstance(result, str) and join.peers and not world.spec.hibernated:
            return await _fetch_from_peers(scope)
    await delete_genesis_pod(scope)
    return result


def _read_submitted_genesis(scope: WorldScope) -> Genesis | str:
    """Return the genesis that the user has submitted, a message if it is not valid, or ``""`` if there is none."""
    data = scope.backend.unsigned().get(GENESIS_FILE)
    if data is None:
        return ""
    try:
        document = read_draft(data, file=GENESIS_FILE).document
        if not isinstance(document, Genesis):
            raise InvalidField("the document is not a genesis")
        check_pinned_genesis(scope, document)
    except AgentWorldError as error:
        problem = f"{GENESIS_FILE} in ConfigMap {objects.unsigned_config(scope.world.name)} is not valid: {error}"
        return (
            f"{problem}. Submit the genesis that all parties have signed, or add a node of the world to spec.join.peers"
        )
    return document


async def _fetch_from_peers(scope: WorldScope) -> Genesis | str:
    """Run an observer pod that fetches the genesis from ``spec.join.peers``. Return it, or a progress message.

    The pod is needed because the operator does not implement the peer protocol.
    """
    applier, settings = scope.applier, scope.context.settings
    desired = genesis_pod(scope.topology, settings.image)
    name = name_of(desired)
    for policy in services.genesis_policies(scope.topology, settings.own_namespace):
        await applier.ensure(policy)
    await applier.ensure(build_service_account(objects.metadata(scope.world.metadata, name, component="genesis")))
    live = await applier.create(desired)
    pod = scope.backend.with_credentials(read_pod_state(name, live, template=choose_template(scope.world)[1]))
    progress = (
        f"pod {name} is fetching the genesis from spec.join.peers (they refuse it unless this party is a member, or a"
        " member has submitted the admission of its card)"
    )
    if live is not None and (pod.finished or annotation(live, TEMPLATE_HASH) != annotation(desired, TEMPLATE_HASH)):
        await applier.try_delete(live)
    elif pod.reason:
        return f"{progress}, but has not succeeded: {pod.message}"
    elif pod.address:
        try:
            genesis = await scope.context.client_of(pod).genesis()
        except AgentWorldError as error:
            log.debug("pod %s has no genesis yet: %s", name, error)
            return progress
        try:
            check_pinned_genesis(scope, genesis)
        except AgentWorldError as error:
            return f"the genesis fetched from spec.join.peers is not valid: {error}"
        return genesis
    return progress


async def delete_genesis_pod(scope: WorldScope) -> None:
    """Delete the pod that fetches the genesis, its NetworkPolicy and its ServiceAccount, if they exist."""
    for kind in ("Pod", "NetworkPolicy", "ServiceAccount"):
        if live := scope.applier.get_owned(kind, objects.genesis_pod(scope.world.name)):
            await scope.applier.try_delete(live)
