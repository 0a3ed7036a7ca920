"""Poll a World's nodes between its reconciles, and publish new block heights without a reconcile.

A reconcile plans and compares dozens of objects, and a new block changes none of them. A poll therefore computes only
the statuses, from the facts of the last reconcile and the new answers of the nodes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_operator.plan.observation import head_height
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.reconcile.poll import fingerprint, has_drafts, poll_statuses, startups_of
from agentworld_operator.reconcile.report import write_progress
from agentworld_operator.resources.objects import by_name, leader_lease


async def poll_world(context: Context, outcome: Outcome) -> Mapping[str, NodeStatus] | None:
    """Return the statuses of a World's nodes, or None if anything but their heights has changed since its reconcile.

    For a party of a shared world, any draft that waits for signatures counts as a change.
    """
    if outcome.issuer_revision is not None:
        await context.cluster_issuer.refresh(context.kube, now_ms=context.now_ms())
        if context.cluster_issuer.revision != outcome.issuer_revision:
            return None
    statuses = await poll_statuses(context, outcome.pods)
    if (
        fingerprint(statuses).facts != outcome.fingerprint.facts
        or startups_of(context, outcome.pods) != outcome.startups
    ):
        return None
    if outcome.is_party and await has_drafts(context, [pod for pod in outcome.pods if pod.name in statuses]):
        return None
    return statuses


async def publish_progress(context: Context, outcome: Outcome, statuses: Mapping[str, NodeStatus]) -> Outcome | None:
    """Write the new heights in the statuses that ``poll_world`` has returned, as far as their rate limit allows.

    Return the outcome with which to compare the next poll, or None if the World needs a reconcile.
    """
    current, facts, now_ms = fingerprint(statuses), outcome.facts, context.now_ms()
    has_news = current.heights != outcome.fingerprint.heights or outcome.has_throttled
    if not has_news or context.throttle.due_ms(now_ms) > now_ms:
        return outcome
    if facts is None or not all(_is_same_node(status, facts.statuses[name]) for name, status in statuses.items()):
        return None
    # The renewals of the Lease cause no reconcile, and an old renewal time would be reported as a missing leader.
    world = facts.topology.world.metadata
    leases = await context.kube.find("Lease", world.namespace, labels={WORLD_LABEL: world.name})
    cluster = dataclasses.replace(facts.cluster, leader_lease=by_name(leases).get(leader_lease(world.name)))
    reached = max(facts.reached, head_height(statuses.values(), facts.directory))
    facts = dataclasses.replace(facts, statuses=statuses, cluster=cluster, reached=reached, now_ms=now_ms)
    has_throttled = await write_progress(context, facts)
    if has_throttled is None:
        return None
    return dataclasses.replace(outcome, fingerprint=current, facts=facts, has_throttled=has_throttled)


def _is_same_node(status: NodeStatus, verified: NodeStatus) -> bool:
    """Return whether an answer comes from the node and the world that the last reconcile has verified."""
    return (status.peer_id, status.genesis_hash) == (verified.peer_id, verified.genesis_hash)
