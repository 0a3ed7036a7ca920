"""The promises about the Validators and MembershipKeys that the operator generates, and about a user's edits of them.

The oracles know from the user which fields a manifest has set. They do not ask ``managedFields``, as the operator does.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

from agentworld_core.manifests.fields import InvalidManifest, as_manifest
from agentworld_core.manifests.resources import parse_manifest
from agentworld_operator.plan.edits import read_records
from agentworld_operator.resources.objects import MANAGER
from tests.simulation.control.cluster import SimulatedCluster
from tests.simulation.control.oracles import is_generated, require
from tests.simulation.control.user import NAME, WORLD, Key, Spec, User
from tests.unit.operator.managed_fields import Path, fields_of, owners_of

USER_FIELDS = {
    "Validator": {"weight": 1, "roles": ["validator", "storage"], "identity": {}, "suspend": False, "drain": False},
    "MembershipKey": {"generation": 1, "rotation": {}, "secretRef": {}, "revoked": []},
}
_IRREVERSIBLE = ("f:identity", "f:generation", "f:revoked")


class _Seen(NamedTuple):
    identity: Any
    writes: int
    patched: dict[Path, Any]
    applied: set[Path]


class PatchOracles:
    def __init__(self, plane: SimulatedCluster, user: User, reached: Counter[str]):
        self.plane, self.user, self.reached = plane, user, reached
        self._seen: dict[Key, _Seen] = {}
        """The last state of each generated resource that the operator has acknowledged."""

    def check(self) -> None:
        replicas = [f"{NAME}-{number}" for number in range(self.user.spec["validators"]["replicas"])]
        wanted = {*replicas, *self.plane.resources("Validator")}
        wanted |= set() if self.user.spec.get("governance", {}).get("keys") else {f"{NAME}-governance"}
        records = read_records(self.plane.resources("Secret").values())
        for kind in USER_FIELDS:
            live = self.plane.resources(kind)
            owned = {key["spec"].get("validator") for key in live.values() if not is_generated(key)}
            for key in [key for key in self._seen if key[0] == kind and key[1] not in live]:
                if key[1] not in wanted or key[1] in owned:
                    del self._seen[key]
            for name, resource in live.items():
                if not is_generated(resource):
                    self._seen.pop((kind, name), None)
                elif (now := self._look_at((kind, name), resource)) is not None:
                    record = records.get((kind, name))
                    self._check_generated((kind, name), resource, now, stored=record.fields if record else {})

    def _look_at(self, key: Key, resource: Spec) -> _Seen | None:
        identity = self.plane.clusters, resource["metadata"]["uid"]
        if f"the edit of {' '.join(key)} is refused" in self.plane.condition(WORLD, "Degraded").get("message", ""):
            return None  # the status refuses the edit, which is no acknowledgement
        try:
            spec = as_manifest(parse_manifest(resource).spec)
        except InvalidManifest:
            return None
        edited = fields_of({name: value for name, value in spec.items() if name in USER_FIELDS[key[0]]})
        values, declared = fields_of(resource["spec"]), self.plane.applied_fields.get(identity, {})
        applied = {path for path in declared if values.get(path) == declared[path] and path[0] not in _IRREVERSIBLE}
        patched = {path: value for path, value in edited.items() if path not in applied}
        return _Seen(identity, self.user.writes[key], patched, applied & edited.keys())

    def _check_generated(self, key: Key, resource: Spec, now: _Seen, *, stored: Spec) -> None:
        before = self._seen.get(key, now)
        if self.plane.refusals and before.identity != now.identity and before.writes == now.writes:
            return  # the operator may not have been allowed to bring the patches back yet
        if before.identity != now.identity and before.writes == now.writes:
            self._check_generated_again(key, before, now)
        if self.plane.has_seen(resource):
            self.reached.update(["patch stored"] if now.patched else [])
            # The stored keys show a generation that has been reached.
            lost = _differences(now.patched, fields_of(stored), ignored={("f:generation",), *now.applied})
            require(not lost, "STORED", f"{' '.join(key)} acknowledges {now.patched}, but its record has {stored}")
            self._check_no_conflict(key, resource)
        elif self.plane.refusals:
            self.reached["patch not acknowledged"] += 1
        if self.plane.has_seen(resource) or before.identity != now.identity:
            self._seen[key] = now

    def _check_generated_again(self, key: Key, before: _Seen, now: _Seen) -> None:
        is_restored = before.identity[0] != now.identity[0]
        if is_restored and self._asks_to_repeat_patches(key):
            return
        self.reached.update(["resource generated again", *(["manifest pruned"] if before.applied else [])])
        leftovers = sorted(before.applied & now.patched.keys())
        require(not leftovers, "PRUNED", f"{' '.join(key)} still has {leftovers} from a manifest that is gone")
        # A restore starts the validators that were stopped.
        changed = _differences(before.patched, now.patched, ignored={("f:suspend",)} if is_restored else set())
        require(not changed, "KEPT", f"{' '.join(key)} had {before.patched}, and now has {now.patched}")

    def _check_no_conflict(self, key: Key, resource: Spec) -> None:
        owned = {path[0][2:] for (name, _), paths in owners_of(resource).items() if name == MANAGER for path in paths}
        conflicts = sorted(owned & USER_FIELDS[key[0]].keys())
        message = f"an apply of {conflicts} to {' '.join(key)} would conflict with the operator"
        require(not conflicts or self.plane.refusals, "PRUNED", message)

    def _asks_to_repeat_patches(self, key: Key) -> bool:
        """Return whether a restore has said that it omits a patch, which it may do if governance cannot sign."""
        keys = self.plane.resources("MembershipKey").values()
        events = [item for item in self.plane.resources("Event").values() if item["reason"] == "RestoreWarning"]
        is_named = any(" ".join(key) in item["message"] or " more are not" in item["message"] for item in events)
        return is_named and ("join" in self.user.spec or any(item["spec"].get("publicKey") for item in keys))


def _differences(wanted: dict[Path, Any], actual: dict[Path, Any], *, ignored: set[Path]) -> list[Path]:
    """Return the fields that differ. The operator may add the revocations that it has accepted from other keys."""
    paths = {*wanted, *(path for path in actual if path[0] != "f:revoked")} - ignored
    return sorted(path for path in paths if wanted.get(path) != actual.get(path))
