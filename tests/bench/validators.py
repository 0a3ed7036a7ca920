"""Validators as real processes, with TLS, fsync and a file lease, and the loads for them."""

from __future__ import annotations

import asyncio
import itertools
import json
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import uvloop

from agentworld_client.access.credentials import Credentials
from agentworld_client.connection.transport import CBOR
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import ACCESS_FILE
from agentworld_core.codec import decode_value, encode
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.messages import ActionEnvelope, Actions, BlockBundle, GenesisModule, Parameters
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.storage.world_file import WORLD_DB, WorldFile
from agentworld_util.os_errors import raise_open_file_limit
from tests.bench.generator import Generator, Target, build_frame, opened
from tests.bench.processes import LoadRun, cpu_seconds, free_ports, start, stop_all
from tests.bench.protection import write_access_file
from tests.integration.blackbox.machines import Host
from tests.unit.node.material import Material, peer_id
from tests.waiting import wait_until

TIMEOUT_SECONDS = 300
# A node that is starting changes its HTTP server once, and may never answer a request that arrives at that moment.
PROBE_SECONDS = 2
WAIT_QUERY = "wait=committed&timeout_s=120"
# Like a kubelet, accept the self-signed certificate of an internal port.
_MONITOR = Credentials(tls=ssl._create_unverified_context())


class Validators:
    """A world that runs inside a ``with`` block. Its loads take their actions from ``actions``.

    The rules must refuse the actions of the ``refused_kinds``, and accept all others.

    As in a new World, clients need a token, which is in ``credentials``. With ``tls``, they use HTTPS, and with
    ``tickets``, the world also accepts those of ``issue_ticket``. The nodes import their packages from the directories
    ``code``, if given.

    The validators run on loopback, or each on one of ``hosts``. They are numbered from 0. Loads and checks leave out
    those whose number is in ``absent``.
    """

    def __init__(
        self,
        folder: Path,
        *,
        count: int,
        actions: Iterable[ActionEnvelope] = (),
        refused_kinds: Collection[str] = (),
        parameters: Parameters = NEW_WORLD,
        modules: Sequence[GenesisModule] = (),
        tls: bool = False,
        tickets: bool = False,
        code: Sequence[Path] = (),
        python: Path = Path(sys.executable),
        hosts: Sequence[Host] = (),
    ):
        folder.mkdir()
        names = [f"v{number}" for number in range(count)]
        self.material = Material(folder, validators=names, parameters=parameters, lease=LeaseConfig(), modules=modules)
        ports = free_ports(3 * count)
        self.p2p_ports = dict(zip(names, ports[:count], strict=True))
        self._http_ports = dict(zip(names, ports[count : 2 * count], strict=True))
        self._internal_ports = dict(zip(names, ports[2 * count :], strict=True))
        self.credentials = write_access_file(folder, tls=tls, tickets=tickets)
        self.hosts = hosts
        self._addresses = [host.address for host in hosts] or ["127.0.0.1"] * count
        self.urls = [
            f"{'https' if tls else 'http'}://{address}:{port}"
            for address, port in zip(self._addresses, self._http_ports.values(), strict=True)
        ]
        self._internal_urls = [
            f"https://{address}:{port}"
            for address, port in zip(self._addresses, self._internal_ports.values(), strict=True)
        ]
        self.absent: set[int] = set()
        self.data_dir = self.material.node_folder(names[0]) / "data"
        self.code = code
        self._python = python
        self._actions = iter(actions)
        self._refused_kinds, self._refusals = refused_kinds, 0
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        # The sum of the hashes of all ids stands for the actions that were sent. A list would grow for an hour.
        self._checksum = 0

    def __enter__(self) -> Self:
        raise_open_file_limit()
        peers = [
            {"node_id": name, "peer_id": peer_id(name), "addresses": [f"{address}:{port}"]}
            for address, (name, port) in zip(self._addresses, self.p2p_ports.items(), strict=True)
        ]
        self.material.peers_file.write_text(json.dumps(peers))
        try:
            for number in range(len(self.urls)):
                self.start(number)
            wait_until(self._are_ready, "the validators are ready", seconds=TIMEOUT_SECONDS)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        stop_all(list(self._processes.values()))

    def start(self, number: int) -> None:
        """Start a validator, without waiting for it."""
        name, address = self.material.validators[number], self._addresses[number]
        config = self.material.config(
            name,
            p2p_host=address,
            p2p_port=self.p2p_ports[name],
            http_host=address,
            http_port=self._http_ports[name],
            # All load comes from one address.
            mempool_max_per_actor=10_000,
            mempool_max_per_source=0,
        )
        command = [self._python, "-m", "agentworld_node", "node", "--config", self.material.write_config(config)]
        command += ["--access-file", self.material.folder / ACCESS_FILE]
        command += ["--internal-port", str(self._internal_ports[name])]
        if self.hosts:
            command = self.hosts[number].wrap(command)
        self._processes[number] = start(command, self.material.folder / f"{name}.log", code=self.code)
        self.absent.discard(number)

    def stop(self, number: int) -> None:
        stop_all([self._processes.pop(number)])
        self.absent.add(number)

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes.values()]

    @property
    def present_urls(self) -> list[str]:
        return [url for number, url in enumerate(self.urls) if number not in self.absent]

    def get(self, url: str, path: str, *, seconds: float = 60) -> bytes:
        return _get(url + path, self.credentials, seconds=seconds)

    def monitor(self, url: str, path: str, *, seconds: float = 60) -> bytes:
        """Read a probe or the metrics of the validator at ``url`` from its internal port."""
        return _get(self._internal_urls[self.urls.index(url)] + path, _MONITOR, seconds=seconds)

    def heights(self) -> list[int]:
        return [json.loads(self.get(url, "/v1/status"))["head"]["height"] for url in self.present_urls]

    def leader(self) -> int:
        """Return the number of the validator that holds the lease."""
        return self.material.validators.index(json.loads(self.get(self.present_urls[0], "/v1/writer"))["holder_id"])

    def follower_url(self) -> str:
        """Return the address of a validator that is not the leader."""
        leader_url = self.urls[self.leader()]
        return next(url for url in self.present_urls if url != leader_url)

    async def read_blocks(self, first: int, last: int) -> AsyncIterator[BlockBundle]:
        """Yield the blocks from height ``first`` to ``last``."""
        async with GatewayClient(self.present_urls[-1], credentials=self.credentials) as client:
            while first <= last:
                bundles = await client.blocks(first, limit=min(64, last - first + 1))
                assert bundles, f"block {first} is missing"
                for bundle in bundles:
                    yield bundle
                first += len(bundles)

    def stored_bytes(self) -> int:
        """Return the size of the first validator's database, without its free pages."""
        with WorldFile.open_read_only(self.data_dir / WORLD_DB) as file:
            return file.used_bytes

    def settled_cpu_seconds(self) -> float:
        """Return the validators' CPU time so far. Wait for any of them that is still executing the last blocks."""
        heights = self.heights()
        if min(heights) < max(heights):
            wait_until(lambda: min(self.heights()) >= max(heights), f"all validators have block {max(heights)}")
        return cpu_seconds(self.pids)

    def load(
        self,
        count: int,
        *,
        per_request: int = 256,
        in_flight: int = 6,
        rate: float | None = None,
        socket: bool = False,
        urls: Sequence[str] = (),
    ) -> LoadRun:
        """Commit ``count`` actions, as fast as possible or at ``rate`` a second. Fail if one ends unexpectedly.

        The actions are signed beforehand. Requests go to ``urls`` or to all validators in turn, over ``in_flight``
        connections to each. With ``socket``, these are WebSockets, and each message has one action.
        The clock starts once the connections are open, because real clients keep theirs for longer than one run.
        """
        per_request, self._refusals = 1 if socket else per_request, 0
        targets = [self._create_target(url, socket) for url in urls or self.present_urls]
        messages: dict[Target, list[bytes]] = {target: [] for target in targets}
        for first, target in zip(range(0, count, per_request), itertools.cycle(targets)):
            messages[target].append(self._sign_message(target, min(per_request, count - first)))
        generator, cpu_used = uvloop.run(self._send(messages, in_flight, interval=rate and per_request / rate))
        self.heights()  # lets the validators close the connections before another load starts
        succeeded, last_error = _count_successes(generator.answers, decode_value if socket else json.loads)
        if succeeded != (expected := count - self._refusals):
            raise AssertionError(f"{succeeded} of {expected} actions succeeded; last error: {last_error}")
        return LoadRun(
            committed=count,
            seconds=generator.seconds,
            cpu_seconds=cpu_used,
            generator_cpu_seconds=generator.cpu_seconds,
            latencies=generator.latencies,
        )

    def offer(self, seconds: float, *, per_request: int, in_flight: int, rate: float) -> int:
        """Offer the first validator up to ``rate`` actions a second for a time, and return how many succeeded.

        The actions are signed on demand, so a slow validator gets fewer of them and no backlog builds up.
        """
        target = self._create_target(self.urls[0], socket=False)

        def sign_until_deadline() -> Iterator[bytes]:
            deadline = time.monotonic() + seconds
            for _ in range(round(seconds * rate / per_request)):
                if time.monotonic() < deadline:
                    yield self._sign_message(target, per_request)

        generator, _ = uvloop.run(self._send({target: sign_until_deadline()}, in_flight, interval=per_request / rate))
        succeeded, last_error = _count_successes(generator.answers, json.loads)
        if last_error:
            print(f"some actions did not succeed; last error: {last_error}", flush=True)
        return succeeded

    def take_actions(self, count: int) -> tuple[ActionEnvelope, ...]:
        """Return the next actions, which the caller must commit."""
        actions = tuple(itertools.islice(self._actions, count))
        self.expect(action.action_id for action in actions)
        self._refusals += sum(action.action_kind in self._refused_kinds for action in actions)
        return actions

    def expect(self, action_ids: Iterable[str]) -> None:
        """Note actions that ``verify`` must find in the ledger."""
        self._checksum += sum(map(hash, action_ids))

    def verify(self) -> None:
        """Fail unless all validators have the same chain, with every action that was sent exactly once."""
        asyncio.run(self._verify(min(self.heights())))

    async def _verify(self, height: int) -> None:
        hashes = set()
        for url in self.present_urls:
            async with GatewayClient(url, credentials=self.credentials) as client:
                hashes.add(block_hash_of((await client.blocks(height, limit=1))[0].block))
        assert len(hashes) == 1, f"the validators have different blocks at height {height}: {hashes}"
        checksum = 0
        async for bundle in self.read_blocks(1, height):
            checksum += sum(hash(action.action_id) for action in bundle.batch.actions)
        assert checksum == self._checksum, "an acknowledged action is missing from the ledger, or is in it twice"

    async def _send(
        self, messages: dict[Target, Iterable[bytes]], connections: int, *, interval: float | None
    ) -> tuple[Generator, float]:
        """Return the generator after its run, and the CPU time that the validators have used for it."""
        generator = Generator(messages, connections=connections, interval=interval)
        async with opened(generator.connections):
            cpu_before = cpu_seconds(self.pids)
            await generator.run()
            return generator, self.settled_cpu_seconds() - cpu_before

    def _create_target(self, url: str, socket: bool) -> Target:
        socket_path = f"/v1/socket?{WAIT_QUERY}" if socket else ""
        return Target(url=url, socket_path=socket_path, token=self.credentials.token, tls=self.credentials.tls)

    def _sign_message(self, target: Target, count: int) -> bytes:
        actions = self.take_actions(count)
        if target.socket_path:
            return build_frame(encode(*actions))
        body = encode(Actions(actions))
        return target.build_request("POST", f"/v1/actions?{WAIT_QUERY}", {"Content-Type": CBOR}, body)

    def _are_ready(self) -> bool:
        if any(process.poll() is not None for process in self._processes.values()):
            raise ChildProcessError(f"a validator has exited; see the logs in {self.material.folder}")
        try:
            for url in self.urls:
                self.monitor(url, "/readyz", seconds=PROBE_SECONDS)
        except OSError:
            return False
        return True


def _count_successes(answers: Iterable[bytes], parse: Callable[[bytes], Any]) -> tuple[int, object]:
    """Return the number of successful receipts in the answers, and the last result that is not one, or None."""
    succeeded, last_error = 0, None
    for answer in map(parse, answers):
        for result in answer.get("results", [answer]):
            if result.get("status") == "committed" and result["ok"]:
                succeeded += 1
            else:
                last_error = result
    return succeeded, last_error


def _get(url: str, credentials: Credentials, *, seconds: float) -> bytes:
    headers = {"Authorization": f"Bearer {credentials.token}"} if credentials.token else {}
    request = urllib.request.Request(url, headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=seconds, context=credentials.tls) as response:
            return response.read()
    except urllib.error.HTTPError as error:
        error.close()  # it is also the response, and callers wait for a node by ignoring it
        raise
