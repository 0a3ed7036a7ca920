"""A transfer to or from a bucket fails on silence, not on its duration, and many objects share their round trips."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_client.bucket.layout import blob_name
from agentworld_client.bucket.object_store import BucketUnreachable, ObjectStore, explained_errors, open_store
from agentworld_client.bucket.progress import silence_timeout
from agentworld_client.bucket.source import BucketSource
from agentworld_core.blob_protocol import PIECE_BYTES
from agentworld_core.errors import NotFound
from agentworld_core.hashing import content_id
from agentworld_node.backup import blob_upload
from agentworld_node.backup.pruned_history import PrunedHistory
from agentworld_node.backup.reader import download_blobs
from tests.unit.node.backup.test_object_store import spec

pytestmark = pytest.mark.quick


SPEC = spec("http://127.0.0.1:1")
PART = bytes(100_000)


class SlowStore:
    """Stands in for the library's store in virtual time. Each answer, and each part of a download, takes ``pause``."""

    def __init__(self, *, pause: float, upload_seconds: float = 0, **objects: bytes):
        self.pause = pause
        self.upload_seconds = upload_seconds
        self.objects = objects
        self.downloads = 0

    def bucket(self) -> ObjectStore:
        return ObjectStore(self)  # type: ignore[arg-type]

    async def head_async(self, name: str) -> dict[str, int]:
        await asyncio.sleep(self.pause)
        if name not in self.objects:
            raise FileNotFoundError(name)
        return {"size": len(self.objects[name])}

    async def get_async(self, name: str) -> SimpleNamespace:
        async def stream(**_options: int) -> AsyncIterator[bytes]:
            self.downloads += 1
            for start in range(0, len(self.objects[name]), len(PART)):
                await asyncio.sleep(self.pause)
                yield self.objects[name][start : start + len(PART)]

        return SimpleNamespace(meta=await self.head_async(name), stream=stream)

    async def put_async(self, name: str, data: bytes, **_options: bool) -> None:
        await asyncio.sleep(self.upload_seconds)
        self.objects[name] = data


def holding(*blobs: bytes, pause: float) -> SlowStore:
    return SlowStore(pause=pause, **{blob_name(content_id(blob)): blob for blob in blobs})


async def test_a_download_may_take_any_time_while_it_progresses():
    async with silence_timeout(8):
        assert await SlowStore(pause=7, big=PART * 50).bucket().get("big") == PART * 50


async def test_a_download_fails_when_the_store_falls_silent():
    store = SlowStore(pause=1, big=PART * 50)
    asyncio.get_running_loop().call_later(10, setattr, store, "pause", 1000)
    with pytest.raises(BucketUnreachable), explained_errors(SPEC):
        await store.bucket().get("big")


async def test_the_progress_of_another_operation_does_not_extend_a_timeout():
    other = asyncio.create_task(SlowStore(pause=1, big=PART * 50).bucket().get("big"))
    with pytest.raises(TimeoutError):
        async with silence_timeout(8):
            await asyncio.sleep(20)
    assert await other


async def test_uploads_that_share_a_slow_link_may_take_long():
    store = SlowStore(pause=1, upload_seconds=1500)
    bucket = store.bucket()
    await asyncio.gather(*(bucket.put(name, PART * 40) for name in "abcd"))
    assert len(store.objects) == 4


@pytest.mark.parametrize(("pause", "data"), [(1000, PART * 100), (1, b"small")], ids=["store", "connection"])
async def test_an_upload_fails_if_the_store_or_its_connection_hangs(pause, data):
    with pytest.raises(BucketUnreachable), explained_errors(SPEC):
        await SlowStore(pause=pause, upload_seconds=120).bucket().put("name", data)


@pytest.mark.real_time
async def test_the_parts_of_a_real_download_count_as_progress(monkeypatch):
    """The server sends each part only after the client has reported the previous one."""
    progressed, app = asyncio.Event(), web.Application()
    monkeypatch.setattr("agentworld_client.bucket.object_store.note_progress", progressed.set)

    async def send(request: web.Request) -> web.StreamResponse:
        headers = {"Last-Modified": "Tue, 22 Dec 2026 10:00:00 GMT", "ETag": "x", "Content-Length": str(3 * len(PART))}
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)
        for _ in range(3):
            progressed.clear()
            await response.write(PART)
            await progressed.wait()
        return response

    app.router.add_get("/{path:.*}", send)
    async with TestServer(app) as server:
        with open_store(spec(str(server.make_url("")).rstrip("/")), lambda _entry: b"key", "aurora") as bucket:
            assert await bucket.get("big") == 3 * PART
        progressed.set()


async def test_small_blobs_are_downloaded_together_and_a_large_one_alone():
    small, large, missing = [bytes([number]) for number in range(6)], bytes(PIECE_BYTES + 1), "ab" * 32
    source = BucketSource(holding(*small, large, pause=1).bucket(), missing)
    ids = [content_id(large), missing, *map(content_id, small)]
    first, second = [group async for group in download_blobs(source, ids, heights={})]
    assert isinstance(first.pop(missing), NotFound)
    assert list(first.values()) == small
    assert second == {content_id(large): large}


async def test_a_peer_that_gave_up_on_a_slow_read_gets_it_with_a_later_request():
    blob = PART * 5
    store = holding(blob, pause=4)
    ledger: Any = SimpleNamespace(retention=SimpleNamespace(archived=256), genesis_hash="ab" * 32)
    reader: Any = SimpleNamespace(spec=lambda: SPEC, ca_bundle="", connect=lambda _spec: store.bucket())
    history = PrunedHistory(ledger=ledger, bucket=reader)
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(history.blobs([content_id(blob)]), 10)
    await asyncio.sleep(30)
    assert await history.blobs([content_id(blob)]) == {content_id(blob): blob}
    assert store.downloads == 1


@pytest.mark.parametrize(("size", "together"), [(1, 64), (blob_upload.SMALL_BLOB_BYTES + 1, 4)])
async def test_many_small_blobs_and_few_large_ones_are_uploaded_together(size, together):
    store = SlowStore(pause=20, upload_seconds=20)
    ledger: Any = SimpleNamespace(blob=lambda _blob_id: bytes(size))
    blob_ids = [f"{number:064x}" for number in range(70)]
    uploading = asyncio.create_task(blob_upload.upload_blobs(ledger, blob_ids, store.bucket().put_once))
    await asyncio.sleep(70)
    assert len(store.objects) == together
    await uploading
    assert len(store.objects) == 70
