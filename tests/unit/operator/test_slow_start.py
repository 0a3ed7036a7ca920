"""Tests that a validator that is still loading its data directory is reported with its progress, not as unreachable."""

import pytest

from agentworld_client.nodes.startup import Startup
from agentworld_operator.reconcile.world import reconcile_world
from tests.unit.operator.harness import Harness, mentioning, running


def answer_as_starting(harness: Harness, startups: dict[str, Startup], monkeypatch: pytest.MonkeyPatch) -> None:
    find_node = harness.nodes._at

    def find_started_node(address: str) -> object:
        node = find_node(address)
        if node.pod in startups:
            raise startups[node.pod].to_error()
        return node

    monkeypatch.setattr(harness.nodes, "_at", find_started_node)


async def test_the_conditions_show_the_progress_of_a_rebuild(monkeypatch, text_snapshot):
    harness = await running(4)
    startups = {"aurora-1": Startup("rebuilding, 43%")}
    answer_as_starting(harness, startups, monkeypatch)
    await harness.settle()
    assert harness.condition("Validator", "aurora-1", "Ready") == ("False", "Starting")
    assert mentioning(harness.message("Validator", "aurora-1", "Ready"), "rebuilding, 40%") == text_snapshot
    assert mentioning(harness.message("World", "aurora", "Degraded"), "aurora-1", "rebuilding, 40%") == text_snapshot

    outcome = await reconcile_world(harness.context, "default", "aurora")
    startups["aurora-1"] = Startup("rebuilding, 49%")
    assert not await harness.needs_reconcile(outcome)
    startups["aurora-1"] = Startup("rebuilding, 50%")
    assert await harness.needs_reconcile(outcome)

    startups.clear()
    harness.nodes.unreachable = ["aurora-1"]
    await harness.settle()
    assert harness.condition("Validator", "aurora-1", "Ready") == ("False", "NodesUnreachable")


async def test_progress_extends_the_deadline_of_a_start(monkeypatch, text_snapshot):
    startups: dict[str, Startup] = {}
    harness = await running(1)
    harness.kube.merge("World", "aurora", {"spec": {"validators": {"replicas": 2}}})
    answer_as_starting(harness, startups, monkeypatch)
    for percent in (10, 20, 30):
        startups["aurora-1"] = Startup(f"migrating, {percent}%")
        await harness.settle()
        assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
        harness.now_ms += 299_000
    harness.now_ms += 2_000
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "ProgressDeadlineExceeded")
    assert mentioning(harness.message("World", "aurora", "Degraded"), "aurora-1", "migrating, 30%") == text_snapshot
