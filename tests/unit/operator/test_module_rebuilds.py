"""When the operator builds an unchanged source again."""

import pytest

from agentworld_control.modules.build import BuiltModule
from agentworld_control.modules.checkpoint import Checkpoint
from agentworld_control.modules.plan import Deployment
from agentworld_core.hashing import content_id
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_operator.resources.objects import to_base64
from tests.counter import CODE, MANIFEST
from tests.unit.operator.test_modules import Cluster, cluster

__all__ = ["cluster"]

RECORD = "aurora.module.town"


def reapply(cluster: Cluster, value: str | None) -> None:
    cluster.kube.merge("WorldModule", "town", {"metadata": {"annotations": {REAPPLY_ANNOTATION: value}}})


async def test_each_new_value_builds_once(cluster):
    await cluster.settle()
    for value, builds in (("1", 2), (None, 2), ("1", 2), ("12", 3)):
        reapply(cluster, value)
        await cluster.settle()
        assert (cluster.state(), cluster.builds) == ("Ready Active", builds), value


@pytest.mark.parametrize(("phase", "state"), [("Succeeded", "Ready Active"), ("Failed", "BuildFailed")])
async def test_a_build_is_not_repeated_while_its_result_cannot_be_stored(cluster, phase, state):
    cluster.pod_status = {"phase": phase}
    await cluster.once()
    cluster.kube.admit = lambda _verb, kind, _name: "protected" if kind == "Secret" else ""
    for _ in range(4):
        await cluster.once()
    assert "protected" in cluster.message

    cluster.kube.admit = lambda *_: ""
    await cluster.settle()
    assert state in cluster.state()
    assert (cluster.builds, cluster.objects("Pod")) == (1, [])


async def test_a_request_outlasts_its_annotation(cluster):
    await cluster.settle()
    reapply(cluster, "now")
    await cluster.once()
    assert cluster.state() == "Reconciling Building"
    reapply(cluster, None)
    await cluster.settle()
    assert (cluster.state(), cluster.builds, cluster.calls[-1]["revision"][-3:]) == ("Ready Active", 2, "now")


@pytest.mark.parametrize(("value", "builds"), [("old", 1), ("new", 2)])
async def test_a_value_that_an_earlier_operator_has_served_builds_nothing(cluster, value, builds):
    await cluster.settle()
    source_hash = cluster.harness.status("WorldModule", "town")["sourceHash"]
    checkpoint = Checkpoint(revision=f"{'0' * 64}/{source_hash}old").encode()
    cluster.kube.merge("Secret", RECORD, {"data": {"revision": None, "checkpoint": to_base64(checkpoint.encode())}})
    reapply(cluster, value)
    await cluster.settle()
    assert (cluster.state(), cluster.builds) == ("Ready Active", builds)


async def test_the_status_identifies_the_version_of_a_lost_build(cluster):
    await cluster.settle()
    cluster.kube.remove("Secret", RECORD)
    await cluster.settle()
    assert cluster.calls[-1]["known_version"] == "one"
    cluster.write_source("two")
    await cluster.settle()
    assert "" in [call["known_version"] for call in cluster.calls[-2:]]


async def test_a_build_from_the_ledger_replaces_the_stored_one(cluster):
    await cluster.settle()
    code = CODE + b"earlier"
    manifest = {**MANIFEST, "module_id": "town", "wasm_hash": content_id(code)}
    await cluster.calls[-1]["save_build"](BuiltModule(code, manifest))
    await cluster.settle()
    assert (cluster.active, cluster.builds) == ({"town": "earlier"}, 1)


async def test_a_missing_security_fix_is_one_warning_that_ends_with_the_rebuild(cluster):
    cluster.obstacles["town"] = Deployment(reason="Active", module_id="town", version="1", built_by="0.2.0")
    await cluster.settle()
    assert cluster.state() == "Ready Active, SecurityFixMissing SecurityFixMissing"
    assert cluster.harness.status("WorldModule", "town")["builtBy"] == "0.2.0"
    cluster.obstacles["town"] = Deployment(reason="Active", module_id="town", version="2", built_by="0.3.0")
    await cluster.settle()
    warnings = [event for event in cluster.harness.events() if event.startswith("SecurityFixMissing")]
    assert (cluster.state(), len(warnings)) == ("Ready Active", 1)
