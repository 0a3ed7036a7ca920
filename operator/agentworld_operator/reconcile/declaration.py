"""Compare the world that a manifest declares in ``spec.restore`` with an existing one.

A restore happens once, but its declaration stays in the manifest. Every reconcile therefore checks that it is still
true. A running world is never changed or stopped because of it, so that a wrong commit cannot destroy data.
"""

from __future__ import annotations

from collections.abc import Iterator

from agentworld_control import conditions as reasons
from agentworld_control.conditions import Condition, false, true
from agentworld_core.manifests.resources import World
from agentworld_operator.reconcile.scope import WorldScope, read_restored_from
from agentworld_operator.resources.objects import RESTORE_HEIGHT, RESTORED_FROM, Object, annotation

LATEST = "latest"
"""The value of the annotation ``RESTORE_HEIGHT`` after a restore without ``spec.restore.height``."""

_RESTORE_GUIDE = "see docs/operations/backup-and-restore.md"


def declared_hash(world: World) -> str:
    """Return the genesis hash in ``spec.restore`` or else in ``spec.join``, or an empty string."""
    restore, join = world.spec.restore, world.spec.join
    if restore is not None and restore.genesis_hash:
        return restore.genesis_hash
    return join.genesis_hash if join is not None else ""


def lacks_declared_rollback(world: World, genesis_config_map: Object) -> bool:
    """Return whether ``spec.restore.height`` is set, and the world of this genesis was not restored at that height."""
    restore = world.spec.restore
    if restore is None or restore.height is None:
        return False
    # Earlier releases recorded the height only together with the source bucket.
    source = read_restored_from(genesis_config_map)
    has_source_height = source is not None and source.height == restore.height
    return not has_source_height and annotation(genesis_config_map, RESTORE_HEIGHT) != str(restore.height)


def check_declaration(scope: WorldScope, genesis_hash: str) -> Iterator[Condition]:
    """Yield Degraded if the World runs another world than it declares, and FieldsEffective for useless settings."""
    restore, config_map = scope.world.spec.restore, scope.genesis_config_map
    if restore is None or config_map is None or not genesis_hash:
        return
    if restore.genesis_hash not in ("", genesis_hash):
        message = (
            f"spec.restore.genesisHash is {restore.genesis_hash}, but this World runs the world {genesis_hash}. To keep"
            f" the running world, correct the field. To replace it with the declared one, {_RESTORE_GUIDE}"
        )
        yield true(reasons.DEGRADED, reasons.GENESIS_MISMATCH, message)
    elif problem := _explain_unused_source(scope, config_map) or _explain_missing_backup(scope):
        yield false(reasons.FIELDS_EFFECTIVE, reasons.NOT_YET_EFFECTIVE, problem)


def _explain_unused_source(scope: WorldScope, config_map: Object) -> str:
    """Return a message if ``spec.restore`` asks for a height or a bucket from which the world was not restored."""
    spec, restore = scope.world.spec, scope.world.spec.restore
    assert restore is not None
    was_restored = annotation(config_map, RESTORE_HEIGHT) or annotation(config_map, RESTORED_FROM)
    has_other_source = restore.from_ not in (None, spec.storage.object_store)
    if lacks_declared_rollback(scope.world, config_map):
        field = "spec.restore.height"
    elif has_other_source and not was_restored and not restore.may_create:
        field = "spec.restore.from"
    else:
        return ""
    return (
        f"{field} has no effect on the running world, but would apply after its loss. Remove the field. To restore"
        f" now instead, {_RESTORE_GUIDE}"
    )


def _explain_missing_backup(scope: WorldScope) -> str:
    """Return a message if ``ifMissing: Create`` promises a recovery for which the manifest lacks a setting."""
    spec, restore = scope.world.spec, scope.world.spec.restore
    assert restore is not None
    if restore.if_missing != "Create":
        return ""
    bucket = spec.storage.object_store
    has_other_keys = restore.new_keys or any(key.spec.secret_ref for key in scope.topology.keys)
    if bucket is None or not bucket.has_credentials:
        missing = "spec.storage.objectStore with credentials"
    elif not has_other_keys and not spec.backup.recipients:
        missing = "spec.backup.recipients"
    elif not has_other_keys and restore.identity_ref is None:
        missing = "spec.restore.identityRef"
    else:
        return ""
    return f"spec.restore could not recover this world after its loss. Set {missing}"
