"""A validator that is still loading its data directory is reported with its progress, and not as unreachable."""

import pytest

from agentworld_client.startup import Startup
from agentworld_operator.reconcile.world import has_news, reconcile_world
from tests.unit.operator.harness import running


async def test_the_conditions_show_the_progress_of_a_rebuild(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = await running(4)
    find_node, startups = harness.nodes._at, {"aurora-1": Startup("rebuilding, 43%")}

    def find_started_node(address: str) -> object:
        node = find_node(address)
        if node.pod in startups:
            raise startups[node.pod].to_error()
        return node

    monkeypatch.setattr(harness.nodes, "_at", find_started_node)
    await harness.settle()
    assert harness.condition("Validator", "aurora-1", "Ready") == ("False", "Starting")
    assert harness.message("Validator", "aurora-1", "Ready") == "its node is starting: rebuilding, 40%"
    assert "aurora-1 (starting: rebuilding, 40%)" in harness.message("World", "aurora", "Degraded")

    outcome = await reconcile_world(harness.context, "default", "aurora")
    startups["aurora-1"] = Startup("rebuilding, 49%")
    assert not await has_news(harness.context, outcome, blocks=False)
    startups["aurora-1"] = Startup("rebuilding, 50%")
    assert await has_news(harness.context, outcome, blocks=False)

    startups.clear()
    harness.nodes.unreachable = ["aurora-1"]
    await harness.settle()
    assert harness.condition("Validator", "aurora-1", "Ready") == ("False", "NodesUnreachable")
