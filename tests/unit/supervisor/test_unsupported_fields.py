"""The supervisor reports each manifest field that has no effect outside Kubernetes."""

import pytest

from agentworld_core.manifests.resources import parse_manifest
from agentworld_supervisor.desired import unsupported_fields
from tests.unit.supervisor.fakes import key, resource, world


def paths(lines: list[str]) -> list[str]:
    return [line.split(": ", 1)[1].split(" has no ")[0] for line in lines]


@pytest.mark.parametrize("manifest", [world(4), key(), resource("Validator", "v", world="aurora")])
def test_plain_manifests_have_no_unsupported_fields(manifest):
    assert unsupported_fields(parse_manifest(manifest)) == []


def test_kubernetes_only_fields_are_listed():
    storage = {"size": "1Gi", "storageClassName": "fast", "labels": {"cost": "a"}}
    template = {"storage": storage, "nodeSelector": {"disk": "ssd"}}
    service = {"type": "NodePort", "annotations": {"a": "b"}}
    manifest = world(
        4,
        image={"tag": "v2"},
        gateway={"service": service, "template": {"priorityClassName": "high"}},
        observers={"replicas": 1, "service": {"peerPort": 4002}, "template": {"podLabels": {"a": "b"}}},
        network={"port": 4002, "networkPolicy": False},
    )
    manifest["spec"]["validators"]["template"] = template
    manifest["metadata"]["namespace"] = "games"

    assert paths(unsupported_fields(parse_manifest(manifest))) == [
        "metadata.namespace",
        "spec.image.tag",
        "spec.validators.template.nodeSelector",
        "spec.validators.template.storage.size",
        "spec.validators.template.storage.storageClassName",
        "spec.validators.template.storage.labels",
        "spec.gateway.service.type",
        "spec.gateway.service.annotations",
        "spec.gateway.template.priorityClassName",
        "spec.observers.service.peerPort",
        "spec.observers.template.podLabels",
        "spec.network.port",
        "spec.network.networkPolicy",
    ]


def test_exposure_fields_are_listed():
    ranges = ["10.0.0.0/8"]
    service = {"type": "LoadBalancer", "loadBalancerSourceRanges": ranges, "externalTrafficPolicy": "Local"}
    routes = {"ingress": {"host": "a.example"}, "httpRoute": {"parentRefs": [{"name": "edge"}]}}
    gateway = {"service": {**service, "nodePort": 30080}, "networkPolicyPeers": [], **routes}
    manifest = world(1, gateway=gateway, observers={"networkPolicyPeers": []})
    assert paths(unsupported_fields(parse_manifest(manifest))) == [
        *(f"spec.gateway.service.{name}" for name in gateway["service"]),
        "spec.gateway.networkPolicyPeers",
        "spec.gateway.ingress",
        "spec.gateway.httpRoute",
        "spec.observers.networkPolicyPeers",
    ]


def test_a_secret_ref_is_reported_with_the_file_that_replaces_it(text_snapshot):
    lines = unsupported_fields(parse_manifest(key(secretRef={"name": "mine"})))
    assert paths(lines) == ["spec.secretRef"]
    assert "g<generation>.pem" in lines[0]
    validator = resource("Validator", "v", world="aurora", identity={"secretRef": {"name": "mine"}})
    identity_lines = unsupported_fields(parse_manifest(validator))
    assert "identity.pem" in identity_lines[0]
    assert [*lines, *identity_lines] == text_snapshot
