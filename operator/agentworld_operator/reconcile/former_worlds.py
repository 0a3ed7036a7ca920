"""Keep a new World from silently starting beside a former world of its name in its bucket.

After the loss of a namespace, a GitOps tool applies the same manifests again. A new, empty world would then look
healthy. The operator therefore lists the worlds in the bucket before it creates any key.

The operator may be unable to read a bucket that the nodes can read, for lack of a grant or because of a NetworkPolicy.
Such a World must still start. A bucket that is only down for a while looks the same, so the operator lists the worlds
once more when the nodes have reached the bucket, and keeps the result in an annotation on the genesis ConfigMap.
"""

from __future__ import annotations

import contextlib
import json
import logging

from agentworld_client.bucket.object_store import BucketUnreachable
from agentworld_control import conditions as reasons
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.resources import World
from agentworld_operator.errors import KubernetesError
from agentworld_operator.reconcile.adoption import BUCKET_RETRY_SECONDS, AdoptionResult
from agentworld_operator.reconcile.bucket import describe_other_worlds
from agentworld_operator.reconcile.declaration import declared_hash
from agentworld_operator.reconcile.events import WARNING, post_world_event
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import FORMER_WORLDS, UNCHECKED, annotation
from agentworld_operator.resources.status import conditions_of, milliseconds_of

log = logging.getLogger(__name__)

UNREACHABLE_WAIT_MS = 60_000
"""How long a new World without ``spec.restore`` waits for a bucket to which the operator cannot connect."""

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
    cause = f"the bucket cannot be checked for a former world of this name: {error}"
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
    await post_world_event(scope, reasons.FORMER_WORLD, f"starting a new world, although {cause}", kind=WARNING)
    return AdoptionResult()


async def check_after_genesis(scope: WorldScope) -> AdoptionResult:
    """List the other worlds in the bucket once, when the nodes have reached it, and report them from then on."""
    config_map, bucket = scope.genesis_config_map, scope.world.spec.storage.object_store
    if config_map is None or bucket is None or not needs_check(scope.world):
        return AdoptionResult()
    location, status = f"{bucket.url}/{bucket.bucket}/{bucket.prefix}", scope.stored_status
    has_backup = (status.get("storage") or {}).get("bucketComplete") and status.get("genesisHash")
    if annotation(config_map, FORMER_WORLDS) == UNCHECKED and has_backup and not scope.world.spec.paused:
        try:
            worlds = await describe_other_worlds(scope, own_hash=status["genesisHash"])
        except KubernetesError:
            raise
        except AgentWorldError as error:
            log.info("only the nodes of World %s can read its bucket: %s", scope.qualified_name, error)
            worlds = ""
        record = json.dumps({location: worlds}) if worlds else None
        config_map = await scope.applier.patch(config_map, {"metadata": {"annotations": {FORMER_WORLDS: record}}})
    with contextlib.suppress(ValueError, LookupError, TypeError):  # nothing was found, or only in an earlier location
        worlds = json.loads(annotation(config_map, FORMER_WORLDS))[location]
        return AdoptionResult(
            ignored=f"this World has started a new world, although its bucket holds a former one: {worlds}. To keep the"
            " new world, set spec.restore.genesisHash to status.genesisHash. To resume the former one, see"
            " docs/operations/backup-and-restore.md"
        )
    return AdoptionResult()
