"""Set an administrator's or a user's labels and annotations on objects, so that they can be removed again.

Two annotations on each object list the keys that it was given. Server-side apply cannot keep this record, because many
objects are created once and never applied again.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from agentworld_core.dataclass import dataclass
from agentworld_operator.resources.objects import Object

_RECORDS = {"labels": "agentworld.dev/given-labels", "annotations": "agentworld.dev/given-annotations"}


@dataclass(frozen=True, kw_only=True)
class GivenMetadata:
    """Labels and annotations for generated objects. ``overwrites`` lets them replace values from other sources."""

    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    annotations: Mapping[str, str] = dataclasses.field(default_factory=dict)
    overwrites: bool = False

    def stamp(self, desired: Object) -> Object:
        """Return an object with these labels and annotations, except for the keys that it has already."""
        meta = desired["metadata"]
        for field, record in _RECORDS.items():
            if given := getattr(self, field):
                own = meta.get(field) or {}
                meta = {**meta, field: {**given, **own}}
                # An empty record is applied too. It replaces one that lists a key for which a manifest now has a value.
                keys = ",".join(sorted(given.keys() - own.keys()))
                meta["annotations"] = {**(meta.get("annotations") or {}), record: keys}
        return {**desired, "metadata": meta}

    def patch_for(self, live: Object) -> Object:
        """Return the patch of ``metadata`` that brings a stored object up to date. It is empty if there is no need."""
        meta = live["metadata"]
        annotations = meta.get("annotations") or {}
        patch: Object = {}
        for field, record in _RECORDS.items():
            given, recorded = getattr(self, field), annotations.get(record, "")
            if not given and not recorded:
                continue
            current, former = meta.get(field) or {}, recorded.split(",")
            keys = sorted(key for key in given if self.overwrites or key in former or key not in current)
            changes = {key: None for key in former if key in current and key not in given}
            changes |= {key: given[key] for key in keys if current.get(key) != given[key]}
            if changes:
                patch.setdefault(field, {}).update(changes)
            if ",".join(keys) != recorded:
                patch.setdefault("annotations", {})[record] = ",".join(keys) or None
        return patch


NOTHING_GIVEN = GivenMetadata()
