"""The lifecycle of a World: creation, commits, verification, pod failures, scaling and deletion."""

import asyncio
import shlex
import tempfile
import time
from pathlib import Path

import pytest

from agentworld_client import keys
from agentworld_client.audit.verifier import BundleStore, VerificationReport, Verifier
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_sandbox import WasmSandbox
from tests.e2e.api_reader import CommandFailed
from tests.e2e.copies import restore_objects, wait_until_pods_are_held_back
from tests.e2e.kube import TIMEOUT_SECONDS, RunningWorld, in_sync, wait_until, world
from tests.e2e.power_loss import assert_power_loss_raises_a_lasting_alert, prepare_second_node
from tests.e2e.traffic import assert_each_once, commit

LEASE_SECONDS = 15


async def act(url: str, count: int = 1) -> list[str]:
    """Commit ``count`` actions of a new agent, starting with its registration, and return their ids."""
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        signer = keys.generate()
        agent = Agent(signer, world_id=(await client.genesis()).world_id, actor_id=f"agent-{signer.key_id[:12]}")
        actions = [agent.act("agent.register", {"position": [0, 0]})]
        actions += [agent.act("agent.move", {"to": [n, n]}) for n in range(count - 1)]
        return await commit(client, actions)


async def verify(url: str, *, up_to: int | None = None) -> VerificationReport:
    """Replay the world from the genesis into a temporary store, up to ``up_to`` or the head."""
    with tempfile.TemporaryDirectory() as folder:
        async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
            store, sandbox = BundleStore(Path(folder)), WasmSandbox()
            verifier = Verifier(await client.genesis(), replay=True, store=store, sandbox=sandbox)
            return await verifier.verify(client, up_to=up_to)


def verify_status(running: RunningWorld, url: str) -> VerificationReport:
    """Replay the world up to the head in the World's status, and assert that the state roots match."""
    running.wait("the status shows the head", lambda: shown_height(running) == asyncio.run(height_at(url)))
    head = running.status["head"]
    report = asyncio.run(verify(url, up_to=head["height"]))
    assert report.state_root == head["stateRoot"]
    return report


def shown_height(running: RunningWorld) -> int:
    """Return the head height in the World's status, or 0 if it has none."""
    return int(running.status.get("head", {}).get("height", 0))


def test_minimal_manifest_yields_a_ready_world_that_a_client_can_verify(aurora):
    namespace = aurora.namespace
    with aurora.gateway() as url:
        asyncio.run(act(url, 50))
        assert verify_status(aurora, url).height >= 1

    def shown() -> bool:
        row = namespace.kubectl("get", "aw", "aurora", "--no-headers").split()
        return row[1] == "True" and {"4/4", aurora.leader()[0]} <= set(row)

    aurora.wait("the row shows a ready world and its writer", shown)
    described = namespace.kubectl("describe", "aw", "aurora")
    assert "QuorumAvailable" in described
    aurora.wait("it says that it moves", lambda: namespace.is_true("aw", "aurora", "Moving"))
    aurora.wait(
        "all vote",
        lambda: all(node.get("signing", {}).get("voting") for node in aurora.nodes().values()),
    )


def test_a_node_does_not_compile_the_standard_library_at_each_start(aurora):
    program = "import asyncio, os; print(os.path.isfile(asyncio.__spec__.cached))"
    assert aurora.namespace.kubectl("exec", "aurora-0", "--", "python", "-c", program).strip() == "True"


def test_commits_resume_in_a_higher_term_after_the_leader_is_killed(aurora, capsys):
    url, (leader, term) = aurora.gateway_url(), aurora.leader()
    asyncio.run(act(url))
    aurora.kill(leader)
    began = time.monotonic()
    asyncio.run(act(url))
    took = time.monotonic() - began
    with capsys.disabled():
        print(f" next block {took:.1f} s after SIGKILL of the writer, lease duration {LEASE_SECONDS} s ")
    # The validators may have committed that block by rotating the proposer, before any of them took the lease.
    aurora.wait("a higher term", lambda: aurora.leader()[1] > term)
    aurora.wait_ready()
    asyncio.run(act(url))
    asyncio.run(verify(url))


def test_world_recovers_its_head_after_all_pods_are_deleted_at_once(aurora):
    url = aurora.gateway_url()
    acknowledged = asyncio.run(act(url, 30))
    before = asyncio.run(verify(url))
    gone = {uid for uid, _ in aurora.pod_identities().values()}
    aurora.namespace.kubectl("delete", "pods", "--all", "--grace-period=0", "--force", "--wait=false")

    def all_new() -> bool:
        current = {uid for uid, _ in aurora.pod_identities().values()}
        return len(current) == len(gone) and not current & gone

    aurora.wait("all pods are made again", all_new)
    aurora.wait_ready()
    # The gateway has no persistent volume, so it must fetch the chain again.
    aurora.wait("the gateway has the head", lambda: asyncio.run(height_at(url)) >= before.height)
    after = asyncio.run(verify(url, up_to=before.height))
    assert (after.height, after.state_root) == (before.height, before.state_root)
    assert_each_once(url, acknowledged)
    asyncio.run(act(url))


async def height_at(url: str) -> int:
    """Return the height of a gateway's head block, or 0 if it has no block."""
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        head = await client.head()
    return 0 if head is None else head.height


def test_scaling_up_adds_a_voting_validator_and_scaling_down_removes_it(aurora):
    namespace = aurora.namespace
    epoch = aurora.status["directory"]["epoch"]
    namespace.kubectl("scale", "aw/aurora", "--replicas=5")
    aurora.wait("a fifth validator votes", lambda: aurora.node("aurora-4").get("signing", {}).get("voting"))
    aurora.wait("it is level with the others", lambda: in_sync(aurora.node("aurora-4")))
    aurora.wait("the epoch moved on", lambda: aurora.status["directory"]["epoch"] > epoch)
    aurora.wait("5/5", lambda: aurora.status["validators"].get("summary") == "5/5")
    namespace.kubectl("scale", "aw/aurora", "--replicas=4")
    aurora.wait("the fifth is gone", lambda: "aurora-4" not in aurora.validators())
    aurora.wait_ready()
    url = aurora.gateway_url()
    asyncio.run(act(url))
    asyncio.run(verify(url))
    aurora.wait_reasons("ValidatorJoined", "ValidatorLeft")


@pytest.mark.long  # it waits minutes for the alert; tests/chart/test_outages.py checks a recording of the same outage
@pytest.mark.timeout(1500)
def test_world_alerts_without_power_and_recovers_with_its_actions(namespace, tmp_path):
    if namespace.cluster.provider != "local":
        pytest.skip("only the local provider can cut a node's power; run `make long` as root")
    template = prepare_second_node(namespace.cluster)
    namespace.apply(world("edge", validators={"replicas": 1, "template": template}, gateway={"template": template}))
    edge = RunningWorld(namespace, "edge")
    edge.wait_ready()
    acknowledged = asyncio.run(act(edge.gateway_url(), 5))
    assert_power_loss_raises_a_lasting_alert(edge, tmp_path)
    asyncio.run(act(edge.gateway_url()))  # the gateway has the whole chain again when this action is committed
    assert_each_once(edge.gateway_url(), acknowledged)


def test_copied_pods_wait_for_the_operator(aurora, namespace):
    original = aurora.namespace
    validator = original.find("pvc,pods", "agentworld.dev/validator=aurora-0")
    gateway = original.find("pods", "app.kubernetes.io/component=gateway")[0]
    restore_objects([*original.find("sa,secrets,cm"), *validator, gateway], namespace)
    wait_until_pods_are_held_back(namespace)


def test_world_can_be_deleted_adopted_and_removed_with_its_data(namespace):
    pods = {"validators": {"replicas": 1}}
    manifest = world("brief", **pods)
    brief = RunningWorld(namespace, "brief")
    # A failed first installation is removed and retried, as Helm and Flux do it, and needs no annotation.
    namespace.apply(world("brief", **pods, image={"tag": "missing", "pullPolicy": "Never"}))
    brief.wait("the pull fails", lambda: "ImagePullFailed" in namespace.condition("aw", "brief", "Degraded").values())
    brief.wait_reasons("WorldInitialized")  # checked on a new world, because Events expire after an hour
    namespace.kubectl("delete", "aw", "brief", f"--timeout={TIMEOUT_SECONDS}s")
    namespace.apply(manifest)
    brief.wait_ready()
    acknowledged = asyncio.run(act(brief.gateway_url(), 5))
    brief.wait("the operator knows of a block", lambda: brief.status["head"]["height"] > 0)
    genesis = brief.status["genesisHash"]
    namespace.kubectl("delete", "aw", "brief", f"--timeout={TIMEOUT_SECONDS}s")
    kinds = "aw,awv,awk,pods,services,deployments,leases,roles,rolebindings,serviceaccounts,pdb,netpol"

    def left() -> list[str]:
        names = [f"{item['kind']}/{item['metadata']['name']}" for item in namespace.find(kinds)]
        return [name for name in names if name not in ("ServiceAccount/default", "Lease/operator.agentworld.dev")]

    wait_until("all else is gone", lambda: not left(), explain=lambda: f"left: {left()}")
    namespace.apply(manifest)
    brief.wait(
        "it says what lies there",
        lambda: namespace.condition("aw", "brief", "Ready").get("reason") == "FormerWorld",
    )
    command = namespace.condition("aw", "brief", "Ready")["message"].partition(": kubectl ")[2]
    namespace.cluster.kubectl(*shlex.split(command, comments=True))
    brief.wait_ready()
    assert brief.status["genesisHash"] == genesis
    url = brief.gateway_url()
    assert_each_once(url, acknowledged)
    asyncio.run(act(url))

    namespace.patch("aw", "brief", {"deletionPolicy": "Delete"})
    namespace.kubectl("delete", "aw", "brief", f"--timeout={TIMEOUT_SECONDS}s")
    wait_until("volumes and keys are gone", lambda: not namespace.find("pvc,secrets"), explain=namespace.explain)


def test_worlds_that_cannot_start_report_the_cause_and_do_not_affect_others(aurora):
    namespace = aurora.namespace
    with pytest.raises(CommandFailed, match="cannot be changed"):
        namespace.patch("aw", "aurora", {"worldId": "borealis"})
    namespace.apply(world("empty", validators={"replicas": 0}))
    wait_until(
        "a condition that says what to do",
        lambda: "replicas" in namespace.condition("aw", "empty", "Ready").get("message", ""),
        explain=namespace.explain,
    )
    assert namespace.condition("aw", "empty", "Ready")["reason"] == "InvalidSpec"
    namespace.apply(world("imageless", validators={"replicas": 1}, image={"repository": "localhost/none", "tag": "no"}))
    wait_until(
        "ImagePullFailed",
        lambda: namespace.condition("aw", "imageless", "Degraded").get("reason") == "ImagePullFailed",
        explain=namespace.explain,
    )
    for name in ("empty", "imageless"):
        namespace.kubectl("delete", "aw", name, f"--timeout={TIMEOUT_SECONDS}s")
    aurora.wait_ready()


def test_foreign_object_with_a_conflicting_name_is_not_modified(namespace):
    foreign = {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "taken-sequencer"},
        "spec": {"holderIdentity": "somebody"},
    }
    namespace.apply(foreign, world("taken", validators={"replicas": 1}))
    wait_until("an event", lambda: "ForeignObject" in namespace.reasons(), explain=namespace.explain)
    assert namespace.get("lease", "taken-sequencer")["spec"]["holderIdentity"] == "somebody"
    assert not namespace.is_true("aw", "taken", "Ready")
