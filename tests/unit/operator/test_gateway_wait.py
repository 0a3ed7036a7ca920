"""A WorldModule or an AgentKey is ready only once the gateways have the change."""

import pytest

from agentworld_control.health_checks import STALLED_MS
from agentworld_operator.agent_keys.reconcile import KeysOutcome
from tests.unit.control.test_module_deployment import world
from tests.unit.node.material import signer
from tests.unit.operator import test_agent_keys as keys
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_agent_keys import ledger
from tests.unit.operator.test_modules import Cluster, cluster

__all__ = ["cluster", "ledger", "world"]

ACTIVATION_HEIGHT = 7


def gateways_of(harness: Harness) -> list[str]:
    return sorted(name for name in harness.nodes.nodes if "gateway" in name)


async def add_gateways(cluster: Cluster) -> list[str]:
    await cluster.harness.edit(gateway={"replicas": 2})
    cluster.harness.nodes.height = ACTIVATION_HEIGHT
    return gateways_of(cluster.harness)


async def test_a_module_waits_for_a_late_gateway_until_its_deadline_and_then_stays_ready(cluster):
    harness, (first, late) = cluster.harness, await add_gateways(cluster)
    harness.nodes.claimed_heights[late] = ACTIVATION_HEIGHT - 1
    await cluster.settle()
    assert (cluster.state(), late in cluster.message, first in cluster.message) == (
        "Reconciling Deploying",
        True,
        False,
    )
    harness.now_ms += STALLED_MS - 1000
    harness.restart()
    await cluster.settle()
    assert cluster.state() == "Reconciling Deploying"
    harness.now_ms += 1000
    await cluster.settle()
    assert (cluster.state(), late in cluster.message) == ("Stalled ProgressDeadlineExceeded", True)

    for height in (ACTIVATION_HEIGHT, 0):
        harness.nodes.claimed_heights[late] = height
        await cluster.settle()
        assert cluster.state() == "Ready Active"
        assert "progressDeadline" not in harness.status("WorldModule", "town")


@pytest.mark.parametrize(("unready", "state"), [(1, "Ready Active"), (2, "Reconciling Deploying")])
async def test_a_module_needs_one_ready_gateway_and_ignores_the_others(cluster, unready, state):
    nodes, names = cluster.harness.nodes, await add_gateways(cluster)
    nodes.slow_sync = names[:unready]
    nodes.claimed_heights = dict.fromkeys(nodes.slow_sync, 0)
    nodes.step()
    nodes.step()
    await cluster.harness.once()
    await cluster.settle()
    assert cluster.state() == state


async def test_a_ready_gateway_that_does_not_answer_is_late(cluster):
    cluster.harness.nodes.unreachable = (await add_gateways(cluster))[:1]
    await cluster.settle()
    assert cluster.state() == "Reconciling Deploying"


async def test_a_key_a_ban_and_its_lifting_wait_for_the_gateway(ledger):
    harness = await running(1)
    await harness.once()
    await ledger.person("ada")
    former_key = {"banned": False, "publicKey": signer("ada").public_key.hex()}
    for change, state in (
        ({"publicKey": keys.NEW}, "Ready KeyAssigned"),
        ({"publicKey": None, "banned": True}, "Ready AgentBanned"),
        (former_key, "Ready KeyAssigned, KeyReused KeyReused"),
    ):
        keys.apply(harness, **change)
        assert (await keys.once(harness)).requeue_seconds == 1
        assert harness.condition("AgentKey", "ada", "Ready") == ("False", "Deploying")
        assert gateways_of(harness)[0] in harness.message("AgentKey", "ada", "Ready")
        harness.nodes.height = ledger.node.height
        assert (await keys.once(harness), keys.state(harness)) == (KeysOutcome(), state)
    assert keys.events(harness).count(("Warning", "KeyReused")) == 1


async def test_a_world_reconciles_until_its_gateway_has_executed_a_protocol_upgrade():
    harness = await running(1)
    (gateway,), read_status = gateways_of(harness), harness.nodes.status

    async def status(address: str) -> dict[str, object]:
        document = await read_status(address)
        return document | {"upgrade_due": document["node_id"] == gateway}

    harness.nodes.status = status
    await harness.once()
    assert harness.condition("World", "aurora", "Reconciling") == ("True", "NodesPending")
    assert gateway in harness.message("World", "aurora", "DirectoryConverged")
