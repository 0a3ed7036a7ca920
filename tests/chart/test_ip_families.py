"""A real API server accepts the objects that the operator creates for a World on IPv6-only and dual-stack clusters."""

from pathlib import Path

import pytest

from agentworld_core.planning.topology import plan_world
from agentworld_operator.plan import services
from agentworld_operator.plan.pods import Image, follower_deployment, validator_pod
from tests.chart.api_server import api_server
from tests.chart.test_chart_on_api_server import place
from tests.chart.toolsets import find_toolsets, require
from tests.unit.core.manifests.samples import world

IPV6 = "fd97::/112"

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("ranges", "own"), [(IPV6, "::1"), (f"10.97.0.0/16,{IPV6}", "127.0.0.1")], ids=["IPv6 alone", "both"]
)
def test_world_objects_are_accepted_on_ipv6_only_and_dual_stack_clusters(tmp_path: Path, ranges: str, own: str) -> None:
    toolset = require(find_toolsets()[0], "kube-apiserver", "etcd")  # each case needs a server, so one version must do
    plan, image = plan_world(world(observers={"replicas": 1}), [], []), Image(reference="node:1")
    made = [
        services.peers_service(plan),
        *services.network_policies(plan, "operators"),
        *(services.follower_service(plan, kind) for kind in ("gateway", "observer")),
        *(follower_deployment(plan, kind, image) for kind in ("gateway", "observer")),
        *(validator_pod(plan, node, image, claim=node.name) for node in plan.members),
    ]
    with api_server(toolset, tmp_path, f"--service-cluster-ip-range={ranges}", f"--advertise-address={own}") as api:
        for manifest in made:
            answer = api.apply(place(manifest), manifest)
            assert answer.code == 201, f"{manifest['kind']}: {answer.message}"
            if manifest["kind"] == "Service" and answer.body["spec"]["clusterIP"] != "None":
                assert (":" in answer.body["spec"]["clusterIP"]) == (own == "::1")
