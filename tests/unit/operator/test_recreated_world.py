"""A World that was deleted and created again must not act with the keys and the nodes of its predecessor."""

import dataclasses
from unittest.mock import AsyncMock

import pytest

from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_operator.agent_keys import reconcile
from agentworld_operator.reconcile import governed
from tests.unit.operator.harness import running

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("is_predecessor", [True, False])
async def test_agent_keys_use_only_the_ledger_of_their_own_world(is_predecessor, monkeypatch):
    harness, connect = await running(1), AsyncMock(return_value=None)
    access = (await harness.once()).ledger
    if is_predecessor:
        access = dataclasses.replace(access, world_uid="uid-of-a-deleted-world")
    monkeypatch.setattr(governed, "connect_to_ledger", connect)
    harness.apply("AgentKey", "ada", world="aurora", agentId="ada", banned=True)
    await reconcile.reconcile_agent_keys(
        harness.context, "default", world_name="aurora", access=access, assigner=KeyAssigner()
    )
    assert connect.called != is_predecessor
    assert harness.condition("AgentKey", "ada", "Ready") == ("False", "WorldNotReady")
