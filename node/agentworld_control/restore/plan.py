"""Plan a restore. The restore commands, ``agentworld verify --bucket`` and the operator all use ``plan_restore``.

A plan exists only if the manifests are valid, their validators have a quorum, and governance can sign. The backends
differ only in how they store the plan and import the blocks.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from agentworld_client.bucket.restorable import find_first_height
from agentworld_client.bucket.source import BucketSource
from agentworld_control.backend import fit_revocations
from agentworld_control.restore.handoff import RestoreHandoff
from agentworld_control.restore.key_backup import KeyBackup
from agentworld_control.restore.manifests import complete_manifests
from agentworld_control.restore.rekey import prepare_restore_keys
from agentworld_control.restore.restore_point import RestorePoint, find_restore_point, open_key_backups
from agentworld_control.restore.unsigned_backup import find_offline_key_ids
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import Resource
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.membership.directory import usable_governance
from agentworld_core.membership.drafts import Draft
from agentworld_core.messages import Directory, Genesis, Revocations
from agentworld_core.planning.topology import NodePlan, Topology
from agentworld_core.signing import Ed25519Signer
from agentworld_util.text import listing


@dataclass(frozen=True, kw_only=True)
class RestorePlan:
    """Everything besides the blocks with which a world resumes.

    ``manifests`` must be added to the user's own, and ``topology`` results from both. ``rekey`` is the membership
    directory that installs new keys, if the old ones do not suffice.
    """

    point: RestorePoint
    genesis: Genesis
    manifests: Sequence[Mapping[str, Any]]
    topology: Topology
    keys: KeyBackup
    rekey: Draft | None = None
    warnings: tuple[str, ...] = ()

    @property
    def members(self) -> list[NodePlan]:
        """The validators that must start, even if they are leaving, because the world resumes with them as members."""
        member_ids = [] if self.rekey else self.point.list_members(self.topology.party)
        backed_up = [name for name, key in self.keys.keys.items() if key.signers]
        return [node for node in self.topology.nodes if node.node_id in member_ids and node.key in backed_up]

    def check_storage_role(self) -> None:
        """Raise InvalidField unless the nodes can fetch the blocks themselves."""
        if not self.topology.party and not self.topology.storage_node_names:
            message = "no Validator has the role storage, so none would read the blocks from the bucket"
            raise InvalidField(message, field="spec.roles", remedy="add that role to a Validator")

    def build_handoff(self, past: RestoreSpec | None = None) -> RestoreHandoff:
        """Return the plan in the operator's form. ``past`` is the bucket with the blocks, if not the World's own."""
        self.check_storage_role()
        return RestoreHandoff(
            genesis=self.genesis,
            kept=dataclasses.replace(self.keys, manifests=self.manifests),
            revocations=Revocations(self.genesis.world_id, tuple(fit_revocations(self.point.ordered_revocations))),
            height=self.point.height,
            members=tuple(node.name for node in self.members if node.name == node.node_id),
            past=past,
            renewal=self.rekey,
        )


async def plan_restore(
    source: BucketSource,
    declared: Sequence[Resource],
    *,
    height: int | None,
    identity: str | None,
    now_ms: int,
    new_keys: bool = False,
    key_copy: KeyBackup | None = None,
    referenced_keys: Sequence[Ed25519Signer] = (),
    point: RestorePoint | None = None,
) -> RestorePlan:
    """Plan the restore to ``height``, or to the newest block. Raise an AgentWorldError that explains what is missing.

    ``declared`` are the user's resources, which replace those in the bucket. ``identity`` is the age key for the key
    backups. ``key_copy`` is the user's own copy of the keys, which may be outdated. ``referenced_keys`` are the keys
    and network identities that the backend already has. ``point`` is the restore point at ``height``, if the caller has
    already found it.
    """
    has_other_keys = bool(new_keys or key_copy or referenced_keys)
    point = point or await find_restore_point(source, height=height, identity=None)
    point = await open_key_backups(source, point, identity=identity, has_other_keys=has_other_keys)
    genesis = await source.genesis()
    if key_copy is not None:
        point = dataclasses.replace(point, opened=(*point.opened, key_copy))
    manifests, topology, warnings = complete_manifests(point, genesis, declared)
    if topology.party and height is not None and point.is_past:
        raise InvalidField("a single party cannot roll back a shared world", field="--height", remedy="omit it")
    # Without any record of the keys, their holders may still have them. The world then waits for their signatures.
    may_wait = new_keys and identity is None and key_copy is None
    if not topology.party and (point.opened or has_other_keys) and not may_wait:
        available = point.key_ids | find_offline_key_ids(point.opened, declared)
        await _check_governance(source, point, available.union(key.key_id for key in referenced_keys))
    trusted_point = dataclasses.replace(point, kept=point.kept or key_copy)
    keys, rekey = await prepare_restore_keys(
        source, trusted_point, topology, new_keys=new_keys, now_ms=now_ms, others=referenced_keys
    )
    return RestorePlan(
        point=point,
        genesis=genesis,
        manifests=manifests,
        topology=topology,
        keys=keys,
        rekey=rekey,
        warnings=(*point.ignored, *warnings, *_describe_waits(topology, rekey)),
    )


async def _check_governance(source: BucketSource, point: RestorePoint, available: Collection[str]) -> None:
    """Raise InvalidField unless the ``available`` keys, which are held or offline, reach the governance threshold."""
    directory = point.committed or point.directory
    if _can_govern(directory, available):
        return
    missing = [key.public_key.hex() for key in directory.governance if key.key_id not in available]
    message = (
        f"the world could never change its members, keys or modules: {directory.governance_threshold} of its governance"
        f" keys must sign, but the private keys of these public keys are missing: {listing(missing)}"
    )
    remedy = (
        "use a complete copy of the bucket, or supply the keys with --keys (spec.secretRef on Kubernetes). If a key is"
        " held offline, set spec.publicKey in its MembershipKey"
    )
    history = [item for item in point.history if item.epoch <= directory.epoch]
    usable = set(available) - point.revoked_key_ids
    if epoch := max((item.epoch for item in history if _can_govern(item, usable)), default=0):
        successor = history[epoch]
        first_height = await find_first_height(source, successor.epoch, up_to=point.height)
        if (height := first_height - successor.activation_delay - 1) > 0:
            remedy += f". The available keys suffice for a restore at height {height}"
    raise InvalidField(message, field="spec.governance", remedy=remedy)


def _can_govern(directory: Directory, key_ids: Collection[str]) -> bool:
    return len([key for key in usable_governance(directory) if key.key_id in key_ids]) >= directory.governance_threshold


def _describe_waits(topology: Topology, rekey: Draft | None) -> Iterator[str]:
    """Yield the steps that the user must still take before the world runs in full."""
    spec = topology.world.spec
    if rekey is not None and rekey.lacks():
        yield (
            f"the world starts only after {rekey.missing()} have signed its new keys. If these governance keys are"
            " lost, continue with `agentworld fork --bucket` instead"
        )
    if spec.hibernated:
        yield "your manifest sets spec.hibernated, so the world commits nothing until you remove that field"
    if spec.paused:
        yield "your manifest sets spec.paused, so the restore is not completed until you remove that field"
    if suspended := [item.name for item in topology.validators if item.spec.suspend]:
        yield f"your manifests set spec.suspend, so these validators do not vote: {listing(suspended)}"
