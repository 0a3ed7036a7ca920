"""WorldModules in a local world: their sources, their storage and their status."""

import dataclasses
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from agentworld_cli.dev.origins import Origins
from agentworld_cli.world_view import print_world
from agentworld_client.governance.client import manifest_for
from agentworld_client.nodes.status import ActiveModule, FailingRule, NodeStatus
from agentworld_control.modules.build import BuildFailed, BuiltModule, NoBuildOutput
from agentworld_control.modules.checkpoint import Checkpoint
from agentworld_control.modules.plan import Deployment
from agentworld_supervisor import module_build, module_deployer, restore, source_dirs
from agentworld_supervisor.manifests import ManifestSet, RefusedManifests, parse_documents
from agentworld_supervisor.module_store import ModuleStore
from agentworld_supervisor.status import NodeState, WorldState
from agentworld_supervisor.supervisor import Supervisor
from agentworld_supervisor.world_dir import WorldDir
from tests.counter import CODE, MANIFEST
from tests.unit.supervisor.fakes import declared, world

pytestmark = pytest.mark.quick


def module(name: str = "town", **spec: Any) -> dict[str, Any]:
    spec = {"world": "aurora", "source": {"configMapRef": {"name": "src"}, "entry": "town.py"}, **spec}
    return {"apiVersion": "agentworld.dev/v1alpha1", "kind": "WorldModule", "metadata": {"name": name}, "spec": spec}


def source(text: str = "one") -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "src"}, "data": {"town.py": text}}


def parse(*documents: object, file: str = "/nowhere/world.yaml") -> ManifestSet:
    return parse_documents((file, document) for document in documents)


def apply(supervisor: Supervisor, *documents: object, **flags: bool) -> dict[str, str]:
    return {item.name: item.change for item in supervisor.apply(parse(*documents).manifests, **flags).outcomes}


def test_only_an_unused_config_map_is_reported():
    assert parse(module(), source()).notices == ()
    assert "no World or WorldModule" in parse(source()).notices[0]


def test_a_directory_stands_in_for_the_config_map(tmp_path, monkeypatch):
    (tmp_path / "src" / "__pycache__").mkdir(parents=True)
    for name in ("town.py", "town.py~", ".town.py.swp"):
        (tmp_path / "src" / name).write_text("one")
    file = str(tmp_path / "world.yaml")
    assert parse(module(), file=file) == parse(module(), source())
    assert parse(module(), source("two"), file=file).manifests[0].files == {"town.py": b"two"}
    monkeypatch.setattr(source_dirs, "MAX_SOURCE_BYTES", 2)
    with pytest.raises(RefusedManifests, match="contains more than"):
        parse(module(), file=file)


@pytest.mark.parametrize(
    ("documents", "message"),
    [
        ([module()], "not found.*/nowhere/src"),
        ([module(), source(), source("two")], "ConfigMap src: .*defined twice"),
        ([module(), {**source(), "data": {"town.py": 1}}], "must be a string"),
        ([module("other", moduleId="town"), source()], "already managed by WorldModule town"),
        ([module("dev-town"), source()], "already managed by WorldModule town"),
        ([module(moduleId="city"), source()], "spec.moduleId"),
        ([module("other", moduleId="other", world="borealis"), source()], "spec.world"),
    ],
)
def test_invalid_modules_are_refused(tmp_path, documents, message):
    apply(Supervisor(tmp_path), world(1), module(), source())
    with pytest.raises(RefusedManifests, match=message):
        apply(Supervisor(tmp_path), *documents)


def test_a_changed_source_configures_every_module_that_uses_it(tmp_path):
    apply(Supervisor(tmp_path), world(1), module(), module("lake", moduleId="lake"), source())
    assert apply(Supervisor(tmp_path), module(), source()) == {"town": "unchanged"}
    assert apply(Supervisor(tmp_path), module(), source("two")) == {"town": "configured", "lake": "configured"}


def test_only_prune_removes_a_module_and_its_source(tmp_path):
    supervisor = Supervisor(tmp_path)
    apply(supervisor, world(1), module(), source())
    assert apply(supervisor, world(1)) == {"aurora": "unchanged"}
    for dry_run in (True, False):
        assert apply(supervisor, world(1), prune=True, dry_run=dry_run)["town"] == "pruned"
    assert WorldDir(tmp_path).manifests() == [world(1)]


def test_a_reset_keeps_the_source_and_deletes_the_deployment(tmp_path):
    apply(Supervisor(tmp_path), world(1), module(), source())
    store = ModuleStore(WorldDir(tmp_path))
    store.update("town", checkpoint="old")
    assert WorldDir(tmp_path).clear() == []
    assert store.module_ids() == []
    assert apply(Supervisor(tmp_path), module(), source()) == {"town": "unchanged"}


def test_a_restore_keeps_the_modules_that_the_user_passes():
    documents = [("world.yaml", item) for item in (world(1), module(), source())]
    plan = Mock(manifests=(), point=Mock(is_past=False), topology=declared(world(1)).topology())
    resumed = restore.build_resumed_manifests(plan, documents, location=Mock(), has_height=False)
    assert resumed == parse_documents(documents)


@pytest.mark.parametrize(("error", "builds"), [(BuildFailed("town.py:3"), 1), (NoBuildOutput("disk full"), 2)])
async def test_a_build_error_is_shown_until_the_source_changes(tmp_path, monkeypatch, error, builds):
    build = Mock(side_effect=error)
    monkeypatch.setattr(module_build, "build_source", build)
    supervisor = Supervisor(tmp_path)
    apply(supervisor, world(1), module(), source())
    for _ in range(2):
        await supervisor._modules.run_pass(supervisor.state)
    state = supervisor._modules.with_modules(dataclasses.replace(supervisor.state, settled=True))
    assert build.call_count == builds
    assert not state.settled
    assert str(error) in state.describe_resources("Stalled")[0]
    assert WorldState.from_dict(dataclasses.asdict(state)).modules == state.modules

    supervisor.state = state
    apply(supervisor, module(), source("two"))
    assert [item.phase for item in supervisor.state.modules] == ["Progressing"]


class Deploying:
    """A supervisor whose builds are counted, and whose step on the ledger finds the module active since height 5."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch):
        self.build = Mock(return_value=BuiltModule(CODE, manifest_for(CODE, {**MANIFEST, "module_id": "town"})))
        monkeypatch.setattr(module_build, "build_source", self.build)
        monkeypatch.setattr(module_deployer, "run_on_ledger", self._step)
        self.supervisor = Supervisor(folder)
        apply(self.supervisor, world(1), module(), source())

    async def _step(self, step: Any, *_arguments: Any, **_options: Any) -> Deployment:
        if "revision" not in step.keywords:
            return Deployment(reason="Inactive", module_id="town", since_height=9)
        await step.keywords["save"](Checkpoint(revision=f"code/{step.keywords['revision']}").encode())
        return Deployment(
            reason="Active",
            module_id="town",
            version="1",
            since_height=5,
            built_by="0.2.0",
            build_warnings=("a.py:1: b",),
        )

    async def run(self, gateway_height: int = 5) -> WorldState:
        gateway = NodeState(name="gateway-0", node_id="g", kind="gateway", phase="Serving", height=gateway_height)
        state = dataclasses.replace(self.supervisor.state, nodes=(gateway,))
        await self.supervisor._modules.run_pass(state)
        return self.supervisor._modules.with_modules(state)


async def test_a_change_is_done_once_the_gateways_have_its_block(tmp_path, monkeypatch):
    local = Deploying(tmp_path, monkeypatch)
    assert "gateway-0" in (await local.run(4)).describe_resources("Progressing")[0]
    for height in (5, 0):
        assert [item.phase for item in (await local.run(height)).modules] == ["Active"]
    apply(local.supervisor, world(1), prune=True)
    assert [item.phase for item in (await local.run(8)).modules] == ["Progressing"]
    assert (await local.run(9)).modules == ()


async def test_a_build_reports_its_warnings_and_is_repeated_only_for_a_new_reapply_value(tmp_path, monkeypatch):
    local = Deploying(tmp_path, monkeypatch)
    warnings = WorldState.from_dict(dataclasses.asdict(await local.run())).describe_warnings()
    assert "built by release 0.2.0" in warnings[0]
    assert "WorldModule town: a.py:1: b" in warnings
    for value, builds in (("1", 2), ("", 2), ("2", 3)):
        annotated = module()
        annotated["metadata"]["annotations"] = {"agentworld.dev/reapply": value}
        apply(local.supervisor, annotated, source())
        await local.run()
        local.supervisor = Supervisor(tmp_path)
        apply(local.supervisor, world(1))
        await local.run()
        assert local.build.call_count == builds, value


async def test_a_deleted_module_waits_while_the_world_is_hibernated_or_has_no_quorum(tmp_path):
    ModuleStore(WorldDir(tmp_path)).update("town")
    supervisor = Supervisor(tmp_path)
    apply(supervisor, world(1, hibernated=True))
    await supervisor._modules.run_pass(supervisor.state)
    assert [item.phase for item in supervisor._modules.with_modules(supervisor.state).modules] == ["Waiting"]
    apply(supervisor, world(1))
    assert [item.phase for item in supervisor.state.modules] == ["Progressing"]
    await supervisor._modules.run_pass(supervisor.state)
    (waiting,) = supervisor._modules.with_modules(supervisor.state).modules
    assert (waiting.phase, waiting.reason) == ("Progressing", "WorldNotReady"), "the same reason as on Kubernetes"


@pytest.mark.parametrize(("checkpoint", "expected"), [("", "lake"), ("deployed", "town")])
def test_the_id_follows_the_entry_until_the_module_is_deployed(tmp_path, checkpoint, expected):
    supervisor = Supervisor(tmp_path)
    apply(supervisor, world(1), module("dev-town"), source())
    assert [*supervisor._modules._manifests()] == ["town"]
    ModuleStore(WorldDir(tmp_path)).update("town", name="dev-town", checkpoint=checkpoint)
    apply(supervisor, module("dev-town", source={"configMapRef": {"name": "src"}, "entry": "lake.py"}), source())
    assert [*supervisor._modules._manifests()] == [expected]


@pytest.mark.parametrize(("has_manifest", "expected"), [(False, ()), (True, ("looks",))])
def test_modules_of_dev_are_undeclared_only_beside_world_modules(tmp_path, has_manifest, expected):
    supervisor = Supervisor(tmp_path)
    apply(supervisor, world(1), *([module(), source()] if has_manifest else []))
    Origins(tmp_path, "").record("0" * 64, tmp_path / "target_of_a_link.py")
    status = NodeStatus(sync_state="in_sync", modules=(ActiveModule(module_id="looks", version="1"),))
    supervisor._modules.observe(Mock(statuses={"a": status}, topology=supervisor._declared.topology(), genesis=None))
    assert supervisor._modules.with_modules(supervisor.state).undeclared_modules == expected


async def test_failing_and_undeclared_modules_are_shown(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(module_build, "build_source", Mock(side_effect=BuildFailed("town.py:3")))
    supervisor = Supervisor(tmp_path)
    apply(supervisor, world(1), module(), source())
    town = ActiveModule(module_id="town", version="1", failing_rules=(FailingRule(trigger="beat", code="trap"),))
    status = NodeStatus(sync_state="in_sync", modules=(ActiveModule(module_id="looks", version="1"), town))
    supervisor._modules.observe(Mock(statuses={"a": status}, topology=supervisor._declared.topology(), genesis=None))
    await supervisor._modules.run_pass(supervisor.state)
    state = WorldState.from_dict(dataclasses.asdict(supervisor._modules.with_modules(supervisor.state)))
    assert state.modules[0].failure.startswith("module town 1: beats fail with trap.")
    assert (state.undeclared_modules, state.problems) == (("looks",), ())
    print_world(state)
    assert "no manifest declares them: looks." in " ".join(capsys.readouterr().out.split())
