"""The status of modules: failing rules, undeclared modules, and the faults that get a grace period."""

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from agentworld_cli.kubectl.status import build_world_state
from agentworld_client.nodes.status import ActiveModule, FailingRule, Head, NodeStatus
from agentworld_control.modules.observed import describe_failures, observe_modules
from agentworld_control.modules.plan import Deployment
from agentworld_operator.modules import build, reconcile
from agentworld_operator.reconcile.poll import fingerprint
from tests.unit.operator import fake_nodes
from tests.unit.operator.test_modules import RECORD, Cluster
from tests.unit.operator.test_modules import cluster as cluster  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.quick


RULE = FailingRule(trigger="beat", code="trap", place='File "town.py", line 4, in grow', error="KeyError")
TOWN = ActiveModule(module_id="town", version="one", since_height=7)
FAILING = dataclasses.replace(TOWN, failing_rules=(RULE,))
LOOKS = ActiveModule(module_id="looks", version="1.0.0", since_height=3)
MESSAGE = 'module town one: beats fail with KeyError at File "town.py", line 4, in grow.'

Report = Callable[..., Awaitable[None]]


@pytest.fixture
async def report(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Report:
    """Deploy the module. Return a function that makes the nodes report these active modules, and reconciles."""

    async def report_modules(*modules: ActiveModule) -> None:
        monkeypatch.setattr(fake_nodes, "NodeStatus", lambda **fields: NodeStatus(**fields, modules=modules))
        await cluster.harness.once()
        await cluster.settle()

    cluster.harness.nodes.height = 20
    await cluster.settle()
    return report_modules


def degraded(cluster: Cluster) -> tuple[str, str]:
    return cluster.harness.condition("WorldModule", "town", "Degraded")


async def test_failing_rules_are_reported_without_failing_a_deployment(cluster, report):
    harness = cluster.harness
    assert degraded(cluster) == ("", ""), "these nodes are too old to report their modules"
    await report(FAILING)
    harness.now_ms += 3_600_000
    await report(dataclasses.replace(FAILING, failing_rules=(RULE, FailingRule(trigger="action", code="trap"))))
    await report(FAILING)
    assert cluster.state() == "Ready Active, Degraded RulesFailing"
    assert harness.message("WorldModule", "town", "Degraded").startswith(MESSAGE)
    events = [event for event in harness.events() if event.startswith("RulesFailing")]
    assert len(events) == 2, "one for the World, and one for the WorldModule"
    statuses = [harness.condition("World", "aurora", kind)[0] for kind in ("Ready", "Stalled", "RulesFailing")]
    assert statuses == ["True", "False", "True"]
    state = build_world_state(cluster.kube.read("World", "aurora"), [cluster.kube.read("WorldModule", "town")], [])
    assert state.modules[0].failure.startswith(MESSAGE)
    assert f"RulesFailing: {state.modules[0].failure}" in state.notes
    await report(TOWN)
    assert (degraded(cluster)[0], harness.condition("World", "aurora", "RulesFailing")) == ("False", ("", ""))


async def test_a_failure_outlasts_an_outage_but_not_its_version(cluster, report):
    await report(FAILING)
    cluster.harness.nodes.unreachable = ["aurora-0"]
    await report()
    assert degraded(cluster) == cluster.harness.condition("World", "aurora", "RulesFailing") == ("True", "RulesFailing")
    cluster.harness.nodes.unreachable = []
    await report(FAILING)
    cluster.write_source("two")
    await cluster.settle()
    assert (cluster.state(), degraded(cluster)) == ("Ready Active", ("", ""))


def test_the_reports_of_the_nodes_that_run_the_latest_version_are_merged():
    def status(height: int, module: ActiveModule, state: str = "in_sync") -> NodeStatus:
        return NodeStatus(sync_state=state, head=Head(height=height), modules=(module,))

    other = dataclasses.replace(TOWN, failing_rules=(FailingRule(trigger="action"),))
    statuses = {
        "new": status(9, TOWN),
        "gateway": status(8, FAILING),
        "previous version": status(6, dataclasses.replace(other, since_height=2)),
        "lagging": status(7, other, "lagging"),
    }
    observed = observe_modules(statuses)
    assert observed is not None
    assert observed.active == {"town": FAILING}
    assert fingerprint({"a": status(9, TOWN)}).facts != fingerprint({"a": status(9, FAILING)}).facts


def test_the_message_about_many_failures_is_short_and_ends_with_the_remedy():
    modules = [dataclasses.replace(TOWN, module_id=f"m{index}", failing_rules=(RULE,) * 16) for index in range(64)]
    message = describe_failures(modules)
    assert len(message) < 1024
    assert message.endswith("shows the full errors")


async def test_a_module_without_a_resource_is_reported_and_left_active(cluster, report):
    harness = cluster.harness
    for _ in range(2):
        await report(LOOKS, TOWN)
    world = cluster.kube.read("World", "aurora")
    assert build_world_state(world, [], []).undeclared_modules == ("looks",)
    (event,) = harness.events("ModuleUndeclared")
    assert "declares them: looks." in event
    assert [harness.condition("World", "aurora", kind)[0] for kind in ("Ready", "Degraded")] == ["True", "False"]
    cluster.apply("looks", moduleId="looks")
    await report(LOOKS, TOWN)
    assert "undeclaredModules" not in harness.status("World", "aurora")


async def test_an_ordinary_deletion_is_not_reported_as_undeclared(cluster, report):
    cluster.kube.remove("WorldModule", "town")
    await report(TOWN)
    assert (cluster.active, cluster.harness.events("ModuleUndeclared")) == ({}, [])


async def test_a_blocked_module_shows_the_version_in_the_ledger(cluster, report):
    cluster.write_source("broken")
    await report(dataclasses.replace(TOWN, version="by-hand", since_height=9))
    status = cluster.harness.status("WorldModule", "town")
    assert (status["version"], status["sinceHeight"], status.get("sourceHash")) == ("by-hand", 9, None)
    await report()
    assert "version" not in cluster.harness.status("WorldModule", "town")


async def test_a_renamed_resource_manages_the_module_of_its_entry_and_keeps_it(cluster):
    cluster.kube.remove("WorldModule", "town")
    cluster.apply("dev-town", moduleId=None)
    await cluster.settle()
    assert (cluster.state("dev-town"), cluster.active) == ("Ready Active", {"town": "one"})
    cluster.kube.merge("WorldModule", "dev-town", {"spec": {"source": {"entry": "twon.py"}}})
    await cluster.settle()
    assert (cluster.state("dev-town"), cluster.active) == ("Reconciling SourceMissing", {"town": "one"})
    cluster.kube.remove("WorldModule", "dev-town")
    await cluster.settle()
    assert (cluster.active, cluster.objects()) == ({}, [])


async def test_a_resource_keeps_the_module_that_it_has_deployed_under_its_name(cluster):
    await cluster.settle()
    cluster.kube.merge("WorldModule", "town", {"spec": {"source": {"entry": "lake.py"}}})
    await cluster.settle()
    assert (cluster.active, cluster.objects()) == ({"town": "one"}, [RECORD])


async def test_an_older_resource_with_the_same_entry_does_not_take_over_a_deployed_module(cluster):
    await cluster.settle()
    cause(cluster, "DuplicateModule")
    await cluster.settle()
    assert (cluster.state(), cluster.state("former")) == ("Ready Active", "Reconciling DuplicateModule")


def cause(cluster: Cluster, reason: str) -> None:
    """Cause a fault of the WorldModule town that can end without an edit of it."""
    match reason:
        case "ObjectsRefused":
            cluster.kube.forbidden = ["create Secret aurora.module.town"]
        case "DuplicateModule":  # a rename, of which the tool has not yet pruned the old name
            cluster.apply("former", moduleId=None)
            cluster.kube.merge("WorldModule", "former", {"metadata": {"creationTimestamp": "2000-01-01T00:00:00Z"}})
        case "InvalidSpec":
            cluster.harness.apply("World", "aurora", unknown=1)
        case "ReconcileFailed":
            cluster.obstacles["town"] = ValueError()
        case "BuildFailed":
            cluster.pod_status = {"phase": "Failed", "reason": "Evicted"}
        case _:
            cluster.obstacles["town"] = Deployment(reason=reason, module_id="town")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reason", "grace_ms"),
    [
        ("ObjectsRefused", 30_000),
        ("DuplicateModule", 30_000),
        ("InvalidSpec", 30_000),
        ("ReconcileFailed", 30_000),
        ("DryRunFailed", 30_000),
        ("DeploymentRefused", 30_000),
        ("BuildFailed", 300_000),
    ],
)
async def test_a_fault_that_can_heal_stalls_only_after_its_grace_period(cluster, reason, grace_ms):
    cause(cluster, reason)
    for _ in range(3):
        await cluster.once()
    assert cluster.state() == f"Reconciling {reason}"
    options: dict[str, Any] = {"world_name": "aurora", "access": cluster.harness.outcome.ledger}
    assert await reconcile.reconcile_modules(cluster.harness.context, "default", **options)
    cluster.harness.now_ms += grace_ms + 1000
    await cluster.once()
    assert cluster.state() == f"Stalled {reason}"


async def test_an_evicted_build_is_retried_within_its_grace_period(cluster):
    cause(cluster, "BuildFailed")
    await cluster.settle()
    cluster.pod_status = {"phase": "Succeeded"}
    cluster.harness.now_ms += build.RETRY_MS
    await cluster.once()
    assert cluster.state() == "Reconciling BuildFailed"
    await cluster.settle()
    assert cluster.state() == "Ready Active"


@pytest.mark.parametrize("reason", ["Drifted", "ProposalRejected"])
async def test_a_decision_of_a_person_stalls_at_once(cluster, reason):
    cause(cluster, reason)
    await cluster.settle()
    assert cluster.state() == f"Stalled {reason}"
