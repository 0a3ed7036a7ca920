"""The record of a World's last valid manifests, from which it runs while an edit is refused.

It is a Secret, because anyone who can write it decides what the pods run. It is deleted with its World. The manifests
are compressed, because each generated Validator repeats the World's pod template.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Iterable

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.resources import Metadata
from agentworld_core.planning.topology import IMPLIED_LABEL
from agentworld_operator.decoding import decode_json
from agentworld_operator.plan.active_manifests import Key, key_of
from agentworld_operator.resources.objects import (
    MANIFESTS_COMPONENT,
    Object,
    is_deleting,
    label,
    metadata,
    to_base64,
    uid_of,
)

log = logging.getLogger(__name__)

MANIFESTS_ENTRY = "manifests.json.zlib"
_MAX_BYTES = 32 * 1024 * 1024


@dataclass(frozen=True, kw_only=True)
class LastValid:
    """The operator's own copy of the record. It saves checking and encoding the manifests in every reconcile."""

    world_uid: str
    data: bytes
    revision: tuple[object, ...] = ()
    """The result of ``revision_of`` for the resources, if they were accepted as they are."""
    refused_generation: int | None = None
    """The generation of the World, if its edit is refused."""


def revision_of(resources: Iterable[Object]) -> tuple[object, ...]:
    """Return a value that changes with every edit which can make these resources invalid or contradictory."""
    return tuple(
        (uid_of(raw), raw["metadata"].get("generation"), label(raw, IMPLIED_LABEL), is_deleting(raw))
        for raw in resources
    )


def record_name(world: str) -> str:
    """Return the name of the Secret with the record. The dot prevents a collision with a validator's Secrets."""
    return f"{world}.manifests"


def record_secret(world: Metadata, data: bytes) -> Object:
    """Build the Secret that holds a result of ``encode_manifests``."""
    meta = metadata(world, record_name(world.name), component=MANIFESTS_COMPONENT)
    entries = {MANIFESTS_ENTRY: to_base64(data)}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "type": "Opaque", "data": entries}


def encode_manifests(manifests: Iterable[Object]) -> bytes:
    """Encode the specs of resources as the user has written them, with the metadata that the planner needs."""
    stripped = [_strip(item) for item in sorted(manifests, key=key_of)]
    return zlib.compress(json.dumps(stripped, sort_keys=True).encode())


def decode_manifests(data: bytes, *, world: str) -> dict[Key, Object]:
    """Return the manifests of a record. A damaged record is logged, and has none."""
    try:
        manifests = map(_strip, decode_json(zlib.decompressobj().decompress(data, _MAX_BYTES)))
        by_key = {key_of(item): item for item in manifests}
        if [name for kind, name in by_key if kind == "World"] != [world]:
            raise ValueError("it is not the record of this World")
    except (zlib.error, ValueError, LookupError, TypeError, AttributeError) as error:
        log.warning("ignoring the damaged Secret %s: %s", record_name(world), error)
        return {}
    return by_key


def _strip(manifest: Object) -> Object:
    meta = {field: manifest["metadata"][field] for field in ("name", "namespace")}
    if implied := label(manifest, IMPLIED_LABEL):
        meta["labels"] = {IMPLIED_LABEL: implied}
    spec = manifest.get("spec") or {}
    return {"apiVersion": manifest["apiVersion"], "kind": manifest["kind"], "metadata": meta, "spec": spec}
