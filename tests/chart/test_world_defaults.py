"""The chart passes ``worldDefaults`` to the operator, and refuses a value that would fail in every World."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from agentworld_operator.plan.defaults import NO_DEFAULTS, WorldDefaults, parse_defaults
from tests.chart.helm import CHART, Helm, read


def install(helm: Helm, directory: Path, defaults: Any) -> WorldDefaults | str:
    """Return the defaults as the operator reads them, or helm's error."""
    values = directory / "values.json"
    values.write_text(json.dumps({"worldDefaults": defaults, "crds": {"enabled": False}}))
    result = helm.run("template", str(CHART), "--values", str(values), "--show-only", "templates/deployment.yaml")
    if result.returncode:
        return result.stderr
    (container,) = yaml.safe_load(result.stdout)["spec"]["template"]["spec"]["containers"]
    value = next((item["value"] for item in container["env"] if item["name"] == "WORLD_DEFAULTS"), "")
    assert "$" not in value, "Kubernetes expands references to other variables"
    return parse_defaults(value)


@pytest.mark.parametrize(
    "defaults",
    [
        read(CHART / "ci" / "full-values.yaml")["worldDefaults"],
        {"networkPolicyPeers": []},
        {"annotations": {"example.com/note": 'a "$(HOME)" $$ \\ é\n'}, "labels": {"empty": ""}},
        {"resources": {"requests": {"cpu": 0.5, "memory": 2**30}, "limits": {"cpu": "500m", "memory": "1024Mi"}}},
        {"tolerations": [{"operator": "Exists"}], "networkPolicyPeers": [{"ipBlock": {"cidr": "2001:db8::/32"}}]},
    ],
)
def test_operator_receives_the_defaults_unchanged(helm, tmp_path, defaults):
    assert install(helm, tmp_path, defaults) == parse_defaults(json.dumps(defaults)) != NO_DEFAULTS


@pytest.mark.parametrize("defaults", [{}, None])
def test_there_are_no_defaults_without_the_block(helm, tmp_path, defaults):
    assert install(helm, tmp_path, defaults) == NO_DEFAULTS


@pytest.mark.parametrize(
    ("defaults", "says"),
    [
        ({"lables": {}}, "lables"),
        ({"labels": {"cost": 42}}, "string"),
        ({"labels": {"app.kubernetes.io/name": "a"}}, "is reserved"),
        ({"labels": {"agentworld.dev/world": "a"}}, "is reserved"),
        ({"labels": {"cost center": "a"}}, "not a valid key"),
        ({"labels": {"owner": "ada@example.com"}}, "not a valid value of the label owner"),
        ({"annotations": {"agentworld.dev/restarted-at": "now"}}, "is reserved"),
        ({"annotations": {"note": "x" * 4097}}, "too long"),
        ({"nodeSelector": {"pool": "a b"}}, "not a valid value of the label pool"),
        ({"resources": {"limits": {"memory": "1GB"}}}, "memory"),
        ({"resources": {"limits": {"memory": "512m"}}}, "less than a megabyte"),
        ({"resources": {"limits": {"cpu": 0}}}, "positive amount"),
        ({"resources": {"requests": {"cpu": "1500m"}, "limits": {"cpu": 1}}}, "exceeds its limit of 1"),
        ({"tolerations": [{"effect": "NoSchedule"}]}, "tolerations[0] has no key"),
        ({"tolerations": [{"key": "a", "operator": "Exists", "value": "b"}]}, "has a value and the operator Exists"),
        ({"tolerations": [{"key": "a", "tolerationSeconds": 0}]}, "use the effect NoExecute"),
        ({"storageClassName": "Fast SSD"}, "storageClassName"),
        ({"networkPolicyPeers": [{"ipBlock": {"cidr": "10.0.0.1"}}]}, "CIDR notation"),
        ({"networkPolicyPeers": [{"ipBlock": {"cidr": "10.0.0.0/8"}, "podSelector": {}}]}, "Make them two peers"),
        ({"networkPolicyPeers": [{"podSelector": {"matchExpressions": [{"key": "a", "operator": "In"}]}}]}, "values"),
    ],
)
def test_helm_refuses_a_wrong_default(helm, tmp_path, defaults, says):
    error = install(helm, tmp_path, defaults)
    assert isinstance(error, str)
    assert "worldDefaults" in error
    assert says in error
