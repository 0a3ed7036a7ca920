"""Run the README's Kubernetes commands through a shell, as written, and compare their output with the README's.

The section "Install the operator" runs in ``Cluster.start``: every end-to-end test uses the operator that it installs.
"""

import asyncio
import re
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from tests import readme
from tests.e2e.alertmanager import ALERTMANAGER, load_alertmanager
from tests.e2e.api_reader import CommandFailed
from tests.e2e.kube import IMAGES, TIMEOUT_SECONDS, Namespace, RunningWorld, metrics, own_container, wait_until
from tests.e2e.test_world import act, verify
from tests.e2e.traffic import commit

VALIDATOR = "aurora-0"
KEY_ID = re.compile(r"\b[0-9a-f]{32}\b")
# Values that differ from run to run, by column, with the form that they must still have.
VARYING_COLUMNS = {"AGE": r"(\d+[smh])+", "HEIGHT": r"\d+", "LEADER": r"aurora-\d", "HOLDER": r"aurora-\d"}
PRINT_REACHABLE = """
import socket, sys
from concurrent.futures import ThreadPoolExecutor

def try_address(address):
    try:
        socket.create_connection(tuple(address.split(":")), timeout=4).close()
    except (TimeoutError, ConnectionRefusedError):
        return ""
    return address

print(*ThreadPoolExecutor(32).map(try_address, sys.argv[1:]))
"""


def stable_values(output: str) -> list[list[str]]:
    """Split the output of kubectl into rows of cells, with placeholders for the values that differ between runs."""
    rows = [re.split(r" {2,}", line.rstrip()) for line in KEY_ID.sub("<key>", output).splitlines()]
    for row in rows[1:]:
        for index, (column, value) in enumerate(zip(rows[0], row, strict=False)):
            if column in VARYING_COLUMNS and re.fullmatch(VARYING_COLUMNS[column], value):
                row[index] = f"<{column}>"
    return rows


def run_commands(namespace: Namespace, heading: str) -> str:
    return namespace.cluster.shell(readme.code_block(heading, "sh"), namespace=namespace.name)


async def catch_fish(url: str) -> None:
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        agent = Agent(keys.generate(), world_id=(await client.genesis()).world_id, actor_id="ada")
        await commit(client, [agent.act("agent.register", {"position": [0, 0]}), agent.act("lake.fish", {"fish": 3})])


def check_output(namespace: Namespace, heading: str) -> None:
    """Check the console block under a heading. The real output is printed: ``pytest -s`` shows it for copying."""
    for command, shown in readme.transcript(heading):
        print(f"$ {command}\n{wait_for_output(namespace, command, shown)}", end="")


def wait_for_output(namespace: Namespace, command: str, shown: str) -> str:
    """Repeat a command until it prints what the README shows: a World is Ready before its last validator is."""
    output = ""

    def matches() -> bool:
        nonlocal output
        output = namespace.cluster.shell(command, namespace=namespace.name)
        return stable_values(output) == stable_values(shown)

    what = f"`{command}` to print, as in README.md:\n{shown}"
    wait_until(what, matches, pause=1, explain=lambda: f"it prints:\n{output}")
    return output


def start_visitor(namespace: Namespace) -> Callable[..., str]:
    """Start a pod without any credentials, and return a function that runs a command in it."""
    security = {
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {"name": "visitor", "image": IMAGES["node"], "command": ["sleep", "3600"], "securityContext": security}
    spec = {"containers": [container], "terminationGracePeriodSeconds": 0}
    namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "visitor"}, "spec": spec})
    namespace.kubectl("wait", "pod/visitor", "--for=condition=Ready", f"--timeout={TIMEOUT_SECONDS}s")
    return partial(namespace.kubectl, "exec", "visitor", "-c", "visitor", "--")


def assert_strangers_stay_out(aurora: RunningWorld) -> None:
    """A pod of the World's namespace reaches only the gateway, which refuses it. Another team's reaches nothing."""
    own, other = aurora.namespace, Namespace(aurora.namespace.cluster, "other-team")
    other.create()
    neighbor, stranger = start_visitor(own), start_visitor(other)
    with pytest.raises(CommandFailed, match="aurora-token-default"):
        neighbor("agentworld", "submit", "--gateway", "http://aurora-gateway:8080", "lake.fish", "fish=97")

    if own.cluster.provider == "local":  # whether kind enforces NetworkPolicies depends on the kernel
        nodes = own.find("pods", "app.kubernetes.io/component in (validator,gateway)")
        (gateway,) = own.find("pods", "app.kubernetes.io/component=gateway")
        service = f"aurora-gateway.{own.name}.svc:8080"
        ports = [
            (pod["status"]["podIP"], port["containerPort"]) for pod in nodes for port in own_container(pod)["ports"]
        ]
        connect = ("python", "-c", PRINT_REACHABLE, service, *(f"{address}:{port}" for address, port in ports))
        assert neighbor(*connect).split() == [service, f"{gateway['status']['podIP']}:8080"]
        assert stranger(*connect).split() == []
    own.cluster.kubectl("delete", "namespace", other.name, "--wait=false")


def test_readme_commands_create_a_world_deploy_rules_and_rotate_and_revoke_a_key(namespace):
    aurora = RunningWorld(namespace, "aurora")
    link = run_commands(namespace, "Create a world").splitlines()[-1]
    assert namespace.is_true("world", "aurora", "Ready")
    assert link == f"http://127.0.0.1:8080/#token={aurora.token()}"
    check_output(namespace, "Create a world")
    aurora.wait_ready()
    url, pods = aurora.gateway_url(), aurora.pod_identities()
    old_key = namespace.status("membershipkey", VALIDATOR)["activeKeyId"]
    asyncio.run(catch_fish(url))
    assert_strangers_stay_out(aurora)

    run_commands(namespace, "Rotate a key")
    new_key = namespace.status("membershipkey", VALIDATOR)["activeKeyId"]
    assert new_key != old_key, "kubectl wait must not return before the rotation"
    aurora.wait(
        "the validator signs with the new key",
        lambda: aurora.node(VALIDATOR).get("signing", {}).get("active_key_id") == new_key,
    )

    run_commands(namespace, "Revoke a key")
    listed = namespace.status("membershipkey", VALIDATOR)["keys"]
    assert {key["keyId"]: key["state"] for key in listed} == {old_key: "Revoked", new_key: "Active"}
    aurora.wait(
        "every validator rejects the old key and no other",
        lambda: [node.get("revocations", {}).get("key_ids") for node in aurora.nodes().values()] == [[old_key]] * 4,
    )

    for heading in ("Create a world", "Rotate a key", "Revoke a key"):
        run_commands(namespace, heading)  # A reader may paste each block again.
    check_output(namespace, "Revoke a key")

    # The replay covers a block from before the rotation and one from after the revocation.
    asyncio.run(act(url))
    assert asyncio.run(verify(url)).height >= 2
    assert aurora.pod_identities() == pods, "the README promises that no pod restarts"


@pytest.fixture
def unrestricted(aurora: RunningWorld) -> Iterator[Namespace]:
    """The namespace of the shared world, in which `kubectl run` works until the test ends."""
    namespace, label = aurora.namespace, "pod-security.kubernetes.io/enforce"
    namespace.kubectl("label", "namespace", namespace.name, f"{label}-")
    yield namespace
    namespace.patch("aw", aurora.name, {"revocation": {"delivery": None}})
    namespace.kubectl("delete", "--ignore-not-found", "pod/alertmanager", "service/alertmanager", "quota/no-pods")
    namespace.kubectl("label", "namespace", namespace.name, f"{label}=restricted")
    aurora.wait_ready()


@pytest.mark.timeout(1200)
def test_readme_commands_replay_a_dead_letter(aurora, unrestricted):
    namespace, heading = unrestricted, "Replay an undelivered alert"
    load_alertmanager(namespace.cluster)

    run_commands(namespace, heading)
    aurora.wait("a replay is scheduled", lambda: "nextReplayTime" in str(aurora.status["replay"]))
    for command, shown in readme.transcript(heading):
        output = namespace.cluster.shell(re.sub(r"quay\.io/\S+", ALERTMANAGER, command), namespace=namespace.name)
        print(f"$ {command}\n{output}")
        assert set(re.sub(r"\d+", "0", output).splitlines()) == set(re.sub(r"\d+", "0", shown).splitlines())
    assert aurora.status["deadLetters"] == 0
    # The validator is back, so the alert may have arrived as resolved.
    url, prefix = namespace.service_url("alertmanager"), "alertmanager_alerts_received_total"
    wait_until(
        "Alertmanager counts a received alert",
        lambda: any(count for name, count in metrics(url).items() if name.startswith(prefix)),
    )
