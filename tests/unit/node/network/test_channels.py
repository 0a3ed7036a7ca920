"""A broken request stream ends only that stream, and not the libp2p host."""

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from libp2p.abc import IHost, INetStream
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedStreamEOF
from trio.testing import MockClock

from agentworld_node.network.libp2p.channels import Channels

PEER = ID(b"peer")


class Connection:
    peer_id = PEER


class BreakingStream:
    """A stream whose read fails at the moment at which it is cancelled."""

    def __init__(self) -> None:
        self.muxed_conn = Connection()
        self.reading = trio.Event()

    async def read(self, _n: int) -> bytes:
        self.reading.set()
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            raise MuxedStreamEOF("Stream closed") from None
        raise AssertionError("nothing ends it but cancellation")

    async def write(self, _data: bytes) -> None: ...


class Host:
    def __init__(self, stream: BreakingStream):
        self.stream = stream

    async def new_stream(self, *_: object) -> BreakingStream:
        return self.stream


def make(stream: BreakingStream, nursery: trio.Nursery) -> Channels:
    return Channels(
        cast("IHost", Host(stream)),
        nursery=nursery,
        bridge=cast("Any", SimpleNamespace(to_asyncio=lambda *_: None)),
        create_stream=lambda peer_id, _asks: cast("Any", SimpleNamespace(peer_id=peer_id, connection_lost=None)),
        attach_stream=lambda _pipe, _connection: None,
        abort=lambda _connection: None,
    )


async def outbound(stream: BreakingStream, nursery: trio.Nursery) -> None:
    channels = make(stream, nursery)
    channels.opened(cast("Any", stream.muxed_conn))
    await stream.reading.wait()
    channels.closed(PEER)


async def inbound_of_a_host_that_ends(stream: BreakingStream, nursery: trio.Nursery) -> None:
    nursery.start_soon(make(stream, nursery).accept, cast("INetStream", stream))
    await stream.reading.wait()
    nursery.cancel_scope.cancel()


async def outbound_of_a_host_that_ends(stream: BreakingStream, nursery: trio.Nursery) -> None:
    make(stream, nursery).opened(cast("Any", stream.muxed_conn))
    await stream.reading.wait()
    nursery.cancel_scope.cancel()


@pytest.mark.quick
@pytest.mark.parametrize("case", [outbound, inbound_of_a_host_that_ends, outbound_of_a_host_that_ends])
def test_a_stream_that_fails_during_cancellation_does_not_crash_the_host(case):
    async def main() -> None:
        stream = BreakingStream()
        async with trio.open_nursery() as nursery:
            await case(stream, nursery)

    trio.run(main, clock=MockClock(autojump_threshold=0))
