"""A wrapper that runs kubectl with the user's credentials, and converts its failures to errors with a remedy."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from typing import IO, Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, NotFound, Unauthorized

WORLDS = "worlds.agentworld.dev"
HTTP_PORT = 8080
"""The port on which a node's HTTP server listens inside its pod."""


@dataclass(frozen=True, kw_only=True)
class Kubectl:
    """Runs kubectl in a namespace and context. An empty value selects the kubeconfig's default."""

    namespace: str = ""
    context: str = ""

    @property
    def where(self) -> str:
        """The namespace as a phrase for messages, such as "the namespace demo"."""
        return f"the namespace {self.namespace}" if self.namespace else "the current namespace"

    def typed(self, words: str) -> str:
        """Return a kubectl command line to suggest to the user, with this namespace and context appended."""
        options = {"-n": self.namespace, "--context": self.context}
        return " ".join(["kubectl", words, *(f"{name} {value}" for name, value in options.items() if value)])

    def start(
        self, *words: str, stdin: int | None = None, stderr: int | IO[str] | None = None
    ) -> subprocess.Popen[str]:
        """Start kubectl with its standard output piped. Raises NotAvailable if kubectl is not installed."""
        options = {"--namespace": self.namespace, "--context": self.context}
        command = ["kubectl", *words, *(f"{name}={value}" for name, value in options.items() if value)]
        pipe = subprocess.PIPE
        try:
            return subprocess.Popen(  # noqa: S603
                command, stdin=stdin, stdout=pipe, stderr=stderr, text=True, errors="replace"
            )
        except FileNotFoundError:
            remedy = "install it, or add its folder to PATH"
            raise NotAvailable("there is no kubectl on this machine", remedy=remedy) from None

    def run(self, *words: str, given: str | None = None) -> str:
        """Run kubectl with ``input_text`` on standard input, and return its output or raise an AgentWorldError."""
        stdin = None if given is None else subprocess.PIPE
        with self.start(*words, stdin=stdin, stderr=subprocess.PIPE) as process:
            says, complaint = process.communicate(given)
        if process.returncode:
            raise refusal(complaint)
        return says

    def read(self, *words: str) -> dict[str, Any]:
        """Run ``kubectl get`` and return its parsed JSON output."""
        found: dict[str, Any] = json.loads(self.run("get", *words, "--output=json"))
        return found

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
            remedy = f"name another one with -n; `kubectl get {WORLDS} -A` shows all Worlds"
            raise NotFound(f"{self.where} has no World", field="WORLD", value=name, remedy=remedy)
        if name is None:
            raise InvalidField(f"{self.where} has several Worlds", field="WORLD", remedy=f"name {' or '.join(worlds)}")
        raise NotFound(
            f"{self.where} has no such World", field="WORLD", value=name, remedy=f"name {' or '.join(worlds)}"
        )

    @contextlib.contextmanager
    def forwarded(self, pod: str) -> Iterator[str]:
        """Forward a free local port to a pod's HTTP port, and yield the local URL."""
        words = ("port-forward", f"pod/{pod}", f":{HTTP_PORT}", "--address=127.0.0.1")
        with tempfile.TemporaryFile("w+") as complaints, self.start(*words, stderr=complaints) as process:
            try:
                says = process.stdout.readline() if process.stdout else ""
                port = re.search(r"127\.0\.0\.1:(\d+)", says)
                if port is None:
                    process.wait()
                    complaints.seek(0)
                    raise refusal(complaints.read())
                yield f"http://127.0.0.1:{port[1]}"
            finally:
                process.terminate()


def refusal(complaint: str) -> AgentWorldError:
    """Convert the standard error of a failed kubectl call to the matching AgentWorldError."""
    lines = complaint.strip().splitlines() or ["kubectl failed and does not say why"]
    says = re.sub(r"^(error: |Error from server( \(\w+\))?: )", "", lines[-1])
    if "forbidden" in complaint.lower():
        remedy = "ask an admin of the namespace for the role view, or edit to change a World and to reach its nodes"
        return Unauthorized(says, remedy=remedy)
    if "doesn't have a resource type" in complaint:
        remedy = "install its chart, or choose another cluster with --context"
        return NotAvailable("this cluster has no agent-world", remedy=remedy)
    if "(NotFound)" in complaint:
        return NotFound(says)
    return NotAvailable(says, remedy="`kubectl cluster-info` shows whether kubectl reaches your cluster")
