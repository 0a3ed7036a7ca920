"""World conditions never report an unknown state as healthy, and they report waits that exceed their deadline."""

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Any

import pytest

from agentworld_client.nodes.status import NOT_COMPARED, MemberSeen, NodeStatus
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_supervisor.supervisor import Supervisor
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.key_caches import cached_key_operations
from tests.unit.operator.parties import with_card
from tests.unit.supervisor.fakes import FakeProcess, OneMachine, declared, settled_machine, world

__all__ = ["cached_key_operations"]

FIVE_MINUTES_MS = 300_000
HEALTHY = ("False", "AsExpected")
OVERDUE = ("True", "ProgressDeadlineExceeded")
NAMES = [f"aurora-{number}" for number in range(4)]
OBSERVED = ("Moving", "DirectoryConverged", "RevocationsConverged", "AlertsDelivered", "FaultTolerant")
STUCK = ProgressVerdict(state="NoProposal", message="waits for the proposal of aurora-0", stalled=True)


def condition(harness: Harness, kind: str) -> tuple[str, str]:
    return harness.condition("World", "aurora", kind)


def message(harness: Harness, kind: str) -> str:
    return harness.message("World", "aurora", kind)


def edit_statuses(harness: Harness, edit: Callable[[NodeStatus], dict[str, Any]]) -> None:
    """Change fields in the status of each node from now on."""
    original = harness.nodes.status

    async def status(address: str) -> dict[str, Any]:
        reported = NodeStatus.from_json(await original(address))
        return dataclasses.replace(reported, **edit(reported)).to_json()

    harness.nodes.status = status  # type: ignore[method-assign]


# Unknown is not healthy


async def test_unreachable_world_is_degraded_and_its_other_conditions_are_unknown():
    harness = await running(4)
    harness.nodes.unreachable = list(harness.nodes.nodes)
    await harness.once()
    assert condition(harness, "Degraded") == ("True", "NodesNotReady")
    assert {condition(harness, kind) for kind in OBSERVED} == {("Unknown", "NodesUnreachable")}


async def test_conditions_are_unknown_while_an_invalid_spec_prevents_polling():
    harness = await running(4)
    harness.lose_last_valid()
    harness.kube.merge("Validator", "aurora-1", {"spec": {"weight": 0}})
    harness.nodes.unreachable = NAMES[:2]
    await harness.settle()
    assert condition(harness, "Degraded") == ("True", "InvalidSpec")
    assert {condition(harness, kind) for kind in (*OBSERVED, "QuorumAvailable")} == {("Unknown", "InvalidSpec")}
    harness.kube.merge("Validator", "aurora-1", {"spec": {"weight": 1}})
    await harness.once()
    assert condition(harness, "QuorumAvailable") == ("False", "QuorumLost")


@pytest.mark.parametrize(("replicas", "expected"), [(4, "False"), (7, "True")])
async def test_fault_tolerance_accounts_for_unreachable_validators(replicas, expected):
    harness = await running(replicas)
    harness.nodes.unreachable = ["aurora-1"]
    await harness.once()
    assert condition(harness, "FaultTolerant")[0] == expected


async def test_revocation_is_pending_while_the_world_is_paused():
    harness = await running(4)
    key_id = harness.status("MembershipKey", "aurora-1")["activeKeyId"]
    harness.apply("World", "aurora", paused=True)
    harness.apply("MembershipKey", "aurora-1", revoked=[{"keyId": key_id}])
    await harness.once()
    assert condition(harness, "RevocationsConverged") == ("False", "RevocationPending")
    assert "spec.paused" in message(harness, "RevocationsConverged")


@pytest.mark.parametrize("cause", ["hibernated", "unreachable"])
async def test_a_mistyped_key_id_does_not_become_a_pending_revocation(cause):
    harness = await running(1)
    mistyped = {"keyId": "0" * 32}
    harness.apply("MembershipKey", "aurora-0", revoked=[mistyped])
    await harness.settle()
    if cause == "hibernated":
        harness.apply("World", "aurora", hibernated=True)
        await harness.settle()
    harness.nodes.unreachable = list(harness.nodes.nodes)
    harness.context.membership.clear()  # as after a restart of the operator
    await harness.once()
    assert condition(harness, "RevocationsConverged")[0] != "False"
    key_id = harness.status("MembershipKey", "aurora-0")["activeKeyId"]
    harness.apply("MembershipKey", "aurora-0", revoked=[mistyped, {"keyId": key_id}])
    await harness.once()
    assert condition(harness, "RevocationsConverged") == ("False", "RevocationPending")
    assert mistyped["keyId"] not in message(harness, "RevocationsConverged")


async def test_clock_skew_is_reported_once_for_the_skewed_node(text_snapshot):
    harness = await running(4)
    ahead_ms = {"aurora-2": 600_000}

    def measure(status: NodeStatus) -> dict[str, Any]:
        own_ms, others = ahead_ms.get(status.node_id, 0), [name for name in NAMES if name != status.node_id]
        return {"members": tuple(MemberSeen(node_id=n, clock_offset_ms=ahead_ms.get(n, 0) - own_ms) for n in others)}

    outcome = await harness.once()
    edit_statuses(harness, measure)
    assert await harness.needs_reconcile(outcome)
    await harness.once()
    assert condition(harness, "Degraded") == ("True", "ClocksDiffer")
    text = message(harness, "Degraded")
    assert all(token in text for token in ("aurora-2", "10 minutes", "aurora-0, aurora-1, aurora-3"))
    assert text == text_snapshot


# Deadlines


def stall(harness: Harness) -> None:
    harness.nodes.progress = dict.fromkeys(NAMES, STUCK)


def add_validator_that_never_syncs(harness: Harness) -> None:
    harness.nodes.slow_sync, harness.nodes.sync_reason = ["aurora-4"], "no peer has answered yet"
    harness.apply("World", "aurora", validators={"replicas": 5})


def silence_gateway(harness: Harness) -> None:
    harness.nodes.unreachable = ["aurora-gateway-0"]


def rotate_key_of_suspended_validator(harness: Harness) -> None:
    harness.apply("Validator", "aurora-3", suspend=True)
    harness.apply("MembershipKey", "aurora-3", generation=2)


def upgrade_with_an_old_validator(harness: Harness) -> None:
    edit_statuses(harness, lambda status: {"rules": MAX_PROTOCOL_VERSION - 1} if status.node_id == "aurora-2" else {})
    harness.apply("World", "aurora", governance={"rules": MAX_PROTOCOL_VERSION})


@pytest.mark.parametrize(
    ("begin_wait", "cause"),
    [
        (stall, "waits for the proposal of aurora-0"),
        (add_validator_that_never_syncs, "aurora-4: no peer has answered yet"),
        (silence_gateway, "aurora-gateway-0: "),
        (rotate_key_of_suspended_validator, "key aurora-3: "),
        (upgrade_with_an_old_validator, f"protocol version {MAX_PROTOCOL_VERSION}"),
    ],
    ids=["stall", "never_syncs", "silent_gateway", "rotation", "upgrade"],
)
async def test_a_wait_is_reported_with_its_cause_after_five_minutes(begin_wait, cause, text_snapshot):
    harness = await running(4)
    begin_wait(harness)
    await harness.settle()
    harness.now_ms += 60_000  # a rotation proceeds without the confirmation of a suspended validator
    await harness.settle()
    assert condition(harness, "Degraded") == HEALTHY
    assert harness.outcome.requeue_seconds is not None, "nothing else wakes the operator at the deadline"
    harness.restart()
    harness.now_ms += FIVE_MINUTES_MS
    await harness.once()
    assert (condition(harness, "Degraded"), harness.world["phase"]) == (OVERDUE, "Degraded")
    assert cause in message(harness, "Degraded")
    assert message(harness, "Degraded").replace(f"version {MAX_PROTOCOL_VERSION}", "version N") == text_snapshot
    await harness.settle()
    assert len(harness.events("ProgressDeadlineExceeded")) == 1


async def test_a_long_rollout_that_makes_progress_is_not_overdue():
    harness = await running(4)
    # A new pod counts as restarting, even if it is created after the operator has read the time for its reconcile.
    harness.context = dataclasses.replace(harness.context, now_ms=lambda: harness.now_ms - 1500)
    harness.apply("World", "aurora", mempool={"maxActions": 5000})
    began_ms = harness.now_ms
    while condition(harness, "Progressing") != HEALTHY or harness.now_ms == began_ms:
        await harness.once()
        assert condition(harness, "Degraded") == HEALTHY
        harness.now_ms += 45_000
    assert harness.now_ms - began_ms > FIVE_MINUTES_MS


async def test_supervisor_reports_an_overdue_wait_as_a_note_until_it_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(FakeProcess, "started_recently", False)
    machine = await settled_machine(tmp_path, world(4))
    machine.chain.behind.add("aurora-4")
    machine.edit(world(5))
    await machine.passes(3)
    await asyncio.sleep(FIVE_MINUTES_MS / 1000 + 1)
    state = await machine.once()
    assert [note for note in state.notes if note.startswith("ProgressDeadlineExceeded") and "aurora-4" in note]
    machine.chain.behind.clear()
    state = await machine.settle()
    assert (state.notes, state.waits) == ((), ())


# Reasons name the actual cause


async def test_pending_protocol_upgrade_is_reported_as_upgrade_pending():
    harness = await running(4)
    upgrade_with_an_old_validator(harness)
    await harness.once()
    assert (condition(harness, "Progressing"), condition(harness, "Degraded")) == (("True", "UpgradePending"), HEALTHY)


async def test_refused_weight_change_is_reported_as_change_refused():
    harness = await running(4)
    harness.nodes.unreachable = ["aurora-1"]
    harness.apply("Validator", "aurora-1", weight=5)
    await harness.settle()
    assert condition(harness, "Degraded") == ("True", "ChangeRefused")


# A planned restart is not a fault


async def test_stopping_node_counts_as_restarting_before_its_pod_shows_it():
    harness = await running(4)
    stopping = {"sync_state": "lagging", "sync_reason": "stopping", "sync_kind": "stopping"}
    edit_statuses(harness, lambda status: stopping if status.node_id == "aurora-0" else {})
    await harness.once()
    assert condition(harness, "Degraded") == HEALTHY


async def test_quorum_loss_during_a_restart_does_not_degrade_the_world():
    harness = await running(3)
    waiting = {"sync_state": "lagging", "sync_reason": NOT_COMPARED, "sync_kind": "no_quorum"}
    edit_statuses(harness, lambda _status: waiting if set(NAMES[:3]) - set(harness.nodes.nodes) else {})
    harness.kube.remove("Pod", "aurora-1")
    harness.nodes.step()
    await harness.once()
    assert (condition(harness, "QuorumAvailable"), condition(harness, "Degraded")) == (("False", "Restarting"), HEALTHY)


# Reconciles that cannot poll the nodes, and the wait for the genesis


async def test_supervisor_reports_unknown_conditions_after_a_failed_reconcile(tmp_path, monkeypatch):
    machine, supervisor = OneMachine(tmp_path, declared(world(4))), Supervisor(tmp_path)
    supervisor._declared, supervisor.state = machine.declared, await machine.settle()

    async def fail() -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(machine.driver, "run_once", fail)
    await supervisor._reconcile(machine.driver, machine.fleet)
    statuses = {row["type"]: row["status"] for row in supervisor.state.conditions}
    assert {statuses[kind] for kind in (*OBSERVED, "Ready", "QuorumAvailable")} == {"Unknown"}


async def test_genesis_fetch_from_peers_has_a_deadline_but_the_card_exchange_has_none(text_snapshot):
    harness = await with_card()
    harness.now_ms += FIVE_MINUTES_MS
    await harness.once()
    assert condition(harness, "Degraded") == HEALTHY, "people exchange the cards, which has no deadline"
    harness.apply("World", "aurora", join={"genesisHash": "ab" * 32, "peers": ["wrong.example:4300"]})
    await harness.settle()
    harness.now_ms += FIVE_MINUTES_MS
    await harness.once()
    assert condition(harness, "Degraded") == OVERDUE
    text = message(harness, "Degraded")
    assert "spec.join.peers" in text
    assert text == text_snapshot


# Waits for other controllers


async def test_retrying_a_failed_canary_does_not_restart_the_deadline(monkeypatch):
    harness = await running(1, gateway={"replicas": 0})
    step = harness.nodes.step

    def step_and_fail_the_canary() -> None:
        step()
        if "aurora-0.canary" in harness.kube.names("Pod"):
            harness.kube.merge("Pod", "aurora-0.canary", {"status": {"phase": "Failed"}})

    monkeypatch.setattr(harness.nodes, "step", step_and_fail_the_canary)
    harness.apply("World", "aurora", image={"tag": "2"})
    await harness.once()
    await harness.once()
    harness.now_ms += 2 * FIVE_MINUTES_MS
    for _ in range(3):  # the old canary is deleted, and the next one starts and fails
        await harness.once()
        assert condition(harness, "Degraded") == OVERDUE


@pytest.mark.parametrize(("field", "pod"), [("gateway", "aurora-gateway-1"), ("observers", "aurora-observer-1")])
async def test_gateway_or_observer_that_never_becomes_ready_is_reported(field, pod):
    harness = await running(1)
    harness.nodes.slow_sync = [pod]
    harness.apply("World", "aurora", **{field: {"replicas": 2}})
    await harness.settle()
    assert condition(harness, "Degraded") == HEALTHY
    harness.now_ms += FIVE_MINUTES_MS
    await harness.once()
    assert condition(harness, "Degraded") == OVERDUE
    assert f"{pod}: " in message(harness, "Degraded")
    harness.nodes.slow_sync = []
    await harness.settle()
    assert condition(harness, "Degraded") == HEALTHY


@pytest.mark.parametrize("service", ["aurora-gateway", "aurora-0-p2p"])
async def test_load_balancer_without_an_address_is_reported(service, text_snapshot):
    if service == "aurora-gateway":
        harness = await running(1, gateway={"service": {"type": "LoadBalancer"}})
    else:
        harness = await with_card(join={"service": {"type": "LoadBalancer"}})
    assert condition(harness, "Degraded") == HEALTHY
    harness.now_ms += FIVE_MINUTES_MS
    await harness.once()
    assert condition(harness, "Degraded") == OVERDUE
    text = message(harness, "Degraded")
    assert f"Service {service}" in text
    assert text == text_snapshot
    harness.kube.merge("Service", service, {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}})
    await harness.once()
    assert condition(harness, "Degraded") == HEALTHY
