"""Tuned CometBFT validators, with a kvstore application that checks signatures.

With its short gossip timers, CometBFT uses CPU time even without transactions. Its processes are therefore suspended
between its loads, so that they take nothing from the other side of the comparison.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import time
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, Self

import uvloop
from websockets.frames import TEXT

from agentworld_util.os_errors import raise_open_file_limit
from tests.bench.generator import TIMEOUT_SECONDS, Connection, Generator, Target, build_frame, opened
from tests.bench.processes import LoadRun, cpu_seconds, free_ports, start, stop_all
from tests.bench.report import ROOT
from tests.integration.blackbox.machines import Host
from tests.waiting import wait_until

VERSION = "1.0.1"
PROGRAMS_DIR = ROOT / f"build/peers/cometbft-{VERSION}"
PACKAGES = {
    "cometbft": "github.com/cometbft/cometbft/cmd/cometbft",
    "signed": "./signed",
}
TRANSACTION_BYTES = 250
TUNING = {
    "timeout_commit": '"10ms"',
    "peer_gossip_sleep_duration": '"10ms"',
    "flush_throttle_timeout": '"10ms"',
    "send_rate": "104857600",
    "recv_rate": "104857600",
    "max_packet_msg_payload_size": "65536",
    "indexer": '"null"',
    "recheck": "false",
    "size": "20000",
    "cache_size": "100000",
    "discard_abci_responses": "true",
}
# A full block needs several round trips. No validator is absent, so a timeout could only discard a good round.
WAN_TUNING = TUNING | {"timeout_propose": '"10s"'}
STEADY_CONNECTIONS = 8


class CometBft:
    """A network that runs inside a ``with`` block, on loopback or on ``hosts`` with consecutive addresses."""

    def __init__(self, folder: Path, *, validators: int, hosts: Sequence[Host] = ()):
        self._folder = folder
        self._namespaces = hosts
        self._hosts = [host.address for host in hosts] or [f"127.0.0.{number + 2}" for number in range(validators)]
        self._p2p_port, self._rpc_port = (26656, 26657) if hosts else free_ports(2, host=self._hosts[0])
        self._targets = [
            Target(url=f"http://{host}:{self._rpc_port}", socket_path="/v1/websocket") for host in self._hosts
        ]
        self._processes: list[subprocess.Popen[bytes]] = []
        self._measured_height = 1
        self._committed: set[bytes] = set()

    def __enter__(self) -> Self:
        raise_open_file_limit()
        build_programs()
        subprocess.run(
            [PROGRAMS_DIR / "cometbft", "testnet", "--v", str(len(self._hosts)), "--o", self._folder,
             "--populate-persistent-peers", "--starting-ip-address", self._hosts[0]],
            check=True, stdout=subprocess.DEVNULL, timeout=120,
        )  # fmt: skip
        try:
            for number, host in enumerate(self._hosts):
                home = self._folder / f"node{number}"
                config = home / "config/config.toml"
                tuning = WAN_TUNING if self._namespaces else TUNING
                config.write_text(tune(config.read_text(), tuning).replace(":26656", f":{self._p2p_port}"))
                command = [
                    PROGRAMS_DIR / "signed", "start", "--home", home, "--proxy_app=kvstore", "--log_level=error",
                    "--consensus.create_empty_blocks=false",
                    f"--p2p.laddr=tcp://{host}:{self._p2p_port}", f"--rpc.laddr=tcp://{host}:{self._rpc_port}",
                ]  # fmt: skip
                if self._namespaces:
                    command = self._namespaces[number].wrap(command)
                self._processes.append(start(command, home / "log"))
            self.load(rate=1, seconds=2)  # a warm-up
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._signal(signal.SIGCONT)
        stop_all(self._processes)

    def load(self, rate: int, seconds: int) -> LoadRun:
        """Send each validator a burst of ``rate`` transactions every second, and commit all that it accepts.

        This is the load of CometBFT's own tool, which would take several percent of the cores to create it.
        A validator with a full mempool refuses transactions, and these do not count. The run lasts from the first burst
        to the votes for the last transaction, whose median time is in the header of the next block.
        """
        bursts = [
            [b"".join(map(_build_broadcast, _create_transactions(rate))) for _ in self._targets] for _ in range(seconds)
        ]
        with self._resumed():
            cpu_before, own_cpu_before = self._cpu_seconds(), time.process_time()
            started = uvloop.run(self._send_bursts(bursts, rate * seconds * len(self._targets)))
            # Each poll takes CPU time from CometBFT, and a late one does not change the measured time.
            wait_until(lambda: min(self._heights()) > self._measured_height + 1, "CometBFT commits a block", pause=0.25)
            wait_until(self._is_drained, "CometBFT has committed all accepted transactions", pause=0.25)
            cpu_used, own_cpu_used = self._cpu_seconds() - cpu_before, time.process_time() - own_cpu_before
            blocks = self._read_new_blocks()
            last_filled = max(height for height, transactions in blocks.items() if transactions)
            decided = datetime.fromisoformat(self._block(last_filled + 1)["header"]["time"]).timestamp()
        return LoadRun(
            committed=sum(map(len, blocks.values())),
            seconds=decided - started,
            cpu_seconds=cpu_used,
            generator_cpu_seconds=own_cpu_used,
        )

    def load_and_wait(self, count: int, *, in_flight: int) -> LoadRun:
        """Commit ``count`` transactions over ``in_flight`` WebSockets to each validator, which wait for their block.

        One subscriber learns how many transactions a block has, and as many connections then send again. CometBFT thus
        sends no receipts. With ``broadcast_tx_commit``, which does, it would have a fraction of this rate.
        """
        transactions = _create_transactions(count)
        with self._resumed():
            run = uvloop.run(self._send_after_commits(transactions, in_flight))
            wait_until(self._is_drained, "all CometBFT validators have the last block", pause=0.25)
            committed = set(itertools.chain(*self._read_new_blocks().values()))
        assert committed == set(transactions), f"CometBFT committed {len(committed)} of {count} transactions"
        return run

    def load_steadily(self, rate: int, seconds: float) -> LoadRun:
        """Send ``rate`` transactions a second, evenly spaced and to the validators in turn, and commit them all.

        Latency runs from the scheduled time of a transaction until the first validator announces its block. That
        announcement has only the height and a count, which costs CometBFT less than a receipt for each transaction.
        """
        transactions = _create_transactions(round(rate * seconds))
        with self._resumed():
            generator, commit_times, cpu_used = uvloop.run(self._send_evenly(transactions, rate))
            wait_until(self._is_drained, "all CometBFT validators have the last block")
            heights = {item: height for height, items in self._read_new_blocks().items() for item in items}
        committed_at = [commit_times[heights[item]] - generator.started for item in transactions]
        return LoadRun(
            committed=len(transactions),
            seconds=max(committed_at),
            cpu_seconds=cpu_used,
            generator_cpu_seconds=generator.cpu_seconds,
            latencies=[moment - number / rate for number, moment in enumerate(committed_at)],
        )

    def verify(self) -> None:
        """Fail if the validators have different states. Each load has checked that no transaction is repeated."""
        with self._resumed():
            hashes = {self._call(host, "abci_info")["response"]["last_block_app_hash"] for host in self._hosts}
        assert len(hashes) == 1, f"the CometBFT validators have different states: {hashes}"

    def count_failed_rounds(self) -> int:
        """Return the number of rounds that ended without a block. They show that a timeout is too short."""
        with self._resumed():
            heights = range(1, self._measured_height + 1)
            commits = [self._call(self._hosts[0], f"commit?height={height}") for height in heights]
        return sum(int(commit["signed_header"]["commit"]["round"]) for commit in commits)

    async def _send_bursts(self, bursts: list[list[bytes]], count: int) -> float:
        """Send the bursts over one WebSocket to each validator, and await ``count`` answers. Return the start time."""
        answered, counter = asyncio.Event(), itertools.count(1)

        def note_answer(*_: object) -> None:
            if next(counter) == count:
                answered.set()

        connections = [Connection(target, note_answer) for target in self._targets]
        async with opened(connections), asyncio.timeout(TIMEOUT_SECONDS):
            started = time.time()
            for second, burst in enumerate(bursts):
                await asyncio.sleep(started + second - time.time())
                for connection, data in zip(connections, burst, strict=True):
                    connection.transport.write(data)
            await answered.wait()
        return started

    async def _send_after_commits(self, transactions: list[bytes], in_flight: int) -> LoadRun:
        calls = deque(map(_build_broadcast, transactions))
        connections = [Connection(target, lambda *_: None) for _ in range(in_flight) for target in self._targets]
        turns = itertools.cycle(connections)

        def send(count: int) -> None:
            for connection in itertools.islice(turns, min(count, len(calls))):
                connection.transport.write(calls.popleft())

        commits = _CommitWatch(self._targets[0], len(transactions), on_block=send)
        async with opened([*connections, commits.connection]), asyncio.timeout(TIMEOUT_SECONDS):
            await commits.subscribe()
            cpu_before, own_cpu_before, started = self._cpu_seconds(), time.process_time(), time.perf_counter()
            send(len(connections))
            await commits.all_committed.wait()
            return LoadRun(
                committed=len(transactions),
                seconds=time.perf_counter() - started,
                cpu_seconds=self._cpu_seconds() - cpu_before,
                generator_cpu_seconds=time.process_time() - own_cpu_before,
            )

    async def _send_evenly(self, transactions: list[bytes], rate: int) -> tuple[Generator, dict[int, float], float]:
        """Return the generator after its run, the time of each block's announcement, and the validators' CPU time."""
        targets, calls = self._targets, list(map(_build_broadcast, transactions))
        messages = {target: calls[number :: len(targets)] for number, target in enumerate(targets)}
        generator = Generator(messages, connections=STEADY_CONNECTIONS, interval=1 / rate)
        commits = _CommitWatch(targets[0], len(transactions))
        async with opened([*generator.connections, commits.connection]), asyncio.timeout(TIMEOUT_SECONDS):
            await commits.subscribe()
            cpu_before = self._cpu_seconds()
            await generator.run()
            if refusals := [answer for answer in map(json.loads, generator.answers) if "error" in answer]:
                raise AssertionError(f"CometBFT refused {len(refusals)} transactions; last error: {refusals[-1]}")
            await commits.all_committed.wait()
            return generator, commits.times, self._cpu_seconds() - cpu_before

    @contextmanager
    def _resumed(self) -> Iterator[None]:
        self._signal(signal.SIGCONT)
        wait_until(self._is_connected, "the CometBFT validators are connected")
        yield
        self._signal(signal.SIGSTOP)

    def _signal(self, number: signal.Signals) -> None:
        for process in self._processes:
            process.send_signal(number)

    def _cpu_seconds(self) -> float:
        return cpu_seconds(process.pid for process in self._processes)

    def _read_new_blocks(self) -> dict[int, list[bytes]]:
        """Return the transactions of each block since the last call, by height. Fail if one is committed twice."""
        first_height, self._measured_height = self._measured_height + 1, min(self._heights())
        blocks = {
            height: _transactions(self._block(height)) for height in range(first_height, self._measured_height + 1)
        }
        for transaction in itertools.chain(*blocks.values()):
            assert transaction not in self._committed, "CometBFT committed a transaction twice"
            self._committed.add(transaction)
        return blocks

    def _heights(self) -> list[int]:
        return [int(self._call(host, "status")["sync_info"]["latest_block_height"]) for host in self._hosts]

    def _is_connected(self) -> bool:
        try:
            return all(int(self._call(host, "net_info")["n_peers"]) == len(self._hosts) - 1 for host in self._hosts)
        except OSError:
            return False

    def _is_drained(self) -> bool:
        if any(int(self._call(host, "num_unconfirmed_txs")["n_txs"]) for host in self._hosts):
            return False
        # An empty block follows the last transactions, because they have changed the application's hash.
        heights = self._heights()
        return len(set(heights)) == 1 and not _transactions(self._block(heights[0]))

    def _block(self, height: int) -> dict[str, Any]:
        return self._call(self._hosts[0], f"block?height={height}")["block"]

    def _call(self, host: str, path: str) -> dict[str, Any]:
        with urllib.request.urlopen(f"http://{host}:{self._rpc_port}/{path}", timeout=30) as response:
            return json.load(response)["result"]


class _CommitWatch:
    """A subscription that notes when one validator announces each block. ``on_block`` gets its transaction count."""

    def __init__(self, target: Target, transactions: int, *, on_block: Callable[[int], None] = lambda _: None):
        self._on_block = on_block
        self.connection = Connection(target, self._note)
        self.times: dict[int, float] = {}
        self.all_committed = asyncio.Event()
        self._missing = transactions
        self._subscribed = asyncio.Event()

    async def subscribe(self) -> None:
        self.connection.transport.write(_build_call("subscribe", query="tm.event = 'NewBlockEvents'"))
        await self._subscribed.wait()

    def _note(self, _: Connection, message: bytes) -> None:
        now, result = time.perf_counter(), json.loads(message)["result"]
        self._subscribed.set()
        if "data" in result:
            block = result["data"]["value"]
            self.times[int(block["height"])] = now
            self._missing -= int(block["num_txs"])
            self._on_block(int(block["num_txs"]))
            if self._missing <= 0:
                self.all_committed.set()


def tune(config: str, tuning: Mapping[str, str]) -> str:
    """Return the text of a config.toml with the settings of ``tuning``."""
    for name, value in tuning.items():
        config, count = re.subn(rf"(?m)^{name} = .*$", f"{name} = {value}", config)
        assert count == 1, f"CometBFT's config.toml has the setting {name} {count} times; update TUNING"
    return config


def build_programs() -> None:
    """Build CometBFT and the application, unless they exist already."""
    if all((PROGRAMS_DIR / name).exists() for name in PACKAGES):
        return
    if shutil.which("go") is None:
        raise FileNotFoundError("building CometBFT needs Go; install it, or choose other subjects with BENCH=")
    subprocess.run(
        ["go", "build", "-trimpath", "-ldflags=-s -w", "-o", f"{PROGRAMS_DIR}/", *PACKAGES.values()],
        cwd=Path(__file__).parent / "cometbft",
        env={**os.environ, "CGO_ENABLED": "0"},
        timeout=900,
        check=True,
    )


def _transactions(block: dict[str, Any]) -> list[bytes]:
    return [base64.b64decode(item) for item in block["data"]["txs"] or []]


def _build_call(method: str, **parameters: str) -> bytes:
    return build_frame(json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}).encode(), TEXT)


def _create_transactions(count: int) -> list[bytes]:
    """Return transactions that all set the same key, like those of CometBFT's own load tool."""
    return [f"a={secrets.token_hex(TRANSACTION_BYTES // 2 - 1)}".encode() for _ in range(count)]


def _build_broadcast(transaction: bytes) -> bytes:
    return _build_call("broadcast_tx_sync", tx=base64.b64encode(transaction).decode())
