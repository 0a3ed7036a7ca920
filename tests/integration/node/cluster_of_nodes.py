"""Run the nodes of a world as processes on loopback, without a supervisor, so that tests can signal each one."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, Self

import aiohttp

from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_core.messages import ActionEnvelope
from agentworld_supervisor.ports import free_port
from tests import processes
from tests.unit.node.material import Material
from tests.waiting import until

PATIENCE = 200.0
"""Timeout in seconds. Only a hang reaches it, even where a process needs a minute to start."""
CLI = (sys.executable, "-m", "agentworld_node")


class NodeProcess:
    """A node that runs in a subprocess. As a context manager, it is started and finally killed."""

    def __init__(self, name: str, config: Path, ports: tuple[int, int], log: Path):
        self.name = name
        self.p2p_port, self.http_port = ports
        self.log = log
        self.code = ""
        """A directory to put first on PYTHONPATH, such as the code of a release."""
        self.variables: dict[str, str] = {}
        """Environment variables that replace those of the test."""
        self._config = config
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self.end()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.http_port}"

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def runs(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        assert not self.runs
        with self.log.open("ab") as out:
            self._process = processes.Popen(
                self.command(), stdout=out, stderr=out, stdin=subprocess.DEVNULL, env=self.environment()
            )

    def command(self) -> Sequence[str]:
        return (*CLI, "node", "--config", str(self._config), "--log-level", "info")

    def environment(self) -> dict[str, str]:
        variables = os.environ | self.variables
        path = [self.code, variables.get("PYTHONPATH", "")]
        return variables | {"PYTHONPATH": os.pathsep.join(filter(None, path))}

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    async def ended(self, *, seconds: float = PATIENCE) -> int:
        """Wait until the process exits, and return its exit code."""
        assert self._process is not None
        return int(await asyncio.to_thread(self._process.wait, seconds))

    async def kill(self) -> None:
        self.signal(signal.SIGKILL)
        await self.ended()

    async def stop(self) -> int:
        self.signal(signal.SIGTERM)
        return await self.ended()

    def end(self) -> None:
        """Kill the process if it is still running."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._process.wait()

    def client(self, *, patience: float = PATIENCE, **options: Any) -> GatewayClient:
        return GatewayClient(self.url, patience=patience, **options)

    async def status(self) -> dict[str, Any] | None:
        """Return the node's status, or None if the request fails."""
        try:
            async with self.client(patience=0, request_timeout=5) as client:
                return await client.status()
        except GatewayUnreachable, GatewayError:
            return None

    async def height(self) -> int:
        """Wait until the node responds, and return the height of its head."""
        found: dict[str, Any] = await until(self.status, f"{self.name} answers")
        return int(found["head"]["height"])

    async def get(self, path: str, *, seconds: float = 5) -> tuple[int, str]:
        """Send a GET request and return status and body, or (0, reason) if there is no response in time."""
        try:
            timeout = aiohttp.ClientTimeout(total=seconds)
            async with aiohttp.ClientSession(timeout=timeout) as session, session.get(self.url + path) as response:
                return response.status, await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            return 0, str(error)

    async def is_ready(self) -> bool:
        return (await self.get("/readyz"))[0] == 200

    async def metric(self, name: str) -> float:
        """Return the value of the series with exactly this name and labels, or 0 if it is absent."""
        status, page = await self.get("/metrics", seconds=PATIENCE)
        assert status == 200, page
        lines = [line for line in page.splitlines() if line.startswith(f"{name} ")]
        return float(lines[0].rsplit(" ", 1)[1]) if lines else 0.0


async def committed(client: GatewayClient, actions: Sequence[ActionEnvelope]) -> list[dict[str, Any]]:
    """Submit actions, resubmitting until a busy node reports all as committed, and return the receipts."""

    async def look() -> list[dict[str, Any]] | None:
        receipts = await client.submit(actions, wait=True)
        done = [receipt.get("status") == "committed" for receipt in receipts]
        assert not any("error" in receipt for receipt in receipts), receipts
        return receipts if all(done) else None

    receipts: list[dict[str, Any]] = await until(look, "the actions are committed")
    return receipts


class Cluster:
    """The node processes of a world. ``end`` kills all that are still running."""

    def __init__(self, material: Material):
        self.material = material
        ports = {name: (free_port(), free_port()) for name in material.names}
        material.write_peers({name: p2p for name, (p2p, _) in ports.items()})
        self.nodes: dict[str, NodeProcess] = {}
        for name in material.names:
            p2p, http = ports[name]
            config = material.write_config(material.config(name, p2p_port=p2p, http_port=http))
            self.nodes[name] = NodeProcess(name, config, (p2p, http), material.folder / f"{name}.log")

    def __getitem__(self, name: str) -> NodeProcess:
        return self.nodes[name]

    def end(self) -> None:
        for node in self.nodes.values():
            node.end()

    def logs(self) -> str:
        logs = [node.log for node in self.nodes.values() if node.log.exists()]
        return "".join(f"\n=== {log}\n{log.read_text()[-4000:]}" for log in logs)

    async def start(self, *names: str) -> None:
        """Start the named nodes, or all nodes, and wait until they are ready."""
        chosen = names or tuple(self.nodes)
        for name in chosen:
            self.nodes[name].start()
        await self.ready(*chosen)

    async def ready(self, *names: str) -> None:
        for name in names or tuple(self.nodes):
            await until(self.nodes[name].is_ready, f"{name} is ready")

    async def leader(self, *, other_than: str = "", over: int = 0) -> tuple[str, int]:
        """Wait until a majority of the running nodes reports the same leader, and return its id and term.

        The leader must differ from `other_than`, and its term must be greater than `over`.
        """

        async def look() -> tuple[str, int] | None:
            seen: dict[tuple[str, int], int] = {}
            running = [node for node in self.nodes.values() if node.runs]
            for status in await asyncio.gather(*(node.status() for node in running)):
                if status is not None and status["writer"]["holder"]:
                    key = (status["writer"]["holder"], status["writer"]["term"])
                    seen[key] = seen.get(key, 0) + 1
            if not seen:
                return None
            best = max(seen, key=lambda key: (seen[key], key[1]))
            fits = best[0] != other_than and best[1] > over
            return best if fits and seen[best] * 2 > len(running) else None

        found: tuple[str, int] = await until(look, f"a writer other than {other_than or 'nobody'}")
        return found

    async def all_report(self, condition: Callable[[dict[str, Any]], object]) -> bool:
        """Return whether every running node has a status that meets the condition."""
        statuses = await asyncio.gather(*(node.status() for node in self.nodes.values() if node.runs))
        return all(status is not None and condition(status) for status in statuses)

    async def commit(self, name: str, actions: Sequence[ActionEnvelope]) -> list[dict[str, Any]]:
        """Submit actions to a node, and return the receipts once all are committed."""
        async with self.nodes[name].client() as client:
            return await committed(client, actions)

    async def same_head(self, *names: str) -> dict[str, Any]:
        """Wait until the named nodes, or all nodes, have the same head, and return it."""

        async def look() -> dict[str, Any] | None:
            statuses = [await self.nodes[name].status() for name in names or tuple(self.nodes)]
            heads = [status["head"] for status in statuses if status is not None]
            same = len(heads) == len(statuses) and len({head["block_hash"] for head in heads}) == 1
            return heads[0] if same else None

        head: dict[str, Any] = await until(look, "all have the same head")
        return head


@contextlib.asynccontextmanager
async def cluster(material: Material) -> AsyncIterator[Cluster]:
    """Yield a cluster that is not started yet. Print the tail of each log if the test fails."""
    made = Cluster(material)
    try:
        yield made
    except BaseException:
        sys.stderr.write(made.logs())
        raise
    finally:
        made.end()


async def run_cli(*words: str, seconds: float = PATIENCE) -> tuple[int, str, str]:
    """Run ``agentworld`` in a subprocess, and return its exit code, stdout and stderr."""
    process = await processes.create_subprocess_exec(
        *CLI,
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=os.environ | {"COLUMNS": "200"},
    )
    try:
        out, err = await asyncio.wait_for(process.communicate(), seconds)
    except BaseException:
        process.kill()
        await process.wait()
        raise
    return process.returncode or 0, out.decode(), err.decode()


def as_json(text: str) -> Any:
    return json.loads(text)
