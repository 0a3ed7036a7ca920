"""A transfer between a client and a gateway fails on silence, and not on its size."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import os
from contextlib import asynccontextmanager, suppress

import pytest

from agentworld_client.agent import commit
from agentworld_client.connection.progress import MIN_BYTES_PER_TIMEOUT, extend_deadline
from agentworld_client.connection.transfer import Transfer
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_core.hashing import content_id
from agentworld_node.api import limits
from tests.unit.node.material import registrations

RATE = 50_000
BLOB = os.urandom(1_000_000)
PIECE_SECONDS = 0.25


@dataclasses.dataclass
class Link:
    """A proxy that buffers without limit, like a tunnel, and forwards at a rate in bytes per second.

    ``download_limit`` makes the first connection fall silent after that many bytes, or break if ``breaks`` is set.
    """

    rate: float = RATE
    download_limit: float = math.inf
    breaks: bool = False
    url: str = ""
    connections: int = 0
    uploaded_bytes: int = 0


@asynccontextmanager
async def throttled(node, **options):
    link, tasks = Link(**options), []

    async def forward(reader, writer, limit, *, is_upload):
        with suppress(ConnectionError):
            while limit > 0 and (piece := await reader.read(int(link.rate * PIECE_SECONDS))):
                await asyncio.sleep(len(piece) / link.rate)
                writer.write(piece)
                limit -= len(piece)
                link.uploaded_bytes += len(piece) if is_upload else 0
        if limit > 0 or link.breaks:
            writer.close()

    async def serve(reader, writer):
        link.connections += 1
        limit = link.download_limit if link.connections == 1 else math.inf
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", node.node.http_port, limit=2**24)
        writers.extend((writer, upstream_writer))
        tasks.append(asyncio.create_task(forward(reader, upstream_writer, math.inf, is_upload=True)))
        tasks.append(asyncio.create_task(forward(upstream_reader, writer, limit, is_upload=False)))

    writers = []
    async with await asyncio.start_server(serve, "127.0.0.1", 0, limit=2**24) as server:
        link.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield link
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for writer in writers:
                writer.transport.abort()


@pytest.fixture
def blob_hash(node, monkeypatch):
    monkeypatch.setattr(node.node.ledger, "blob", lambda _hash: BLOB)
    return content_id(BLOB)


@pytest.fixture
async def large_actions(node):
    """Return 1.5 MB of actions, which need 30 s on the link."""
    (ada,), (registration,) = registrations(1)
    async with node.client() as client:
        await commit(client, registration)
    return [ada.act("no.such_kind", {"text": "x" * 60_000}) for _ in range(25)]


def test_bytes_postpone_a_deadline_in_proportion_and_by_at_most_one_timeout():
    assert extend_deadline(100, MIN_BYTES_PER_TIMEOUT // 4, now=99, seconds=8) == 102
    assert extend_deadline(100, 10**9, now=99, seconds=8) == 107
    assert extend_deadline(math.inf, 0, now=99, seconds=math.inf) == math.inf


async def test_a_download_may_take_longer_than_the_timeout(node, blob_hash):
    async with throttled(node) as link, GatewayClient(link.url, patience=0, request_timeout=5) as client:
        assert await client.blob(blob_hash) == BLOB


@pytest.mark.parametrize("fault", [{"download_limit": 500_000}, {"rate": 1000}], ids=["silence", "trickle"])
async def test_a_download_without_progress_times_out(node, blob_hash, fault):
    async with throttled(node, **fault) as link, GatewayClient(link.url, patience=0, request_timeout=5) as client:
        with pytest.raises(GatewayUnreachable, match="timed out"):
            await client.blob(blob_hash)


async def test_a_download_that_breaks_after_the_patience_is_repeated(node, blob_hash):
    async with (
        throttled(node, download_limit=800_000, breaks=True) as link,
        GatewayClient(link.url, patience=5) as client,
    ):
        assert await client.blob(blob_hash) == BLOB
    assert link.connections == 2


async def test_an_upload_may_take_longer_than_both_timeouts_and_is_sent_once(node, large_actions, monkeypatch):
    monkeypatch.setattr(limits, "BODY_TIMEOUT_SECONDS", 5)
    async with throttled(node) as link, GatewayClient(link.url, patience=60, request_timeout=10) as client:
        assert len(await client.submit(large_actions)) == len(large_actions)
    assert link.uploaded_bytes < 1_600_000


async def test_the_gateway_gives_up_a_body_that_trickles(node, large_actions):
    async with throttled(node, rate=400) as link, GatewayClient(link.url, patience=0, request_timeout=0) as client:
        with pytest.raises(GatewayError, match="less than 32 KiB in 30 s"):
            await client.submit(large_actions[:2])
    assert link.uploaded_bytes < 30_000


async def test_actions_that_queue_on_a_socket_are_sent_once(node, large_actions):
    async with throttled(node, rate=20_000) as link, GatewayClient(link.url, request_timeout=20) as client:
        await asyncio.gather(*(client.submit([action]) for action in large_actions))
    assert (link.connections, link.uploaded_bytes < 1_600_000) == (1, True)


class DrainingTransport(asyncio.Transport):
    """A connection without kernel counters, whose write buffer the test empties."""

    buffered_bytes = 0
    is_aborted = False

    def get_write_buffer_size(self):
        return self.buffered_bytes

    def is_closing(self):
        return self.is_aborted

    def abort(self):
        self.is_aborted = True


async def test_an_upload_lasts_while_its_buffer_drains_and_is_discarded_when_that_stops():
    transfer, transport = Transfer(10), DrainingTransport()

    async def upload():
        async with transfer.enforce():
            transfer.watch_upload(transport).written_bytes = transport.buffered_bytes = 1_000_000
            for _ in range(100):
                await asyncio.sleep(1)
                transport.buffered_bytes -= 5000
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await upload()
    assert (transport.buffered_bytes, transport.is_aborted) == (500_000, True)
