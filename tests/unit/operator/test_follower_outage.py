"""The operator tells a gateway that is cut off from one that is healthy, although the pods of both are Ready."""

import dataclasses

import pytest

from agentworld_client.nodes.status import MAX_MISSED_BLOCKS, NodeStatus
from agentworld_core.consensus.status import NO_QUORUM, ProgressVerdict
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.plan.readiness import is_follower_left_behind, serves_clients

HEALTHY = NodeStatus(roles=("gateway",), network_height=100)
CUT_OFF = dataclasses.replace(HEALTHY, progress=ProgressVerdict(state=NO_QUORUM, message="", stalled=True))
LIMIT = 100 + MAX_MISSED_BLOCKS


def test_only_a_ready_gateway_with_a_quorum_serves_clients():
    pods = {"a": PodState(name="a", ready=True), "b": PodState(name="b", ready=False)}
    assert serves_clients(pods, {"a": HEALTHY, "b": CUT_OFF})
    assert serves_clients(pods, {})
    assert not serves_clients(pods, {"a": CUT_OFF, "b": HEALTHY})


@pytest.mark.parametrize(
    ("status", "reached", "recorded", "is_due"),
    [
        pytest.param(CUT_OFF, LIMIT + 1, 1, True, id="the world goes on"),
        pytest.param(CUT_OFF, LIMIT, 1, False, id="it has missed the last blocks before an outage"),
        pytest.param(CUT_OFF, LIMIT + 500, LIMIT + 1, False, id="it has been told"),
        pytest.param(HEALTHY, LIMIT + 1, 1, False, id="it merely lags"),
        pytest.param(dataclasses.replace(CUT_OFF, roles=("validator",)), LIMIT + 1, 1, False, id="a validator"),
    ],
)
def test_the_height_is_recorded_once_for_a_follower_that_is_left_behind(status, reached, recorded, is_due):
    assert is_follower_left_behind([status], reached=reached, recorded=recorded) is is_due
