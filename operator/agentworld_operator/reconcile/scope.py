"""The scope of one reconcile, which is the first argument of every step."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, cast

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import read_spec
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.messages import Directory
from agentworld_core.planning.node_config import Renewal
from agentworld_core.planning.rollout import RolloutStep, rollout_hold
from agentworld_core.planning.topology import NodePlan, Topology
from agentworld_operator.decoding import decode_json
from agentworld_operator.plan import files
from agentworld_operator.plan.observation import LeaseHolder
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.backend import KubernetesBackend
from agentworld_operator.reconcile.context import ApiSnapshot, Context
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import REACHED_HEIGHT, RESTORED_FROM, Object, annotation, name_of


@dataclass(frozen=True, kw_only=True)
class WorldScope:
    """The World that is being reconciled, and the means to read and write its objects.

    ``snapshot`` has the objects as they were at the start of the reconcile, and ``applier`` has them as they are after
    its writes so far. ``topology`` is the plan of the World's nodes. All steps use ``now_ms`` (Unix milliseconds) as
    the current time. Steps store no results here, but return them.
    """

    context: Context
    snapshot: ApiSnapshot
    applier: Applier
    topology: Topology
    now_ms: int

    @functools.cached_property
    def backend(self) -> KubernetesBackend:
        """The World's keys and node clients.

        It reads the Secrets on first use. Adoption and restore must therefore not use it, because they add Secrets.
        """
        return KubernetesBackend(self.context, self.applier, self.topology)

    @property
    def world(self) -> World:
        """The parsed manifest of the World."""
        return self.topology.world

    @property
    def qualified_name(self) -> str:
        """The World's name in the form ``namespace/name``."""
        return f"{self.world.metadata.namespace}/{self.world.name}"

    @property
    def rollout_hold(self) -> RolloutStep | None:
        """The reason why ``spec.updateStrategy`` forbids rollouts now, or None if it allows them.

        Rollouts are forbidden while they are paused, and outside the configured time window.
        """
        return rollout_hold(self.world.spec.update_strategy, now_ms=self.now_ms)

    @property
    def validators(self) -> dict[str, NodePlan]:
        """The planned validators by name, including the ones that are leaving."""
        return {node.name: node for node in self.topology.nodes if node.kind == "validator"}

    @property
    def stored_status(self) -> Mapping[str, Any]:
        """The World's status at the start of the reconcile. It may be empty, for example after a cluster restore."""
        return self.snapshot.raw_world.get("status") or {}

    @property
    def status_height(self) -> int:
        """The head height in the stored status, or 0."""
        return int((self.stored_status.get("head") or {}).get("height") or 0)

    @property
    def last_leader(self) -> LeaseHolder:
        """The leader and its term according to the stored status."""
        leader = self.stored_status.get("sequencer") or {}
        return LeaseHolder(str(leader.get("holder") or ""), int(leader.get("term") or 0))

    @property
    def was_initialized(self) -> bool:
        """Whether the World has ever had a genesis, even if that is now lost."""
        return was_initialized(self.applier, self.snapshot.raw_world)

    @property
    def leader_lease(self) -> Object | None:
        """The Lease of the leader, or None if it does not exist."""
        return self.applier.get_owned("Lease", objects.leader_lease(self.world.name))

    # Facts that are stored with the genesis, because the status may be lost

    @property
    def genesis_config_map(self) -> Object | None:
        """The ConfigMap that holds the genesis, or None if it does not exist."""
        return self.applier.get_owned("ConfigMap", objects.genesis_config(self.world.name))

    @property
    def recorded_height(self) -> int:
        """A height that the world has reached, from an annotation on the genesis. It is 0 before the first block."""
        value = annotation(self.genesis_config_map, REACHED_HEIGHT) if self.genesis_config_map else ""
        return int(value) if value.isdecimal() else 0

    @property
    def restored_from(self) -> RestoreSpec | None:
        """The bucket and height from which the world was restored, or None unless its older blocks are stored there.

        This is recorded during the restore, so later edits of ``spec.restore`` have no effect on it.
        """
        return read_restored_from(self.genesis_config_map) if self.genesis_config_map else None

    @property
    def rekey(self) -> Renewal:
        """The membership directory with new validator keys, if the world was restored without the old ones.

        For any other world, the result is empty.
        """
        stored = files.read_rekey(self.applier.get_owned("ConfigMap", objects.rekey_config(self.world.name)))
        if stored is None:
            return Renewal()
        height, draft = stored
        return Renewal.of(height, cast("Directory", draft.document))


def read_restored_from(genesis_config_map: Object) -> RestoreSpec | None:
    """Return the source that a restore has recorded on the genesis. Raise InvalidField if that record is damaged."""
    value = annotation(genesis_config_map, RESTORED_FROM)
    try:
        return read_spec(RestoreSpec, decode_json(value)) if value else None
    except (ValueError, InvalidField) as error:
        field = f"annotation {RESTORED_FROM} of ConfigMap {name_of(genesis_config_map)}"
        remedy = "set it back to the JSON with the bucket and the height from which the world was restored"
        raise InvalidField("is damaged", field=field, remedy=remedy) from error


def was_initialized(applier: Applier, raw_world: Mapping[str, Any]) -> bool:
    """Return whether a World has ever had a genesis, even if that is now lost.

    The status, the genesis ConfigMap and the volumes, which are created after the genesis, each prove that it had one.
    """
    status_hash = (raw_world.get("status") or {}).get("genesisHash")
    has_config_map = objects.genesis_config(str(raw_world["metadata"]["name"])) in applier.owned("ConfigMap")
    return bool(status_hash or has_config_map or applier.owned("PersistentVolumeClaim"))
