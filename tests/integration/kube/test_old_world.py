"""A real API server stores the objects of a World with 5,000 rotations and revocations."""

import json

import pytest

from agentworld_core.codec import encode
from agentworld_operator.resources.objects import to_base64
from tests.chart.helm import Helm
from tests.chart.toolsets import require
from tests.integration.kube.test_reconcile import MERGE_PATCH, Namespace, install_chart
from tests.rotations import key_of
from tests.unit.operator.test_many_epochs import create_old_world
from tests.unit.operator.test_membership import revoke

pytestmark = pytest.mark.long


async def test_the_objects_of_an_old_world_are_small(kubernetes, toolset, tmp_path):
    harness = await create_old_world(5000, secrets=300)
    newest = list(next(iter(harness.nodes.nodes.values())).revoked.values())[-400:]
    stored_before = {f"revocation-{item.key_id}.cbor": to_base64(encode(item)) for item in newest}
    harness.kube.merge("ConfigMap", "aurora-membership", {"binaryData": stored_before})
    await harness.settle()
    revoke(harness, "aurora-0", *(key_of(number).key_id for number in (5001, *range(2, 257))))
    await harness.settle()
    assert (harness.world["revokedKeys"], harness.condition("World", "aurora", "Ready")[0]) == (5001, "True")
    install_chart(kubernetes, Helm(require(toolset, "helm").path("helm")), tmp_path)
    namespace = Namespace(kubernetes.api, "default")
    for kind in ("Secret", "ConfigMap", "World", "Validator", "MembershipKey"):
        sizes = {}
        for name in harness.kube.names(kind):
            source = harness.kube.read(kind, name)
            metadata = {field: source["metadata"].get(field) for field in ("name", "labels", "annotations")}
            stored = namespace.request("POST", kind, body={**source, "metadata": metadata})
            if "status" in source:
                stored = namespace.request("PUT", kind, f"{name}/status", {**stored, "status": source["status"]})
            sizes[name] = len(json.dumps(stored))
        print(f"{len(sizes)} of {kind}, the largest with {max(sizes.values())} bytes")
        assert len(sizes) < 32
        assert max(sizes.values()) < 256 * 1024
    recent = harness.kube.read("MembershipKey", "aurora-0")["spec"]["revoked"][:1]
    namespace.request("PATCH", "MembershipKey", "aurora-0", {"spec": {"revoked": recent}}, content=MERGE_PATCH)
    with pytest.raises(AssertionError, match="cannot be removed"):
        namespace.request("PATCH", "MembershipKey", "aurora-0", {"spec": {"revoked": []}}, content=MERGE_PATCH)
