"""The AgentKey reconcile and its scheduling. The governance steps are tested in tests/unit/control."""

import asyncio
import dataclasses
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_control.agent_keys.plan import Plan
from agentworld_core.errors import NotAvailable
from agentworld_operator.agent_keys import reconcile
from agentworld_operator.agent_keys.reconcile import KeysOutcome
from agentworld_operator.errors import KubernetesError
from agentworld_operator.reconcile import governed
from agentworld_operator.status.kstatus import GRACE_MS
from tests.unit.control.test_module_deployment import World, world
from tests.unit.node.material import signer
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.operating import operating
from tests.waiting import eventually

__all__ = ["world"]

NEW = signer("new").public_key.hex()


@pytest.fixture
async def harness() -> Harness:
    harness = await running(1, gateway={"replicas": 0})
    await harness.once()
    return harness


@pytest.fixture
def ledger(world: World, monkeypatch: pytest.MonkeyPatch) -> World:
    """A real node in place of the fake validators."""
    monkeypatch.setattr(governed, "connect_to_ledger", AsyncMock(return_value=world.client))
    return world


def apply(harness: Harness, name: str = "ada", **spec: Any) -> None:
    harness.apply("AgentKey", name, world="aurora", agentId="ada", **spec)


async def once(harness: Harness) -> KeysOutcome:
    access = dataclasses.replace(harness.outcome.ledger, signers=(signer("gov"),))
    options = {"world_name": "aurora", "access": access, "assigner": KeyAssigner()}
    return await reconcile.reconcile_agent_keys(harness.context, "default", **options)


def state(harness: Harness, name: str = "ada") -> str:
    """Return the type and reason of the conditions that are True."""
    rows = harness.status("AgentKey", name).get("conditions", [])
    return ", ".join(f"{row['type']} {row['reason']}" for row in rows if row["status"] == "True")


def events(harness: Harness) -> list[tuple[str, str]]:
    found = [harness.kube.read("Event", name) for name in harness.kube.names("Event")]
    return sorted((item["type"], item["reason"]) for item in found if item["involvedObject"]["kind"] == "AgentKey")


async def test_a_change_is_reported_once_and_survives_a_pause(harness, ledger):
    apply(harness, publicKey=NEW)
    assert await once(harness) == KeysOutcome()
    assert (state(harness), harness.status("AgentKey", "ada")["sinceHeight"]) == (
        "Ready KeyAssigned",
        ledger.node.height,
    )
    writes = len(harness.kube.writes)
    await once(harness)
    assert len(harness.kube.writes) == writes
    assert events(harness) == [("Normal", "KeyAssigned"), ("Warning", "AgentNotRegistered")]

    harness.kube.merge("World", "aurora", {"spec": {"paused": True}})
    assert (await once(harness), state(harness)) == (KeysOutcome(), "")
    await ledger.enact({"agent_keys": {"ada": None}})
    harness.kube.merge("World", "aurora", {"spec": {"paused": False}})
    assert (await once(harness), state(harness)) == (KeysOutcome(), "Stalled Drifted")


async def test_a_ban_takes_precedence_and_its_deletion_does_not_lift_it(harness, ledger):
    apply(harness, publicKey=NEW)
    await once(harness)
    apply(harness, "ban", banned=True)
    await once(harness)
    harness.now_ms += GRACE_MS
    await once(harness)
    assert (state(harness), state(harness, "ban")) == ("Stalled DuplicateAgentKey", "Ready AgentBanned")
    harness.kube.remove("AgentKey", "ban")
    await once(harness)
    assert (state(harness), await ledger.proposals()) == ("Stalled Drifted", ["applied", "applied"])


async def test_the_proposal_of_the_last_deleted_resource_is_withdrawn(harness, ledger):
    await ledger.set_governance("gov", "two", threshold=2)
    apply(harness, banned=True)
    assert (await once(harness)).requeue_seconds == reconcile.RETRY_SECONDS
    assert harness.status("AgentKey", "ada")["missingSignatures"] == [signer("two").key_id]
    harness.kube.remove("AgentKey", "ada")
    assert (await once(harness), await ledger.proposals()) == (KeysOutcome(), ["rejected"])


async def test_a_ban_among_settled_keys_takes_few_requests(harness, ledger, monkeypatch):
    for number in range(130):
        harness.apply("AgentKey", f"p{number}", world="aurora", agentId=f"p{number}", publicKey=NEW)
    assert await once(harness) == KeysOutcome()
    apply(harness, banned=True)
    monkeypatch.setattr(ledger.client, "_request", request := AsyncMock(wraps=ledger.client._request))
    writes = len(harness.kube.writes)
    assert (await once(harness), state(harness)) == (KeysOutcome(), "Ready AgentBanned")
    assert request.call_count < 65
    assert len(harness.kube.writes) - writes < 5


@pytest.mark.parametrize(("field", "reason"), [("paused", "Paused"), ("hibernated", "Hibernated")])
async def test_a_ban_in_a_stopped_world_is_not_shown_as_finished(harness, field, reason):
    harness.kube.merge("World", "aurora", {"spec": {field: True}})
    apply(harness, banned=True)
    assert (await once(harness), state(harness)) == (KeysOutcome(), f"Reconciling {reason}")


async def test_a_missing_world_stalls_after_a_grace_period(harness):
    apply(harness, banned=True)
    harness.kube.remove("World", "aurora")
    assert (await once(harness)).requeue_seconds
    assert state(harness) == "Reconciling WorldMissing"
    harness.now_ms += GRACE_MS
    await once(harness)
    assert state(harness) == "Stalled WorldMissing"


async def test_an_invalid_resource_and_an_old_world_stall_at_once(harness):
    apply(harness, banned=True)
    apply(harness, "broken")
    await once(harness)
    assert (state(harness), state(harness, "broken")) == ("Stalled ProtocolTooOld", "Stalled InvalidSpec")


async def test_a_failed_withdrawal_is_repeated(harness, monkeypatch):
    monkeypatch.setattr(KeyAssigner, "assign", AsyncMock(side_effect=NotAvailable("no answer")))
    assert not (await once(harness)).is_settled
    apply(harness, banned=True)
    await once(harness)
    assert "no answer" in harness.message("AgentKey", "ada", "Ready")


async def test_settled_keys_are_checked_only_after_an_edit_or_at_a_resync(harness, monkeypatch):
    monkeypatch.setattr(KeyAssigner, "assign", AsyncMock(return_value=Plan({})))
    async with operating(harness) as operator:

        async def is_checked_within(seconds: float) -> bool:
            before = operator.agent_keys.queue.done
            await asyncio.sleep(seconds)
            return operator.agent_keys.queue.done > before

        assert await is_checked_within(5), "a resource may have been deleted while no operator was running"
        assert not await is_checked_within(400), "a World without AgentKeys needs no resync"
        harness.kube.merge("World", "aurora", {"spec": {"paused": True}})
        apply(harness, banned=True)
        assert [await is_checked_within(5), await is_checked_within(60)] == [True, False]
        assert await is_checked_within(360)


async def test_a_ban_does_not_wait_for_the_reconcile_of_its_world(harness):
    async with operating(harness) as operator:
        await asyncio.sleep(5)
        apply(harness, banned=True)
        operator.on_event("AgentKey", "ADDED", harness.kube.read("AgentKey", "ada"))
        assert operator.agent_keys.queue.depth() == 1


@pytest.mark.parametrize("status", [403, 404])
async def test_a_missing_crd_stops_neither_worlds_nor_modules(harness, monkeypatch, status):
    assign = AsyncMock(return_value=Plan({}))
    harness.fail_lists(KubernetesError("no such resource", status=status), "AgentKey")
    monkeypatch.setattr(KeyAssigner, "assign", assign)
    async with operating(harness) as operator:
        await eventually(lambda: operator.agent_keys.queue.done > 0)
    assert operator.readiness_error() is None
    assert operator.scopes[None].kinds == ("World", "Validator", "MembershipKey", "WorldModule")
    assign.assert_not_called()
