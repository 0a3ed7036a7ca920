"""Report the terminations of a World's nodes, before a later step replaces the pods that show them."""

from __future__ import annotations

import dataclasses
import logging

from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.terminations import find_new_terminations, merge_terminations
from agentworld_operator.reconcile.context import ApiSnapshot, Context
from agentworld_operator.reconcile.events import WARNING, EventRecord, post_event
from agentworld_operator.resources.objects import name_of

log = logging.getLogger(__name__)


async def report_terminations(context: Context, snapshot: ApiSnapshot) -> ApiSnapshot:
    """Post a warning for each new termination, add it to the status, and return the snapshot with that status.

    An Event is named after its termination, so a successor that repeats this step cannot post it twice.
    """
    world = snapshot.raw_world
    status = world.get("status") or {}
    stored = status.get("terminations") or []
    new = find_new_terminations(snapshot.children.get("Pod", {}).values(), stored)
    if not new:
        return snapshot
    for item in new:
        event = EventRecord(item.row["reason"], item.message, type=WARNING)
        await post_event(context, world, event, key=f"end-{item.row['id']}")
    patch = {"terminations": merge_terminations(stored, new)}
    try:
        await context.kube.patch_status("World", world["metadata"]["namespace"], name_of(world), patch)
    except KubernetesError as error:
        if not error.is_rejection:
            raise
        # A policy that refuses the status must not keep an evicted pod from being replaced.
        log.warning("failed to record the terminations of %s: %s", name_of(world), error)
        return snapshot
    return dataclasses.replace(snapshot, raw_world={**world, "status": {**status, **patch}})
