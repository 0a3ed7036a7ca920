"""Keepalive pings and timeouts on a stream."""

import asyncio

import pytest

from agentworld_node.network.frames import FrameReader, FrameWriter, Kind, Message
from agentworld_node.network.handlers import Counters, Server
from agentworld_node.network.interface import Limits, PeerUnavailable
from agentworld_node.network.stream import CHECK_INTERVAL_SECONDS, RESPONSE_KINDS, Stream

pytestmark = pytest.mark.quick


class Wire(asyncio.Transport):
    def __init__(self):
        super().__init__()
        self.kinds = []
        counters = Counters()
        server = Server(limits=Limits(), counters=counters)
        self.stream = Stream("peer", accepted_kinds=RESPONSE_KINDS, server=server, limits=Limits(), counters=counters)
        self.stream.connection_made(self)

    def write(self, data):
        self.kinds += [message.kind for message in FrameReader(message_bytes=99, open_messages=1).feed(data)]

    def abort(self):
        self.kinds.append("end")

    async def seconds_until(self, kind, **options):
        """Run liveness checks until ``kind`` is sent, and return the simulated seconds, or None if it is never sent."""
        self.kinds.clear()
        for count in range(1, 100):
            self.stream.check_liveness(**options)
            await asyncio.sleep(0)
            if kind in self.kinds:
                return count * CHECK_INTERVAL_SECONDS
        return None


async def test_an_idle_peer_is_pinged_and_stays_connected_while_it_answers():
    wire, pong = Wire(), FrameWriter(queue_bytes=99)
    for number, seconds in enumerate((6, 4, 4), start=1):
        assert await wire.seconds_until(Kind.PING) == seconds
        pong.put(Message(Kind.PONG, number))
        wire.stream.data_received(pong.take())
    assert await wire.seconds_until("end") == 14
    assert set(wire.kinds) == {Kind.PING, "end"}


@pytest.mark.slow
async def test_a_longer_ping_interval_does_not_delay_the_timeout_of_a_pending_request():
    wire = Wire()
    assert await wire.seconds_until(Kind.PING, ping_after_seconds=60) == 62
    asking = asyncio.create_task(wire.stream.request("question", b"", timeout=1000))
    assert await wire.seconds_until("end", ping_after_seconds=60) == 30  # the round trip is unknown
    with pytest.raises(PeerUnavailable):
        await asking
