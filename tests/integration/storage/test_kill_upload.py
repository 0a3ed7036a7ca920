"""Whichever request of an upload is interrupted, a restore reaches the height that the uploader has reported.

The uploader is a process, and the bucket is a real S3 server. The first write fills an empty bucket, and includes a
membership directory. The second has a snapshot, and crosses the end of a page.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from agentworld_cli.bucket_restore import open_restore_job
from agentworld_client.bucket.snapshot_search import list_snapshots
from agentworld_core.ledger.block import block_hash_of
from agentworld_node.ledger.ledger import Ledger
from agentworld_supervisor.ports import free_port
from tests import processes
from tests.integration.bucket_proxy import BucketProxy, Request
from tests.integration.buckets import create_uploader, run_until_complete, serving, write_manifests
from tests.integration.storage.upload_victim import use_small_pages
from tests.unit.node.maintenance.data_dirs import fill, long_chain, needed_blobs, snapshot_of
from tests.waiting import until

pytestmark = pytest.mark.integration

REPOSITORY = Path(__file__).parents[3]
WRITTEN_HEIGHTS, HEIGHT_AFTER_RESTART = (2, 5), 9
UNAVAILABLE = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
REFUSED, ANSWER_LOST, CUT, LATE = FATES = ("refused", "answer-lost", "cut", "late")


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    use_small_pages(monkeypatch)
    monkeypatch.setattr("agentworld_node.backup.schedule.MAX_TAKEOVER_SECONDS", 0.0)


@dataclass(kw_only=True)
class Victim:
    process: asyncio.subprocess.Process
    committed: int = 0
    reported: int = 0
    """The greatest height that the uploader has ever reported."""
    problem: str = ""

    async def is_backed_up(self) -> bool:
        self.process.stdin.write(b"%d\n" % self.committed)
        height, is_complete, self.problem = json.loads(await asyncio.wait_for(self.process.stdout.readline(), 200))
        self.reported = max(self.reported, height)
        return is_complete and height == self.committed

    async def has_problem(self) -> bool:
        await self.is_backed_up()
        return bool(self.problem)

    async def kill(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.communicate()


@asynccontextmanager
async def running_victim(folder: Path, port: int) -> AsyncIterator[Victim]:
    command = [sys.executable, "-m", "tests.integration.storage.upload_victim", str(folder), str(port)]
    pipe = asyncio.subprocess.PIPE
    victim = Victim(process=await processes.create_subprocess_exec(*command, cwd=REPOSITORY, stdin=pipe, stdout=pipe))
    try:
        yield victim
    finally:
        await victim.kill()


@dataclass(kw_only=True)
class Outage:
    """Lets ``step`` requests with ``target`` in their path pass, gives the next its fate, and refuses all later ones.

    The fates differ only for a write, so all except ``REFUSED`` count only writes.
    """

    fate: str
    step: int
    target: str = ""
    interrupted: Request | None = None
    may_answer: asyncio.Event = field(default_factory=asyncio.Event)
    is_over: bool = False
    # With one request at a time, the bucket does not change during the outage.
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def answer(self, proxy: BucketProxy, request: Request) -> bytes:
        async with self._lock:
            if self.interrupted:
                return await proxy.deliver(request) if self.is_over else UNAVAILABLE
            if self.target in request.target and (self.fate == REFUSED or request.kind == "PUT"):
                self.step -= 1
            if self.step >= 0:
                return await proxy.deliver(request)
            if self.fate in (ANSWER_LOST, CUT):
                await proxy.deliver(request, is_cut=self.fate == CUT)
            self.interrupted = request
            await self.may_answer.wait()
            return UNAVAILABLE if self.fate == REFUSED else b""


async def check_restore(folder: Path, port: int, *, reported: int) -> None:
    """Restore as ``agentworld restore`` does. Also read the events and snapshots, which a replay does not need."""
    if not reported:
        return
    chain, files = long_chain(), [write_manifests(folder, port)]
    trusted = chain.bundles[0].block.prev_block_hash
    async with open_restore_job(None, files, None, height=None, region="", genesis_hash=trusted, new_keys=True) as job:
        report = await job.into(Path(tempfile.mkdtemp(dir=folder)) / "world")
        assert report.height >= reported
        assert report.block_hash == block_hash_of(chain.bundles[report.height - 1].block)
        listed = await list_snapshots(job.source._store, trusted, up_to=reported, interval=1)
        for height, bundle in enumerate(chain.bundles[:reported], 1):
            snapshot = snapshot_of(chain, height) if bundle.block.snapshot_ref else []
            skipped = [] if height in listed else snapshot
            for blob_id in {*needed_blobs(chain, height).values(), *snapshot}.difference(skipped):
                await job.source.blob(blob_id, height=height)


async def upload_until(outage: Outage, victim: Victim) -> None:
    async def has_ended() -> bool:
        is_interrupted = outage.interrupted is not None  # the last status must be newer than the interruption
        return await victim.is_backed_up() or is_interrupted

    for height in WRITTEN_HEIGHTS:
        if not outage.interrupted:
            victim.committed = height
            await until(has_ended, "the upload ends or is interrupted", pause=0.02)


async def interrupt_and_restore(folder: Path, outage: Outage, *, is_killed: bool) -> bool:
    """Return False if the uploads have ended before the step of the outage."""
    port, chain = free_port(), long_chain()
    proxy = BucketProxy(server_port=port, intercept=lambda request: outage.answer(proxy, request))
    with serving(folder, port):
        async with proxy.listening(), running_victim(folder, proxy.port) as victim:
            await upload_until(outage, victim)
            if not outage.interrupted:
                await victim.kill()
                await check_restore(folder, port, reported=victim.reported)
                return False
            print(f"{outage.interrupted.kind} {outage.interrupted.target} at the reported height {victim.reported}")
            if is_killed:
                await victim.kill()
            else:
                outage.may_answer.set()
                await until(victim.has_problem, "the uploader reports the outage")
                await check_restore(folder, port, reported=victim.reported)
                outage.is_over = True
                await until(victim.is_backed_up, "the uploader recovers")
            await check_restore(folder, port, reported=victim.reported)

        await fill(folder / "data", chain, upto=HEIGHT_AFTER_RESTART)
        with closing(Ledger.open(folder / "data", chain.genesis)) as ledger:
            await run_until_complete(create_uploader(ledger, folder, port=port))
        if outage.fate == LATE:
            assert (await proxy.deliver(outage.interrupted)).startswith(b"HTTP/1.1 200")
        await check_restore(folder, port, reported=HEIGHT_AFTER_RESTART)
    return True


async def test_uploader_killed_in_the_middle_of_a_segment_has_not_reported_it(tmp_path):
    assert await interrupt_and_restore(tmp_path, Outage(fate=CUT, target="/segments/", step=1), is_killed=True)


async def test_confirmation_that_arrives_after_newer_ones_hides_no_block(tmp_path):
    assert await interrupt_and_restore(tmp_path, Outage(fate=LATE, target=".first", step=1), is_killed=False)


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "surviving"])
@pytest.mark.parametrize("fate", FATES)
async def test_restore_reaches_the_reported_height_after_any_step(tmp_path, fate, is_killed):
    for step in itertools.count():
        if not await interrupt_and_restore(tmp_path / str(step), Outage(fate=fate, step=step), is_killed=is_killed):
            break
    assert step >= 8, "the genesis, a directory, a snapshot, three segments and their confirmations need more writes"
