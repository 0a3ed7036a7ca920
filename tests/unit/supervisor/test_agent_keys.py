"""AgentKeys in a local world: their manifests, their stored status, and when they are checked."""

import asyncio
import dataclasses
import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agentworld_cli.local.apply_results import print_applied
from agentworld_cli.world_view import print_world
from agentworld_control.agent_keys.ledger import AgentView
from agentworld_control.agent_keys.plan import KeyChange, Plan
from agentworld_control.agent_keys.requests import build_request
from agentworld_control.proposals.status import Blocked
from agentworld_core.errors import TimedOut
from agentworld_supervisor import agent_keys, reconciler, waiting
from agentworld_supervisor.agent_keys import AgentKeyKeeper
from agentworld_supervisor.desired import Outcome
from agentworld_supervisor.manifests import RefusedManifests
from agentworld_supervisor.status import AgentKeyState, NodeState, WorldState, describe_changes
from agentworld_supervisor.supervisor import Supervisor
from agentworld_supervisor.world_dir import WorldDir
from tests.unit.core.manifests.samples import manifest
from tests.unit.supervisor.fakes import OneMachine, declared, world
from tests.unit.supervisor.test_modules import apply, module, source

pytestmark = pytest.mark.quick


SETTLED = WorldState(world="aurora", world_id="aurora", genesis_hash="", gateway="", data="", settled=True)


def ban(name: str = "ada", **spec: Any) -> dict[str, Any]:
    return manifest("AgentKey", name, {"world": "aurora", "agentId": "ada", "banned": True, **spec})


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (ban("other"), "AgentKey ada already describes this agent.*use the name ada"),
        (ban(agentId="bob"), "cannot be reassigned to another agent"),
        (ban(publicKey="ab" * 32), "cannot be combined with banned"),
        (ban(banned=False), "is required unless the agent is banned"),
        (ban(banned=False, publicKey="ab" * 16), "is a key ID, not a public key"),
        (ban("bob", agentId="bob", world="borealis"), "spec.world"),
    ],
)
def test_invalid_agent_keys_are_refused(tmp_path, document, message):
    apply(Supervisor(tmp_path), world(1), ban())
    with pytest.raises(RefusedManifests, match=message):
        apply(Supervisor(tmp_path), document)


def test_only_prune_removes_an_agent_key(tmp_path):
    supervisor = Supervisor(tmp_path)
    apply(supervisor, world(1), ban())
    assert apply(supervisor, world(1)) == {"aurora": "unchanged"}
    assert apply(supervisor, world(1), prune=True)["ada"] == "pruned"


def test_the_key_backup_has_no_agent_keys_and_no_modules(tmp_path, monkeypatch):
    desired = declared(world(1), ban(), module(), source())
    machine = OneMachine(tmp_path, desired)
    seal = Mock(return_value=machine.home.sealed_keys())
    monkeypatch.setattr(reconciler, "seal", seal)
    machine.driver._update_key_backup(desired.topology())
    assert [item["kind"] for item in seal.call_args.args[0].manifests] == ["World"]


class Local:
    """A keeper whose step on the ledger reports that the ban of an unregistered ID is in effect."""

    def __init__(self, folder: Path):
        self.declared = declared(world(1), ban())
        self.keeper = AgentKeyKeeper(WorldDir(folder), lambda: self.declared)
        request = dataclasses.replace(build_request(self.declared.agent_keys[0], {}), since_height=7)
        agent = AgentView(key=None, is_banned=True, has_registered=False)
        self.step = AsyncMock(return_value=Plan({"ada": KeyChange(reason="AgentBanned", request=request, agent=agent)}))

    async def tick(self, height: int = 0) -> WorldState:
        """Run one reconcile of the supervisor, and return the status after the pass that it may have started."""
        self.keeper.start_pass(dataclasses.replace(SETTLED, height=height))
        await asyncio.wait([self.keeper._task])
        return self.keeper.with_agent_keys(SETTLED)


@pytest.fixture
def local(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Local:
    created = Local(tmp_path)
    monkeypatch.setattr(agent_keys, "run_on_ledger", created.step)
    return created


async def test_a_ban_is_checked_again_until_the_gateway_has_its_block(local):
    for height, phase in ((6, "Progressing"), (7, "Active")):
        gateway = NodeState(name="gateway-0", node_id="gateway-0", kind="gateway", phase="Serving", height=height)
        local.keeper.start_pass(dataclasses.replace(SETTLED, nodes=(gateway,)))
        await asyncio.wait([local.keeper._task])
        assert [item.phase for item in local.keeper.with_agent_keys(SETTLED).agent_keys] == [phase]


async def test_a_settled_key_is_shown_and_not_checked_at_every_block(local, capsys):
    before = local.keeper.with_agent_keys(SETTLED)
    after = await local.tick()
    assert (before.settled, after.settled) == (False, True)
    assert WorldState.from_dict(dataclasses.asdict(after)) == after
    assert describe_changes(before, after) == after.describe_unregistered()
    print_world(after)
    shown = " ".join(capsys.readouterr().out.split())
    assert "ada ada Active AgentBanned 7" in shown
    assert "check spec.agentId" in shown
    await local.tick(height=1)
    assert local.step.call_count == 1
    local.keeper._next_check_at = 0
    await local.tick(height=1)
    assert local.step.call_count == 2


async def test_a_fault_is_not_reported_for_manifests_that_were_applied_after_it(local):
    local.step.return_value = Blocked("ProtocolTooOld", "upgrade it", stalled=True)
    assert (await local.tick()).describe_resources("Stalled") == ["ProtocolTooOld: AgentKey ada: upgrade it"]
    local.declared = declared(world(1, governance={"rules": 5}), ban())
    assert local.keeper.with_agent_keys(SETTLED).agent_keys[0].phase == "Progressing"


async def test_the_ledger_is_visited_until_a_pruned_key_is_withdrawn(local, tmp_path):
    local.step.side_effect = OSError("killed")
    assert (await local.tick()).agent_keys[0].reason == "SupervisorFailed"
    local.declared = declared(world(1))
    local.keeper = AgentKeyKeeper(WorldDir(tmp_path), lambda: local.declared)
    local.step.side_effect = [Blocked("WorldNotReady", ""), Plan({})]
    for _ in range(3):
        local.keeper._next_check_at = 0
        await local.tick(height=local.step.call_count)
    assert local.step.call_count == 3
    assert WorldDir(tmp_path).clear() == []


async def test_a_key_that_waits_for_signatures_is_checked_without_the_settled_ones(local):
    local.declared = declared(world(1), ban(), ban("bob", agentId="bob"))
    changes, request = local.step.return_value.changes, build_request(local.declared.agent_keys[1], {})
    changes["bob"] = dataclasses.replace(changes["ada"], reason="SignaturesMissing", request=request)
    for height, is_due, checked in ((1, False, 2), (2, False, 1), (3, True, 2)):
        if is_due:
            local.keeper._next_check_at = 0
        assert [key.phase for key in (await local.tick(height)).agent_keys] == ["Active", "Waiting"]
        assert len(local.step.call_args.args[0].keywords["requests"]) == checked
        assert json.loads(local.keeper._file.read_bytes())["ada"]["sinceHeight"] == 7


def with_keys(*phases: str) -> WorldState:
    keys = [
        AgentKeyState(name=f"k{n}", agent_id=f"p{n}", phase=phase, reason=phase, message=f"p{n} at height {n // 7}")
        for n, phase in enumerate(phases)
    ]
    return dataclasses.replace(SETTLED, agent_keys=tuple(keys), settled="Progressing" not in phases)


def test_many_alike_keys_share_their_lines(capsys):
    state = with_keys(*["Active"] * 500, "Stalled", "Stalled")
    assert describe_changes(SETTLED, state) == [
        "Active: AgentKey k0 (and likewise k1, k2, k3 and 496 more): p0 at height 0",
        "Stalled: AgentKey k500: p500 at height 71",
        "Stalled: AgentKey k501: p501 at height 71",
    ]
    print_world(state)
    assert len(capsys.readouterr().out.splitlines()) < 20
    print_applied([Outcome("AgentKey", f"k{n}", "created" if n < 500 else "pruned") for n in range(520)], [])
    first, *pruned = capsys.readouterr().out.splitlines()
    assert (first, len(pruned)) == ("agentkey/k0, agentkey/k1, agentkey/k2 and 497 more created", 20)


@pytest.mark.parametrize("wait", [waiting.until_settled, waiting.until_deployed])
async def test_a_wait_times_out_only_if_no_key_comes_into_effect(wait):
    async def read_status() -> WorldState:
        await asyncio.sleep(waiting.SETTLE_TIMEOUT_SECONDS / 2)
        return with_keys(*["Progressing"] * next(left))

    left = iter(range(6, -1, -1))
    assert (await wait(Mock(world=read_status))).settled
    left = iter([2, 1, 2, 1, 2, 1])
    with pytest.raises(TimedOut):
        await wait(Mock(world=read_status))
