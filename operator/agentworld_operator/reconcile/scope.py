"""One pass over one World: what its steps have in hand."""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from typing import Any, cast

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.fields import read
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_core.messages import Directory
from agentworld_core.planning.node_config import Renewal
from agentworld_core.planning.rollout import RollStep, hold_of
from agentworld_core.planning.topology import NodePlan, Topology
from agentworld_operator.plan import files
from agentworld_operator.plan.observation import LeaseHolder
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.backend import KubernetesBackend
from agentworld_operator.reconcile.context import ApiSnapshot, Context
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import REACHED_HEIGHT, RESTORED_FROM, Object, annotation


@dataclass(frozen=True, kw_only=True)
class WorldScope:
    """What one reconcile of one World has in hand; its steps take this, and return what they have found."""

    context: Context
    snapshot: ApiSnapshot
    applier: Applier
    topology: Topology
    now_ms: int

    @functools.cached_property
    def backend(self) -> KubernetesBackend:
        """Keys and nodes of the world, read when they are first needed: what was left for it is taken up before."""
        return KubernetesBackend(self.context, self.applier, self.topology)

    @property
    def world(self) -> World:
        """The World as its manifest says."""
        return self.topology.world

    @property
    def qualified_name(self) -> str:
        """The World's name in the form ``namespace/name``."""
        return f"{self.world.metadata.namespace}/{self.world.name}"

    @property
    def rollout_hold(self) -> RollStep | None:
        """The wait that a pause or a closed window in ``spec.updateStrategy`` imposes on rollouts now, or None."""
        return hold_of(self.world.spec.update_strategy, now_ms=self.now_ms)

    @property
    def validators(self) -> dict[str, NodePlan]:
        """The validators by name, also those that are leaving."""
        return {node.name: node for node in self.topology.nodes if node.kind == "validator"}

    @property
    def stored_status(self) -> Mapping[str, Any]:
        """The stored status of the World, which may be lost."""
        return self.snapshot.raw_world.get("status") or {}

    @property
    def status_height(self) -> int:
        """The height that this status has."""
        return int((self.stored_status.get("head") or {}).get("height") or 0)

    @property
    def last_sequencer(self) -> LeaseHolder:
        """The sequencer and its term according to the stored status."""
        sequencer = self.stored_status.get("sequencer") or {}
        return LeaseHolder(str(sequencer.get("holder") or ""), int(sequencer.get("term") or 0))

    @property
    def was_initialized(self) -> bool:
        """True when the World has had a genesis, also if that is lost."""
        return was_initialized(self.applier, self.snapshot.raw_world)

    @property
    def sequencer_lease(self) -> Object | None:
        """The Lease of whoever writes."""
        return self.applier.get_owned("Lease", objects.sequencer_lease(self.world.name))

    # What is noted beside the genesis, and lives as long

    @property
    def genesis_config_map(self) -> Object | None:
        """The ConfigMap with the genesis."""
        return self.applier.get_owned("ConfigMap", objects.genesis_config(self.world.name))

    @property
    def recorded_height(self) -> int:
        """A height that the world is known to have had; 0 before its first block."""
        noted = annotation(self.genesis_config_map, REACHED_HEIGHT) if self.genesis_config_map else ""
        return int(noted) if noted.isdecimal() else 0

    @property
    def restored_from(self) -> RestoreSpec | None:
        """The bucket from which the world came back, where that is not its own; what the World says now is ignored."""
        noted = annotation(self.genesis_config_map, RESTORED_FROM) if self.genesis_config_map else ""
        return read(RestoreSpec, json.loads(noted)) if noted else None

    @property
    def rekey(self) -> Renewal:
        """The directory of new validators, for the nodes of a world whose old ones have lost their keys."""
        found = files.read_rekey(self.applier.get_owned("ConfigMap", objects.rekey_config(self.world.name)))
        return Renewal.of(found[0], cast("Directory", found[1].document)) if found else Renewal()


def was_initialized(applier: Applier, raw_world: Mapping[str, Any]) -> bool:
    """True when a World has had a genesis, also if that is lost: its volumes are made after it."""
    known = (raw_world.get("status") or {}).get("genesisHash")
    stored = objects.genesis_config(str(raw_world["metadata"]["name"])) in applier.owned("ConfigMap")
    return bool(known or stored or applier.owned("PersistentVolumeClaim"))
