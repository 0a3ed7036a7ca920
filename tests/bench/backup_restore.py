"""Fill a bucket with a town's long history, and time the commands that read it.

Building the histories takes minutes, so they are cached in build/, and so is the release's bucket.
"""

from __future__ import annotations

import asyncio
import json
import resource
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

from obstore.store import LocalStore

from agentworld.modules import engine
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.codec import decode
from agentworld_core.manifests.backup_spec import DEFAULT_RECOVERY_POINT_MS
from agentworld_core.messages import Genesis, Parameters
from agentworld_node.backup.segment_writer import SegmentWriter, writes_segments
from agentworld_node.ledger.ledger import Ledger
from tests.bench.histories import build_history
from tests.bench.processes import build_environment, free_ports
from tests.bench.report import ROOT, Result
from tests.bench.town import build_module
from tests.bench.workloads import town_actions
from tests.integration.bucket_proxy import BucketProxy, Request
from tests.integration.buckets import WORLD_DIR, create_uploader, run_until_complete, serving, write_manifests
from tests.unit.node import material

POPULATION = 100
DELAY_SECONDS = 0.03
MAX_STARTS = 5
# The release's `verify` command cannot read a bucket, so both versions run the verifier that this command uses.
VERIFY_PROGRAM = """
import asyncio, json, pathlib, sys
from agentworld_client.audit.verifier import Verifier
try:  # the release's names come first, because its process can also import the packages of this checkout
    from agentworld_node.cli.bucket_restore import open_bucket
    from agentworld_node.supervisor.manifests import documents_in
except ModuleNotFoundError:
    from agentworld_cli.bucket_restore import open_bucket
    from agentworld_supervisor.manifests import documents_in
async def main():
    documents = documents_in([pathlib.Path(sys.argv[2])])
    async with open_bucket(None, documents, region="", genesis_hash=None) as (source, _):
        print(json.dumps((await Verifier(await source.genesis()).verify(source)).as_dict()))
asyncio.run(main())
"""
COMMANDS = {
    "restore": ("-m", "agentworld_node", "restore", "--new-keys", "--data", "restored", "-o", "json"),
    "verify": ("-c", VERIFY_PROGRAM),
}


@dataclass(frozen=True, kw_only=True)
class Version:
    name: str
    parameters: Parameters
    code: Sequence[Path] = ()


@dataclass(frozen=True, kw_only=True)
class FilledBucket:
    version: Version
    history_dir: Path
    server_dir: Path
    height: int
    block_hash: str


@asynccontextmanager
async def distant_bucket(server_dir: Path) -> AsyncIterator[BucketProxy]:
    (port,) = free_ports(1)
    with serving(server_dir, port):
        async with BucketProxy(server_port=port, delay_seconds=DELAY_SECONDS).listening() as proxy:
            yield proxy


def prepare_bucket(version: Version, *, height: int, work_dir: Path, cache_dir: Path) -> FilledBucket:
    """Back up a town with one validator, which has a beat and an action in each block.

    This checkout writes both buckets. For the release's protocol version, it uses the release's layout.
    """
    parameters = replace(version.parameters, leaseless=True)
    history_dir, beat_ms = cache_dir / f"bench-backup-history-v{parameters.rules}-{height}", parameters.beat_ms

    def create_genesis() -> Genesis:
        module = build_module(ROOT / "examples/town/town.py", code=version.code)
        with mock.patch.object(material, "now_ms", return_value=material.now_ms() - height * beat_ms):
            return material.make_genesis(["v0"], parameters, modules=[module])

    actions = town_actions(POPULATION)
    build_history(history_dir, height, create_genesis=create_genesis, actions=actions, block_ms=beat_ms)
    server_dir = history_dir if version.code else work_dir / "segments"
    with closing(open_ledger(history_dir)) as ledger:
        asyncio.run(upload(ledger, server_dir))
        last = ledger.chain.block_hash
    return FilledBucket(version=version, history_dir=history_dir, server_dir=server_dir, height=height, block_hash=last)


def open_ledger(history_dir: Path) -> Ledger:
    genesis = decode(Genesis, (history_dir / "genesis.cbor").read_bytes())
    return Ledger.open(history_dir / "data", genesis, sandbox=engine())


async def upload(ledger: Ledger, server_dir: Path) -> None:
    """Write the bucket directly into the server's directory."""
    store = LocalStore(server_dir / WORLD_DIR, mkdir=True)
    if writes_segments(ledger):
        # The uploader would pack a backlog into full segments, which restore faster than those of a running world.
        writer, done = SegmentWriter(ledger=ledger, store=ObjectStore(store)), 0
        blocks = DEFAULT_RECOVERY_POINT_MS // ledger.genesis.parameters.beat_ms
        while done < ledger.height:
            done = (await writer.write(done + 1, min(done + blocks, ledger.height))).last
    with mock.patch("obstore.store.S3Store", return_value=store):
        await create_uploader(ledger, server_dir, port=1).finish(seconds=900)


async def count_scan(bucket: FilledBucket) -> list[Request]:
    """Return the requests of an uploader that starts with a complete bucket. They include one hourly scan."""
    as_hourly = mock.patch("agentworld_node.backup.scan.MAX_OLD_READS", 2)  # the share of one of four validators
    with as_hourly, closing(open_ledger(bucket.history_dir)) as ledger:
        async with distant_bucket(bucket.server_dir) as proxy:
            # The first start uploads the snapshots that `upload` has left out. A world does that once, not every hour.
            for _ in range(MAX_STARTS):
                proxy.requests.clear()
                await run_until_complete(create_uploader(ledger, bucket.server_dir, port=proxy.port))
                if not any(request.kind == "PUT" for request in proxy.requests):
                    return list(proxy.requests)
    raise AssertionError(f"the uploader still writes to the bucket after {MAX_STARTS} starts")


def compare_restores(ours: FilledBucket, theirs: FilledBucket, work_dir: Path) -> list[Result]:
    """Run each command once with each version. The times include the start of Python and compiling the rules.

    The segments have up to 30 blocks, as in a running world, and verifying does not replay. Near 100% of a core, CPU
    time is the limit. The server and the proxy share the cores, which costs the release more because of its 30,000
    requests.
    """
    results = []
    for command in COMMANDS:
        seconds, cpu_seconds = asyncio.run(time_command(command, ours, work_dir))
        their_seconds, their_cpu_seconds = asyncio.run(time_command(command, theirs, work_dir))
        case = f"Town of {ours.height:,} blocks in a bucket"
        shared = {"id": "backup", "peer": theirs.version.name}
        times = {"ours": seconds, "theirs": their_seconds, "ratios": [their_seconds / seconds]}
        shares = {"ours": 100 * cpu_seconds / seconds, "theirs": 100 * their_cpu_seconds / their_seconds}
        goal = {"goal": 10, "cpu_percent": shares["ours"]}
        results += [
            Result(case=f"{case}: time to {command}", unit="s", quantity="time", **goal, **times, **shared),
            Result(case=f"{case}: CPU used to {command}", unit="% of a core", **shares, **shared),
        ]
    return results


async def time_command(command: str, bucket: FilledBucket, work_dir: Path) -> tuple[float, float]:
    """Return the duration and the CPU time of a command, which must reach the last block."""
    folder = work_dir / f"{command}-v{bucket.version.parameters.rules}"
    folder.mkdir()
    environment = build_environment(bucket.version.code) | {"XDG_CACHE_HOME": str(folder / "cache")}
    async with distant_bucket(bucket.server_dir) as proxy:
        words = [sys.executable, *COMMANDS[command], "-f", write_manifests(folder, proxy.port)]
        started, cpu_before = time.perf_counter(), cpu_seconds_of_ended_children()
        done = await asyncio.to_thread(
            subprocess.run, words, cwd=folder, env=environment, capture_output=True, text=True, timeout=900
        )
        seconds, cpu_seconds = time.perf_counter() - started, cpu_seconds_of_ended_children() - cpu_before
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["block_hash"] == bucket.block_hash, done.stdout
    print(f"  {bucket.version.name}: {command} made {len(proxy.requests):,} requests in {seconds:.1f} s", flush=True)
    return seconds, cpu_seconds


def cpu_seconds_of_ended_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
