"""Write the statuses of Worlds, Validators and MembershipKeys, and post the events for their transitions.

A status is written only if it differs from the one that the operator wrote last. Statuses that report nothing but new
blocks are throttled, so that a busy world does not flood the API server.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE
from agentworld_control.modules.naming import choose_module_id
from agentworld_control.modules.observed import find_undeclared, observe_modules
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import MembershipKey
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.plan.keys import read_private_key
from agentworld_operator.reconcile.context import ApiSnapshot, Context
from agentworld_operator.reconcile.events import (
    EventRecord,
    condition_of,
    key_events,
    post_event,
    validator_events,
    world_events,
)
from agentworld_operator.reconcile.read import resources_of
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.module_records import MODULE_WORLD_LABEL, recorded_ids
from agentworld_operator.resources.objects import REACHED_HEIGHT, Object, annotation, genesis_config, name_of, uid_of
from agentworld_operator.resources.status import merge_patch, milliseconds_of
from agentworld_operator.status.facts import WorldFacts
from agentworld_operator.status.keys import key_status
from agentworld_operator.status.kstatus import grace_end_ms
from agentworld_operator.status.refused_edits import never_valid_status
from agentworld_operator.status.validators import validator_status
from agentworld_operator.status.world import (
    failed_status,
    invalid_status,
    outdated_status,
    world_status,
)

log = logging.getLogger(__name__)

_PROGRESS_FIELDS = {
    "head",
    "lag",
    "lastSeenTime",
    "parties.height",
    "reconcile",
    "storage.bucketHeight",
    "storage.bucketTime",
    "storage.secondsLeft",
}
"""The status fields that change while a world does nothing but commit blocks."""


@dataclass(frozen=True, kw_only=True)
class StatusResult:
    """The result of writing the statuses of a World and its resources."""

    world_status: Mapping[str, Any]
    """The new status of the World, even if its write was throttled."""
    due_ms: tuple[int, ...]
    """The deadlines in the statuses, in Unix milliseconds."""
    facts: WorldFacts
    """The complete input of the statuses."""
    has_throttled: bool
    """Whether a status with new heights has yet to be written."""


@dataclass(frozen=True)
class _StatusUpdate:
    """A stored resource, its new status, and the events to post on it if that status is written."""

    stored: Object
    status: Mapping[str, Any]
    events: Sequence[EventRecord] = ()


async def write_statuses(scope: WorldScope, facts: WorldFacts) -> StatusResult:
    """Write the changed statuses of a World and of its Validators and MembershipKeys, and post the resulting events.

    The events of Validators and MembershipKeys are also posted on the World.
    """
    context, raw_world = scope.context, scope.snapshot.raw_world
    reported = (raw_world.get("status") or {}).get("undeclaredModules") or []
    undeclared = await read_undeclared(context.kube, facts, previous=reported)
    facts = dataclasses.replace(facts, undeclared_modules=undeclared)
    new_status = world_status(facts, raw_world)
    own_events = [*world_events(raw_world, new_status)]
    member_updates = [*_validator_updates(scope, facts), *await _key_updates(scope, facts), *_refused_updates(scope)]

    writes_world_last = _has_failed(raw_world)
    updates = (
        member_updates if writes_world_last else [_StatusUpdate(raw_world, new_status, own_events), *member_updates]
    )
    throttled = []
    for update in updates:
        if _differs_only_in_progress(update.stored, update.status):
            throttled.append(update)
        elif (
            await write_status(context, update.stored, update.status, update.events) and update.stored is not raw_world
        ):
            # An event is derived from the stored status. It would be lost if a later write ended the reconcile first.
            for event in update.events:
                await post_event(context, raw_world, event)
        context.refreshed.add(uid_of(update.stored))
    await _write_problem_annotation(context, raw_world, new_status)
    has_throttled = await _write_throttled(context, throttled, now_ms=scope.now_ms)
    if writes_world_last:
        await write_status(context, raw_world, new_status, own_events)

    deadlines = [wait["deadline"] for wait in new_status.get("waits") or []]
    deadlines += [update.status["progressDeadline"] for update in member_updates if "progressDeadline" in update.status]
    due_ms = [milliseconds_of(deadline) for deadline in deadlines]
    statuses = [new_status, *(update.status for update in member_updates)]
    due_ms += [end_ms for end_ms in map(grace_end_ms, statuses) if end_ms is not None]
    return StatusResult(world_status=new_status, due_ms=tuple(due_ms), facts=facts, has_throttled=has_throttled)


async def write_progress(context: Context, facts: WorldFacts) -> bool | None:
    """Publish new block heights without a reconcile, and return whether further statuses may have to be written.

    Write nothing and return None if the next status would change in any other way, which only a reconcile may decide.
    """
    metadata = facts.topology.world.metadata
    raw_world = await context.kube.get("World", metadata.namespace, metadata.name)
    if raw_world is None or uid_of(raw_world) != metadata.uid:
        return None
    nodes = {node.name: node for node in facts.validators}
    validators = resources_of(metadata.name, await context.kube.find("Validator", metadata.namespace))
    waiting = [raw_world, *(stored for stored in validators if name_of(stored) in nodes)]
    # Only one status may be written, so the others are not computed unless that one is unchanged.
    while stored := context.throttle.pick_next(waiting, now_ms=facts.now_ms):
        if stored is raw_world:
            status = world_status(facts, stored)
        else:
            status = validator_status(facts, nodes[name_of(stored)], stored)
        if _differs_only_in_progress(stored, status):
            await _write_throttled(context, [_StatusUpdate(stored, status)], now_ms=facts.now_ms)
            return True
        if status != stored.get("status"):
            return None
        waiting.remove(stored)
    return bool(waiting)


def _validator_updates(scope: WorldScope, facts: WorldFacts) -> list[_StatusUpdate]:
    """Compute the new status and events of each Validator that existed when the reconcile started."""
    epoch = facts.directory.epoch if facts.directory is not None else 0
    is_first_start = _is_first_start(scope)
    updates = []
    for node in facts.validators:
        if stored := scope.snapshot.raw_validators.get(node.name):
            status = validator_status(facts, node, stored)
            events = validator_events(stored, status, epoch=epoch, is_first_start=is_first_start)
            updates.append(_StatusUpdate(stored, status, [*events]))
    return updates


def _refused_updates(scope: WorldScope) -> list[_StatusUpdate]:
    """Compute the new status and events of each Validator and MembershipKey that has never been valid."""
    updates = []
    for edit in scope.snapshot.refused:
        if edit.live is not None and edit.last_valid is None:
            status = never_valid_status(edit.live, edit, now_ms=scope.now_ms)
            updates.append(_StatusUpdate(edit.live, status, [*key_events(edit.live, status)]))
    return updates


def _is_first_start(scope: WorldScope) -> bool:
    """Return whether the World has created its genesis itself, and no node had answered before this reconcile."""
    genesis = scope.snapshot.children["ConfigMap"].get(genesis_config(scope.world.name))
    if genesis is None or scope.stored_status.get("directory") or annotation(genesis, REACHED_HEIGHT):
        return False
    return bool(genesis["metadata"]["creationTimestamp"] >= scope.snapshot.raw_world["metadata"]["creationTimestamp"])


async def _key_updates(scope: WorldScope, facts: WorldFacts) -> list[_StatusUpdate]:
    """Compute the new status and events of each MembershipKey that existed when the reconcile started."""
    referenced_ids = await asyncio.gather(*(_read_referenced_key_id(scope, key) for key in scope.topology.keys))
    updates = []
    for key, referenced_id in zip(scope.topology.keys, referenced_ids, strict=True):
        if stored := scope.snapshot.raw_keys.get(key.name):
            status = key_status(facts, key, stored, referenced_key_id=referenced_id)
            updates.append(_StatusUpdate(stored, status, [*key_events(stored, status)]))
    return updates


async def _write_throttled(context: Context, updates: Sequence[_StatusUpdate], *, now_ms: int) -> bool:
    """Write at most one of the status updates that report only new blocks, and return whether any is left."""
    chosen = context.throttle.pick_next([update.stored for update in updates], now_ms=now_ms)
    for update in updates:
        if update.stored is chosen:
            await write_status(context, update.stored, update.status)
            context.throttle.record_write(update.stored, now_ms=now_ms)
    return any(update.stored is not chosen for update in updates)


def _has_failed(world: Object) -> bool:
    """Return whether a World's stored status has the Degraded reason ReconcileFailed.

    Such a World's new status must be written after those of its Validators and MembershipKeys. Otherwise, if one of
    their writes kept failing, each retry would first show the World as healthy and then as failed again.
    """
    return degraded_reason_of(world.get("status") or {}) == reasons.RECONCILE_FAILED


async def _read_referenced_key_id(scope: WorldScope, key: MembershipKey) -> str:
    """Return the id of the key in the Secret of ``spec.secretRef``, or an empty string if there is none.

    The operator works with a copy of the key, so the Secret may be deleted or emptied without harm.
    """
    reference = key.spec.secret_ref
    if reference is None:
        return ""
    secret = await scope.context.kube.get("Secret", scope.world.metadata.namespace, reference.name)
    try:
        return read_private_key(secret, reference.key, where=reference.name).key_id if secret else ""
    except InvalidField:
        return ""


def _differs_only_in_progress(stored: Object, status: Mapping[str, Any]) -> bool:
    """Return whether a new status differs from the stored one, and only in fields that change with new blocks."""
    before = stored.get("status") or {}
    patch = merge_patch(before, status)
    # The patch replaces a list as a whole, so check whether only the heights in this one have changed.
    if _parties_without_heights(before) == _parties_without_heights(status) and (rows := patch.pop("parties", None)):
        patch["parties.height"] = rows
    storage = patch.pop("storage", None) or {}
    changed = {*patch, *(f"storage.{name}" for name in storage)}
    return bool(changed) and _PROGRESS_FIELDS.issuperset(changed)


def _parties_without_heights(status: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [{**row, "height": 0} for row in status.get("parties") or []]


def degraded_reason_of(status: Mapping[str, Any]) -> str:
    """Return the reason of the condition Degraded if it is True, or else an empty string."""
    degraded = condition_of(status, reasons.DEGRADED)
    return str(degraded["reason"]) if degraded.get("status") == TRUE else ""


async def report_invalid(context: Context, snapshot: ApiSnapshot) -> None:
    """Write the validation errors of a World without last valid manifests into its status and those of its resources.

    Resources that are valid themselves are marked as outdated, because the nodes are not polled.
    """
    world, members = snapshot.raw_world, [*snapshot.raw_validators.values(), *snapshot.raw_keys.values()]
    writes_world_last = _has_failed(world)
    if writes_world_last:
        for member in members:
            await _report_invalid_member(context, snapshot, member)
    error = snapshot.invalid.get(f"World {name_of(world)}")
    problems = error.violations if error is not None else snapshot.invalid.values()
    message = "; ".join(str(problem) for problem in problems)
    status = invalid_status(world, reasons.INVALID_SPEC, message, now_ms=context.now_ms())
    if writes_world_last:
        await _write_problem_annotation(context, world, status)
    events = [*world_events(world, status)]
    await write_status(context, world, status, events)
    context.refreshed.add(uid_of(world))
    if not writes_world_last:
        await _write_problem_annotation(context, world, status)
        for member in members:
            await _report_invalid_member(context, snapshot, member)


async def _report_invalid_member(context: Context, snapshot: ApiSnapshot, member: Object) -> None:
    """Write the validation errors of a Validator or MembershipKey into its status, or mark it as outdated."""
    error = snapshot.invalid.get(f"{member['kind']} {name_of(member)}")
    if error is None:
        message = "the World has an invalid manifest, so changes are not applied; see its conditions"
        status = outdated_status(member, reasons.INVALID_SPEC, message, now_ms=context.now_ms())
        events = []
    else:
        message = "; ".join(str(violation) for violation in error.violations)
        status = invalid_status(member, reasons.INVALID_SPEC, message, now_ms=context.now_ms())
        events = [*key_events(member, status)]
    await write_status(context, member, status, events)
    context.refreshed.add(uid_of(member))


async def report_failure(context: Context, namespace: str, name: str, cause: str) -> None:
    """Mark the status of a World and of its resources as outdated, because its reconciles keep failing."""
    world = await context.kube.get("World", namespace, name)
    if world is None:
        return
    message = (
        f"the operator cannot reconcile this World, so changes are not applied and the status is outdated: {cause}"
    )
    status = failed_status(world, message, now_ms=context.now_ms())
    await write_status(context, world, status, [*world_events(world, status)])
    for kind in ("Validator", "MembershipKey"):
        for member in resources_of(name, await context.kube.find(kind, namespace)):
            if uid_of(member) in context.refreshed:
                continue  # this reconcile has written its status, and the next retry would only revert the change
            status = outdated_status(member, reasons.RECONCILE_FAILED, message, now_ms=context.now_ms())
            try:
                await write_status(context, member, status)
            except KubernetesError as error:
                # This may be the very write at which the reconcile fails. The other resources must still be marked.
                log.warning("failed to mark the status of %s %s as outdated: %s", kind, name_of(member), error)


PROBLEM = "agentworld.dev/problem"
"""The annotation on a World that repeats why it is Degraded or invalid, and what to do about it."""


async def _write_problem_annotation(context: Context, world: Object, status: Mapping[str, Any]) -> None:
    """Set the problem annotation of a World that is Degraded or invalid, and remove it from any other World.

    ``kubectl describe`` prints annotations first, and conditions only after the whole spec. It truncates long lines, so
    the text is wrapped.
    """
    ready, degraded = (condition_of(status, kind) for kind in (reasons.READY, reasons.DEGRADED))
    condition = ready if ready.get("reason") == reasons.INVALID_SPEC else degraded
    problem = f"{condition['reason']}: {condition['message']}" if condition.get("message") else ""
    text = "\n".join(textwrap.wrap(problem, 130, break_long_words=False, break_on_hyphens=False))
    if annotation(world, PROBLEM) == text:
        return
    try:
        patch = {"metadata": {"annotations": {PROBLEM: text or None}}}
        await context.kube.patch("World", world["metadata"]["namespace"], name_of(world), patch)
    except KubernetesError as error:
        if error.status != 404:
            raise


async def write_status(
    context: Context, stored: Object, status: Mapping[str, Any], events: Sequence[EventRecord] = ()
) -> bool:
    """Patch a resource's status and post its events, unless the status is unchanged. Return whether it had changed.

    It is not an error if the resource has been deleted in the meantime.
    """
    patch = merge_patch(stored.get("status") or {}, status)
    if not patch:
        return False
    kind, namespace = stored["kind"], stored["metadata"]["namespace"]
    try:
        await context.kube.patch_status(kind, namespace, name_of(stored), patch)
    except KubernetesError as error:
        if error.status != 404:
            raise
        log.debug("%s %s was deleted before its status could be updated", kind, name_of(stored))
    for event in events:
        await post_event(context, stored, event)
    return True


async def read_undeclared(kube: KubernetesApi, facts: WorldFacts, *, previous: Sequence[str]) -> Sequence[str]:
    """Return the ids of the undeclared modules, or the ``previous`` ones if that cannot be determined now."""
    world, observed = facts.topology.world, observe_modules(facts.statuses)
    if observed is None:
        return previous
    candidates = find_undeclared(observed, world, genesis=facts.genesis)
    if not candidates:
        return []
    try:
        resources = resources_of(world.name, await kube.find("WorldModule", world.metadata.namespace))
    except KubernetesError:
        return previous  # the controller logs why this optional kind cannot be listed
    declared = set(map(choose_module_id, resources))
    candidates = [module_id for module_id in candidates if module_id not in declared]
    if set(candidates) <= set(previous):
        return candidates
    # A module that still has a record is being deactivated, or belongs to a WorldModule whose entry was renamed.
    secrets = await kube.find("Secret", world.metadata.namespace, labels={MODULE_WORLD_LABEL: world.name})
    recorded = recorded_ids(world.name, secrets)
    return [module_id for module_id in candidates if module_id not in recorded]
