"""Run a local world of real processes in a test, with ``agentworld up`` on free ports.

Cleanup kills only processes that the world started, identified by their pid and start time.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import yaml

from agentworld_client import keys
from agentworld_client.access.own_worlds import DEFAULT_TOKEN_FILE
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.access import ACCESS_FILE
from agentworld_core.errors import NotAvailable
from agentworld_core.messages import ActionEnvelope
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.endpoints import ACCESS_DIR, find_endpoint
from agentworld_supervisor.final_backup import TAKING_OVER
from agentworld_supervisor.lockfile import find_supervisor
from agentworld_supervisor.processes import start_time
from agentworld_supervisor.status import WorldState
from tests import processes
from tests.processes import CLI, TIMEOUT_SECONDS
from tests.waiting import until

SECONDS = 200.0
"""Timeout for waits. Only a hang reaches it, even where a process needs a minute to start."""

FAST = {
    "consensus": {"blockInterval": "100ms"},
    "sequencer": {"leaseDuration": "3s", "renewDeadline": "2s", "retryPeriod": "500ms"},
}
"""Short block and lease timings that keep tests fast. No test depends on the exact values."""


def world(replicas: int, **spec: Any) -> dict[str, Any]:
    return resource("World", "aurora", validators={"replicas": replicas}, **{**FAST, **spec})


def key(name: str = "aurora-0", **spec: Any) -> dict[str, Any]:
    return resource("MembershipKey", name, world="aurora", **{"validator": "aurora-0", **spec})


def resource(kind: str, name: str, **spec: Any) -> dict[str, Any]:
    return {"apiVersion": "agentworld.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}


class LocalWorld:
    """A world under a supervisor, with its files in one directory. Leaving the context stops all of its processes."""

    def __init__(self, folder: Path, *manifests: dict[str, Any], environment: dict[str, str] | None = None):
        self.data = folder / "world"
        self._environment = environment or {}
        self._manifests = folder / "manifests"
        self._manifests.mkdir()
        self._out = folder / "up.log"
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._started: dict[int, str | None] = {}
        self.write(*manifests)

    async def __aenter__(self) -> LocalWorld:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.down()
        finally:
            await self.kill()
            if kind is not None:
                sys.stderr.write(self.logs())

    def write(self, *manifests: dict[str, Any]) -> None:
        """Replace the manifests on disk with these."""
        (self._manifests / "all.yaml").write_text(yaml.safe_dump_all(manifests))

    def logs(self) -> str:
        """Return the tail of every log, for the report of a failed test."""
        paths = [self._out, self.data / "supervisor.log", *sorted(self.data.glob("nodes/*/log"))]
        return "".join(f"\n=== {path}\n{path.read_text()[-3000:]}" for path in paths if path.exists())

    # The supervisor

    async def up(self, *words: str, settled: bool = True) -> WorldState:
        """Start the world, wait until it is running and (by default) has converged, and return its state."""
        self.start(*words)
        return await (self.settled() if settled else self.when(lambda state: state.phase == "Running", "it runs"))

    def start(self, *words: str, stdout: int | None = None) -> subprocess.Popen[bytes]:
        """Start the supervisor without waiting for the world."""
        assert self._supervisor is None or self._supervisor.poll() is not None
        command = [*CLI, "up", "-f", str(self._manifests), "--data", str(self.data), "--port", "0", *words]
        with self._out.open("ab") as out:
            self._supervisor = processes.Popen(
                command,
                stdout=stdout or out,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
                env=os.environ | self._environment,
                start_new_session=True,
            )
        return self._supervisor

    async def down(self) -> None:
        """Stop the world cleanly, if it is running. A restored world does not wait to take over its backup."""
        if self._supervisor is None or self._supervisor.poll() is not None:
            return
        self.note_processes()
        printed, deadline = self._out.stat().st_size, time.monotonic() + 60
        self._supervisor.send_signal(signal.SIGTERM)
        while self._supervisor.poll() is None and time.monotonic() < deadline:
            if TAKING_OVER.encode() in self._out.read_bytes()[printed:]:
                self._supervisor.send_signal(signal.SIGTERM)
                break
            await asyncio.sleep(0.02)
        await asyncio.to_thread(self._supervisor.wait, 60 if time.monotonic() < deadline else 0)

    async def ended(self) -> str:
        """Wait until the supervisor exits by itself, and return its output."""
        assert self._supervisor is not None
        await asyncio.to_thread(self._supervisor.wait, SECONDS)
        return self._out.read_text()

    @property
    def exit_code(self) -> int | None:
        """The exit code of `agentworld up`, or None while it runs."""
        return self._supervisor.returncode

    def kill_supervisor(self) -> None:
        """Kill only the supervisor, with SIGKILL."""
        assert self._supervisor is not None
        self.note_processes()
        self._supervisor.kill()
        self._supervisor.wait()

    async def kill(self) -> None:
        """Simulate a power failure: SIGKILL all processes of the world, including those of earlier supervisors."""
        self.note_processes()
        if self._supervisor is not None:
            # Kill the supervisor first, or it would restart the nodes.
            self._supervisor.kill()
            self._supervisor.wait()
            self.note_processes()
        for pid, started in self._started.items():
            if started is not None and start_time(pid) == started:
                os.kill(pid, signal.SIGKILL)

        async def gone() -> bool:
            return not any(started is not None and start_time(pid) == started for pid, started in self._started.items())

        await until(gone, "the killed processes are gone")

    def note_processes(self) -> dict[str, int]:
        """Record the nodes' processes for cleanup, and return the pids of the running ones by node id."""
        running = {}
        for path in self.data.glob("nodes/*/pid"):
            try:
                noted = json.loads(path.read_text())
            except FileNotFoundError, ValueError:
                continue
            self._started[noted["pid"]] = noted["started"]
            if start_time(noted["pid"]) == noted["started"]:
                running[path.parent.name] = noted["pid"]
        return running

    def control(self) -> ControlClient:
        """Return a client of the running supervisor."""
        record = find_supervisor(self.data)
        assert record is not None, "no supervisor runs"
        return ControlClient(record)

    async def when(self, check: Callable[[WorldState], bool], what: str) -> WorldState:
        """Wait until the world's state satisfies `check`, and return that state."""

        async def look() -> WorldState | None:
            assert self._supervisor is not None
            assert self._supervisor.poll() is None, f"the supervisor has ended: {self._out.read_text()[-2000:]}"
            if find_supervisor(self.data) is None:
                return None
            try:
                state = await self.control().world()
            except NotAvailable:  # the supervisor is busy, or has just exited, which the next poll detects
                return None
            return state if check(state) else None

        return await until(look, what)

    async def settled(self) -> WorldState:
        """Wait until the world is running and has converged, and return its state."""
        return await self.when(lambda state: state.settled and state.phase == "Running", "the world is settled")

    async def apply(self, *manifests: dict[str, Any], wait: bool = True) -> list[str]:
        """Apply manifests with the CLI, and return the lines of its output."""
        self.write(*manifests)
        words = ["apply", "-f", str(self._manifests), "--data", str(self.data), *(["--wait"] if wait else [])]
        result = await run_cli(*words)
        assert result.returncode == 0, result.stderr
        return result.stdout.splitlines()

    # The nodes

    @property
    def token_file(self) -> Path:
        """The file with the default token. A World that lists its own tokens has none."""
        return self.data / DEFAULT_TOKEN_FILE

    @property
    def token(self) -> str:
        return self.token_file.read_text().strip()

    @property
    def headers(self) -> dict[str, str]:
        """The headers of a raw request with the default token."""
        return {"Authorization": f"Bearer {self.token}"}

    def port(self, node_id: str = "aurora-0") -> int:
        """Return the client port of a node."""
        return int(json.loads((self.data / "nodes" / node_id / "config.json").read_text())["http_port"])

    def url(self, node_id: str = "aurora-0") -> str:
        """Return the address at which clients reach a node of a world without TLS."""
        return f"http://127.0.0.1:{self.port(node_id)}"

    def client(self, node_id: str = "aurora-0", *, patience: float = SECONDS) -> GatewayClient:
        """Return a client of one node with the default token, or the ``owner`` if the World sets access or TLS."""
        if not self.token_file.exists() or self._has_tls():
            return self.owner(node_id, patience=patience)
        return GatewayClient(self.url(node_id), patience=patience, token=self.token)

    def owner(self, node_id: str = "aurora-0", *, patience: float = SECONDS) -> GatewayClient:
        """Return a client of one node's internal port, which may use every route."""
        endpoint = find_endpoint(self.data, node_id, client_port=self.port(node_id))
        return GatewayClient(endpoint.url, patience=patience, credentials=endpoint.credentials)

    def _has_tls(self) -> bool:
        return json.loads((self.data / ACCESS_DIR / ACCESS_FILE).read_text()).get("tls") is not None

    def validators(self) -> list[str]:
        """Return the ids of all validators that have a node directory."""
        configs = [json.loads(path.read_text()) for path in sorted(self.data.glob("nodes/*/config.json"))]
        return [config["node_id"] for config in configs if "validator" in config["roles"]]

    async def same_head(self, node_ids: Sequence[str]) -> dict[str, Any]:
        """Wait until these nodes have the same head, and return it."""

        async def look() -> dict[str, Any] | None:
            heads = []
            for node_id in node_ids:
                async with self.client(node_id) as client:
                    heads.append((await client.status())["head"])
            same = len({head["block_hash"] for head in heads}) == 1
            return heads[0] if same else None

        return await until(look, f"{', '.join(node_ids)} have the same head")


def agents(count: int, *, prefix: str = "agent") -> list[Agent]:
    return [Agent(keys.generate(), world_id="aurora", actor_id=f"{prefix}-{n}") for n in range(count)]


def registrations(actors: Sequence[Agent]) -> list[ActionEnvelope]:
    return [agent.act("agent.register", {"position": [n, 0]}) for n, agent in enumerate(actors)]


def moves(actors: Sequence[Agent], count: int) -> list[ActionEnvelope]:
    return [actors[n % len(actors)].act("agent.move", {"to": [n, n]}) for n in range(count)]


async def run_cli(*words: str, typed: str = "") -> subprocess.CompletedProcess[str]:
    """Run ``agentworld`` in a process of its own, with `typed` as its standard input. See ``processes``."""
    return await asyncio.to_thread(processes.run, [*CLI, *words], typed=typed)


async def output_of(*words: str) -> str:
    """Run ``agentworld`` like ``run_cli``, assert that it succeeds, and return its output."""
    result = await run_cli(*words)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


async def run_json(*words: str) -> dict[str, Any]:
    """Return the JSON output of a command that must succeed."""
    return dict(json.loads(await output_of(*words, "--output", "json")))


async def run_fresh_cli(*words: str, typed: str = "") -> subprocess.CompletedProcess[str]:
    """Run ``agentworld`` in a new interpreter, which imports only the modules that the command asks for."""
    return await asyncio.to_thread(
        subprocess.run, [*CLI, *words], capture_output=True, text=True, input=typed, timeout=TIMEOUT_SECONDS
    )


async def verify(url: str, *words: str) -> dict[str, Any]:
    """Replay the world from its genesis with ``agentworld verify``, and return the report."""
    result = await run_cli("verify", "--replay", "--gateway", url, "--output", "json", *words)
    assert result.returncode == 0, result.stderr
    return dict(json.loads(result.stdout))
