"""The cost of a backup, and the time of a restore, against the last release that stored an object for each blob."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from agentworld_core.planning.topology import NEW_WORLD
from tests.bench.backup_restore import POPULATION, Version, compare_restores, count_scan, distant_bucket, prepare_bucket
from tests.bench.consensus import VALIDATORS
from tests.bench.release_peer import prepare_release
from tests.bench.report import ROOT, Result
from tests.bench.town import running_town
from tests.bench.validators import Validators
from tests.integration.bucket_proxy import BucketProxy, Request
from tests.integration.buckets import build_settings
from tests.waiting import wait_until

RELEASE, COMMIT = "agent-world 0.3.0", "83aa0d45"
HOURS_A_MONTH = 30 * 24
WINDOW_BLOCKS = 4 * NEW_WORLD.snapshot_interval
"""The look at a snapshot takes as many requests as several segments, and would distort a shorter window."""
DOLLARS_PER_MILLION = {"PUT": 5.0, "LIST": 5.0, "GET": 0.4, "HEAD": 0.4}
"""The list prices of S3 Standard in us-east-1."""


@dataclass(frozen=True, kw_only=True)
class Usage:
    """A town's requests until its bucket was first complete, and its requests and stored bytes after that."""

    startup_requests: int
    monthly_requests: Counter[str]
    bytes_per_block: float


def measure_backup(work_dir: Path, quick: bool) -> list[Result]:
    """Watch a town of each version, both at the same time, and then restore and verify 10,000 blocks with each.

    The peer comes from the git history.
    """
    ours = Version(name="this version", parameters=NEW_WORLD)
    release = Version(name=RELEASE, parameters=replace(NEW_WORLD, rules=5), code=prepare_release(COMMIT))
    blocks, height = (1, 40) if quick else (WINDOW_BLOCKS, 10_000)
    prepare = partial(prepare_bucket, height=height, work_dir=work_dir, cache_dir=work_dir if quick else ROOT / "build")
    buckets = prepare(ours), prepare(release)

    async def watch_both() -> list[Usage]:
        return await asyncio.gather(*(watch_town(work_dir, version, blocks=blocks) for version in (ours, release)))

    scan = count_by_kind(asyncio.run(count_scan(buckets[0])), factor=VALIDATORS * HOURS_A_MONTH)
    return [*compare_usage(*asyncio.run(watch_both()), monthly_scans=scan), *compare_restores(*buckets, work_dir)]


async def watch_town(work_dir: Path, version: Version, *, blocks: int) -> Usage:
    folder = work_dir / f"town-v{version.parameters.rules}"

    def run(proxy: BucketProxy) -> Usage:
        with running_town(
            folder / "world",
            validators=VALIDATORS,
            population=POPULATION,
            code=version.code,
            parameters=version.parameters,
            settings=build_settings(folder, proxy.port).to_dict(),
        ) as world:
            usage = measure_usage(world, proxy, bucket_dir=folder / "buckets", blocks=blocks)
            world.verify()
        return usage

    async with distant_bucket(folder) as proxy:
        return await asyncio.to_thread(run, proxy)


def measure_usage(world: Validators, proxy: BucketProxy, *, bucket_dir: Path, blocks: int) -> Usage:
    """Count from the end of one upload to the end of another, so that no block is counted without its requests.

    The count covers at least 1,024 beats after the first snapshot. In a shorter window, the requests of one snapshot
    would distort the result.
    """

    def read_storage(key: str) -> list[int]:
        statuses = [json.loads(world.get(url, "/v1/status"))["storage"] for url in world.urls]
        assert not any(status["bucket_problem"] for status in statuses), statuses
        return [status[key] for status in statuses]

    def sample_at(height: int) -> tuple[int, int, int]:
        wait_until(
            lambda: max(read_storage("bucket_height")) >= height, f"block {height}", seconds=600 + blocks, pause=0.5
        )
        stored = sum(path.stat().st_size for path in bucket_dir.rglob("*") if path.is_file())
        return max(read_storage("bucket_height")), len(proxy.requests), stored

    wait_until(lambda: all(read_storage("bucket_complete")), "every validator has scanned the bucket", pause=0.5)
    startup_requests = len(proxy.requests)
    # Only the first snapshot stores the rules, so it must not be extrapolated. Actions get the town past it sooner.
    has_entries = blocks > 1 and not world.code  # the release uploads every snapshot, without an entry
    first_snapshot = min(blocks, NEW_WORLD.snapshot_interval)

    def act_and_find_snapshot() -> bool:
        world.load(1, in_flight=1)
        read_storage("bucket_height")  # fails if the bucket is gone, as it is once the other town has failed
        return max(world.heights()) >= first_snapshot and (not has_entries or any(bucket_dir.rglob("snapshots/*")))

    wait_until(act_and_find_snapshot, "the first snapshot", seconds=900, pause=0)
    first_height, first_request, bytes_before = sample_at(max(world.heights()) + 1)
    started = time.monotonic()
    last_height, last_request, bytes_after = sample_at(first_height + blocks)
    beats, seconds = last_height - first_height, time.monotonic() - started
    requests = proxy.requests[first_request:last_request]
    print(f"  {bucket_dir.parent.name}: {beats} blocks in {seconds:.0f} s: {dict(count_by_kind(requests))}", flush=True)
    assert beats >= 0.9 * seconds - 10, f"only {beats} beats in {seconds:.0f} s; use an idle machine"
    return Usage(
        startup_requests=startup_requests,
        monthly_requests=count_by_kind(requests, factor=HOURS_A_MONTH * 3_600 / beats),
        bytes_per_block=(bytes_after - bytes_before) / beats,
    )


def count_by_kind(requests: Iterable[Request], factor: float = 1) -> Counter[str]:
    counts = Counter(request.kind for request in requests)
    return Counter({kind: round(count * factor) for kind, count in counts.items()})


def compare_usage(ours: Usage, theirs: Usage, *, monthly_scans: Counter[str]) -> list[Result]:
    """Only this version is charged for its hourly scans, which favors the release.

    Each scan has the requests of a node that starts on a bucket of 10,000 blocks. In an older world, a scan needs up to
    about 17 more listings.
    """
    monthly = ours.monthly_requests + monthly_scans, theirs.monthly_requests
    dollars = [sum(count * DOLLARS_PER_MILLION[kind] for kind, count in side.items()) / 1e6 for side in monthly]

    def row(figure: str, unit: str, our_value: float, their_value: float | None = None) -> Result:
        case = f"Town with one beat a second, {VALIDATORS} validators: {figure}"
        return Result(id="backup", case=case, unit=unit, ours=our_value, peer=RELEASE, theirs=their_value)

    def with_goal(result: Result, quantity: str, goal: float) -> Result:
        return replace(result, ratios=[result.theirs / result.ours], quantity=quantity, goal=goal)

    return [
        with_goal(row("requests to the bucket", "a month", *(side.total() for side in monthly)), "requests", 100),
        *(row(f"{kind} requests", "a month", *(side[kind] for side in monthly)) for kind in DOLLARS_PER_MILLION),
        row("requests of the hourly scans, included above", "a month", monthly_scans.total()),
        row("price of the requests at S3", "dollars a month", *dollars),
        row("first start", "requests", ours.startup_requests, theirs.startup_requests),
        with_goal(row("stored per block", "bytes", ours.bytes_per_block, theirs.bytes_per_block), "bytes", 2),
    ]
