"""The API server's record of which manager owns which field of a ``spec``, for the fake API server.

A field is the path to a value that is not a map. Lists are single values, except ``revoked``, which has a field for
each entry. tests/integration/kube/test_reconcile.py compares this with a real API server.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

Object = dict[str, Any]
Path = tuple[str, ...]
Manager = tuple[str, str]
"""The name of a manager and its operation, which is Apply or Update."""


class FieldConflict(Exception):
    """An apply without force would change fields of other managers."""

    def __init__(self, owners: Mapping[str, set[Path]]):
        super().__init__(", ".join(f"{name} owns {sorted(paths)}" for name, paths in owners.items()))
        self.owners = owners


def fields_of(value: Any, path: Path = ()) -> dict[Path, Any]:
    """Return the values of a spec by their paths, in the notation of ``fieldsV1``."""
    if path == ("f:revoked",) and isinstance(value, list) and value:
        return {(*path, "k:" + json.dumps({"keyId": row.get("keyId")}, separators=(",", ":"))): row for row in value}
    if not isinstance(value, dict) or (path and not value):
        return {path: value}
    return {
        leaf: item for name, child in value.items() for leaf, item in fields_of(child, (*path, f"f:{name}")).items()
    }


def owners_of(obj: Object) -> dict[Manager, set[Path]]:
    """Return the fields of the spec that each manager owns."""
    entries = [entry for entry in obj["metadata"].get("managedFields", []) if "f:spec" in entry["fieldsV1"]]
    return {(entry["manager"], entry["operation"]): _paths_in(entry["fieldsV1"]["f:spec"]) for entry in entries}


def after_update(before: Object | None, after: Object, manager: str) -> Object:
    """Return an object after a create or a patch, whose manager takes over each field that it has changed."""
    old, new = fields_of(before["spec"] if before else {}), fields_of(after["spec"])
    changed = {path for path, value in new.items() if path not in old or old[path] != value}
    owners = {other: (paths & new.keys()) - changed for other, paths in owners_of(after).items()}
    owners[manager, "Update"] = owners.get((manager, "Update"), set()) | changed
    return _with_owners(after, owners)


def after_apply(live: Object, spec: Object, manager: str, *, force: bool) -> Object:
    """Return an object after a server-side apply, which removes the fields that their only owner has left out."""
    values, wanted, owners = fields_of(live["spec"]), fields_of(spec), owners_of(live)
    former = owners.pop((manager, "Apply"), set())
    changed = {path for path, value in wanted.items() if values.get(path) != value}
    if not force and (conflicts := {name: paths & changed for (name, _), paths in owners.items() if paths & changed}):
        raise FieldConflict(conflicts)
    dropped = former.difference(wanted, *owners.values())
    values = {path: value for path, value in values.items() if path not in dropped} | wanted
    owners = {other: paths - changed for other, paths in owners.items()} | {(manager, "Apply"): set(wanted)}
    return _with_owners({**live, "spec": spec_of(values)}, owners)


def spec_of(values: Mapping[Path, Any]) -> Object:
    """Return the spec that has these fields."""
    spec: Object = {}
    for path, value in values.items():
        if path[-1].startswith("k:"):
            spec["revoked"] = [*spec.get("revoked", []), value]
            continue
        section = spec
        for name in path[:-1]:
            section = section.setdefault(name[2:], {})
        if value in ({}, []):
            section.setdefault(path[-1][2:], type(value)())
        else:
            section[path[-1][2:]] = value
    return spec


def _paths_in(tree: Object, path: Path = ()) -> set[Path]:
    if path and (not tree or path[-1].startswith("k:")):
        return {path}
    return {leaf for name, child in tree.items() if name != "." for leaf in _paths_in(child, (*path, name))}


def _with_owners(obj: Object, owners: Mapping[Manager, set[Path]]) -> Object:
    entries = []
    for (manager, operation), paths in sorted(owners.items()):
        tree: Object = {}
        for path in sorted(paths):
            section = tree
            for name in path:
                section = section.setdefault(name, {})
        entry = {"manager": manager, "operation": operation, "apiVersion": obj["apiVersion"], "fieldsType": "FieldsV1"}
        entries += [{**entry, "fieldsV1": {"f:spec": tree}}] if paths else []
    return {**obj, "metadata": {**obj["metadata"], "managedFields": entries}}
