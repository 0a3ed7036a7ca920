"""CometBFT validators on loopback, with a kvstore application that checks signatures, loaded by CometBFT's own tool.

All settings are the defaults, except that ``create_empty_blocks`` is off. Otherwise CometBFT would use CPU time while
the other side of the comparison runs.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import urllib.request
from datetime import datetime
from pathlib import Path
from typing import Any, Self

from google.protobuf.empty_pb2 import Empty
from google.protobuf.timestamp_pb2 import Timestamp
from google.protobuf.unknown_fields import UnknownFieldSet

from tests.bench.processes import LoadRun, cpu_seconds, free_ports, start, stop_all
from tests.bench.report import ROOT
from tests.waiting import wait_until

VERSION = "1.0.1"
PROGRAMS_DIR = ROOT / f"build/peers/cometbft-{VERSION}"
PACKAGES = {
    "cometbft": "github.com/cometbft/cometbft/cmd/cometbft",
    "load": "github.com/cometbft/cometbft/test/loadtime/cmd/load",
    "signed": "./signed",
}
TRANSACTION_BYTES = 250


class CometBft:
    """A network that runs inside a ``with`` block."""

    def __init__(self, folder: Path, *, validators: int):
        self._folder = folder
        self._hosts = [f"127.0.0.{number + 2}" for number in range(validators)]
        self._p2p_port, self._rpc_port = free_ports(2, host=self._hosts[0])
        self._processes: list[subprocess.Popen[bytes]] = []
        self._measured_height = 1

    def __enter__(self) -> Self:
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
                config.write_text(config.read_text().replace(":26656", f":{self._p2p_port}"))
                command = [
                    PROGRAMS_DIR / "signed", "start", "--home", home, "--proxy_app=kvstore", "--log_level=error",
                    "--consensus.create_empty_blocks=false",
                    f"--p2p.laddr=tcp://{host}:{self._p2p_port}", f"--rpc.laddr=tcp://{host}:{self._rpc_port}",
                ]  # fmt: skip
                self._processes.append(start(command, home / "log"))
            wait_until(self._is_connected, "the CometBFT validators are connected")
            self.load(rate=1, seconds=3)  # warm-up; the tool sends nothing in its first second
        except BaseException:
            stop_all(self._processes)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        stop_all(self._processes)

    def load(self, rate: int, seconds: int) -> LoadRun:
        """Send ``rate`` transactions a second to each validator, and wait until all accepted ones are committed.

        A validator with a full mempool refuses transactions, and these do not count. The run lasts from the send time
        in the first transaction to the votes for the last one, whose median time is in the header of the next block.
        """
        pids = [process.pid for process in self._processes]
        cpu_before = cpu_seconds(pids)
        endpoints = ",".join(f"ws://{host}:{self._rpc_port}/v1/websocket" for host in self._hosts)
        subprocess.run(
            [PROGRAMS_DIR / "load", "-c", "1", "-T", str(seconds), "-r", str(rate), "-s", str(TRANSACTION_BYTES),
             "--broadcast-tx-method", "sync", "--endpoints", endpoints],
            check=True, capture_output=True, timeout=120,
        )  # fmt: skip
        wait_until(lambda: min(self._heights()) > self._measured_height + 1, "CometBFT commits a block")
        wait_until(self._is_drained, "CometBFT has committed all accepted transactions")
        cpu_used = cpu_seconds(pids) - cpu_before
        first_height, self._measured_height = self._measured_height + 1, min(self._heights())
        blocks = [self._block(height) for height in range(first_height, self._measured_height + 1)]
        send_times = [parse_send_time(base64.b64decode(item)) for block in blocks for item in _transactions(block)]
        last_filled = max(index for index, block in enumerate(blocks) if _transactions(block))
        decided = datetime.fromisoformat(blocks[last_filled + 1]["header"]["time"]).timestamp()
        return LoadRun(committed=len(send_times), seconds=decided - min(send_times), cpu_seconds=cpu_used)

    def verify(self) -> None:
        """Fail if a transaction was committed twice, or if the validators have different states."""
        heights = range(1, self._measured_height + 1)
        transactions = [item for height in heights for item in _transactions(self._block(height))]
        assert len(set(transactions)) == len(transactions), "CometBFT committed a transaction twice"
        hashes = {self._call(host, "abci_info")["response"]["last_block_app_hash"] for host in self._hosts}
        assert len(hashes) == 1, f"the CometBFT validators have different states: {hashes}"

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


def build_programs() -> None:
    """Build CometBFT, its load tool and the application, unless they exist already."""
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


def parse_send_time(transaction: bytes) -> float:
    """Return the Unix time in a transaction of the load tool, which is ``key=`` and a protobuf message in hex."""
    message = Empty.FromString(bytes.fromhex(transaction.partition(b"=")[2].decode()))
    (timestamp,) = (field.data for field in UnknownFieldSet(message) if field.field_number == 4)
    return Timestamp.FromString(timestamp).ToNanoseconds() / 1e9


def _transactions(block: dict[str, Any]) -> list[str]:
    return block["data"]["txs"] or []
