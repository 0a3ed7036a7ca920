"""Keep a new World from silently starting beside a former world of its name in its bucket.

After the loss of a namespace, a GitOps tool applies the same manifests again. A new, empty world would then look
healthy. The operator therefore lists the worlds in the bucket before it creates any key.

The operator may be unable to read a bucket that the nodes can read, for lack of a grant or because of a NetworkPolicy.
Such a World must still start. Its genesis ConfigMap therefore carries an annotation until the operator or a node has
listed the bucket after the start, and the World is Degraded meanwhile. If a former world is found, the annotation keeps
that result.
"""

from __future__ import annotations

import contextlib
import json

from agentworld_client.bucket.object_store import BucketUnreachable
from agentworld_control import conditions as reasons
from agentworld_control.conditions import Condition, true
from agentworld_control.observed import about_backup_of
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.resources import World
from agentworld_operator.decoding import decode_json
from agentworld_operator.errors import KubernetesError
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.reconcile.adoption import BUCKET_RETRY_SECONDS, AdoptionResult
from agentworld_operator.reconcile.bucket import describe_bucket_error, describe_other_worlds
from agentworld_operator.reconcile.declaration import declared_hash
from agentworld_operator.reconcile.events import WARNING, post_world_event
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import FORMER_WORLDS, UNCHECKED, annotation
from agentworld_operator.resources.status import conditions_of, milliseconds_of
from agentworld_util.text import listing

UNREACHABLE_WAIT_MS = 60_000
"""How long a new World without ``spec.restore`` waits for a bucket to which the operator cannot connect."""

RECHECK_INTERVAL_MS = 300_000
"""The time between attempts to list the bucket of a running world. Each may delay a reconcile by its timeout."""

_FOUND = "the bucket holds a former world of this name, so no resources were created"

_LATER_WAITS = (
    reasons.FOREIGN_OBJECT,
    reasons.OBJECTS_REFUSED,
    reasons.INVALID_GENESIS,
    reasons.INVALID_KEY,
    reasons.SIGNATURES_MISSING,
    reasons.WAITING_FOR_GENESIS,
)
"""The reasons of Initialized with which a new World can wait only after its bucket has been checked."""


def needs_check(world: World) -> bool:
    """Return whether another world in the World's bucket would be a sign that the wrong world runs."""
    spec, bucket = world.spec, world.spec.storage.object_store
    if bucket is None or not bucket.has_credentials or spec.join is not None or declared_hash(world):
        return False
    return spec.deletion_policy != "Delete" or spec.restore is not None


def has_passed_check(scope: WorldScope) -> bool:
    """Return whether the status shows that this version of the spec has already been allowed to start a new world.

    A World may wait for a module or a signature for days, and must not read its bucket in each of these reconciles.
    """
    raw_world = scope.snapshot.raw_world
    initialized = conditions_of(raw_world).get(reasons.INITIALIZED, {})
    is_current = initialized.get("observedGeneration") == raw_world["metadata"].get("generation")
    return is_current and initialized.get("reason") in _LATER_WAITS


async def check_before_genesis(scope: WorldScope) -> AdoptionResult:
    """Return the reason why a new World without ``spec.restore`` must not start, or an empty result."""
    if not needs_check(scope.world) or has_passed_check(scope):
        return AdoptionResult()
    try:
        worlds = await describe_other_worlds(scope)
    except KubernetesError:
        raise
    except AgentWorldError as error:
        return await _handle_unreadable_bucket(scope, error)
    if not worlds:
        return AdoptionResult()
    message = (
        f"{_FOUND}: {worlds}. To resume it, set spec.restore with its genesisHash (see"
        " docs/operations/backup-and-restore.md). To start a new world, set another spec.storage.objectStore.prefix"
    )
    return AdoptionResult(blocker=(reasons.FORMER_WORLD, message), retry_seconds=BUCKET_RETRY_SECONDS)


async def _handle_unreadable_bucket(scope: WorldScope, error: AgentWorldError) -> AdoptionResult:
    """Wait for a bucket that the nodes could not use either. Otherwise let the World start, with a warning."""
    conditions = conditions_of(scope.snapshot.raw_world)
    last_message = conditions.get(reasons.INITIALIZED, {}).get("message", "")
    if last_message.startswith(_FOUND):
        # An outage of the bucket must not release a World whose former world has already been found.
        return AdoptionResult(blocker=(reasons.FORMER_WORLD, last_message), retry_seconds=BUCKET_RETRY_SECONDS)
    problem = await describe_bucket_error(scope, error)
    cause = f"the bucket cannot be checked for a former world of this name: {problem}"
    concerns_own_identity = (error.field or "").endswith(".credentials")
    if not concerns_own_identity and not isinstance(error, BucketUnreachable):
        message = f"no resources are created while {cause}"
        return AdoptionResult(blocker=(reasons.NOT_RESTORED, message), retry_seconds=BUCKET_RETRY_SECONDS)
    lacks_grant = isinstance(error, InvalidField)
    if not lacks_grant:
        progressing, since_ms = conditions.get(reasons.PROGRESSING, {}), scope.now_ms
        if progressing.get("reason") == reasons.STARTING:
            since_ms = milliseconds_of(progressing.get("lastTransitionTime"))
        if scope.now_ms < since_ms + UNREACHABLE_WAIT_MS:
            message = f"a new world starts after {UNREACHABLE_WAIT_MS // 1000} s if {cause}"
            return AdoptionResult(blocker=(reasons.STARTING, message), retry_seconds=BUCKET_RETRY_SECONDS)
    _remember_failure(scope, _situation(scope, has_backup=False), problem)
    await post_world_event(scope, reasons.FORMER_WORLD, f"starting a new world, although {cause}", kind=WARNING)
    return AdoptionResult()


async def recheck_bucket(scope: WorldScope, nodes: NodeObservation, *, acting: bool) -> tuple[Condition, ...]:
    """Check the bucket of a new world for a former one until that succeeds, and return the findings for its status."""
    config_map, bucket = scope.genesis_config_map, scope.world.spec.storage.object_store
    if config_map is None or bucket is None or not nodes.genesis_hash or not needs_check(scope.world):
        return ()
    location, record = f"{bucket.url}/{bucket.bucket}/{bucket.prefix}", annotation(config_map, FORMER_WORLDS)
    if record == UNCHECKED:
        worlds = _describe_reported_worlds(scope, nodes)
        if worlds is None and acting:
            worlds = await _list_if_due(scope, nodes)
        if worlds is None:
            return (true(reasons.DEGRADED, reasons.BUCKET_UNCHECKED, _describe_unchecked(scope)),)
        record = json.dumps({location: worlds}) if worlds else ""
        if acting:
            await scope.applier.try_patch(config_map, {"metadata": {"annotations": {FORMER_WORLDS: record or None}}})
    with contextlib.suppress(ValueError, LookupError, TypeError):  # nothing was found, or only in an earlier location
        worlds = decode_json(record)[location]
        message = (
            f"this World has started a new world, although its bucket holds a former one: {worlds}."
            " To keep the new world, set spec.restore.genesisHash to status.genesisHash. To resume the former one, see"
            " docs/operations/backup-and-restore.md"
        )
        return (true(reasons.DEGRADED, reasons.FORMER_WORLD, message),)
    return ()


def _describe_reported_worlds(scope: WorldScope, nodes: NodeObservation) -> str | None:
    """List the other worlds that the nodes have found in the bucket. Return None if no node has listed it."""
    revision = scope.topology.settings_revision
    reports = [
        status.bucket_other_worlds
        for status in (about_backup_of(item, revision) for item in nodes.statuses.values())
        if status.bucket_other_worlds is not None and status.genesis_hash == nodes.genesis_hash
    ]
    if not reports:
        return None
    return listing(sorted({genesis_hash for report in reports for genesis_hash in report}))


async def _list_if_due(scope: WorldScope, nodes: NodeObservation) -> str | None:
    """List the other worlds in the bucket. Return None if that fails, or has failed recently in the same situation."""
    situation = _situation(scope, has_backup=any(status.bucket_complete for status in nodes.statuses.values()))
    failure = scope.context.bucket_failures.get(situation)
    if failure is not None and 0 <= scope.now_ms - failure[0] < RECHECK_INTERVAL_MS:
        return None
    try:
        return await describe_other_worlds(scope, own_hash=nodes.genesis_hash)
    except KubernetesError:
        raise
    except AgentWorldError as error:
        _remember_failure(scope, situation, await describe_bucket_error(scope, error))
        return None


def _situation(scope: WorldScope, *, has_backup: bool) -> str:
    """Return a key that changes whenever another attempt to list the bucket may succeed."""
    metadata = scope.snapshot.raw_world["metadata"]
    return f"{metadata['uid']}/{metadata.get('generation')}/{has_backup}"


def _remember_failure(scope: WorldScope, situation: str, problem: str) -> None:
    scope.context.bucket_failures.clear()
    scope.context.bucket_failures[situation] = (scope.now_ms, problem)


def _describe_unchecked(scope: WorldScope) -> str:
    problem = next((problem for _, problem in scope.context.bucket_failures.values()), "")
    cause = "The operator does not try while the World is paused or invalid"
    if problem:
        cause = f"The operator cannot read it: {problem}"
    return (
        "this World has started a new world, and neither the operator nor a node has checked its bucket for a former"
        f" one yet. {cause}. To keep the new world without the check, set spec.restore.genesisHash to"
        " status.genesisHash"
    )
