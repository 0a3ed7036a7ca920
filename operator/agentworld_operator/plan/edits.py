"""The records that keep a user's edits when a Validator or a MembershipKey is deleted.

The manual sets rotation schedules, revocations and network identities with ``kubectl patch`` on generated resources.
These are in no manifest, and the resources are deleted with their World. Each edited resource therefore has a
record, which is retained like the keys, and from which the resource is generated again. It is a Secret, because anyone
who can write it can revoke a key or remove a validator.

A revocation is permanent from the moment at which the operator accepts it, but it can be signed only while the nodes
run and the key holders cooperate. Until then it is recorded for every MembershipKey, also for one with a manifest.
"""

from __future__ import annotations

import dataclasses
import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import as_manifest, read_spec
from agentworld_core.manifests.member_specs import RevokedSpec
from agentworld_core.manifests.resources import API_VERSION, MembershipKey, Metadata, Validator, World
from agentworld_core.planning.topology import IMPLIED_LABEL, WORLD_LABEL, Topology, plan_world
from agentworld_operator.decoding import decode_json
from agentworld_operator.plan.ownership import EDITABLE_FIELDS, without_applied
from agentworld_operator.resources.objects import COMPONENT_LABEL, Object, data_of, label, metadata, name_of, to_base64

log = logging.getLogger(__name__)


EDITS_RESTORED = "agentworld.dev/edits-restored"
"""The annotation of a Validator that was generated again and has received the edits in its record."""

_IRREVERSIBLE_FIELDS = ("identity", "generation", "publicKey", "revoked")
"""The fields that outlive a pruned manifest, because the former identity or key is gone, or must not return."""
_COMPONENT = "edits"
_ENTRY = "edits.json"


@dataclass(frozen=True, kw_only=True)
class EditRecord:
    """The part of one resource that must outlive it."""

    kind: str
    name: str
    uid: str = ""
    """The UID of the resource that was edited first. Another one has the edits once it has ``EDITS_RESTORED``."""

    fields: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The edited fields of a generated resource, in the notation of a manifest."""

    unsigned: tuple[RevokedSpec, ...] = ()
    """The entries of ``spec.revoked`` that governance has not signed yet."""

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to keep."""
        return not self.fields and not self.unsigned

    def is_missing_from(self, resource: Metadata) -> bool:
        """Return whether a resource has yet to receive these edits."""
        return not (self.uid and self.uid == resource.uid) and EDITS_RESTORED not in resource.annotations


Records = Mapping[tuple[str, str], EditRecord]
"""The records of a World, by the kind and the name of their resource."""


def edited_fields(resource: Validator | MembershipKey) -> dict[str, Any]:
    """Return the fields that a user has set on a generated resource. A resource with a manifest has none."""
    if resource.metadata.labels.get(IMPLIED_LABEL) != "true":
        return {}
    editable = EDITABLE_FIELDS[type(resource).__name__]
    return {name: value for name, value in as_manifest(resource.spec).items() if name in editable}


def patched_fields(resource: Validator | MembershipKey, stored: Object | None) -> dict[str, Any]:
    """Return the edited fields that must outlive a resource. Those of an applied manifest end when it is pruned."""
    fields = edited_fields(resource)
    if not fields or stored is None:
        return fields
    kept = without_applied(fields, stored) | {name: fields[name] for name in _IRREVERSIBLE_FIELDS if name in fields}
    if kept != fields:
        try:
            read_spec(type(resource.spec), {**_fixed_fields(resource), **kept})
        except InvalidField:
            # The patch of a section needs the manifest's part of it, as the end of a window needs its start.
            return {name: value for name, value in kept.items() if value == fields[name]}
    return kept


def _fixed_fields(resource: Validator | MembershipKey) -> dict[str, Any]:
    names = ("world", "purpose", "validator")
    return {name: value for name, value in as_manifest(resource.spec).items() if name in names}


def edited_manifest(resource: Validator | MembershipKey, stored: Object | None) -> Object:
    """Build the manifest of a generated resource for the key backup, without the World's pod template."""
    return {
        "apiVersion": API_VERSION,
        "kind": type(resource).__name__,
        "metadata": {"name": resource.name, "labels": {IMPLIED_LABEL: "true", WORLD_LABEL: resource.spec.world}},
        "spec": {**_fixed_fields(resource), **patched_fields(resource, stored)},
    }


def record_name(world: str, kind: str, name: str) -> str:
    """Return the name of the Secret with the record of a resource."""
    return f"{world}.{kind.lower()}.{name}"


def record_secret(world: Metadata, record: EditRecord) -> Object:
    """Build the Secret that holds a record."""
    document = {**vars(record), "unsigned": [as_manifest(entry) for entry in record.unsigned]}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata(world, record_name(world.name, record.kind, record.name), component=_COMPONENT),
        "type": "Opaque",
        "data": {_ENTRY: to_base64(json.dumps(document, sort_keys=True).encode())},
    }


def read_records(secrets: Iterable[Object]) -> Records:
    """Return the records among a World's Secrets. A damaged one is logged and skipped."""
    records = {}
    for secret in secrets:
        if label(secret, COMPONENT_LABEL) != _COMPONENT:
            continue
        try:
            document = decode_json(data_of(secret)[_ENTRY])
            record = EditRecord(
                kind=str(document["kind"]),
                name=str(document["name"]),
                uid=str(document["uid"]),
                fields=dict(document["fields"]),
                unsigned=tuple(read_spec(RevokedSpec, entry) for entry in document["unsigned"]),
            )
        except (LookupError, TypeError, ValueError, InvalidField) as error:
            log.warning("ignoring the damaged Secret %s: %s", name_of(secret), error)
        else:
            records[record.kind, record.name] = record
    return records


def plan_with_records(
    world: World, validators: Sequence[Validator], keys: Sequence[MembershipKey], *, records: Records
) -> Topology:
    """Plan a World as ``plan_world`` does, with the recorded edits in the resources that are generated again."""
    topology = plan_world(world, validators, keys)
    if not records:
        return topology
    by_name = {item.name: item for item in validators}
    by_name |= {item.name: _with_edits(item, records) for item in topology.implied if isinstance(item, Validator)}
    topology = plan_world(world, by_name.values(), keys)
    missing = [item.name for item in topology.implied if isinstance(item, MembershipKey)]
    planned = {key.name: _with_edits(key, records) if key.name in missing else key for key in topology.keys}
    for record in records.values():
        # The revocations of a key that is gone for good pass to the governance key, which signs them.
        holder = planned.get(record.name) or planned.get(topology.governance_keys[0])
        if record.unsigned and holder is not None:
            planned[holder.name] = _with_revoked(holder, record.unsigned)
    implied = [planned[item.name] if isinstance(item, MembershipKey) else item for item in topology.implied]
    return dataclasses.replace(topology, keys=tuple(planned.values()), implied=tuple(implied))


def _with_edits[Member: (Validator, MembershipKey)](resource: Member, records: Records) -> Member:
    """Return a generated resource with the recorded edits that it has yet to receive."""
    record = records.get((type(resource).__name__, resource.name))
    if record is None or not record.is_missing_from(resource.metadata):
        return resource
    try:
        spec = read_spec(type(resource.spec), {**record.fields, **as_manifest(resource.spec)})
    except InvalidField as error:
        log.warning("ignoring the recorded edits of %s %s: %s", record.kind, record.name, error)
        return resource
    return dataclasses.replace(resource, spec=spec)


def _with_revoked(key: MembershipKey, entries: Iterable[RevokedSpec]) -> MembershipKey:
    listed = {entry.key_id for entry in key.spec.revoked}
    revoked = (*key.spec.revoked, *(entry for entry in entries if entry.key_id not in listed))
    return dataclasses.replace(key, spec=dataclasses.replace(key.spec, revoked=revoked))
