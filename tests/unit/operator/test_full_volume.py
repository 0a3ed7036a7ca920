"""A node that cannot write to its volume is reported as such, and not as one that is catching up."""

import dataclasses

import pytest

from agentworld_client.nodes.status import NodeStatus, SyncKind
from tests.unit.operator.fake_nodes import Node
from tests.unit.operator.harness import running

CAUSE = "the cause; the remedy"


@pytest.mark.parametrize(("state", "reason"), [("full", "StorageFull"), ("locked", "StorageLocked")])
@pytest.mark.parametrize("count", [1, 4])
async def test_storage_problem_is_named_until_it_ends(state, reason, count, monkeypatch):
    harness = await running(4)
    healthy_status, names = harness.nodes._status, [f"aurora-{number}" for number in range(count)]

    def status(node: Node) -> NodeStatus:
        if node.pod not in names:
            return healthy_status(node)
        stopped = dataclasses.replace(healthy_status(node), sync_state="lagging", sync_kind=SyncKind.CANNOT_STORE)
        return dataclasses.replace(stopped, storage_state=state, sync_reason=CAUSE)

    with monkeypatch.context() as patch:
        patch.setattr(harness.nodes, "_status", status)
        await harness.settle()
        assert harness.condition("World", "aurora", "Degraded") == ("True", reason)
        (event,) = harness.events(reason)
        assert all(word in event for word in (*names, CAUSE))
        assert harness.status("Validator", "aurora-0")["phase"] == "Failed"
        assert harness.condition("Validator", "aurora-0", "Ready") == ("False", reason)
        assert harness.condition("Validator", "aurora-0", "Degraded") == ("True", reason)
    await harness.settle()
    assert harness.world["phase"] == "Ready"
