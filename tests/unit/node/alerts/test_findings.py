"""Alert findings of running nodes: one node reports world-level faults, and resolves its alerts when they end."""

from types import SimpleNamespace
from typing import Any

import pytest

from agentworld_client.nodes.status import FuelUse, MemberRevocations, Reconciliation
from agentworld_core.alerts.rules import WARN, Alert, Finding, OpenAlert, Subject, raise_alerts
from agentworld_core.consensus.status import COMPARING, IDLE, STORAGE_FULL, WriteProblem
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.world.modules import capacity
from agentworld_core.world.tree import Tree
from agentworld_node.alerts.findings import FaultFinder
from agentworld_node.alerts.queue import Counters
from tests.unit.core.consensus.test_evidence import proof
from tests.unit.core.membership.worlds import first_directory
from tests.unit.node.material import Material, registrations, revocation, settings_of
from tests.unit.node.running import MemoryWorld, RunningNode, memory_world
from tests.waiting import eventually


def counters(node: RunningNode) -> Counters:
    return node.node.alerts.delivery.counters


async def start(world: MemoryWorld, *names: str, **others: object) -> None:
    settings = {
        "checkpointInterval": "1s",
        "reconcileInterval": "1s",
        "alerts": {"suppressWindow": "3s"},
    }
    world.material.write_settings({"revocation": settings, **others})
    await world.start(*names)


async def test_diverged_revocations_are_reported_by_one_node_and_resolved(tmp_path):
    async with memory_world(Material(tmp_path, validators=("v0", "v1")), start=False) as world:
        await start(world, "v0", "v1")
        first, second = world.nodes["v0"], world.nodes["v1"]
        await eventually(lambda: first.node.revocation_comparer.report.named("in_sync") == ("v1",))
        second.node.keyring.revocations.add(revocation("a" * 32, by="nobody"))
        await eventually(lambda: counters(first).delivered == 1)
        (last,) = first.node.alerts.state().last
        assert (last.node_id, last.code) == ("v1", "reconcile_diverged")
        first.node.keyring.revocations.add(revocation("a" * 32, by="nobody"))
        await eventually(lambda: first.node.revocation_comparer.report.named("in_sync") == ("v1",))
        await eventually(lambda: not first.node.alerts or not first.node.alerts.delivery.open)
        assert counters(second).accepted == 0


async def test_next_node_reports_world_alerts_when_the_reporting_node_stops(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        await start(world)
        nodes = {name: running.node.revocation_comparer for name, running in world.nodes.items()}
        await eventually(lambda: [name for name, each in nodes.items() if each.raises_world_alerts()] == ["v0"])
        await world.nodes.pop("v0").stop()
        del nodes["v0"]
        await eventually(lambda: [name for name, each in nodes.items() if each.raises_world_alerts()] == ["v1"])
        await eventually(lambda: counters(world.nodes["v1"]).delivered, what="an alert about the silence of v0")


async def test_previous_reporting_node_keeps_comparing_until_its_alerts_are_resolved(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        await start(world, reconcileLease=str(tmp_path / "reconcile.json"))

        def speakers() -> list[str]:
            return [name for name, each in world.nodes.items() if each.node.revocation_comparer.report.compared_ms]

        (speaker,) = await eventually(speakers)
        other = world.nodes["v1" if speaker == "v0" else "v0"]
        delivery = other.node.alerts.delivery
        said = Alert(
            world_id="aurora",
            node_id="v3",
            code="reconcile_silent",
            severity=WARN,
            message="no answer from v3",
            started_ms=1,
            raised_ms=1,
        )
        delivery.open = {said.subject: OpenAlert(alert=said, found_ms=1, seen_ms=1)}
        await eventually(lambda: other.node.revocation_comparer.report.named("in_sync"))
        await eventually(lambda: counters(other).delivered == 1, what="the end of the silence of v3")
        assert not delivery.open


async def test_suspended_validator_is_not_reported_as_unresponsive(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        await start(world, suspended=["v1"])
        running = world.nodes["v0"].node
        comparer, alerts = running.revocation_comparer, running.alerts
        assert alerts is not None
        await eventually(lambda: "v1" in comparer.report.named("in_sync"))
        await world.nodes.pop("v1").stop()
        await eventually(lambda: comparer.report.named("silent") == ("v1",))
        compared_ms = comparer.report.compared_ms
        await eventually(lambda: comparer.report.compared_ms > compared_ms)
        assert alerts.delivery.find(alerts.settings.content.revocation) == []


async def test_faults_of_the_disk_the_backup_the_state_and_the_rules_are_reported(node, monkeypatch):
    delivery = node.node.alerts.delivery
    await eventually(node.node.revocation_comparer.raises_world_alerts)

    def find_with(owner: object, name: str, value: object) -> list[Finding]:
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, value)
            return delivery.find(delivery.settings.content.revocation)

    assert [item.code for item in find_with(node.node.ledger.persistence, "full", True)] == ["disk_full"]
    assert [item.code for item in find_with(type(node.node.bucket), "damage", "is damaged")] == ["backup_damaged"]
    (finding,) = find_with(capacity, "DEFAULT_STATE_LIMIT", capacity.state_size(node.node.ledger.chain.tree))
    assert (finding.node_id, finding.code, "100 %" in finding.message) == ("aurora", "state_nearly_full", True)
    for peak, codes in ((5_000_000, []), (5_000_001, ["fuel_use_high"])):
        uses = (FuelUse(module_id="lake", peak=peak, limit=10_000_000),)
        assert [item.code for item in find_with(type(node.node.ledger), "fuel_uses", uses)] == codes


async def test_action_counts_as_waiting_while_the_node_may_not_vote(node, monkeypatch):
    monkeypatch.setattr(node.node.revocation_comparer, "_update_synced", lambda: None)
    node.node.revocations_synced.clear()
    assert node.node.progress.verdict().state == IDLE
    async with node.client() as client:
        await client.submit(registrations(1)[1])
    assert node.node.progress.verdict().state == COMPARING
    await eventually(lambda: node.node.progress.snapshot().waited_ms)


async def test_double_vote_alert_stays_open_when_the_node_stops_reporting_world_alerts(tmp_path, monkeypatch):
    material = Material(tmp_path, validators=("v0", "v1"))
    async with memory_world(material, start=False) as world:
        await world.start("v0")
        running = world.nodes["v0"]
        running.node.ledger.evidence.add(proof("v1", directory=material.genesis.directory))
        await eventually(lambda: counters(running).delivered)
        delivery = running.node.alerts.delivery
        assert [(last.node_id, last.code) for last in delivery.state().last] == [("v1", "double_vote")]
        monkeypatch.setattr(running.node.revocation_comparer, "raises_world_alerts", lambda: False)
        assert delivery.find(delivery.settings.content.revocation) == []
        assert list(delivery.open) == [("v1", "double_vote")], "it stays open, so that it is not told again"


class Parts:
    """Stubs of the validator components that a ``FaultFinder`` reads, initially healthy."""

    def __init__(self, **settings: Any) -> None:
        self.spec = RevocationSpec(**settings)
        self.speaks, self.clock = True, 0.0
        self.ledger = SimpleNamespace(
            write_problem=None,
            evidence={},
            fuel_uses=(),
            genesis=SimpleNamespace(world_id="aurora"),
            height=0,
            chain=SimpleNamespace(tree=Tree.empty()),
            directory_at=lambda _height: first_directory({"v0": 1}),
        )
        self.comparer = SimpleNamespace(
            raises_world_alerts=lambda: self.speaks,
            other_party=lambda _name: "",
            report=Reconciliation(),
            reported_at=float("-inf"),
        )
        self.stalled = False
        progress = SimpleNamespace(verdict=lambda: SimpleNamespace(stalled=self.stalled, message="no quorum"))
        found: Any = {"ledger": self.ledger, "progress": progress, "revocation_comparer": self.comparer}
        found["omissions"] = SimpleNamespace(beat_problem="", action_problem="")
        self.finder = FaultFinder(node_id="v0", settings=settings_of(), voters=list, **found)
        self.open: dict[Subject, OpenAlert] = {}

    def compare(self, **states: str) -> None:
        """Record a revocation comparison in which each member has long been in the given state."""
        members = tuple(MemberRevocations(node_id=name, state=state, since_ms=1) for name, state in states.items())
        self.comparer.report = Reconciliation(compared_ms=round(self.clock * 1000) + 2, members=members)
        self.comparer.reported_at = self.clock

    def pass_time(self, seconds: float, step: float = 1) -> list[tuple[str, str, bool]]:
        """Advance the clock and return the raised alerts as tuples of (node id, code, resolved)."""
        told = []
        for _ in range(int(seconds / step)):
            self.clock += step
            found = self.finder.find(self.spec, self.open)
            alerts, self.open = raise_alerts(
                found, self.open, world_id="aurora", now_ms=round(self.clock * 1000), window_ms=5_000
            )
            told += [(*alert.subject, alert.resolved) for alert in alerts]
        return told


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch) -> Parts:
    made = Parts()
    monkeypatch.setattr("agentworld_node.alerts.findings.asyncio.get_running_loop", lambda: made)
    made.time = lambda: made.clock  # type: ignore[attr-defined]
    return made


def test_alerts_name_the_affected_world_or_node(parts):
    parts.stalled = True
    parts.compare(v1="silent", v2="diverged")
    assert set(parts.pass_time(1)) == {
        ("aurora", "world_stalled", False),
        ("v1", "reconcile_silent", False),
        ("v2", "reconcile_diverged", False),
    }


def test_alerts_are_not_resolved_when_another_node_takes_over_reporting(parts):
    parts.stalled = True
    parts.compare(v1="silent")
    assert len(parts.pass_time(1)) == 2
    parts.speaks = False
    assert parts.pass_time(600) == []
    assert parts.comparer.has_open_alert, "it compares until that is over"
    parts.stalled = False
    parts.compare(v1="in_sync")
    assert set(parts.pass_time(10)) == {("aurora", "world_stalled", True), ("v1", "reconcile_silent", True)}
    assert parts.pass_time(1) == []
    assert not parts.comparer.has_open_alert


def test_alerts_are_not_resolved_while_the_node_cannot_evaluate_them(parts):
    parts.stalled = True
    parts.compare(v1="silent")
    parts.pass_time(1)
    parts.ledger.write_problem = WriteProblem(state=STORAGE_FULL, cause="the disk is full", remedy="free space")
    ends = [subject for *subject, is_end in parts.pass_time(900) if is_end]
    assert ends == [], "without a quorum nobody compares, and with a full disk this node may be behind"


def test_shortened_interval_does_not_make_the_comparison_overdue_immediately(parts):
    parts.compare(v1="in_sync")
    assert parts.pass_time(50) == []
    parts.spec = RevocationSpec(reconcile_interval_ms=4_000)
    assert parts.pass_time(10) == []
    assert parts.pass_time(20) == [("aurora", "reconcile_overdue", False)], "now it is"
