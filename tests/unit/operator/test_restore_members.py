"""A restore starts every member, because the restored nodes wait for all of them. It then scales as usual."""

from typing import Any

import pytest

from agentworld_core.manifests.fields import read_spec
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_supervisor import restore as local_restore
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.world_dir import WorldDir
from tests.unit.operator.buckets import BACKUP, IDENTITY, OLD, Buckets, lost_world
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_key_backup import decrypted_backup
from tests.unit.operator.test_restore_plan import Backup, world
from tests.unit.supervisor.fakes import OneMachine

pytestmark = pytest.mark.real_time  # The object store uses its own threads.

MEMBERS = [f"aurora-{number}" for number in range(4)]
TEMPLATE = {"nodeSelector": {"pool": "worlds"}}


def apply(harness: Harness, replicas: int, **spec: Any) -> None:
    validators = {"replicas": replicas, "template": TEMPLATE}
    harness.apply("World", "aurora", validators=validators, storage={"objectStore": OLD}, backup=BACKUP, **spec)


async def start_members(harness: Harness) -> None:
    """Assert that all members start with their listed identities, before any of them is in sync."""
    harness.nodes.slow_sync = MEMBERS
    await harness.passes(4)
    peer_ids = {node.node_id: node.peer_id for node in harness.nodes.nodes.values() if node.node_id in MEMBERS}
    assert peer_ids == {member.member_id: member.peer_id for member in harness.nodes.chain[0].members}
    harness.nodes.slow_sync = []


async def test_members_beyond_the_replicas_start_and_then_leave(monkeypatch):
    before, harness, _, _ = await lost_world(4)
    Buckets(monkeypatch).fill("old", before, ("", 6))
    harness.nodes.chain = [*before.nodes.chain]
    apply(harness, 3, restore={"identityRef": IDENTITY})
    await start_members(harness)
    assert harness.kube.read("Pod", "aurora-3")["spec"]["nodeSelector"] == TEMPLATE["nodeSelector"]
    assert "aurora-3" in decrypted_backup(harness).identities, "another restore would need it too"
    await harness.settle()
    assert harness.members == harness.kube.names("Validator") == MEMBERS[:3]
    assert harness.condition("World", "aurora", "Ready") == ("True", "AsExpected")


async def test_replicas_that_are_lowered_after_the_plan_lose_no_member(monkeypatch):
    before, harness, _, _ = await lost_world(4)
    before.apply("Validator", "aurora-3", roles=["validator", "storage", "gateway"])
    await before.settle()
    secret = (await Backup(monkeypatch, before).plan(world(4))).build_handoff().manifest("aurora")
    harness.kube.put({**secret, "metadata": {**secret["metadata"], "namespace": "default"}})
    apply(harness, 2)
    await start_members(harness)
    assert "gateway" in harness.kube.read("Validator", "aurora-3")["spec"]["roles"]


async def test_a_local_restore_starts_the_members_beyond_the_replicas(monkeypatch, tmp_path):
    plan = await Backup(monkeypatch, await running(4, backup=BACKUP)).plan(world(3))
    location = read_spec(ObjectStoreSpec, OLD)
    resumed = local_restore.build_resumed_manifests(plan, [("test", world(3))], location=location, has_height=False)
    local_restore._write_plan(WorldDir(tmp_path), plan, manifest_set=resumed, secrets={})
    machine = OneMachine(tmp_path, DesiredState(resumed.manifests))
    await machine.once()
    assert set(MEMBERS) <= set(machine.fleet.started)
    assert machine.driver._peer_ids(plan.topology)["aurora-3"] == plan.point.directory.members[3].peer_id
    await machine.settle()
    assert [member.member_id for member in machine.chain.current.members] == [*machine.fleet.validators] == MEMBERS[:3]
