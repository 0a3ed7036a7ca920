"""Tests of the WorldModule reconcile, with a fake kubelet and a fake ledger.

The governance steps are tested against a real node in tests/unit/control/test_module_deployment.py.
"""

import asyncio
import json
import random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_control.modules.build import BuildFailed, BuiltModule, encode_build_output
from agentworld_control.modules.plan import Deployment
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_operator.errors import KubernetesError, NotLeading
from agentworld_operator.fence import check_fence
from agentworld_operator.modules import build, reconcile
from agentworld_operator.resources.module_records import MODULE_LABEL
from agentworld_operator.resources.objects import files_of
from agentworld_util.clock import timestamp
from tests.counter import CODE, MANIFEST
from tests.unit.operator import test_objects
from tests.unit.operator.fake_kube import Killed, Object
from tests.unit.operator.harness import running
from tests.unit.operator.operating import KEY, operating
from tests.waiting import eventually

RECORD = "Secret aurora.module.town"


class Cluster:
    """A running World without gateways. A built module is the counter, followed by the text of its source."""

    async def start(self) -> None:
        self.harness = await running(1, gateway={"replicas": 0})
        await self.harness.once()
        self.kube = self.harness.kube
        self.kube.read_log = self._read_log
        self.active: dict[str, str] = {}
        self.calls: list[dict[str, Any]] = []
        self.obstacles: dict[str, Any] = {}
        """By module id: a Deployment to return, an exception to raise, or an Event to wait for."""
        self.pod_status: Object = {"phase": "Succeeded"}
        self.write_source("one")
        self.apply()

    def apply(self, name: str = "town", source: str = "src", **spec: Any) -> None:
        files = {"configMapRef": {"name": source}, "entry": "town.py"}
        if name != "town":
            spec = {"moduleId": name, **spec}
        self.harness.apply("WorldModule", name, world="aurora", source=files, **spec)

    def write_source(self, text: str, name: str = "src") -> None:
        if name not in self.kube.names("ConfigMap"):
            self.kube.put({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}})
        self.kube.merge("ConfigMap", name, {"data": {"town.py": text}})

    async def _read_log(self, _namespace: str, pod: str, **_options: Any) -> bytes:
        snapshot = self.kube.read("ConfigMap", pod)
        source, module_id = files_of(snapshot)["town.py"], snapshot["metadata"]["labels"][MODULE_LABEL]
        if source == b"garbage":
            return b"\xff\x00"
        if source == b"broken":
            return encode_build_output(BuildFailed("town.py:3: invalid syntax")).encode()
        manifest = {**MANIFEST, "module_id": module_id, "wasm_hash": content_id(CODE + source)}
        return encode_build_output(BuiltModule(CODE + source, manifest)).encode()

    async def step(self, _client: Any, module: Any = None, module_id: str = "", **options: Any) -> Deployment:
        """Stand in for both deploy_module and deactivate_module."""
        module_id = module_id or module.module_id
        self.calls.append(options)
        if (checkpoint := options.get("revision", "inactive")) != options["checkpoint"]:
            await options["save"](checkpoint)
        match self.obstacles.get(module_id):
            case Deployment() as state:
                return state
            case Exception() as error:
                raise error
            case asyncio.Event() as event:
                await event.wait()
        check_fence()
        if module is None:
            self.active.pop(module_id, None)
            return Deployment(reason="Inactive", module_id=module_id)
        self.active[module_id] = version = module.code.removeprefix(CODE).decode()
        return Deployment(reason="Active", module_id=module_id, version=version, since_height=7, for_clients=("a", "b"))

    def objects(self, kind: str = "") -> list[str]:
        """Return the objects of all modules as ``Kind name``, or the names of one kind."""
        keys = [key for key, obj in self.kube.objects.items() if MODULE_LABEL in obj["metadata"].get("labels", {})]
        return [name if kind else f"{found} {name}" for found, _, name in keys if kind in ("", found)]

    def run_pods(self) -> None:
        for name in self.objects("Pod"):
            self.kube.merge("Pod", name, {"status": self.pod_status})

    async def once(self) -> None:
        harness = self.harness
        self.kube.time = timestamp(harness.now_ms)
        try:
            await reconcile.reconcile_modules(
                harness.context, "default", world_name="aurora", access=harness.outcome.ledger
            )
        except Killed:
            harness.restart()
        self.run_pods()

    async def settle(self) -> None:
        """Reconcile until a pass writes nothing."""
        for _ in range(10):
            before = len(self.kube.writes)
            await self.once()
            if len(self.kube.writes) == before:
                return
        raise AssertionError(f"not settled: {self.kube.writes[-5:]}")

    def state(self, name: str = "town") -> str:
        """Return the type and reason of the conditions that are True."""
        rows = self.harness.status("WorldModule", name).get("conditions", [])
        return ", ".join(f"{row['type']} {row['reason']}" for row in rows if row["status"] == "True")

    @property
    def message(self) -> str:
        return self.harness.message("WorldModule", "town", "Ready")

    @property
    def builds(self) -> int:
        return len([write for write in self.kube.writes if write.startswith("create Pod aurora.build")])


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    created = Cluster()
    monkeypatch.setattr(reconcile, "deploy_module", created.step)
    monkeypatch.setattr(reconcile, "deactivate_module", created.step)
    await created.start()
    return created


async def test_a_module_is_built_once_and_deployed_with_the_governance_key(cluster):
    await cluster.once()
    assert cluster.state() == "Reconciling Building"
    await cluster.settle()
    cluster.harness.image = "node:2"
    cluster.harness.restart()
    await cluster.settle()
    assert (cluster.state(), cluster.builds, cluster.objects()) == ("Ready Active", 1, [RECORD])
    status, call = cluster.harness.status("WorldModule", "town"), cluster.calls[-1]
    assert status["summary"] == {"sourceHash": status["sourceHash"][:12], "forClients": "a (+1 more)"}
    assert [key.key_id for key in call["signers"]] == [key.key_id for key in cluster.harness.nodes.chain[-1].governance]
    assert call["checkpoint"] == call["revision"] == status["sourceHash"]
    assert cluster.harness.events().count("Active: town one is active since height 7") == 1
    assert {row.get("observedGeneration") for row in status["conditions"]} == {1}


async def test_the_ledger_of_a_validator_that_is_catching_up_is_not_used(cluster):
    nodes = cluster.harness.nodes
    nodes.slow_sync = ["aurora-0"]
    nodes.step()
    await cluster.settle()
    assert (cluster.state(), cluster.calls) == ("Reconciling WorldNotReady", [])
    nodes.slow_sync = []
    nodes.step()
    await cluster.settle()
    assert cluster.state() == "Ready Active"


async def test_parameters_need_a_build_but_approval_and_a_renamed_source_do_not(cluster):
    await cluster.settle()
    cluster.write_source("one", "src-5f7h")
    cluster.apply(source="src-5f7h", approval="Manual")
    await cluster.settle()
    assert (cluster.builds, cluster.calls[-1]["manual"]) == (1, True)
    cluster.apply(parameters={"TAX": 20})
    await cluster.settle()
    assert cluster.builds == 2


async def test_a_broken_edit_keeps_the_rules_and_is_built_once(cluster):
    await cluster.settle()
    cluster.write_source("broken")
    await cluster.settle()
    cluster.harness.now_ms += 10 * build.RETRY_MS
    await cluster.settle()
    assert (cluster.state(), cluster.message) == ("Stalled BuildFailed", "town.py:3: invalid syntax")
    assert cluster.harness.status("WorldModule", "town")["version"] == cluster.active["town"] == "one"
    cluster.write_source("one")
    await cluster.settle()
    assert (cluster.state(), cluster.builds) == ("Ready Active", 2)


async def test_the_build_pod_is_restricted_and_has_no_credentials(cluster):
    template = {"env": [{"name": "TOKEN", "value": "x"}], "resources": {"requests": {"memory": "2Gi"}}}
    cluster.harness.apply("World", "aurora", validators={"template": {**template, "nodeSelector": {"pool": "a"}}})
    await cluster.once()
    (name,) = cluster.objects("Pod")
    pod, policy = cluster.kube.read("Pod", name), cluster.kube.read("NetworkPolicy", "aurora.build")["spec"]
    spec = pod["spec"]
    test_objects.test_pods_meet_the_restricted_pod_security_standard(name, spec)
    assert (spec["automountServiceAccountToken"], spec["nodeSelector"]) == (False, {"pool": "a"})
    assert [volume["name"] for volume in spec["volumes"]] == ["source", "tmp"]
    assert "TOKEN" not in str(spec)
    assert spec["containers"][0]["resources"]["limits"] == {"cpu": "1", "memory": "2Gi"}
    assert policy.keys() == {"podSelector", "policyTypes"}
    assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert "agentworld.dev/world" not in pod["metadata"]["labels"]
    assert cluster.kube.read("ConfigMap", name)["immutable"]


def terminated(**state: Any) -> Object:
    return {"phase": "Failed", "containerStatuses": [{"name": "build", "state": {"terminated": state}}]}


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (terminated(exitCode=2), "node:1 is too old"),
        (terminated(exitCode=137, reason="OOMKilled"), "limits.memory in spec.validators.template"),
        ({"phase": "Failed", "reason": "Evicted", "message": "low on disk"}, "low on disk"),
        ({"phase": "Pending"}, "did not finish"),
        ({"conditions": [{"type": "PodScheduled", "reason": "Unschedulable", "message": "full"}]}, "scheduled: full"),
    ],
)
async def test_a_failed_pod_is_reported_deleted_and_retried(cluster, status, expected):
    cluster.pod_status = status
    await cluster.once()
    cluster.harness.now_ms += 301_000
    await cluster.settle()
    assert (cluster.state(), cluster.builds, cluster.objects()) == ("Reconciling BuildFailed", 1, [RECORD])
    assert expected in cluster.message
    cluster.pod_status = {"phase": "Succeeded"}
    cluster.harness.now_ms += build.RETRY_MS
    await cluster.settle()
    assert cluster.state() == "Ready Active"


async def test_an_unreadable_log_is_read_again_without_another_build(cluster):
    async def unavailable(*_arguments: Any, **_options: Any) -> bytes:
        raise KubernetesError("no route to the kubelet", status=500)

    read_log, cluster.kube.read_log = cluster.kube.read_log, unavailable
    await cluster.settle()
    assert cluster.state() == "Reconciling Building"
    cluster.kube.read_log = read_log
    await cluster.settle()
    assert (cluster.state(), cluster.builds) == ("Ready Active", 1)


@pytest.mark.parametrize(("source", "expected"), [("garbage", "without a result"), ("one", "the limit is 10")])
async def test_unusable_output_is_not_deployed(cluster, monkeypatch, source, expected):
    monkeypatch.setattr(build, "MAX_STORED_BYTES", 10)
    cluster.write_source(source)
    await cluster.settle()
    assert (cluster.harness.condition("WorldModule", "town", "Ready"), cluster.calls) == (("False", "BuildFailed"), [])
    assert expected in cluster.message


async def test_a_quota_refusal_is_reported_until_it_ends(cluster):
    await cluster.once()
    (name,) = cluster.objects("Pod")
    cluster.kube.remove("Pod", name)
    cluster.kube.forbidden = [f"create Pod {name}"]
    await cluster.once()
    assert cluster.state() == "Reconciling ObjectsRefused"
    cluster.kube.forbidden = []
    await cluster.settle()
    assert cluster.state() == "Ready Active"


async def test_builds_are_limited_and_superseded_ones_are_dropped(cluster):
    cluster.apply("lake")
    cluster.apply("mill")
    await cluster.once()
    assert len(cluster.objects("Pod")) == build.MAX_BUILDS
    cluster.write_source("two")
    await cluster.settle()
    assert cluster.active == dict.fromkeys(["lake", "mill", "town"], "two")
    assert len({call["revision"] for call in cluster.calls}) == 1
    assert cluster.objects("Pod") == cluster.objects("ConfigMap") == []


async def test_a_missing_source_or_an_invalid_spec_keeps_the_module(cluster):
    await cluster.settle()
    cluster.kube.merge("ConfigMap", "src", {"data": None})
    await cluster.settle()
    cluster.harness.now_ms += 31_000
    await cluster.settle()
    assert cluster.state() == "Stalled SourceMissing"
    cluster.kube.remove("ConfigMap", "src")
    await cluster.settle()
    assert cluster.state() == "Stalled SourceMissing"  # a stalled module gets no new grace period
    cluster.apply(fromTheFuture=True)
    await cluster.settle()
    assert (cluster.state(), cluster.active) == ("Stalled InvalidSpec", {"town": "one"})


async def test_the_older_of_two_resources_wins_and_hands_over_without_deactivation(cluster):
    await cluster.settle()
    cluster.apply("another", moduleId="town")
    await cluster.settle()
    assert (cluster.state(), cluster.state("another")) == ("Ready Active", "Reconciling DuplicateModule")
    cluster.kube.remove("WorldModule", "town")
    await cluster.settle()
    assert (cluster.state("another"), cluster.harness.events("Inactive")) == ("Ready Active", [])


@pytest.mark.parametrize(
    ("spec", "state"), [({"paused": True}, ""), ({"hibernated": True}, ""), ({"unknown": 1}, "Reconciling InvalidSpec")]
)
async def test_nothing_is_built_for_a_stopped_or_invalid_world(cluster, spec, state):
    cluster.harness.apply("World", "aurora", **spec)
    await cluster.settle()
    assert (cluster.state(), cluster.objects()) == (state, [])
    assert cluster.harness.status("WorldModule", "town")["observedGeneration"] == 1


async def test_a_module_is_not_ready_without_its_world(cluster):
    await cluster.settle()
    cluster.harness.nodes.unreachable = ["aurora-0"]
    await cluster.settle()
    assert cluster.state() == "Reconciling WorldNotReady"
    cluster.kube.remove("World", "aurora")
    await cluster.settle()
    assert (cluster.state(), cluster.objects()) == ("Reconciling WorldMissing", [])


async def test_holders_of_offline_keys_get_the_build_and_one_event_about_a_deletion(cluster):
    cluster.obstacles["town"] = Deployment(reason="SignaturesMissing", module_id="town", needs_download=True)
    await cluster.settle()
    (name,) = cluster.objects("ConfigMap")
    assert files_of(cluster.kube.read("ConfigMap", name))["town.wasm"] == CODE + b"one"
    assert f"kubectl get configmap {name}" in cluster.message
    cluster.kube.remove("WorldModule", "town")
    await cluster.settle()
    assert (len(cluster.harness.events("DeactivationPending")), cluster.objects()) == (1, [RECORD])


@pytest.mark.real_time
async def test_holders_of_offline_keys_get_a_build_that_is_larger_than_a_config_map(cluster, monkeypatch, tmp_path):
    # The random part does not compress, so the record is nearly full too.
    code = CODE + random.Random(0).randbytes(720_000) + bytes(3_000_000)
    output = encode_build_output(BuiltModule(code, {**MANIFEST, "module_id": "town", "wasm_hash": content_id(code)}))
    create = cluster.kube.create

    async def create_within_limit(desired: Object) -> Object:
        if desired["kind"] == "ConfigMap" and sum(map(len, files_of(desired).values())) > 1024 * 1024:
            raise KubernetesError("Too long: may not be more than 1048576 bytes", status=422)
        return await create(desired)

    monkeypatch.setattr(cluster.kube, "create", create_within_limit)
    monkeypatch.setattr(cluster.kube, "read_log", AsyncMock(return_value=output.encode()))
    cluster.obstacles["town"] = Deployment(reason="SignaturesMissing", module_id="town", needs_download=True)
    await cluster.settle()
    assert cluster.state() == "Reconciling SignaturesMissing", cluster.message

    # Run the commands from the message. A shell function stands in for kubectl, and prints the selected entry.
    (name,) = cluster.objects("ConfigMap")
    for key, value in cluster.kube.read("ConfigMap", name)["binaryData"].items():
        (tmp_path / ("jsonpath={.binaryData." + key.replace(".", r"\.") + "}")).write_text(value)
    script = 'kubectl() { cat "$7"; }; ' + cluster.message[cluster.message.index("kubectl get") :]
    shell = await asyncio.create_subprocess_exec("sh", "-c", script, cwd=tmp_path)
    assert await shell.wait() == 0
    assert content_id((tmp_path / "town.wasm").read_bytes()) == content_id(code)
    assert json.loads((tmp_path / "town.json").read_text())["wasm_hash"] == content_id(code)


async def test_deleting_a_resource_that_never_built_deactivates_nothing(cluster):
    cluster.write_source("broken")
    await cluster.settle()
    cluster.kube.remove("WorldModule", "town")
    await cluster.settle()
    assert (cluster.calls, cluster.objects()) == ([], [])


async def test_the_record_of_another_world_deactivates_nothing(cluster):
    await cluster.settle()
    cluster.kube.merge("Secret", "aurora.module.town", {"data": {"genesis_hash": "b3RoZXI="}})
    cluster.kube.remove("WorldModule", "town")
    await cluster.settle()
    assert (cluster.active, cluster.objects()) == ({"town": "one"}, [])


async def test_one_failing_module_does_not_stop_another_but_a_lost_lease_does(cluster):
    cluster.apply("lake")
    cluster.obstacles["lake"] = ValueError("secret")
    await cluster.settle()
    assert (cluster.state("lake"), cluster.state()) == ("Reconciling ReconcileFailed", "Ready Active")
    assert "secret" not in str(cluster.harness.status("WorldModule", "lake"))
    cluster.obstacles["lake"] = NotLeading()
    with pytest.raises(NotLeading):
        await cluster.once()


@pytest.mark.parametrize("before", [True, False])
async def test_creation_edit_and_deletion_survive_a_kill_at_each_write(cluster, before):
    for write in range(1, 100):
        await cluster.start()
        cluster.kube.kill_at, cluster.kube.kill_before = len(cluster.kube.writes) + write, before
        for source in ("one", "two"):
            cluster.write_source(source)
            await cluster.settle()
            assert (cluster.state(), cluster.active, cluster.objects()) == ("Ready Active", {"town": source}, [RECORD])
        cluster.kube.remove("WorldModule", "town")
        await cluster.settle()
        assert (cluster.active, cluster.objects()) == ({}, [])
        if cluster.kube.kill_at is not None:
            break
    assert 20 < write < 99


@pytest.mark.parametrize("status", [403, 404, 500])
async def test_a_failed_list_is_no_deletion_and_does_not_stop_the_world(cluster, status):
    await cluster.settle()
    cluster.harness.fail_lists(KubernetesError("no", status=status), "WorldModule")
    cluster.kube.remove("Pod", "aurora-0")
    async with operating(cluster.harness) as operator:
        await eventually(lambda: operator.modules.queue.done + operator.modules.queue.failed > 0)
    assert "aurora-0" in cluster.kube.names("Pod")
    assert (operator.readiness_error(), cluster.active, cluster.objects()) == (None, {"town": "one"}, [RECORD])
    assert bool(operator.scopes[None].rejection_of("WorldModule")) == (status != 500)


async def test_the_controller_notices_an_edit_of_the_source_and_reads_nothing_until_then(cluster):
    await cluster.settle()
    async with operating(cluster.harness) as operator:
        await asyncio.sleep(5)
        assert operator.modules.queue.done > 0
        cluster.kube.reads.clear()
        await asyncio.sleep(60)
        assert not cluster.kube.reads
        cluster.write_source("two")
        await eventually(lambda: bool(cluster.objects("Pod")), seconds=2)
        cluster.run_pods()
        await eventually(lambda: cluster.active == {"town": "two"})


async def test_a_module_is_not_deactivated_because_the_cache_lacks_its_resource(cluster):
    await cluster.settle()
    async with operating(cluster.harness) as operator:
        await asyncio.sleep(5)
        cluster.kube.lagging = True
        manifest = cluster.kube.read("WorldModule", "town")
        cluster.kube.remove("WorldModule", "town")
        cluster.kube.put({**manifest, "metadata": {"name": "town", "namespace": "default"}})
        operator.on_event("WorldModule", "DELETED", manifest)
        operator.modules.queue.add(KEY)
        await asyncio.sleep(5)
    assert (cluster.active, cluster.objects()) == ({"town": "one"}, [RECORD])
    assert not cluster.harness.events("Inactive")


async def test_a_hanging_deployment_does_not_delay_the_world_and_is_fenced(cluster):
    await cluster.once()
    cluster.obstacles["town"] = release = asyncio.Event()
    async with operating(cluster.harness, workers=1) as operator:
        await eventually(lambda: bool(cluster.calls))
        cluster.kube.remove("Service", "aurora-peers")
        await eventually(lambda: "aurora-peers" in cluster.kube.names("Service"))
        assert operator.modules.queue.done == 0
        await operator.leadership.election.release()
        release.set()
        await eventually(lambda: operator.modules.queue.done > 0)
        assert cluster.active == {}


@pytest.mark.parametrize(
    ("kind", "name", "reason"), [("ConfigMap", "src", "SourceMissing"), ("World", "aurora", "WorldMissing")]
)
async def test_a_missing_reference_stalls_after_a_grace_period(cluster, kind, name, reason):
    cluster.kube.remove(kind, name)
    await cluster.settle()
    assert cluster.state() == f"Reconciling {reason}"
    assert await reconcile.reconcile_modules(cluster.harness.context, "default", world_name="aurora", access=None)
    cluster.harness.now_ms += 31_000
    await cluster.settle()
    assert cluster.state() == f"Stalled {reason}"


async def test_an_error_that_persists_stalls_after_a_grace_period(cluster):
    cluster.obstacles["town"] = InvalidField("is damaged", field="deployment checkpoint")
    await cluster.settle()
    assert cluster.state() == "Reconciling ReconcileFailed"
    cluster.harness.now_ms += 31_000
    await cluster.settle()
    assert cluster.state() == "Stalled ReconcileFailed"
    del cluster.obstacles["town"]
    await cluster.settle()
    assert cluster.state() == "Ready Active"


async def test_a_record_without_an_owner_is_adopted(cluster):
    await cluster.settle()
    owners = cluster.kube.read("Secret", "aurora.module.town")["metadata"]["ownerReferences"]
    cluster.kube.merge("Secret", "aurora.module.town", {"metadata": {"ownerReferences": None}})
    await cluster.settle()
    assert cluster.kube.read("Secret", "aurora.module.town")["metadata"]["ownerReferences"] == owners


@pytest.mark.parametrize("write", [1, 2, 3])
async def test_a_deletion_during_a_build_leaves_nothing_after_a_kill(cluster, write):
    await cluster.once()
    assert len(cluster.objects()) == 3
    cluster.kube.remove("WorldModule", "town")
    cluster.kube.kill_at, cluster.kube.kill_before = len(cluster.kube.writes) + write, False
    await cluster.settle()
    assert (cluster.kube.kill_at, cluster.objects()) == (None, [])


async def test_a_world_without_modules_is_not_searched_for_builds(cluster):
    kinds, find = [], cluster.kube.find

    async def recording(kind: str, *arguments: Any, **options: Any) -> Any:
        kinds.append(kind)
        return await find(kind, *arguments, **options)

    cluster.kube.remove("WorldModule", "town")
    cluster.kube.find = recording
    await cluster.once()
    assert kinds == ["WorldModule", "Secret"]


async def test_the_status_lists_build_warnings_until_the_source_changes(cluster):
    cluster.obstacles["town"] = Deployment(
        reason="Active", module_id="town", version="1", build_warnings=("a.py:1: b",)
    )
    await cluster.settle()
    assert cluster.state() == "Ready Active"
    assert cluster.harness.status("WorldModule", "town")["buildWarnings"] == ["a.py:1: b"]
    cluster.write_source("broken")
    await cluster.settle()
    assert "buildWarnings" not in cluster.harness.status("WorldModule", "town")
