"""Volumes: when they grow, and what a person may do about one that its pod cannot reach."""

from __future__ import annotations

import dataclasses

from agentworld_client.status import NodeStatus
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.pod_template import VolumeSpec
from agentworld_operator.plan.facts import WorldFacts
from agentworld_operator.plan.pod_state import PodFacts
from agentworld_operator.resources.objects import Object, bytes_of, is_name, requested

MIB, GIB = 1 << 20, 1 << 30


@dataclass(frozen=True, kw_only=True)
class Growth:
    """What a volume needs: a larger ``request`` of its claim, or a person, ``hindered`` as it is."""

    request: str = ""
    hindered: str = ""


def plan_growth(storage: VolumeSpec, claim: Object, status: NodeStatus | None) -> Growth:
    """Returns what to do about the volume of a validator that says how full it is; nothing without a maxSize.

    Each step is half of what the claim asks for, whoever has asked for that, since some clouds enlarge a volume only
    every few hours.
    """
    if not storage.max_size or status is None or not status.nearly_full:
        return Growth()
    has, limit = bytes_of(requested(claim)), bytes_of(storage.max_size)
    capacity = bytes_of(str(((claim.get("status") or {}).get("capacity") or {}).get("storage", "")))
    if 0 < capacity < has:
        # Most volumes grow within a minute or so; one that does not says why in its claim.
        reasons = [str(item.get("message") or "") for item in (claim.get("status") or {}).get("conditions") or []]
        waits = next(filter(None, reasons), "")
        return Growth(hindered=f"has yet to grow to {requested(claim)}: {waits}" if waits else "")
    if has >= limit:
        return Growth(hindered=f"has reached storage.maxSize, {storage.max_size}: raise it")
    larger = has + max(has // 2, GIB)
    return Growth(request=storage.max_size if larger >= limit else f"{-(-larger // MIB)}Mi")


def with_ways_out(facts: WorldFacts) -> WorldFacts:
    """Returns the facts with what helps each validator without its volume, as far as the others have its blocks."""
    stranded = [pod for pod in facts.pods.values() if pod.volume]
    told = {pod.name: dataclasses.replace(pod, message=f"{pod.message}. {_way_out(facts, pod)}") for pod in stranded}
    return dataclasses.replace(facts, pods={**facts.pods, **told})


def _way_out(facts: WorldFacts, pod: PodFacts) -> str:
    """Returns what else is possible than to bring the volume back.

    A command that deletes it is given only where another validator answers and has all that the world ever had.
    """
    others = {node.name: facts.statuses[node.name] for node in facts.validators if node.name in facts.statuses}
    others.pop(pod.name, None)
    if facts.have_all([*others.values()]):
        return "After five minutes it begins with an empty volume by itself, as the others have all blocks"
    staying = [node.name for node in facts.topology.staying]
    keeper = next(
        (
            name
            for name, status in others.items()
            if name in staying and status.is_holder and status.head.height >= facts.reached
        ),
        "",
    )
    if keeper and is_name(pod.volume):
        namespace = facts.topology.world.metadata.namespace
        return (
            "Whether that volume is lost for good, only you can know. If it is, begin with an empty one: kubectl -n"
            f" {namespace} delete pvc {pod.volume} # {keeper} has all blocks, and has to keep its own volume"
        )
    bucket = ", also from the bucket" if facts.topology.world.spec.storage.object_store else ""
    return (
        "Do not delete its claim: no other validator that answers has all blocks. If the volume is lost for good,"
        f' docs/kubernetes.md, "All volumes are lost", says what can be had again{bucket}'
    )
