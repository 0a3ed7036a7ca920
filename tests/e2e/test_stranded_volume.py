"""A drained validator leaves its local volume after the default five minutes, although one machine has no room."""

import asyncio

import pytest

from tests.e2e.kube import RunningWorld, world
from tests.e2e.test_faults import DRAIN, EDGE, TAINT
from tests.e2e.test_world import act

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


def test_drained_validator_moves_beside_a_full_machine(namespace):
    cluster, drift = namespace.cluster, RunningWorld(namespace, "drift")
    cluster.tool("up", "--nodes", "2")
    cluster.kubectl("taint", "node", "node2", f"{TAINT}=yes:NoSchedule", "--overwrite")
    on_node2 = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node2"]}]}
    preference = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on_node2}]}
    spec = {"world": "drift", "tolerations": EDGE["spec"]["tolerations"], "affinity": {"nodeAffinity": preference}}
    namespace.apply({**EDGE, "spec": spec}, world("drift", validators={"replicas": 3}))

    def runs_on(machine: str) -> bool:
        is_complete = drift.status["validators"]["summary"] == "4/4"
        return is_complete and namespace.get("pod", "edge")["spec"].get("nodeName") == machine

    drift.wait_ready()
    drift.wait("the validator runs on the second machine", lambda: runs_on("node2"))
    asyncio.run(act(drift.gateway_url()))
    try:
        cluster.kubectl("drain", "node2", "--pod-selector=agentworld.dev/world=drift", *DRAIN)
        drift.wait("the advice", lambda: "kubectl uncordon node2" in str(drift.status["conditions"]))
        drift.wait("the validator has moved", lambda: runs_on("node1"), seconds=600)
    finally:
        cluster.kubectl("uncordon", "node2")
    drift.wait("it has all blocks", lambda: drift.status["storage"]["holders"] == 4)
