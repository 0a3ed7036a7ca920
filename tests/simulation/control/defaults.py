"""The chart's defaults that a run installs, and the check that they have reached the objects of a World at rest."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

from agentworld_operator.plan.defaults import WorldDefaults, parse_defaults
from tests.simulation.control.oracles import require
from tests.simulation.control.user import NAME, Spec

_KEY = "example.com/platform"
_VALUES: list[Spec] = [
    {},
    {"labels": {_KEY: "first"}, "annotations": {_KEY: "ada"}, "storageClassName": "fast"},
    {"labels": {_KEY: "second"}, "resources": {"limits": {"cpu": 1}}, "networkPolicyPeers": [{"podSelector": {}}]},
    {"annotations": {_KEY: "bob"}, "nodeSelector": {"pool": "shared"}, "tolerations": [{"operator": "Exists"}]},
]
DEFAULTS = [parse_defaults(json.dumps(values)) for values in _VALUES]


def check_metadata(objects: Iterable[Spec], defaults: WorldDefaults, *, is_rollout_held: bool) -> None:
    """Check that each generated object has the current default label and annotation, and no former ones."""
    objects = list(objects)
    validators = {obj["metadata"]["name"] for obj in objects if obj["kind"] == "Validator"}
    for obj in objects:
        kind, name, labels = obj["kind"], obj["metadata"]["name"], obj["metadata"].get("labels", {})
        if labels.get("app.kubernetes.io/managed-by") != "agentworld-operator":
            continue
        # The fake Deployment controller does not copy the labels of its template.
        if kind == "Pod" and (is_rollout_held or name not in validators):
            continue
        # The volume of a deleted Validator stays as that manifest left it.
        if kind == "PersistentVolumeClaim" and name not in validators and not re.fullmatch(rf"{NAME}-\d+", name):
            continue
        parts = [obj, obj["spec"]["template"]] if kind == "Deployment" and not is_rollout_held else [obj]
        wanted = defaults.labels.get(_KEY), defaults.annotations.get(_KEY)
        for part in parts:
            actual = tuple(part["metadata"].get(field, {}).get(_KEY) for field in ("labels", "annotations"))
            require(actual == wanted, "TIDY", f"{kind} {name} has the defaults {actual} in place of {wanted}")
