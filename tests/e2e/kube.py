"""Helpers that drive a real cluster: run kubectl, install the operator with Helm, inspect and break worlds."""

from __future__ import annotations

import base64
import http.client
import json
import os
import re
import shlex
import signal
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path
from string import Template
from typing import Any

import yaml

from agentworld_client.access.credentials import Credentials, internal_credentials, register_credentials
from agentworld_core.access import InternalKey
from localcluster.cli import provider_for
from localcluster.images import add_name
from localcluster.processes import signal_process
from localcluster.settings import PAUSE_IMAGE, folders
from tests import readme, waiting
from tests.e2e import kind_access
from tests.e2e.api_reader import ApiReader, CommandFailed

REPOSITORY = Path(__file__).resolve().parents[2]
TOOL = str(REPOSITORY / "hack/cluster/cluster")
CHART = str(REPOSITORY / "charts/agent-world")
REGISTRY = "localhost"
VERSION = yaml.safe_load(Path(CHART, "Chart.yaml").read_text(encoding="utf-8"))["appVersion"]
IMAGES = {target: f"{REGISTRY}/agent-world/{target}:{VERSION}" for target in ("node", "operator")}
SYSTEM = "agent-world"
OPERATOR = "app.kubernetes.io/name=agent-world"

ORIGIN, MIRROR = f"{REGISTRY}/agent-world/", f"{REGISTRY}/mirror/"
SIDECAR = "injected"
REWRITTEN_MEMORY = "33Mi"
FULL_MACHINE = "full"

POLL_SECONDS = 0.3
TIMEOUT_SECONDS = 300
"""The default timeout. It is generous because the machine may be slow or busy, so it does not test speed."""

Body = dict[str, Any]


def wait_until(
    what: str,
    check: Callable[[], bool],
    *,
    seconds: float = TIMEOUT_SECONDS,
    explain: Callable[[], object] = str,
    pause: float = POLL_SECONDS,
) -> float:
    """Poll until ``check`` returns True, and return the elapsed seconds.

    A CommandFailed from ``check`` counts as False, because an object may not exist yet or the API server may be
    overloaded. On timeout, raise an AssertionError that includes ``explain()``.
    """
    started, last_error = time.monotonic(), ""

    def is_met() -> bool:
        nonlocal last_error
        try:
            last_error = ""
            return check()
        except CommandFailed as error:
            last_error = f"{error}\n"
            return False

    waiting.wait_until(is_met, what, seconds=seconds, pause=pause, explain=lambda: f"{last_error}{explain()}")
    return time.monotonic() - started


class Cluster:
    """A named local Kubernetes cluster, managed with ``hack/cluster/cluster``."""

    def __init__(self, name: str):
        self.name = name

    def tool(self, *words: str) -> str:
        """Run a subcommand of the cluster tool and return its output."""
        try:
            return _run([TOOL, "--name", self.name, *words])
        finally:
            self.disconnect()  # the tool may have replaced the cluster, or installed CRDs

    @cached_property
    def api(self) -> ApiReader:
        return ApiReader(_run([TOOL, "--name", self.name, "kubeconfig"]).strip())

    @property
    def kubectl_command(self) -> list[str]:
        """The command that runs kubectl. Starting the cluster tool for each call would cost more than the call."""
        paths = folders(self.name)
        directory = os.path.dirname(provider_for(paths).program("kubectl"))
        return ["env", f"KUBECONFIG={paths.kubeconfig}", f"PATH={directory}:{os.environ['PATH']}", "kubectl"]

    def disconnect(self) -> None:
        """Close the connection to the API server. The next read opens another."""
        if api := vars(self).pop("api", None):
            api.close()

    @cached_property
    def provider(self) -> str:
        """Either "local" or "kind"."""
        return self.tool("provider").strip()

    def first_machine(self) -> Body:
        """Return the first Node that has a kubelet."""
        return self.api.find("nodes", "default", f"kubernetes.io/hostname!={FULL_MACHINE}")[0]

    def host_address(self) -> str:
        """Return the IP address at which the cluster's pods reach this machine."""
        addresses = {row["type"]: row["address"] for row in self.first_machine()["status"]["addresses"]}
        return str(addresses["InternalIP"]).rpartition(".")[0] + ".1"

    def start(self) -> None:
        """Start the cluster, build and load our images, and install the operator."""
        self.tool("up")
        self.build_images(VERSION, *IMAGES)
        self.make_untidy()
        if self.tool("helm", "list", "-n", SYSTEM, "--short").strip():
            # A cluster that was kept from an earlier run has an operator, which must restart to use the new image.
            self.install()
            self.kubectl("-n", SYSTEM, "delete", "pod", "-l", OPERATOR, "--wait=true")
        else:
            self._install_from_readme()
        self.wait_operator()

    def build_images(self, tag: str, *targets: str) -> None:
        """Build targets of the Dockerfile, and load them."""
        self.tool("image", "--tag", tag, *targets)
        self.load_mirrored(*(f"{ORIGIN}{target}:{tag}" for target in targets))

    def load_mirrored(self, *images: str) -> None:
        """Load our images only under their names in the mirror, so that no pod runs unless admission changed it."""
        for image in images:
            if self.provider == "kind":
                _run(["docker", "tag", image, mirrored(image)])
            else:
                add_name(image, mirrored(image))
        self.tool("load", *map(mirrored, images))

    def make_untidy(self) -> None:
        """Apply untidy.yaml, and wait until admission changes new pods."""
        resources = self.kubectl("api-resources", "--api-group=admissionregistration.k8s.io")
        served = re.search(r"^mutatingadmissionpolicies +(\S+)", resources, re.MULTILINE)
        assert served, "the cluster has no MutatingAdmissionPolicy; recreate it, on kind with Kubernetes 1.36 or newer"
        manifests = Template(Path(__file__).with_name("untidy.yaml").read_text(encoding="utf-8")).substitute(
            admission_api=served[1],
            origin=ORIGIN,
            mirror=MIRROR,
            memory=REWRITTEN_MEMORY,
            sidecar=SIDECAR,
            pause_image=kind_access.PAUSE_IMAGE if self.provider == "kind" else PAUSE_IMAGE,
            python_image=mirrored(IMAGES["node"]),
            full_machine=FULL_MACHINE,
        )
        _run([*self.kubectl_command, "apply", "-f", "-"], manifests)
        probe = ("run", "probe", f"--image={IMAGES['node']}", "--dry-run=server", "-o", "json")
        wait_until("admission to change pods", lambda: MIRROR in self.kubectl(*probe))

    def _install_from_readme(self) -> None:
        """Run the README's installation commands, in which ``docker`` and ``kind`` only print their arguments.

        ``start`` has already created the cluster, and built and loaded the images. The commands must name these.
        """
        stubs = 'docker() { echo docker "$@"; }; kind() { echo kind "$@"; }'
        commands = readme.code_block("Install the operator", "sh").replace("--kube-context kind-kind", "")
        output = self.shell(f"{stubs}\n{commands}")
        expected = ["kind export kubeconfig"]
        for target, image in IMAGES.items():
            expected += [f"docker build --target {target} -t {image} ."]
            expected += [f"kind load docker-image {image}"]
        calls = [line for line in output.splitlines() if line.startswith(("docker ", "kind "))]
        assert calls == expected, f"README.md must build and load the images of the chart: {calls} != {expected}"

    def shell(self, commands: str, *, namespace: str = "default") -> str:
        """Run commands in bash, in the checkout, with kubectl and helm pointing at this cluster; return the output."""
        tool = shlex.join([TOOL, "--name", self.name])
        setup = f"""
            cd {shlex.quote(str(REPOSITORY))}
            kubectl() {{ {shlex.join(self.kubectl_command)} --namespace {namespace} "$@"; }}
            helm() {{ {tool} helm "$@"; }}
        """
        return _run(["bash", "-euo", "pipefail", "-c", f"{setup}\n{commands}"])

    def install(self, *values: str) -> None:
        """Install or upgrade the chart, overriding its defaults with these ``--set`` values."""
        settings = [word for value in (f"global.imageRegistry={REGISTRY}", *values) for word in ("--set", value)]
        chart = ["upgrade", "--install", "agent-world", CHART, "-n", SYSTEM, "--create-namespace", *settings]
        self.tool("helm", *chart, "--wait", "--timeout", f"{TIMEOUT_SECONDS}s")

    def wait_operator(self) -> None:
        """Wait until the operator's Deployment has rolled out."""
        self.kubectl("-n", SYSTEM, "rollout", "status", "deployment/agent-world", f"--timeout={TIMEOUT_SECONDS}s")

    def kubectl(self, *words: str, stdin: object = None) -> str:
        """Run kubectl, with ``stdin`` encoded as JSON, and return its output. Raise CommandFailed on an error."""
        text = None if stdin is None else json.dumps(stdin)
        return _run([*self.kubectl_command, *words], text)

    def operator_pods(self) -> list[Body]:
        return self.api.find("pods", SYSTEM, OPERATOR)

    def kill_operator(self) -> None:
        """Force-delete the operator's pods. Their Deployment replaces them."""
        for pod in self.operator_pods():
            name = pod["metadata"]["name"]
            force = ("--grace-period=0", "--force", "--wait=false", "--ignore-not-found")
            self.kubectl("-n", SYSTEM, "delete", "pod", name, *force)

    def operator_logs(self, lines: int = 60) -> str:
        """Return the last lines of each operator replica's log, or all of them if ``lines`` is -1."""
        return self.kubectl("-n", SYSTEM, "logs", "-l", OPERATOR, "--prefix", f"--tail={lines}")


class Namespace:
    """A test namespace that enforces the ``restricted`` Pod Security Standard."""

    def __init__(self, cluster: Cluster, name: str):
        self.cluster = cluster
        self.name = name
        self._node_port_urls: dict[str, str] = {}

    def create(self) -> None:
        """Create the namespace and wait for its default ServiceAccount, without which pods are rejected."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.name, "labels": labels}}
        self.cluster.kubectl("apply", "-f", "-", stdin=namespace)
        wait_until("a ServiceAccount", lambda: bool(self.get("serviceaccount", "default")))

    def kubectl(self, *words: str, stdin: object = None) -> str:
        """Run kubectl in this namespace and return its output."""
        return self.cluster.kubectl("-n", self.name, *words, stdin=stdin)

    def apply(self, *objects: Body) -> None:
        """Apply objects with ``kubectl apply``."""
        self.kubectl("apply", "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": list(objects)})

    def get(self, kind: str, name: str) -> Body:
        """Return an object. Raise CommandFailed if it does not exist."""
        return self.cluster.api.get(kind, self.name, name)

    def find(self, kinds: str, selector: str = "") -> list[Body]:
        """Return the objects of the comma-separated ``kinds`` that match a label selector."""
        return self.cluster.api.find(kinds, self.name, selector)

    def service_url(self, name: str) -> str:
        """Return a URL of a Service that this machine can reach, and that does not go through the API server."""
        service = self.get("service", name)
        spec = service["spec"]
        if self.cluster.provider == "kind":
            return self._node_port_url(service, selector=spec["selector"], port=spec["ports"][0]["targetPort"])
        return f"http://{spec['clusterIP']}:{spec['ports'][0]['port']}"

    def pod_url(self, pod: Body) -> str:
        """Return a URL of a node's internal port for this machine. On kind, the pod's labels must be unique."""
        (port,) = [row["containerPort"] for row in own_container(pod)["ports"] if row["name"] == "internal"]
        if self.cluster.provider == "kind":
            return self._node_port_url(pod, selector=pod["metadata"]["labels"], port=port).replace("http", "https")
        return f"https://{pod['status']['podIP']}:{port}"

    def _node_port_url(self, owner: Body, *, selector: dict[str, str], port: int | str) -> str:
        uid = owner["metadata"]["uid"]
        if uid not in self._node_port_urls:
            service = kind_access.create_node_port_service(owner, selector=selector, port=port)
            self.apply(service, kind_access.create_host_policy(service, self.cluster.host_address()))
            stored = self.get("service", service["metadata"]["name"])
            self._node_port_urls[uid] = kind_access.node_port_url(stored, self.cluster.first_machine())
        return self._node_port_urls[uid]

    def patch(self, kind: str, name: str, spec: Body) -> None:
        """Merge-patch an object's spec."""
        self.kubectl("patch", kind, name, "--type=merge", "-p", json.dumps({"spec": spec}))

    def write_secret(self, name: str, entries: dict[str, str]) -> None:
        data = {key: base64.b64encode(value.encode()).decode() for key, value in entries.items()}
        self.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data})

    def read_secret(self, name: str, key: str = "token") -> str:
        return base64.b64decode(self.get("secret", name)["data"][key]).decode()

    def status(self, kind: str, name: str) -> Body:
        """Return an object's status, or an empty dict if it has none yet."""
        return dict(self.get(kind, name).get("status") or {})

    def condition(self, kind: str, name: str, condition: str) -> Body:
        """Return an object's condition of this type, or an empty dict if it has none."""
        return _condition_of(self.get(kind, name), condition)

    def is_true(self, kind: str, name: str, condition: str) -> bool:
        """Return whether a condition is True for the object's current generation."""
        resource = self.get(kind, name)
        row, generation = _condition_of(resource, condition), resource["metadata"]["generation"]
        return row.get("status") == "True" and row.get("observedGeneration", generation) == generation

    def reasons(self) -> list[str]:
        """Return the reasons of all Events that our operator has emitted in this namespace."""
        events = self.find("events")
        return [event["reason"] for event in events if "agentworld" in str(event.get("reportingComponent", ""))]

    def explain(self) -> str:
        """Return diagnostics for a failed test: objects, conditions, recent Events and the operator's log."""
        parts = []
        sources = (
            partial(self.kubectl, "get", "agentworld,pods,leases", "-o", "wide"),
            self._conditions,
            lambda: self.kubectl("get", "events", "--sort-by=.lastTimestamp")[-4_000:],
            self.cluster.operator_logs,
        )
        for source in sources:
            try:
                parts.append(source())
            except CommandFailed as error:
                parts.append(str(error))
        return "\n".join(parts)

    def _conditions(self) -> str:
        """Return a line for each condition whose reason is not AsExpected, and for each key in a status."""
        lines = []
        for resource in self.find("agentworld"):
            name, status = f"{resource['kind']} {resource['metadata']['name']}", resource.get("status") or {}
            rows = [row for row in status.get("conditions", []) if row["reason"] != "AsExpected"]
            lines += [f"{name}: {row['type']} {row['status']} {row['reason']}: {row['message']}" for row in rows]
            lines += [f"{name}: {key}" for key in status.get("keys", [])]
        return "\n".join(lines)


class RunningWorld:
    """A World in a namespace, as a user sees it through kubectl and the nodes' HTTP API.

    The clients of this process present the World's credentials at each URL that a method returns.
    """

    def __init__(self, namespace: Namespace, name: str):
        self.namespace = namespace
        self.name = name

    @property
    def status(self) -> Body:
        return self.namespace.status("aw", self.name)

    def wait_ready(self) -> None:
        """Wait until the World is Ready, which needs only a quorum, and then until all validators are in sync."""
        self.wait("World is Ready", lambda: self.namespace.is_true("aw", self.name, "Ready"))
        self.wait("all validators are in sync", lambda: all(in_sync(node) for node in self.nodes().values()))

    def wait(
        self,
        what: str,
        check: Callable[[], bool],
        *,
        seconds: float = TIMEOUT_SECONDS,
        pause: float = POLL_SECONDS,
    ) -> float:
        """Wait as ``wait_until`` does, with the namespace's diagnostics in the failure message."""
        return wait_until(what, check, seconds=seconds, explain=self.namespace.explain, pause=pause)

    def wait_killing_operator(self, what: str, check: Callable[[], bool], *, kinds: str) -> int:
        """Wait for ``check`` while killing the operator after each of its steps. Return the number of kills.

        A step is the creation, replacement or deletion of an object of the comma-separated ``kinds``.
        """
        kills, seen = 0, set[str]()

        def is_done() -> bool:
            nonlocal kills, seen
            before, seen = seen, {obj["metadata"]["uid"] for obj in self.namespace.find(kinds)}
            if before and seen != before:
                self.namespace.cluster.kill_operator()
                kills += 1
            return check()

        self.wait(what, is_done, seconds=3 * TIMEOUT_SECONDS)
        return kills

    def validators(self) -> list[str]:
        """Return the sorted names of the validator pods."""
        selector = f"agentworld.dev/world={self.name},agentworld.dev/validator"
        return sorted(pod["metadata"]["name"] for pod in self.namespace.find("pods", selector))

    def node(self, pod: str) -> Body:
        """Return a node's /v1/status, or an empty dict if it does not respond."""
        try:
            resource = self.namespace.get("pod", pod)
            if not resource["status"].get("podIP"):
                return {}
            url = self.namespace.pod_url(resource)
            token = self._internal_key().token if url.startswith("https:") else ""
        except CommandFailed:
            return {}
        return dict(json.loads(_fetch(f"{url}/v1/status", token=token) or "{}"))

    def _internal_key(self) -> InternalKey:
        return InternalKey(self.namespace.read_secret(f"{self.name}-internal", "key"))

    def token(self) -> str:
        """Return the World's default token."""
        return self.namespace.read_secret(f"{self.name}-token-default")

    def with_token(self, url: str) -> str:
        """Let the clients of this process present the default token at a URL, and return the URL."""
        register_credentials(url, Credentials(token=self.token()))
        return url

    def nodes(self) -> dict[str, Body]:
        """Return the /v1/status of every validator, by pod name."""
        return {pod: self.node(pod) for pod in self.validators()}

    def leader(self) -> tuple[str, int]:
        """Return the holder and term of the leader Lease. During a handover, wait until it has a holder."""
        specs: list[Body] = []

        def has_holder() -> bool:
            specs.append(self.namespace.get("lease", f"{self.name}-sequencer").get("spec") or {})
            return bool(specs[-1].get("holderIdentity"))

        self.wait("a leader", has_holder)
        return specs[-1]["holderIdentity"], int(specs[-1].get("leaseTransitions") or 0) + 1

    def wait_reasons(self, *reasons: str) -> None:
        """Wait for Events with these reasons, which are emitted shortly after the corresponding status change."""
        self.wait(f"events {reasons}", lambda: set(reasons) <= set(self.namespace.reasons()))

    def pod_identities(self) -> dict[str, tuple[str, int]]:
        """Return the uid and the container restart count of every validator pod, by pod name."""
        identities = {}
        for pod in self.namespace.find("pods", f"agentworld.dev/world={self.name},agentworld.dev/validator"):
            restarts = sum(row["restartCount"] for row in pod["status"].get("containerStatuses", []))
            identities[pod["metadata"]["name"]] = (pod["metadata"]["uid"], restarts)
        return identities

    def kill(self, pod: str) -> None:
        """Send SIGKILL to a pod's node process, bypassing Kubernetes."""
        self.signal(pod, signal.SIGKILL)

    @contextmanager
    def frozen(self, pod: str) -> Iterator[None]:
        """Suspend a pod's node process with SIGSTOP, bypassing Kubernetes, and resume it on exit.

        After a minute, Kubernetes detects the hang and restarts the container.
        """
        stopped = self.signal(pod, signal.SIGSTOP)
        try:
            yield
        finally:
            for process in stopped:
                signal_process(process, signal.SIGCONT)

    def signal(self, pod: str, number: signal.Signals) -> list[int]:
        """Signal a pod's node process, which runs on this machine, and return the signaled process ids."""
        return signal_pod(self.namespace.get("pod", pod), number)

    def urls(self, *, gateways: bool = False) -> dict[str, str]:
        """Return the URL of the internal port of each validator, or with ``gateways`` of all nodes, by pod name."""
        which = "" if gateways else ",agentworld.dev/validator"
        pods = self.namespace.find("pods", f"agentworld.dev/world={self.name}{which}")
        urls = {pod["metadata"]["name"]: self.namespace.pod_url(pod) for pod in pods if pod["status"].get("podIP")}
        for url in urls.values():
            register_credentials(url, internal_credentials(self._internal_key()))
        return urls

    def gateway_url(self) -> str:
        """Return a URL of the gateway's Service that does not go through the API server."""
        return self.with_token(self.namespace.service_url(f"{self.name}-gateway"))

    def transfer(self, target: str) -> None:
        """Request a leader transfer to ``target`` by annotating the World."""
        self.namespace.kubectl("annotate", "aw", self.name, f"agentworld.dev/transfer-to={target}")

    @contextmanager
    def gateway(self) -> Iterator[str]:
        """Forward a local port to the gateway's Service with the documented command, and yield the URL.

        kubectl exits when a connection breaks, so tests that inject faults must use ``gateway_url`` instead.
        """
        command = [*self.namespace.cluster.kubectl_command, "-n", self.namespace.name, "port-forward"]
        words = [*command, f"service/{self.name}-gateway", ":8080"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
            try:
                assert process.stdout is not None
                line = process.stdout.readline()
                port = re.search(r"127\.0\.0\.1:(\d+)", line)
                assert port is not None, f"port-forward said {line!r}"
                yield self.with_token(f"http://127.0.0.1:{port.group(1)}")
            finally:
                os.killpg(process.pid, signal.SIGTERM)


def mirrored(image: str) -> str:
    """Return the name that admission gives one of our images."""
    return image.replace(ORIGIN, MIRROR)


def own_container(pod: Body) -> Body:
    """Return the container of a pod that admission did not inject."""
    (container,) = (row for row in pod["spec"]["containers"] if row["name"] != SIDECAR)
    return dict(container)


def _condition_of(resource: Body, condition: str) -> Body:
    rows = (resource.get("status") or {}).get("conditions", [])
    return next((row for row in rows if row["type"] == condition), {})


def in_sync(node: Body) -> bool:
    """Return whether a node's status reports that it is in sync. An empty status yields False."""
    return node.get("sync", {}).get("state") == "in_sync"


def metrics(url: str) -> dict[str, float]:
    """Scrape a node's metrics once and return them by series, or an empty dict if it does not respond."""
    lines = _fetch(f"{url}/metrics").splitlines()
    series = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name: float(value) for name, _, value in series}


def _fetch(url: str, *, token: str = "") -> str:
    """Return the text at a URL, or an empty string if the request fails. Any certificate is accepted."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"} if token else {})
    try:
        with urllib.request.urlopen(request, timeout=5, context=context) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as error:
        error.close()
    except OSError, http.client.HTTPException:
        pass
    return ""


def world(name: str, **spec: Any) -> Body:
    """Return the manifest of a World with this spec."""
    return {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": name}, "spec": spec}


@contextmanager
def four_validators(cluster: Cluster, name: str) -> Iterator[RunningWorld]:
    """Run a ready world of four validators in a namespace of the same name, which is deleted afterwards."""
    namespace = Namespace(cluster, name)
    namespace.create()
    namespace.apply(world(name, validators={"replicas": 4}))
    running = RunningWorld(namespace, name)
    running.wait_ready()
    yield running
    cluster.kubectl("delete", "namespace", name, "--wait=false")


def signal_pod(pod: Body, number: signal.Signals) -> list[int]:
    """Wait for our processes in a pod, which run on this machine, signal them, and return their ids."""
    uid, pids = pod["metadata"]["uid"], list[int]()

    def has_process() -> bool:
        pids.extend(int(entry.name) for entry in Path("/proc").glob("[0-9]*") if _is_our_process(entry, uid))
        return bool(pids)

    wait_until(f"a process of pod {pod['metadata']['name']} ({uid})", has_process)
    if os.geteuid() != 0:  # only kind runs without root
        _run(kind_access.signal_command(pod["spec"]["nodeName"], pids, number))
        return pids
    return [process for process in pids if signal_process(process, number)]


def _is_our_process(entry: Path, uid: str) -> bool:
    """Return whether the /proc entry is an agentworld process in the pod with this uid."""
    try:
        cgroup = (entry / "cgroup").read_text()
        command = (entry / "cmdline").read_bytes()
    except OSError:
        return False
    return (uid in cgroup or uid.replace("-", "_") in cgroup) and b"agentworld" in command


def _run(command: list[str], stdin: str | None = None) -> str:
    process = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if process.returncode != 0:
        raise CommandFailed(f"{' '.join(command[3:])}: {process.stderr.strip()}")
    return process.stdout
