"""Deploy examples/gitops-backup with ``kubectl apply -k``, change its rules by commits, and recover it from a loss.

The tests share one town, and each leaves it with the original rules. ``pytest -s`` prints the time that changes take.
"""

import asyncio
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import aclosing
from functools import partial
from typing import Any

import pytest

from agentworld_client.events import EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.modules import provenance
from tests.e2e.kube import SYSTEM, TIMEOUT_SECONDS, Body, Cluster, Namespace, signal_pod, wait_until
from tests.e2e.plugin import run_plugin
from tests.e2e.town import HARVEST, MODULES, RULES, BackedUpTown, Town
from tests.integration.buckets import serving

FOLK = "app.kubernetes.io/name=folk"
BUCKET_PORT = 9000  # one of the ports that the operator's NetworkPolicy allows


@pytest.fixture(scope="module")
def endpoint(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of an object store on this machine."""
    host = cluster.host_address()
    with serving(tmp_path_factory.mktemp("store"), BUCKET_PORT, host=host):
        yield f"http://{host}:{BUCKET_PORT}"


@pytest.fixture(scope="module")
def town(cluster: Cluster, endpoint: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BackedUpTown]:
    """The town after one ``kubectl apply -k``. At the end, its history must replay and its namespace be deletable."""
    namespace = Namespace(cluster, "gitops")
    namespace.create()
    try:
        running = BackedUpTown(namespace, tmp_path_factory.mktemp("repository"), endpoint=endpoint)
        running.deploy()
        seconds = running.wait_module() + running.wait_module(name="looks")
        print(f"from the first apply to active: {seconds:.1f} s")
        running.wait_ready()
        wait_for_event(running, "agent.moved", agent="alma")
        yield running
        running.verify_replay()
    finally:
        cluster.kubectl("delete", "namespace", namespace.name, f"--timeout={TIMEOUT_SECONDS}s")


def wait_for_event(town: Town, kind: str, *, start: int | None = None, agent: str | None = None) -> None:
    """Wait for an event, from height ``start`` or else from the next block."""

    async def wait() -> None:
        client = GatewayClient(town.url, patience=TIMEOUT_SECONDS, **town.credentials)
        async with asyncio.timeout(TIMEOUT_SECONDS), client:
            blocks: Any = client.events(start, wanted=EventFilter((kind,), agent))
            async with aclosing(blocks):
                await anext(blocks)

    asyncio.run(wait())


def restart_counts(town: Town) -> dict[str, int]:
    """Return the container restarts of the nodes and agents, by pod UID."""
    return {
        pod["metadata"]["uid"]: sum(row["restartCount"] for row in pod["status"]["containerStatuses"])
        for pod in town.namespace.find("pods")
        if pod["spec"]["restartPolicy"] == "Always"
    }


def test_one_apply_starts_a_town_with_rules_and_agents(town):
    town.wait("agents have worked a field", lambda: bool(town.read("rows", "looks", "map", "field/")))
    status = town.module()
    row = town.namespace.kubectl("get", "worldmodule", "town", "--no-headers").split()
    assert {"True", status["version"], status["sourceHash"][:12], str(status["sinceHeight"])} <= set(row)
    assert status["builtBy"] == provenance.CURRENT_RELEASE


def test_recorded_action_stops_at_a_breakpoint_through_the_plugin(town, tmp_path):
    rules = tmp_path / "town.py"
    rules.write_text((town.repository / RULES).read_text().replace(HARVEST, f"breakpoint()\n    {HARVEST}"))
    start = town.read("tip").height
    town.harvest("debugged")
    actions = [action for bundle in town.read("blocks", start) for action in bundle.batch.actions]
    work = next(action for action in actions if (action.actor_id, action.action_kind) == ("debugged", "town.work"))
    words = ("run", "town", "--", "debug", work.action_id, str(rules))
    shown = run_plugin(town.namespace, tmp_path, *words, text="p action.actor\ncontinue\n")
    assert "(Pdb) 'debugged'" in shown
    assert "the same as recorded" in shown


def test_town_refuses_clients_without_tls_or_a_token_and_closes_its_peer_network(town):
    async def refusal_code(url: str, **credentials: str) -> str:
        async with GatewayClient(url, **credentials) as client:
            with pytest.raises(AgentWorldError) as refusal:
                await client.head()
        return refusal.value.code

    assert asyncio.run(refusal_code(town.url, ca_file=town.credentials["ca_file"])) == "unauthenticated"
    assert asyncio.run(refusal_code(town.url.replace("https:", "http:"))) == "tls_required"
    assert town.status["access"]["peers"] == "Members"


def test_edit_changes_a_rule_under_load_and_revert_restores_it_with_the_current_state(town):
    original, pods = town.module(), restart_counts(town)
    with town.under_load() as traffic:
        town.set_harvest(3)
        print(f"from an edit to active: {town.wait_module():.1f} s")
        assert town.harvest("after-edit") == 3
        edited = town.module()
        assert edited["version"] != original["version"]
        assert edited["sourceHash"] != original["sourceHash"]

        town.revert()
        print(f"from a revert to active: {town.wait_module():.1f} s")
        assert town.harvest("after-revert") == 1
    reverted = town.module()
    assert (reverted["version"], reverted["sourceHash"]) == (original["version"], original["sourceHash"])
    assert original["sinceHeight"] < edited["sinceHeight"] < reverted["sinceHeight"]
    assert town.goods("after-edit") == 3
    assert traffic.refused == []
    assert restart_counts(town) == pods


def test_broken_edit_is_refused_with_its_line_and_the_rules_stay_active(town):
    town.wait("the nodes report on town", lambda: bool(town.namespace.condition("worldmodule", "town", "Degraded")))
    original = town.module()
    line = town.set_harvest("3 3")
    town.wait_module("Stalled")
    stalled = town.namespace.condition("worldmodule", "town", "Stalled")
    assert stalled["reason"] == "BuildFailed"
    assert f'"town.py", line {line}:' in stalled["message"]
    assert town.module()["version"] == original["version"]
    assert town.harvest("after-error") == 1

    town.revert()
    town.wait_module()
    assert town.module()["sinceHeight"] == original["sinceHeight"]


def count_proposals(town: Town) -> int:
    return len({entry["key"].split("/")[1] for entry in town.read("state_entries", "proposal/")})


def wait_for_stored_build(town: Town, record: Body) -> None:
    """Watch the module's record until it changes. Polling would be too slow to precede the operator's next step."""
    path = (
        f"/api/v1/namespaces/{record['namespace']}/secrets?watch=1&fieldSelector=metadata.name={record['name']}"
        f"&resourceVersion={record['resourceVersion']}&timeoutSeconds={TIMEOUT_SECONDS}"
    )
    command = [*town.namespace.cluster.kubectl_command, "get", "--raw", path]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as watch:
        assert watch.stdout is not None
        event = watch.stdout.readline()
        watch.kill()
    assert b'"MODIFIED"' in event[:100]


def kill_operator_after(town: Town, wait_for_step: Callable[[], object]) -> None:
    """Send SIGKILL to both operator replicas as soon as a step is done, and have a new one take over."""
    cluster = town.namespace.cluster
    wait_until("scheduled operators", lambda: sum("nodeName" in pod["spec"] for pod in cluster.operator_pods()) == 2)
    pods = cluster.operator_pods()
    wait_for_step()
    for pod in pods:
        signal_pod(pod, signal.SIGKILL)
    # Skip two delays: the kubelet's restart backoff, and the expiry of the dead operator's Lease.
    cluster.kill_operator()
    cluster.kubectl("-n", SYSTEM, "delete", "lease", "agent-world.leader", "--ignore-not-found")


@pytest.mark.long
def test_deployment_needs_one_proposal_although_the_operator_is_killed_at_each_step(town):
    proposals, start = count_proposals(town), town.read("tip").height + 1
    record = town.namespace.get("secret", "town.module.town")["metadata"]

    def is_building() -> bool:
        return any(pod["spec"]["restartPolicy"] == "Never" for pod in town.namespace.find("pods"))

    with town.under_load() as traffic:
        town.set_harvest(5)
        kill_operator_after(town, partial(town.wait, "the build has started", is_building))
        kill_operator_after(town, partial(wait_for_stored_build, town, record))
        # The upload is submitted together with the proposal, and the dry run and the approval together with the apply.
        for event in ("proposal.created", "proposal.applied"):
            kill_operator_after(town, partial(wait_for_event, town, event, start=start))
        town.wait_module()
        assert town.harvest("after-kills") == 5
    assert count_proposals(town) == proposals + 1
    assert traffic.refused == []
    town.revert()
    town.wait_module()


def test_new_agent_pod_controls_the_same_agents(town):
    public_key = town.read("value", "agent/alma")["public_key"]
    town.namespace.kubectl("delete", "pod", "-l", FOLK)
    town.wait("the agents are back", lambda: "40 people live" in town.namespace.kubectl("logs", "-l", FOLK))
    wait_for_event(town, "agent.moved", agent="alma")
    assert town.read("value", "agent/alma")["public_key"] == public_key


def test_deleting_the_resource_deactivates_the_module_and_keeps_its_data(town):
    assert town.harvest("before-deletion") == 1
    town.namespace.kubectl("delete", "worldmodule", "town")
    town.wait("the module is inactive", lambda: "town" not in town.read("description")["modules"])
    town.sync()
    town.wait_module()
    assert town.goods("before-deletion") == 1


def test_same_commit_restores_the_town_after_its_namespace_is_deleted(town):
    namespace = town.namespace
    assert town.harvest("before-loss") == 1
    genesis_hash, module, alma = town.status["genesisHash"], town.module(), town.read("value", "agent/alma")
    proposals, tip = count_proposals(town), town.read("tip")
    town.wait("the bucket has the block", lambda: town.status["storage"]["bucketHeight"] >= tip.height)
    namespace.cluster.kubectl("delete", "namespace", namespace.name, f"--timeout={TIMEOUT_SECONDS}s")

    namespace.create()
    town.deploy()
    seconds = town.wait_module() + town.wait_module(name="looks")
    print(f"from the apply to the restored rules: {seconds:.1f} s")
    town.wait_ready()
    assert town.status["genesisHash"] == genesis_hash
    assert (town.module()["version"], town.module()["sinceHeight"]) == (module["version"], module["sinceHeight"])
    assert count_proposals(town) == proposals
    assert town.goods("before-loss") == 1
    wait_for_event(town, "agent.moved", agent="alma")
    assert town.read("value", "agent/alma")["public_key"] == alma["public_key"]
    # The first backup waits minutes for an objection of the original. test_drill.py waits for it.
    assert namespace.condition("aw", "town", "Degraded")["reason"] in ("AsExpected", "NotBackedUp")
    # The fixture runs `verify --replay` at the end, over the blocks from before and after the loss.


@pytest.mark.long
def test_parameter_change_waits_for_manual_approval(town):
    version = town.module()["version"]
    town.edit(MODULES, "TAX: 20\n  approval: Automatic", "TAX: 50\n  approval: Manual")
    ready = partial(town.namespace.condition, "worldmodule", "town", "Ready")
    town.wait("the dry run has passed", lambda: ready()["reason"] == "ApprovalPending")
    pending = town.module()
    assert pending["version"] == version

    town.edit(MODULES, "Manual", "Automatic")
    town.wait_module()
    assert town.module()["version"] != version
    assert town.module()["proposal"] == pending["proposal"]
    town.edit(MODULES, "TAX: 50", "TAX: 20")
    town.wait_module()
