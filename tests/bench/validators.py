"""Validators as real processes on loopback, with TLS, fsync and a file lease, and an HTTP load generator for them."""

from __future__ import annotations

import asyncio
import itertools
import json
import ssl
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Self

import aiohttp

from agentworld_client.credentials import Credentials
from agentworld_client.gateway import CBOR, GatewayClient
from agentworld_core.access import ACCESS_FILE
from agentworld_core.codec import encode
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.messages import ActionEnvelope, Actions, GenesisModule, Parameters
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.storage.world_file import WORLD_DB, WorldFile
from tests.bench.processes import LoadRun, cpu_seconds, free_ports, start, stop_all
from tests.bench.protection import write_access_file
from tests.unit.node.material import Material
from tests.waiting import wait_until

TIMEOUT_SECONDS = 300


class Validators:
    """A world that runs inside a ``with`` block. Its loads take their actions from ``actions``.

    If it is ``protected``, clients need TLS and a token, which are in ``credentials``.
    """

    def __init__(
        self,
        folder: Path,
        *,
        count: int,
        actions: Iterable[ActionEnvelope] = (),
        parameters: Parameters = NEW_WORLD,
        modules: Sequence[GenesisModule] = (),
        protected: bool = False,
    ):
        folder.mkdir()
        names = [f"v{number}" for number in range(count)]
        self.material = Material(folder, validators=names, parameters=parameters, lease=LeaseConfig(), modules=modules)
        ports = free_ports(3 * count)
        self.p2p_ports = dict(zip(names, ports[:count], strict=True))
        self._http_ports = dict(zip(names, ports[count : 2 * count], strict=True))
        self._internal_ports = dict(zip(names, ports[2 * count :], strict=True)) if protected else {}
        self.credentials = write_access_file(folder) if protected else Credentials()
        self.urls = [f"{'https' if protected else 'http'}://127.0.0.1:{port}" for port in self._http_ports.values()]
        self.data_dir = self.material.node_folder(names[0]) / "data"
        self._actions = iter(actions)
        self._processes: list[subprocess.Popen[bytes]] = []
        # The sum of the hashes of all ids stands for the actions that were sent. A list would grow for an hour.
        self._checksum = 0

    def __enter__(self) -> Self:
        self.material.write_peers(self.p2p_ports)
        try:
            for name, p2p_port in self.p2p_ports.items():
                config = self.material.config(
                    name,
                    p2p_port=p2p_port,
                    http_port=self._http_ports[name],
                    # All load comes from one address.
                    mempool_max_per_actor=10_000,
                    mempool_max_per_source=0,
                )
                command = [
                    sys.executable,
                    "-m",
                    "agentworld_node",
                    "node",
                    "--config",
                    self.material.write_config(config),
                ]
                if port := self._internal_ports.get(name):
                    command += ["--access-file", self.material.folder / ACCESS_FILE, "--internal-port", str(port)]
                log_file = self.material.folder / f"{name}.log"
                self._processes.append(start(command, log_file))
            wait_until(self._are_ready, "the validators are ready", seconds=TIMEOUT_SECONDS)
        except BaseException:
            stop_all(self._processes)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        stop_all(self._processes)

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def heights(self) -> list[int]:
        return [json.loads(_get(f"{url}/v1/status", self.credentials))["head"]["height"] for url in self.urls]

    def stored_bytes(self) -> int:
        """Return the size of the first validator's database, without its free pages."""
        with WorldFile.open_read_only(self.data_dir / WORLD_DB) as file:
            return file.used_bytes

    def load(self, count: int, *, per_request: int = 256, in_flight: int = 6, rate: float | None = None) -> LoadRun:
        """Commit ``count`` actions, as fast as possible or at ``rate`` a second. Fail unless all of them succeed.

        The actions are signed beforehand. Requests go to the validators in turn, with ``in_flight`` open at each.
        The clock starts once the connections are open, because real clients keep theirs for longer than one run.
        """
        bodies = [self._sign_request(min(per_request, count - first)) for first in range(0, count, per_request)]
        queues = {url: iter(bodies[number :: len(self.urls)]) for number, url in enumerate(self.urls)}
        sender = _Sender(self.credentials, interval=rate and per_request / rate)
        cpu_before = cpu_seconds(self.pids)
        seconds = asyncio.run(sender.send(queues, in_flight))
        if sender.succeeded != count:
            raise AssertionError(f"{sender.succeeded} of {count} actions succeeded; last error: {sender.last_error}")
        # A validator outside the quorum may still be executing the last blocks, and that CPU time counts too.
        height = max(self.heights())
        wait_until(lambda: min(self.heights()) >= height, f"all validators have block {height}")
        cpu_used = cpu_seconds(self.pids) - cpu_before
        return LoadRun(committed=count, seconds=seconds, cpu_seconds=cpu_used, latencies=sender.latencies)

    def offer(self, seconds: float, *, per_request: int, in_flight: int, rate: float) -> int:
        """Offer the first validator up to ``rate`` actions a second for a time, and return how many succeeded.

        The actions are signed on demand, so a slow validator gets fewer of them and no backlog builds up.
        """
        deadline = time.monotonic() + seconds

        def sign_until_deadline() -> Iterator[bytes]:
            for _ in range(round(seconds * rate / per_request)):
                if time.monotonic() < deadline:
                    yield self._sign_request(per_request)

        sender = _Sender(self.credentials, interval=per_request / rate)
        asyncio.run(sender.send({self.urls[0]: sign_until_deadline()}, in_flight))
        if sender.last_error:
            print(f"some actions did not succeed; last error: {sender.last_error}", flush=True)
        return sender.succeeded

    def verify(self) -> None:
        """Fail unless all validators have the same chain, with every action that was sent exactly once."""
        asyncio.run(self._verify(min(self.heights())))

    async def _verify(self, height: int) -> None:
        hashes = set()
        for url in self.urls:
            async with GatewayClient(url, credentials=self.credentials) as client:
                hashes.add(block_hash_of((await client.blocks(height, limit=1))[0].block))
        assert len(hashes) == 1, f"the validators have different blocks at height {height}: {hashes}"
        checksum, next_height = 0, 1
        async with GatewayClient(self.urls[-1], credentials=self.credentials) as client:
            while next_height <= height:
                bundles = await client.blocks(next_height)
                assert bundles, f"block {next_height} is missing"
                checksum += sum(hash(action.action_id) for bundle in bundles for action in bundle.batch.actions)
                next_height += len(bundles)
        assert checksum == self._checksum, "an acknowledged action is missing from the ledger, or is in it twice"

    def _sign_request(self, count: int) -> bytes:
        actions = tuple(itertools.islice(self._actions, count))
        self._checksum += sum(hash(action.action_id) for action in actions)
        return encode(Actions(actions))

    def _are_ready(self) -> bool:
        if any(process.poll() is not None for process in self._processes):
            raise ChildProcessError(f"a validator has exited; see the logs in {self.material.folder}")
        internal_urls = [f"https://127.0.0.1:{port}" for port in self._internal_ports.values()]
        try:
            for url in internal_urls or self.urls:
                # Like a kubelet, accept the self-signed certificate of an internal port.
                _get(f"{url}/readyz", Credentials(tls=ssl._create_unverified_context()))
        except OSError:
            return False
        return True


class _Sender:
    """Post requests, one every ``interval`` seconds if that is given, and wait until their actions are committed."""

    def __init__(self, credentials: Credentials, *, interval: float | None):
        self._credentials = credentials
        self._headers = {"Content-Type": CBOR, **_authorization(credentials)}
        self._interval = interval
        self._turns = itertools.count()
        self._started = time.perf_counter()
        self.succeeded = 0
        self.last_error: object = None
        self.latencies: list[float] = []

    async def send(self, queues: Mapping[str, Iterator[bytes]], in_flight: int) -> float:
        """Send all requests, and return the seconds from the first one to the last response."""
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)
        connector = aiohttp.TCPConnector(limit=0, ssl=self._credentials.tls or True)
        async with aiohttp.ClientSession(timeout=timeout, connector=connector) as session:
            await asyncio.gather(*(self._connect(session, url) for url in queues for _ in range(in_flight)))
            self._started = time.perf_counter()
            async with asyncio.TaskGroup() as tasks:
                for _ in range(in_flight):
                    for url, bodies in queues.items():
                        tasks.create_task(self._post_all(session, url, bodies))
            return time.perf_counter() - self._started

    async def _connect(self, session: aiohttp.ClientSession, url: str) -> None:
        """Leave an open connection in the session's pool."""
        async with session.get(f"{url}/v1/status", headers=self._headers) as response:
            await response.read()

    async def _post_all(self, session: aiohttp.ClientSession, url: str, bodies: Iterator[bytes]) -> None:
        address = f"{url}/v1/actions?wait=committed&timeout_s=120"
        for body in bodies:
            # Latency counts from the scheduled time. Otherwise a stall would hide the delay of the requests behind it.
            due = time.perf_counter()
            if self._interval:
                due = self._started + next(self._turns) * self._interval
                await asyncio.sleep(due - time.perf_counter())
            async with session.post(address, data=body, headers=self._headers) as response:
                answer = await response.json()
            self.latencies.append(time.perf_counter() - due)
            for result in answer.get("results", [answer]):
                if result.get("status") == "committed" and result["ok"]:
                    self.succeeded += 1
                else:
                    self.last_error = result


def _authorization(credentials: Credentials) -> dict[str, str]:
    return {"Authorization": f"Bearer {credentials.token}"} if credentials.token else {}


def _get(url: str, credentials: Credentials) -> bytes:
    request = urllib.request.Request(url, headers=_authorization(credentials))
    with urllib.request.urlopen(request, timeout=60, context=credentials.tls) as response:
        return response.read()
