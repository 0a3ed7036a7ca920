"""Create the Validators and MembershipKeys that a World implies, and keep the user's edits of them.

``plan.edits`` explains the records. A record is written before a status acknowledges the edit, so an edit that a status
shows survives the deletion of its resource. If the write is refused, ``status.unstored`` withholds the acknowledgement.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentworld_control.membership_result import MembershipResult
from agentworld_core.manifests.fields import changed_fields
from agentworld_core.manifests.resources import MembershipKey, Validator
from agentworld_core.planning.topology import VALIDATOR_LABEL
from agentworld_operator.plan.edits import (
    EDITS_RESTORED,
    EditRecord,
    Records,
    edited_fields,
    patched_fields,
    read_records,
    record_name,
    record_secret,
)
from agentworld_operator.plan.implied import implied_manifest
from agentworld_operator.plan.keys import KEY_LABEL
from agentworld_operator.plan.ownership import EDITABLE_FIELDS, release_patch
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import Object, label


async def ensure_implied_resources(scope: WorldScope) -> tuple[str, ...]:
    """Apply the Validators and MembershipKeys that are generated from the World's spec, such as from its replica count.

    Return the fields that a user has edited on these Validators and that have no effect, because the World's template
    decides their values.
    """
    overruled: list[str] = []
    records = read_records(scope.applier.owned("Secret").values())
    for planned in scope.topology.implied:
        if isinstance(planned, MembershipKey):
            await scope.applier.ensure(implied_manifest(scope.world.metadata, _with_stored_generation(scope, planned)))
            continue
        stored = await scope.applier.ensure(implied_manifest(scope.world.metadata, planned))
        record = records.get(("Validator", planned.name))
        if stored is not None and record is not None and record.is_missing_from(planned.metadata):
            await restore_edits(scope, stored, edited_fields(planned))
        # If we have just changed the Validator, the snapshot is outdated. The next reconcile compares it.
        elif stored is not None and stored is scope.snapshot.raw_validators.get(planned.name):
            validator = next(item for item in scope.snapshot.validators if item.name == planned.name)
            overruled += [f"Validator {validator.name} {path}" for path in changed_fields(validator.spec, planned.spec)]
    return tuple(overruled)


async def restore_edits(scope: WorldScope, stored: Object, fields: Mapping[str, Any]) -> None:
    """Give a generated Validator its recorded edits. This is a patch, because our next apply would remove an apply."""
    metadata = {"resourceVersion": stored["metadata"]["resourceVersion"], "annotations": {EDITS_RESTORED: "true"}}
    await scope.applier.try_patch(stored, {"metadata": metadata, "spec": fields})


def _with_stored_generation(scope: WorldScope, key: MembershipKey) -> MembershipKey:
    """Raise a key's ``spec.generation`` to that of its stored keys, so that raising it by one starts a rotation."""
    generation = max(key.spec.generation, _stored_generation(scope, key))
    return dataclasses.replace(key, spec=dataclasses.replace(key.spec, generation=generation))


def _stored_generation(scope: WorldScope, key: MembershipKey) -> int:
    newest = scope.backend.stored_keys[key.name].newest
    return 1 if newest is None else newest.spec_generation


def stored_resource(scope: WorldScope, resource: Validator | MembershipKey) -> Object | None:
    """Return a planned resource as it was at the start of the reconcile, or None if it did not exist."""
    stored = scope.snapshot.raw_validators if isinstance(resource, Validator) else scope.snapshot.raw_keys
    return stored.get(resource.name)


def edits_to_keep(scope: WorldScope, resource: Validator | MembershipKey) -> dict[str, Any]:
    """Return the patched fields of a generated resource, without a generation that the stored keys already show."""
    fields = patched_fields(resource, stored_resource(scope, resource))
    if isinstance(resource, MembershipKey) and resource.spec.generation <= _stored_generation(scope, resource):
        fields.pop("generation", None)
    return fields


async def record_edits(scope: WorldScope, membership: MembershipResult) -> None:
    """Bring the records up to date. This is done even for a paused World, whose resources may be deleted too."""
    applier = scope.applier
    for record in _plan_records(scope, membership, read_records(applier.owned("Secret").values())):
        if not record.is_empty:
            await applier.ensure(record_secret(scope.world.metadata, record))
        elif live := applier.get_owned("Secret", record_name(scope.world.name, record.kind, record.name)):
            await applier.try_delete(live)
    for kind in EDITABLE_FIELDS:
        for live in [*applier.children[kind].values()]:
            if patch := release_patch(live):
                await applier.try_patch(live, patch)


def find_unstored(scope: WorldScope, membership: MembershipResult) -> dict[tuple[str, str], str]:
    """Return the resources whose edits differ from their records, each with the refusal if there is one."""
    records, unstored = read_records(scope.applier.owned("Secret").values()), {}
    for wanted in _plan_records(scope, membership, records):
        stored = records.get((wanted.kind, wanted.name)) or EditRecord(kind=wanted.kind, name=wanted.name)
        if stored.fields != wanted.fields or not set(wanted.unsigned) <= set(stored.unsigned):
            prefix = f"Secret {record_name(scope.world.name, wanted.kind, wanted.name)}:"
            refusals = (text for text in scope.applier.refused if text.startswith(prefix))
            unstored[wanted.kind, wanted.name] = next(refusals, "")
    return unstored


def _plan_records(scope: WorldScope, membership: MembershipResult, stored: Records) -> list[EditRecord]:
    topology, records = scope.topology, dict(stored)
    keys = [key for key in topology.keys if key.name not in topology.former_keys]
    planned: list[Validator | MembershipKey] = [*topology.validators, *keys]
    updated = [_build_record(scope, item, membership, records.pop(_key_of(item), None)) for item in planned]
    # The keys of a validator stay until it has left, and so do its edits, because the user may bring it back.
    secrets = scope.applier.owned("Secret").values()
    has_holder = any(key.name == topology.governance_keys[0] for key in keys)
    for record in records.values():
        owner_label = VALIDATOR_LABEL if record.kind == "Validator" else KEY_LABEL
        fields = record.fields if any(label(secret, owner_label) == record.name for secret in secrets) else {}
        updated.append(dataclasses.replace(record, fields=fields, unsigned=() if has_holder else record.unsigned))
    return updated


def _key_of(resource: Validator | MembershipKey) -> tuple[str, str]:
    return type(resource).__name__, resource.name


def _build_record(
    scope: WorldScope, resource: Validator | MembershipKey, membership: MembershipResult, before: EditRecord | None
) -> EditRecord:
    kind, name = _key_of(resource)
    record = EditRecord(kind=kind, name=name, fields=edits_to_keep(scope, resource))
    if isinstance(resource, MembershipKey):
        requested = [entry for entry in resource.spec.revoked if entry.key_id not in membership.revocations.unknown]
        unsigned = tuple(entry for entry in requested if not membership.is_revoked(entry.key_id))
        return dataclasses.replace(record, unsigned=unsigned)
    return dataclasses.replace(record, uid=before.uid if before else resource.metadata.uid)
