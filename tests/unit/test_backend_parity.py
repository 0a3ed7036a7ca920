"""The supervisor and the operator report the same conditions for a world in the same situation."""

from typing import Any

import pytest

from agentworld_client.nodes.status import AlertsState
from agentworld_core.consensus.status import ProgressVerdict
from tests.effort import few_of
from tests.unit.operator.harness import running
from tests.unit.operator.key_caches import cached_key_operations
from tests.unit.supervisor.fakes import FakeProcess, resource, settled_machine

__all__ = ["cached_key_operations"]

SPEC: dict[str, Any] = {"gateway": {"replicas": 1}, "replay": {"suspend": True}}
DEAD = AlertsState(accepted=2, dead=2)
STUCK = ProgressVerdict(state="NoWriter", message="no validator holds the leader lease", stalled=True)

# Each scenario has the changes to apply, the condition that reports them, and the expected reason.
SITUATIONS: dict[str, tuple[dict[str, Any], str, str]] = {
    "nothing": ({}, "Ready", "AsExpected"),
    "one is silent": ({"silent": ["aurora-1"]}, "Degraded", "NodesNotReady"),
    "no block comes": ({"progress": {f"aurora-{number}": STUCK for number in range(4)}}, "Moving", "NoWriter"),
    "alerts are dead": ({"alerts": {"aurora-1": DEAD}}, "AlertsDelivered", "DeadLettersGrowing"),
    "too many are to leave": ({"World": {"validators": {"replicas": 1}}}, "Degraded", "RemovalRefused"),
    "one is suspended": ({"Validator": {"world": "aurora", "suspend": True}}, "Degraded", "AsExpected"),
    "it is paused": ({"World": {"paused": True}}, "Paused", "Paused"),
    "a rule is fixed": ({"World": {"consensus": {"blockInterval": "2s"}}}, "FieldsEffective", "NotYetEffective"),
}


@pytest.mark.parametrize("name", few_of(SITUATIONS, 2))
async def test_supervisor_and_operator_report_the_same_conditions(tmp_path, name, monkeypatch):
    monkeypatch.setattr(FakeProcess, "started_recently", False)
    happens, kind, reason = SITUATIONS[name]
    machine = await settled_machine(tmp_path, resource("World", "aurora", validators={"replicas": 4}, **SPEC))
    cluster = await running(4, **SPEC)
    machine.chain.silent.update(happens.get("silent", ()))
    cluster.nodes.unreachable += happens.get("silent", ())
    for nodes in (machine.chain, cluster.nodes):
        nodes.progress.update(happens.get("progress", {}))
        nodes.alerts.update(happens.get("alerts", {}))
    for resource_kind, resource_name in (("World", "aurora"), ("Validator", "aurora-2")):
        if resource_kind in happens:
            spec = {"validators": {"replicas": 4}, **SPEC} if resource_kind == "World" else {}
            machine.edit(resource(resource_kind, resource_name, **spec | happens[resource_kind]))
            cluster.apply(resource_kind, resource_name, **spec | happens[resource_kind])
    state = await machine.passes(6)
    await cluster.settle()
    here = {row["type"]: (row["status"], row["reason"]) for row in state.conditions}
    assert here[kind][1] == reason
    in_cluster = {row["type"]: (row["status"], row["reason"]) for row in cluster.world["conditions"]}
    del in_cluster["Reconciling"], in_cluster["Stalled"]  # only Kubernetes has deployment tools that read these
    assert here == in_cluster
