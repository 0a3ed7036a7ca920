"""Manifests that a deployment tool applies over generated resources and prunes, on the client or on the server side."""

from __future__ import annotations

import copy
import json
import random

from tests.simulation.control import fields
from tests.simulation.control.edits import SIMULATED_CLUSTER, edit
from tests.simulation.control.oracles import is_generated
from tests.simulation.control.user import NAME, Key, Spec, User, merged
from tests.unit.operator.managed_fields import Object, after_apply, after_update, fields_of, spec_of

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
CLIENT_SIDE, SERVER_SIDE, PATCH = "kubectl-client-side-apply", "kubectl", "kubectl-patch"
"""The field managers of kubectl."""

_SETTINGS = {
    "Validator": [{"suspend": True}, {"suspend": True}, {"suspend": False}, {"drain": True}, {"weight": 2}],
    "MembershipKey": fields.ROTATION_SETTINGS,
}


def applied(live: Object, spec: Spec, tool: str) -> Object:
    """Return a resource after ``kubectl apply``, which leaves the fields of no manifest as they are."""
    if tool == SERVER_SIDE:
        return after_apply(live, spec, tool, force=True)
    annotations = live["metadata"].get("annotations", {})
    former = fields_of(json.loads(annotations.get(LAST_APPLIED, '{"spec": {}}'))["spec"])
    kept = {path: value for path, value in fields_of(live["spec"]).items() if path not in former}
    metadata = {**live["metadata"], "annotations": {**annotations, LAST_APPLIED: json.dumps({"spec": spec})}}
    return after_update(live, {**live, "metadata": metadata, "spec": spec_of(kept | fields_of(spec))}, tool)


def _pick_generated(user: User, rng: random.Random) -> tuple[Key, Spec] | None:
    kind = rng.choice([*_SETTINGS])
    found = [item for _, item in sorted(user.plane.resources(kind).items()) if is_generated(item)]
    if not found:
        return None
    resource = found[0] if rng.random() < 0.6 else rng.choice(found)
    return (kind, resource["metadata"]["name"]), copy.deepcopy(resource["spec"])


@edit(6, [SIMULATED_CLUSTER])
async def apply_over(user: User, rng: random.Random) -> None:
    """Apply a manifest over a generated resource, perhaps beside a patch or in its place, and perhaps prune it."""
    if (picked := _pick_generated(user, rng)) is None:
        return
    key, spec = picked
    if "validator" in spec and any(item.get("validator") == spec["validator"] for item in user.git.values()):
        return
    if rng.random() < 0.5:
        user.patch(key, rng.choice(_SETTINGS[key[0]]))
        await user.plane.wait(rng.choice([0, 1]))
    fixed = {name: spec[name] for name in ("purpose", "validator") if name in spec}
    user.commit({key: merged({"world": NAME, **fixed}, rng.choice(_SETTINGS[key[0]]))})
    if rng.random() < 0.6:
        await user.plane.wait(rng.choice([1, 1, 3]))
        user.commit({key: None})
