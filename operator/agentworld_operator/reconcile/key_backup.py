"""Build the encrypted backup of a World's keys and manifests.

The operator has the keys, but only the nodes write to the bucket. The operator therefore encrypts the backup for
``spec.backup.recipients`` and puts it into the nodes' configuration, and the nodes upload it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup, seal, strip_to_manifest
from agentworld_control.signature_collector import governance_signers
from agentworld_core.errors import NotAvailable
from agentworld_core.manifests.resources import MembershipKey, Validator
from agentworld_core.planning.node_config import SealedKeys
from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_operator.plan.edits import edited_manifest
from agentworld_operator.plan.files import read_settings
from agentworld_operator.reconcile.implied import edits_to_keep, stored_resource
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import label

log = logging.getLogger(__name__)


def build_key_backup(scope: WorldScope, *, genesis_hash: str, agent_seeds: Mapping[str, str]) -> SealedKeys:
    """Return the encrypted and signed key backup for the nodes to upload. It is empty if the World has no recipients.

    The previous backup is returned if the keys and manifests are unchanged, or if encryption is not available.
    """
    backend, topology, snapshot = scope.backend, scope.topology, scope.snapshot
    recipients = scope.world.spec.backup.recipients
    if not recipients:
        return SealedKeys()
    resources = [snapshot.raw_world, *(raw for (kind, _), raw in snapshot.manifests.items() if kind != "World")]
    manifests = [strip_to_manifest(resource) for resource in resources if label(resource, IMPLIED_LABEL) != "true"]
    planned: list[Validator | MembershipKey] = [*topology.validators, *topology.keys]
    manifests += [edited_manifest(item, stored_resource(scope, item)) for item in planned if edits_to_keep(scope, item)]
    backup = KeyBackup(
        manifests=manifests,
        keys={key.name: BackedUpKey(backend.ring(key.name), backend.signers(key.name)) for key in topology.keys},
        # An unreadable identity is left out. An older backup has it, and the World's status reports the problem.
        identities={
            node.node_id: backend.identities[node.name] for node in topology.nodes if node.name in backend.identities
        },
        agent_seeds=agent_seeds,
    )
    previous = read_settings(scope.applier.get_owned("ConfigMap", objects.node_config(scope.world.name)) or {}).sealed
    try:
        signers = governance_signers(backend, topology)
        return seal(
            backup, recipients, before=previous, now_ms=scope.now_ms, genesis_hash=genesis_hash, signers=signers
        )
    except NotAvailable as error:
        log.warning("%s", error)
        return previous
