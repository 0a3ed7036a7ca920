"""The ``kubectl agentworld`` plugin: its kubectl calls, its output, and its handling of kubectl errors."""

import asyncio
import base64
import itertools
import json
import sys
import time
import tomllib
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jwt
import pytest
from typer.testing import CliRunner, Result

from agentworld_cli import revoking
from agentworld_cli.app import FAILED, NO_ANSWER
from agentworld_cli.kubectl import commands as kubectl_commands
from agentworld_cli.kubectl import operator_liveness
from agentworld_cli.kubectl.runner import parse_error
from agentworld_control.modules.status import module_status
from agentworld_control.operator_lease import ELECTION, LEASE, RENEWS_ON_DEMAND
from agentworld_control.proposals.status import Blocked
from agentworld_control.tickets import TicketKey
from agentworld_core.access import PlayerRules
from agentworld_core.errors import TimedOut
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.drafts import read_draft
from agentworld_core.membership.parties import removal_changes
from agentworld_core.planning.topology import TRANSFER_TO
from agentworld_core.token_revocations import NO_REVOCATIONS
from agentworld_node.players.issuer_keys import IssuerKeys
from agentworld_node.players.verifier import PlayerVerifier
from agentworld_util.clock import lease_time, unix_ms
from tests.unit.cli.test_startup import ROOT, python
from tests.unit.operator import parties
from tests.unit.operator.harness import START_MS, Harness, running

pytestmark = pytest.mark.quick


KUBECTL = f"""#!{sys.executable} -S
import json, posix, sys, time  # os and pathlib would add a third to the time of each call
posix.chdir(__file__.rpartition("/")[0])
def write(name, text, mode="w"):
    with open(name, mode) as file:
        file.write(text)
words = sys.argv[1:]
write("calls", " ".join(words) + "\\n", "a")
with open("cluster.json") as file:
    found = json.load(file)
if words[0] in found["refuses"]:
    sys.exit(found["refuses"][words[0]])
if words[:2] == ["get", "configmap"]:
    print(json.dumps(found["objects"]["configmap"]))
elif words[:2] == ["get", "secret"]:
    if words[2] not in found["secrets"]:
        sys.exit(f"Error from server (Forbidden): secrets {{words[2]}} is forbidden")
    print(json.dumps({{"data": found["secrets"][words[2]]}}))
elif words[0] == "get" and words[1].startswith("leases."):
    if lease := found["leases"].get(words[1].partition("/")[2]):
        print(json.dumps(lease))
elif words[0] == "patch":
    write("patched.json", sys.stdin.read())
elif words[0] == "get":
    kinds = words[1].split(",")
    if kinds[-1] in found["refuses"]:
        sys.exit(found["refuses"][kinds[-1]])
    print(json.dumps({{"items": [item for kind in kinds for item in found["objects"].get(kind, [])]}}))
elif words[0] == "port-forward":
    port = found["internal_port" if words[2] == ":8081" else "port"]
    print(f"Forwarding from 127.0.0.1:{{port}} -> {{words[2][1:]}}", flush=True)
    time.sleep(found.get("forward_seconds", 60))
    if found.get("after_forward"):
        write("cluster.json", json.dumps({{**found, **found["after_forward"]}}))
    sys.exit("error: lost connection to pod")
elif words[0] == "apply":
    write("applied.json", sys.stdin.read())
    print("applied")
elif words[0] == "logs":
    print("[pod/aurora-0/node] INFO ready")
elif words[0] == "annotate" and found["after"]:
    write("cluster.json", json.dumps({{**found, "objects": found["after"]}}))
"""


class Cluster:
    """A fake ``kubectl`` on PATH that answers from files and records its calls."""

    def __init__(self, home: Path):
        self._home = home
        self.says: dict[str, Any] = {"objects": {}, "refuses": {}, "secrets": {}, "port": 1, "after": None}
        self.operator: dict[str, Any] = {"holderIdentity": "agent-world-7d9-x2x", "renewTime": lease_time()}
        """The spec of the Lease that shows that an operator is live in this namespace."""
        (home / "kubectl").write_text(KUBECTL)
        (home / "kubectl").chmod(0o755)

    def invoke(self, *words: str) -> Result:
        leases = {LEASE: {"spec": self.operator}} if self.operator else {}
        (self._home / "cluster.json").write_text(json.dumps({"leases": leases, **self.says}))
        return CliRunner().invoke(kubectl_commands.plugin, words)

    @property
    def calls(self) -> list[str]:
        return (self._home / "calls").read_text().splitlines()


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setenv("PATH", str(tmp_path))
    return Cluster(tmp_path)


def objects(harness: Harness) -> dict[str, list[Any]]:
    """Return the objects of a simulated cluster, keyed by kubectl resource name."""
    names = {"World": "worlds.agentworld.dev", "Pod": "pods", "Event": "events"}
    names |= {"Validator": "validators.agentworld.dev", "MembershipKey": "membershipkeys.agentworld.dev"}
    return {
        name: [item for (found, *_), item in harness.kube.objects.items() if found == kind]
        for kind, name in names.items()
    }


def world(name: str = "aurora", **status: Any) -> dict[str, Any]:
    return {"metadata": {"name": name}, "spec": {}, "status": status}


@pytest.mark.slow
async def test_status_combines_the_operator_status_and_a_node_status(cluster, node, text_snapshot):
    harness = await running(4)
    harness.nodes.unreachable = ["aurora-3"]
    await harness.settle()
    cluster.says |= {"objects": objects(harness), "port": int(node.url.rpartition(":")[2])}
    cluster.says["secrets"]["aurora-token-default"] = harness.kube.read("Secret", "aurora-token-default")["data"]
    shown = await asyncio.to_thread(cluster.invoke, "status", "-n", "default")
    assert shown.exit_code == 0, shown.output
    assert "World aurora: degraded" in shown.output
    (problem,) = [line for line in shown.output.splitlines() if "problem NodesNotReady:" in line]
    assert "aurora-3" in problem
    assert problem.strip() == text_snapshot
    assert "Node v0" in shown.output
    rows = [line.split() for line in shown.output.splitlines()]
    assert ["aurora-0", "validator", "Voting"] in [row[:3] for row in rows]
    assert ["aurora-governance", "governance", "1"] in [row[:3] for row in rows]
    assert all(call.endswith("--namespace=default") for call in cluster.calls)
    document = json.loads((await asyncio.to_thread(cluster.invoke, "status", "-o", "json")).stdout)
    assert document["node_id"] == "v0"
    assert document["local_world"]["conditions"] == harness.world["conditions"]


@pytest.mark.slow
async def test_status_shows_modules_and_agent_keys_and_works_without_access_to_them(cluster):
    status = module_status(Blocked("BuildFailed", "town.py:3", stalled=True), generation=1, previous={}, now_ms=0)
    common = {"kind": "WorldModule", "spec": {"world": "aurora"}, "status": status}
    modules = [{**common, "metadata": {"name": f"m{number}", "generation": number}} for number in (1, 2)]
    cluster.says["objects"] = {**objects(await running(1)), "pods": [], "worldmodules.agentworld.dev": modules}
    bans = [{**item, "kind": "AgentKey", "spec": {"world": "aurora", "agentId": "ada"}} for item in modules]
    cluster.says["objects"]["agentkeys.agentworld.dev"] = bans
    shown = (await asyncio.to_thread(cluster.invoke, "status")).stdout
    assert "BuildFailed: AgentKey m1" in shown
    assert "Deploying: AgentKey m2" in shown
    cluster.says["refuses"] = {"agentkeys.agentworld.dev": "Error from server (Forbidden): agentkeys is forbidden"}
    shown = (await asyncio.to_thread(cluster.invoke, "status")).stdout
    assert "BuildFailed: WorldModule m1: town.py:3" in shown
    assert "Deploying: WorldModule m2" in shown
    cluster.says["refuses"] |= {"worldmodules.agentworld.dev": "Error from server (Forbidden): it is forbidden"}
    assert "World aurora: ready" in (await asyncio.to_thread(cluster.invoke, "status")).stdout


async def test_status_without_a_running_node_shows_the_operator_status(cluster, text_snapshot):
    cluster.says["objects"] = {**objects(await running(1)), "pods": []}
    shown = await asyncio.to_thread(cluster.invoke, "status")
    assert shown.exit_code == NO_ANSWER
    assert "World aurora: ready" in shown.stdout
    error = " ".join(shown.stderr.split())
    assert "`kubectl describe aw aurora`" in error
    assert error == text_snapshot


def clock_with_steps_of(seconds: int) -> SimpleNamespace:
    """Return a stand-in for the module ``time``, whose clock advances at each reading."""
    return SimpleNamespace(monotonic=itertools.count(step=seconds).__next__, sleep=lambda _: None)


@pytest.mark.slow
async def test_status_without_an_operator_is_marked_stale_and_uses_pod_states(cluster, monkeypatch, text_snapshot):
    harness = await running(4)
    harness.kube.remove("Pod", "aurora-2")
    harness.kube.merge("Pod", "aurora-3", {"status": {"conditions": [{"type": "Ready", "status": "False"}]}})
    cluster.says["objects"] = objects(harness)
    monkeypatch.setattr(operator_liveness, "time", clock_with_steps_of(6))
    for holder in ("agent-world-7d9-x2x", ""):
        cluster.operator = {"holderIdentity": holder, "renewTime": "2026-01-01T00:00:00.000000Z"}
        shown = (await asyncio.to_thread(cluster.invoke, "status")).stdout
        assert "World aurora: unknown" in shown
        assert "validators 2/4" in shown
        rows = {row[0]: row[2] for row in map(str.split, shown.splitlines()) if row[1:2] == ["validator"]}
        assert [rows[f"aurora-{number}"] for number in range(4)] == ["Voting", "Voting", "Stopped", "Starting"]
        says = " ".join(shown.split())
        problem = says.partition("OperatorGone: ")[2]
        assert "since 2026-01-01T00:00:00Z" in problem
        assert problem == text_snapshot


def test_operator_that_renews_its_lease_is_live_despite_clock_skew(cluster, monkeypatch):
    cluster.says["objects"] = {"worlds.agentworld.dev": [world()]}
    cluster.operator = {"holderIdentity": "o", "renewTime": "2026-01-01T00:00:00.000000Z"}
    renewed = {**cluster.operator, "renewTime": "2026-01-01T00:00:04.000000Z"}
    found = iter([cluster.operator, cluster.operator, cluster.operator, renewed])
    monkeypatch.setattr(operator_liveness, "_read_lease", lambda *_: {"spec": next(found)})
    monkeypatch.setattr(operator_liveness, "POLL_SECONDS", 0)
    assert "one at a time" in cluster.invoke("restart").stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("holder", "leader", "is_live"),
    [("new", "new", True), ("new", "", False), ("new", "next", False), ("old", "new", False)],
)
def test_operator_that_renews_on_demand_is_judged_by_the_lease_of_its_election(
    cluster, monkeypatch, holder, leader, is_live
):
    monkeypatch.setattr(operator_liveness, "RENEWAL_SECONDS", 0)
    cluster.says["objects"] = {"worlds.agentworld.dev": [world()]}
    cluster.says["leases"] = {
        LEASE: {
            "metadata": {"annotations": {RENEWS_ON_DEMAND: "new", ELECTION: "system/aw.leader"}},
            "spec": {"holderIdentity": holder, "renewTime": "2026-01-01T00:00:00.000000Z"},
        },
        "aw.leader": {"spec": {"holderIdentity": leader, "renewTime": lease_time()}},
    }
    assert ("no operator has been active" not in cluster.invoke("restart").stdout) == is_live
    assert any("aw.leader" in call and "--namespace=system" in call for call in cluster.calls) == (holder == "new")


def test_world_that_no_operator_has_seen_gets_a_troubleshooting_hint(cluster, text_snapshot):
    cluster.operator = {}
    cluster.says["objects"] = {"worlds.agentworld.dev": [world()]}
    for command in ("status", "restart"):
        shown = cluster.invoke(command)
        says = " ".join((shown.stdout + shown.stderr).split())
        assert "`kubectl get pods -A -l" in says
        assert "describe aw aurora" not in shown.stderr
        assert says == text_snapshot
    cluster.says["refuses"] = {}


@pytest.mark.slow
def test_leader_shows_and_transfers_the_leader(cluster, text_snapshot):
    def moved(reason: str, message: str) -> dict[str, Any]:
        event = {"metadata": {"name": "new"}, "reason": reason, "message": message, "lastTimestamp": "2026-01-01"}
        return {"worlds.agentworld.dev": [world(sequencer={"holder": "aurora-2", "term": 4})], "events": [event]}

    cluster.says["objects"] = {"worlds.agentworld.dev": [world(sequencer={"holder": "aurora-0", "term": 3})]}
    shown = cluster.invoke("leader").stdout
    assert ("aurora-0" in shown, "term 3" in shown) == (True, True)
    assert shown == text_snapshot
    cluster.says["after"] = moved("WriterTransferred", "aurora-2 writes, in term 4")
    assert cluster.invoke("leader", "--to", "aurora-2").stdout == "aurora-2 writes, in term 4\n"
    assert f"annotate --overwrite worlds.agentworld.dev/aurora {TRANSFER_TO}=aurora-2" in cluster.calls
    cluster.says["after"] = moved("TransferRefused", "the writer lease does not go to x: no such Validator")
    refused = cluster.invoke("leader", "--to", "x")
    assert (refused.exit_code, "does not go to x" in refused.stderr) == (FAILED, True)


def test_transfer_timeout_reports_what_blocks_it(cluster, monkeypatch, text_snapshot):
    monkeypatch.setattr(kubectl_commands, "time", clock_with_steps_of(40))
    row = {"type": "Progressing", "status": "True", "reason": "WriterTransfer", "message": "nobody has the Lease"}
    waiting = world(conditions=[row])
    waiting["metadata"]["annotations"] = {TRANSFER_TO: "aurora-2"}
    cluster.says["objects"] = {"worlds.agentworld.dev": [waiting]}
    late = cluster.invoke("leader", "--to", "aurora-2")
    assert (late.exit_code, "nobody has the Lease" in late.stderr) == (NO_ANSWER, True)
    assert late.stderr == text_snapshot


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "says"),
    [
        pytest.param({"updateStrategy": {"pause": True}}, "updateStrategy.pause", id="pause"),
        pytest.param(
            {"updateStrategy": {"window": {"start": "01:30", "end": "05:00"}}}, "updateStrategy.window", id="window"
        ),
        pytest.param({"updateStrategy": {"type": "OnDelete"}}, "updateStrategy.type", id="on-delete"),
        pytest.param({"paused": True}, "paused", id="paused"),
        pytest.param({"hibernated": True}, "hibernated", id="hibernated"),
    ],
)
def test_blocked_roll_reports_the_spec_field_that_blocks_it(cluster, spec, says, monkeypatch, text_snapshot):
    monkeypatch.setattr(kubectl_commands, "unix_ms", lambda: START_MS)
    cluster.says["objects"] = {"worlds.agentworld.dev": [{**world(), "spec": spec}]}
    asked = cluster.invoke("restart")
    assert f"spec.{says}" in asked.stdout
    assert asked.stdout == text_snapshot
    assert "one at a time" not in asked.stdout
    assert any("restarted-at=" in call for call in cluster.calls)


@pytest.mark.slow
def test_roll_annotates_the_world_and_logs_are_prefixed_with_the_pod(cluster):
    cluster.says["objects"] = {"worlds.agentworld.dev": [world()]}
    assert "one at a time" in cluster.invoke("restart").stdout
    asked = "annotate --overwrite worlds.agentworld.dev/aurora agentworld.dev/restarted-at=20"
    assert any(call.startswith(asked) for call in cluster.calls)
    assert cluster.invoke("logs").stdout == "aurora-0  INFO ready\n"
    assert "--selector=agentworld.dev/world=aurora,app.kubernetes.io/component!=canary" in cluster.calls[-1]
    assert json.loads(cluster.invoke("logs", "--node", "aurora-0", "-o", "json").stdout)["pod"] == "aurora-0"
    assert "logs pod/aurora-0 --container=node " in cluster.calls[-1]


def test_restore_applies_manifests_only_if_the_world_does_not_exist(cluster, monkeypatch, tmp_path, text_snapshot):
    secret = {"kind": "Secret", "metadata": {"name": "s3", "namespace": "lost"}}
    given: list[tuple[Path | None, bool]] = []

    class Lost:
        async def manifests(self) -> list[dict[str, Any]]:
            return [secret, {"kind": "World", "metadata": {"name": "aurora"}}]

    def open_job(*_: object, keys: Path | None, new_keys: bool, **options: object) -> nullcontext[Lost]:
        assert options["from_snapshot"] is False
        given.append((keys, new_keys))
        return nullcontext(Lost())

    monkeypatch.setattr(kubectl_commands, "open_restore_job", open_job)
    made = cluster.invoke("restore", "s3://worlds/aurora", "-n", "agents", "--keys", "mine", "--new-keys")
    assert (made.exit_code, "aurora" in made.stdout) == (0, True), made.stderr
    assert made.stdout == text_snapshot
    assert "apply --server-side --filename=- --namespace=agents" in cluster.calls
    assert given == [(Path("mine"), True)]
    items = json.loads((tmp_path / "applied.json").read_text())["items"]
    assert [item["metadata"] for item in items] == [{"name": "s3"}, {"name": "aurora"}]

    cluster.says["objects"] = {"worlds.agentworld.dev": [world()]}
    refused = cluster.invoke("restore", "s3://worlds/aurora")
    assert refused.exit_code == FAILED
    assert "delete" not in refused.stderr, "it may be the only one"
    assert " -n" in refused.stderr
    assert refused.stderr == text_snapshot


@pytest.mark.slow
def test_plugin_entry_point_runs():
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["scripts"]
    module, _, function = scripts["kubectl-agentworld"].partition(":")
    command = f"import sys; sys.argv[0] = 'kubectl-agentworld'; from {module} import {function}; {function}()"
    shown = python("-c", command, "--help")
    assert shown.returncode == 0, shown.stderr
    assert "Usage: kubectl agentworld" in shown.stdout
    assert {"status", "leader", "restart", "logs"} <= set(shown.stdout.split())


def lacks_kubectl(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")


def refuses(complaint: str) -> Callable[..., None]:
    return lambda cluster, _: cluster.says["refuses"].update(get=complaint)


def has(*names: str) -> Callable[..., None]:
    return lambda cluster, _: cluster.says["objects"].update({"worlds.agentworld.dev": list(map(world, names))})


FORBIDDEN = 'Error from server (Forbidden): worlds is forbidden: User "ada" cannot list resource "worlds"'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "words", "says"),
    [
        pytest.param(lacks_kubectl, [], "PATH", id="no-kubectl"),
        pytest.param(refuses(FORBIDDEN), [], 'User "ada" cannot list resource "worlds"', id="forbidden"),
        pytest.param(refuses('error: the server doesn\'t have a resource type "worlds"'), [], "Helm", id="no-crds"),
        pytest.param(
            refuses("The connection to the server 10.0.0.1 was refused"),
            [],
            "`kubectl cluster-info`",
            id="no-connection",
        ),
        pytest.param(has(), [], "no World", id="no-world"),
        pytest.param(has("aurora"), ["x", "-n", "agents"], "(got 'x')", id="unknown-world"),
        pytest.param(has("aurora", "borealis"), [], "aurora or borealis", id="several-worlds"),
    ],
)
def test_kubectl_and_world_lookup_errors_include_a_remedy(cluster, monkeypatch, given, words, says, text_snapshot):
    given(cluster, monkeypatch)
    errors = set()
    for command in ("status", "leader", "restart", "logs"):
        refused = cluster.invoke(command, *words)
        assert refused.exit_code in (FAILED, NO_ANSWER)
        errors.add(" ".join(refused.stderr.split()))
    assert all(says in error for error in errors)
    assert sorted(errors) == text_snapshot


# Commands for a party of a shared world


def sign(cluster: Cluster, harness: Harness, home: Path, *words: str) -> Result:
    """Run ``kubectl agentworld sign``, and apply its patch to the simulated cluster if it succeeds."""
    secrets = [harness.kube.read("Secret", name) for name in harness.kube.names("Secret")]
    config = harness.kube.read("ConfigMap", "aurora-unsigned")
    cluster.says["objects"] = {**objects(harness), "secrets": secrets, "configmap": config}
    done = cluster.invoke("sign", *words)
    if done.exit_code == 0:
        harness.kube.merge("ConfigMap", "aurora-unsigned", json.loads((home / "patched.json").read_text()))
    return done


@pytest.mark.slow
async def test_party_signs_with_the_command_suggested_in_its_condition(cluster, tmp_path, text_snapshot):
    harness = await parties.founder()
    idle = sign(cluster, harness, tmp_path).output
    assert "--filename" in idle
    assert idle == text_snapshot
    harness.nodes.propose(removal_changes(harness.nodes.chain[-1], ["eve"]), "ada")
    await harness.settle()
    words = harness.message("World", "aurora", "Progressing").partition("Next: kubectl agentworld sign ")[2].split()
    unknown = sign(cluster, harness, tmp_path, "--document", "other.cbor").output
    assert words[-1] in unknown
    assert unknown.replace(words[-1], "<document>") == text_snapshot
    shown = sign(cluster, harness, tmp_path, *words).output
    assert ("eve-0" in shown, "bob must sign" in shown) == (True, True)
    assert shown.splitlines()[-1] == text_snapshot
    repeated = sign(cluster, harness, tmp_path, *words).output.splitlines()[-1]
    assert repeated.startswith("error (")
    assert repeated == text_snapshot
    await harness.settle()
    harness.nodes.cosign("bob")
    await harness.settle()
    assert harness.members == ["ada-0", "aurora-0", "bob-0"]


@pytest.mark.slow
async def test_founder_signs_a_genesis_file_and_the_world_becomes_ready(cluster, tmp_path):
    harness, file = await parties.with_card(), tmp_path / "genesis.cbor"
    draft = parties.unsigned_genesis(parties.own_card(harness), *map(parties.card, ("ada", "bob")))
    while draft.lacks():
        file.write_bytes(parties.signed(draft, "ada").encode())
        done = await asyncio.to_thread(sign, cluster, harness, tmp_path, "-f", str(file))
        assert done.exit_code == 0, done.output
        draft = read_draft(file.read_bytes(), file=file.name)
    pinned = json.loads(sign(cluster, harness, tmp_path, "-f", str(file), "-o", "json").stdout)["genesis_hash"]
    assert pinned == genesis_hash(draft.document)
    harness.apply("World", "aurora", join={"genesisHash": pinned})
    await harness.settle()
    assert harness.world["phase"] == "Ready"


@pytest.mark.slow
async def test_status_of_a_party_lists_the_validators_of_other_parties(cluster):
    harness = await parties.founder()
    harness.nodes.away = ["bob-0"]
    await harness.settle()
    cluster.says |= {"objects": objects(harness), "refuses": {"port-forward": "no such pod"}}
    shown = (await asyncio.to_thread(cluster.invoke, "status")).output
    assert all(words in shown for words in ("party of commons", "validators 3/4"))
    assert ["bob-0", "Away"] in [line.split()[:2] for line in shown.splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize("output", ["table", "json"])
def test_run_forwards_its_port_to_the_successor_of_a_gateway(cluster, monkeypatch, output):
    def with_gateway(name: str) -> dict[str, Any]:
        spec = {"containers": [{"name": "node", "ports": [{"name": "internal", "containerPort": 8081}]}]}
        common = {"spec": spec, "status": {"phase": "Running"}}
        pods = [
            {"metadata": {"name": pod, "labels": {"app.kubernetes.io/component": kind}}, **common}
            for pod, kind in (("aurora-0", "validator"), (name, "gateway"))
        ]
        return {"worlds.agentworld.dev": [world(access={"anonymous": "Submit"})], "pods": pods}

    def long_command(*_: object, **__: object) -> None:
        deadline = time.monotonic() + 30
        while not any(call.startswith("port-forward pod/new 1:8080") for call in cluster.calls):
            assert time.monotonic() < deadline, cluster.calls
            time.sleep(0.02)

    after = {"objects": with_gateway("new"), "forward_seconds": 60}
    cluster.says |= {"objects": with_gateway("old"), "forward_seconds": 0, "after_forward": after}
    monkeypatch.setattr(kubectl_commands, "app", long_command)
    result = cluster.invoke("run", "aurora", "-o", output, "--", "verify")
    assert result.exit_code == 0, result.output
    assert ("note:" in result.stderr) == (output == "table")


def test_a_pod_without_an_internal_port_is_refused_as_too_old(cluster):
    pod = {"metadata": {"name": "aurora-0", "labels": {}}, "status": {"phase": "Running"}}
    cluster.says["objects"] = {"worlds.agentworld.dev": [world()], "pods": [pod]}
    error = " ".join(cluster.invoke("run", "aurora", "--", "verify").stderr.split())
    assert "too old" in error
    assert "`kubectl describe aw aurora`" in error


def test_forbidden_port_forward_names_one_rule_instead_of_the_edit_role():
    error = parse_error('error: pods "aurora-0" is forbidden: User "ada" cannot create resource "pods/portforward"')
    assert "resources: [pods/portforward]" in error.remedy
    assert "edit" not in error.remedy


def test_share_prints_a_link_with_a_ticket_for_each_player(cluster):
    key, resource = TicketKey.generate(), world(conditions=[{"type": "AccessApplied", "status": "True"}])
    cluster.says["objects"] = {"worlds.agentworld.dev": [resource]}
    assert "aurora does not accept tickets" in cluster.invoke("share", "--player", "ada").stderr
    resource["spec"]["gateway"] = {"access": {"players": {}}}
    assert "--public: is required" in cluster.invoke("share", "--player", "ada").stderr
    resource["spec"]["gateway"]["httpRoute"] = {"hostnames": ["*.example.com", "world.example.com"]}
    assert "resourceNames: [aurora-tickets]" in cluster.invoke("share", "--player", "ada").stderr
    cluster.says["secrets"] = {"aurora-tickets": {"key": base64.b64encode(key.secret.encode()).decode()}}
    for players, problem in (
        ("ada,ada", "twice"),
        ("Zoë B", "use zoe-b"),
        (f"u-{'0' * 32}", "reserved"),
        (",", "no agent"),
    ):
        assert problem in cluster.invoke("share", "--player", players).stderr

    result = cluster.invoke("share", "--player", "ada, bob", "--player", "cy", "-o", "json")
    tickets, verifier = json.loads(result.stdout)["tickets"], PlayerVerifier(IssuerKeys(lambda: None))
    rules = PlayerRules(world_name="aurora", ticket_key=key.public_key)
    tokens = [ticket["link"].removeprefix("https://world.example.com/#token=") for ticket in tickets]
    assert [verifier.identify(rules, token, now_ms=unix_ms()) for token in tokens] == ["ada", "bob", "cy"]
    assert result.stderr == ""


@pytest.mark.slow
def test_share_revokes_and_prints_a_ticket_even_if_a_node_does_not_confirm(cluster, monkeypatch, tmp_path):
    monkeypatch.setattr(revoking, "TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(revoking, "DISCONNECT_SECONDS", 0)
    resource = world(conditions=[{"type": "AccessApplied", "status": "False", "message": "aurora-0 is behind"}])
    resource["spec"]["gateway"] = {"access": {"players": {}}, "ingress": {"host": "world.example.com"}}
    secret = {"key": base64.b64encode(TicketKey.generate().secret.encode()).decode()}
    cluster.says |= {"objects": {"worlds.agentworld.dev": [resource]}, "secrets": {"aurora-tickets": secret}}
    for options, problem in (
        ("--revoke=Ada", "use ada"),
        ("--revoke=ada@example.com", "takes agent IDs"),
        ("--revoke=ada --expires=1h", "only to new tickets"),
        ("--player=ada --expires=7", "is not a duration"),
        ("--revoke=ada", "the operator has not processed it"),
    ):
        assert problem in cluster.invoke("share", *options.split()).stderr
    assert [*map(base64.b64decode, json.loads((tmp_path / "patched.json").read_text())["data"].values())] == [b"ada"]
    secret["revocations"] = base64.b64encode(NO_REVOCATIONS.revoke(["ada"], now_ms=77).encode()).decode()
    resource["status"]["access"] = {"players": {"revocationSerial": 76}}
    assert "aurora-0 is behind" in cluster.invoke("share", "--revoke=ada").stderr
    result = cluster.invoke("share", "--revoke=ada", "--player=ada")
    assert (result.exit_code, "#token=" in result.stdout, "Revoked" in result.stdout) == (3, True, False)
    result = cluster.invoke("share", "--revoke=ada", "--player=ada", "-ojson")
    assert (result.exit_code, set(json.loads(result.stdout))) == (3, {"world", "tickets"})

    resource["status"]["access"]["players"]["revocationSerial"] = 77
    start = unix_ms() // 1000
    result = cluster.invoke("share", "--revoke=ada", "--player=ada", "--expires=2 days", "-ojson")
    claims = jwt.decode(json.loads(result.stdout)["tickets"][0]["token"], options={"verify_signature": False})
    assert (claims["rev"], start <= claims["exp"] - 2 * 86_400 <= unix_ms() // 1000) == (77, True)
    assert "could not be looked up" in result.stderr
    secret["revoke"] = base64.b64encode(b"ada").decode()
    assert "would also revoke a new ticket" in cluster.invoke("share", "--player=ada").stderr


async def test_a_revocation_gets_ninety_seconds_to_reach_the_nodes():
    waiting = asyncio.create_task(revoking.wait_until_enforced(lambda: asyncio.sleep(0, "aurora-0 is behind")))
    await asyncio.sleep(85)
    assert not waiting.done()
    with pytest.raises(TimedOut, match="aurora-0 is behind"):
        await asyncio.wait_for(waiting, 10)
