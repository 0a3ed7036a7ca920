"""A wrapper that runs kubectl with the user's credentials, and converts its failures to errors with a remedy."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from typing import IO, Any, NoReturn

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, NotFound, Unauthorized

WORLDS = "worlds.agentworld.dev"
HTTP_PORT = 8080
"""The port on which a node's HTTP server listens inside its pod."""
_EXIT_SECONDS = 5.0


@dataclass(frozen=True)
class PortForward:
    """A running ``kubectl port-forward``. ``port`` is its local port."""

    port: int
    process: subprocess.Popen[str]
    stderr_file: IO[str]

    def wait(self) -> NoReturn:
        """Wait until kubectl exits, as it does when the pod is deleted, and raise its error."""
        self.process.wait()
        self.stderr_file.seek(0)
        raise parse_error(self.stderr_file.read())


@dataclass(frozen=True, kw_only=True)
class Kubectl:
    """Runs kubectl in a namespace and context. An empty value selects the kubeconfig's default."""

    namespace: str = ""
    context: str = ""

    @property
    def namespace_phrase(self) -> str:
        """The namespace as a phrase for messages, such as "the namespace demo"."""
        return f"the namespace {self.namespace}" if self.namespace else "the current namespace"

    def format_command(self, arguments: str) -> str:
        """Return a kubectl command line to suggest to the user, with this namespace and context appended."""
        options = {"-n": self.namespace, "--context": self.context}
        return " ".join(["kubectl", arguments, *(f"{name} {value}" for name, value in options.items() if value)])

    def start(
        self, *arguments: str, stdin: int | None = None, stderr: int | IO[str] | None = None
    ) -> subprocess.Popen[str]:
        """Start kubectl with its standard output piped. Raises NotAvailable if kubectl is not installed."""
        options = {"--namespace": self.namespace, "--context": self.context}
        command = ["kubectl", *arguments, *(f"{name}={value}" for name, value in options.items() if value)]
        pipe = subprocess.PIPE
        try:
            return subprocess.Popen(  # noqa: S603
                command, stdin=stdin, stdout=pipe, stderr=stderr, text=True, errors="replace"
            )
        except FileNotFoundError:
            remedy = "install it, or add its directory to PATH"
            raise NotAvailable("kubectl was not found", remedy=remedy) from None

    def run(self, *arguments: str, input_text: str | None = None) -> str:
        """Run kubectl with ``input_text`` on standard input, and return its output or raise an AgentWorldError."""
        stdin = None if input_text is None else subprocess.PIPE
        with self.start(*arguments, stdin=stdin, stderr=subprocess.PIPE) as process:
            stdout, stderr = process.communicate(input_text)
        if process.returncode:
            raise parse_error(stderr)
        return stdout

    def read(self, *arguments: str) -> dict[str, Any]:
        """Run ``kubectl get`` and return its parsed JSON output."""
        document: dict[str, Any] = json.loads(self.run("get", *arguments, "--output=json"))
        return document

    def world(self, name: str | None) -> dict[str, Any]:
        """Return the World resource named ``name``, or the namespace's only World if ``name`` is None.

        Raises NotFound if there is no such World, and InvalidField if the choice is ambiguous.
        """
        worlds: dict[str, dict[str, Any]] = {str(item["metadata"]["name"]): item for item in self.read(WORLDS)["items"]}
        if name is None and len(worlds) == 1:
            return next(iter(worlds.values()))
        if name is not None and name in worlds:
            return worlds[name]
        if not worlds:
            remedy = f"select another namespace with -n. Run `kubectl get {WORLDS} -A` to list all Worlds"
            raise NotFound(f"{self.namespace_phrase} has no World", field="WORLD", value=name, remedy=remedy)
        if name is None:
            raise InvalidField(
                f"{self.namespace_phrase} has several Worlds", field="WORLD", remedy=f"specify {' or '.join(worlds)}"
            )
        raise NotFound(
            f"{self.namespace_phrase} has no such World",
            field="WORLD",
            value=name,
            remedy=f"specify {' or '.join(worlds)}",
        )

    @contextlib.contextmanager
    def port_forward(self, pod: str, port: int = HTTP_PORT, *, from_port: int = 0) -> Iterator[PortForward]:
        """Forward a local port, by default a free one, to a port of a pod."""
        arguments = ("port-forward", f"pod/{pod}", f"{from_port or ''}:{port}", "--address=127.0.0.1")
        with tempfile.TemporaryFile("w+") as stderr_file, self.start(*arguments, stderr=stderr_file) as process:
            # kubectl prints a line for each connection, and would stop forwarding once the pipe is full.
            reader = threading.Thread(target=deque, args=(process.stdout, 0), daemon=True)
            try:
                first_line = process.stdout.readline() if process.stdout else ""
                local_port = re.search(r"127\.0\.0\.1:(\d+)", first_line)
                if local_port is None:
                    PortForward(0, process, stderr_file).wait()
                reader.start()
                yield PortForward(int(local_port[1]), process, stderr_file)
            finally:
                process.terminate()
                if reader.is_alive():
                    reader.join(_EXIT_SECONDS)


def parse_error(stderr: str) -> AgentWorldError:
    """Convert the standard error of a failed kubectl call to the matching AgentWorldError."""
    lines = stderr.strip().splitlines() or ["kubectl failed without an error message"]
    message = re.sub(r"^(error: |Error from server( \(\w+\))?: )", "", lines[-1])
    if "forbidden" in stderr.lower() and "pods/portforward" in stderr:
        # The role edit would also grant every Secret of the namespace, including the world's keys.
        rule = '{apiGroups: [""], resources: [pods/portforward], verbs: [create]}'
        return Unauthorized(message, remedy=f"ask a namespace administrator for a Role with the rule {rule}")
    if "forbidden" in stderr.lower():
        remedy = "ask a namespace administrator for the view role, or for the edit role if you need to change a World"
        return Unauthorized(message, remedy=remedy)
    if "doesn't have a resource type" in stderr:
        remedy = "install the Helm chart, or select another cluster with --context"
        return NotAvailable("agent-world is not installed in this cluster", remedy=remedy)
    if "(NotFound)" in stderr:
        return NotFound(message)
    return NotAvailable(message, remedy="run `kubectl cluster-info` to check the connection to your cluster")
