"""Two streams on a simulated slow link: timeouts, priorities, repetitions and cancellation."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable

import pytest

from agentworld_node.network.frames import Kind, Message
from agentworld_node.network.handlers import Counters, Server
from agentworld_node.network.interface import Limits
from agentworld_node.network.pacing import unsent_limit
from agentworld_node.network.silence import MIN_BYTES_PER_SECOND, Progress, SilenceLimit, Verdict
from agentworld_node.network.stream import CHECK_INTERVAL_SECONDS, Stream

pytestmark = pytest.mark.quick


SEGMENT_BYTES = 2000
TIMEOUT = 2.0


class End(Stream):
    """One end of the link. It records the gossip that arrives and the requests that it serves."""

    def __init__(self) -> None:
        self.counts = Counters()
        self.server = Server(limits=Limits(), counters=self.counts)
        super().__init__("peer", accepted_kinds=set(Kind), server=self.server, limits=Limits(), counters=self.counts)
        self.heard: list[bytes] = []
        self.uploads: list[int] = []
        self.server.serve("get", lambda _, size: asyncio.sleep(0, bytes(int(size))))
        self.server.serve("put", lambda _, data: asyncio.sleep(0, self.uploads.append(len(data)) or b""))
        self.server.serve("never", lambda *_: asyncio.sleep(10**6, b""))

    def handle_message(self, message: Message) -> None:
        if message.kind is Kind.GOSSIP:
            self.heard.append(message.body)
        else:
            super().handle_message(message)

    async def get(self, size: int) -> int:
        return len((await self.request("get", b"%d" % size, timeout=TIMEOUT)).value())


class Wire(asyncio.Transport):
    """One direction of the link, with a send buffer of ``buffer_bytes``. The default rate is 100 kbit/s."""

    def __init__(self, source: End, target: End):
        super().__init__()
        self.rate, self.delay, self.buffer_bytes = 12_500.0, 0.1, 8000
        self.source, self.target = source, target
        self.unsent, self.undelivered = bytearray(), 0
        self.has_data = asyncio.Event()
        source.connection_made(self)

    def write(self, data: bytes) -> None:
        self.unsent += data
        self.undelivered += len(data)
        self.has_data.set()
        if len(self.unsent) > self.buffer_bytes:
            self.source.pause_writing()

    def get_write_buffer_size(self) -> int:
        return self.undelivered

    def abort(self) -> None:
        self.unsent.clear()

    def deliver(self, segment: bytes) -> None:
        self.undelivered -= len(segment)
        self.target.data_received(segment)

    async def run(self) -> None:
        while await self.has_data.wait():
            segment = bytes(self.unsent[:SEGMENT_BYTES])
            del self.unsent[:SEGMENT_BYTES]
            await asyncio.sleep(len(segment) / self.rate)
            asyncio.get_running_loop().call_later(self.delay, self.deliver, segment)
            if not self.unsent:
                self.has_data.clear()
            if len(self.unsent) <= self.buffer_bytes:
                self.source.resume_writing()


class SlowLink:
    def __init__(self) -> None:
        self.near, self.far = End(), End()
        self.up, self.down = Wire(self.near, self.far), Wire(self.far, self.near)
        self.tasks = [asyncio.create_task(wire.run()) for wire in (self.up, self.down)]
        for end in (self.near, self.far):
            end.ping()
            self.every(CHECK_INTERVAL_SECONDS, end.check_liveness)

    def every(self, seconds: float, function: Callable[[], object]) -> None:
        async def repeat() -> None:
            while True:
                await asyncio.sleep(seconds)
                function()

        self.tasks.append(asyncio.create_task(repeat()))


@pytest.fixture
async def link() -> AsyncIterator[SlowLink]:
    link = SlowLink()
    await asyncio.sleep(1)
    yield link
    for task in link.tasks:
        task.cancel()
    await asyncio.gather(*link.tasks, link.near.server.close(), link.far.server.close(), return_exceptions=True)


async def seconds_until_timeout(end: End, protocol: str, payload: bytes = b"") -> float:
    started = time.monotonic()
    with pytest.raises(TimeoutError):
        await end.request(protocol, payload, timeout=TIMEOUT)
    return time.monotonic() - started


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.1, 1.5])
async def test_transfers_that_take_many_timeouts_succeed_in_both_directions(link, delay):
    link.up.delay = link.down.delay = delay
    await asyncio.sleep(10)
    assert await link.near.get(300_000) == 300_000
    assert (await link.near.request("put", bytes(300_000), timeout=TIMEOUT)).ok
    assert link.far.uploads == [300_000]


async def test_progress_is_noticed_within_a_full_fragment(link, monkeypatch):
    monkeypatch.setattr(link.far, "_writable_bytes", lambda: 65_000)
    assert await link.near.get(60_000) == 60_000


async def test_a_response_may_wait_behind_data_in_the_buffers_of_the_peer(link):
    link.down.buffer_bytes = 300_000
    for _ in range(500):
        link.far.send_gossip(Kind.GOSSIP, bytes(500), lane="action")
    assert await link.near.get(10) == 10
    assert len(link.near.heard) == 500


@pytest.mark.slow
async def test_a_response_may_wait_behind_other_responses(link):
    sizes = [100_000, 110_000, 120_000]
    assert await asyncio.gather(*map(link.near.get, sizes)) == sizes


@pytest.mark.parametrize("size", [0, 400, 5000])
async def test_chatter_does_not_keep_an_unanswered_request_alive(link, size):
    for end in (link.near, link.far):
        link.every(0.5, lambda end=end: end.send_gossip(Kind.GOSSIP, bytes(size), lane="vote"))
    assert TIMEOUT <= await seconds_until_timeout(link.near, "never") < 3 * TIMEOUT


async def test_a_trickled_response_times_out(link):
    header = (60_000).to_bytes(4, "big") + bytes([Kind.VALUE]) + (2).to_bytes(8, "big")
    link.down.deliver = lambda _: None
    link.near.data_received(header)
    link.every(0.1, lambda: link.near.data_received(bytes(10)))
    assert await seconds_until_timeout(link.near, "never") < 2 * TIMEOUT
    assert link.near._reader.partial_response_bytes(2) > 0


def test_a_peer_that_chatters_and_ignores_pings_cannot_hold_a_request_for_ever():
    limit = SilenceLimit(4)
    verdicts = [limit.check(Progress(received_bytes=second * 100 * MIN_BYTES_PER_SECOND)) for second in range(1, 20)]
    assert verdicts.count(Verdict.PING) == 1
    assert verdicts[-1] is Verdict.FAIL


async def test_a_transfer_that_stalls_times_out(link):
    asyncio.get_running_loop().call_later(10, link.down.__setattr__, "deliver", lambda _: None)
    assert 10 < await seconds_until_timeout(link.near, "get", b"300000") < 10 + 2 * TIMEOUT


async def test_a_proposal_and_a_response_overtake_a_backlog_of_small_actions(link):
    for _ in range(2000):
        link.far.send_gossip(Kind.GOSSIP, bytes(300), lane="action")
    link.far.send_gossip(Kind.GOSSIP, bytes(50_000), lane="proposal", is_urgent=True)
    assert await link.near.get(60_000) == 60_000
    assert bytes(50_000) in link.near.heard
    assert 0 < link.near.heard.count(bytes(300)) < 250


async def test_a_repetition_is_sent_only_after_the_original_has_arrived(link):
    body = bytes(50_000)
    while not link.near.heard:
        assert link.far.send_gossip(Kind.GOSSIP, body, lane="action", identity=1)
        await asyncio.sleep(0.05)
    await asyncio.sleep(0.5)
    assert link.far.link().undelivered_bytes < 100
    link.far.send_gossip(Kind.GOSSIP, body, lane="action", identity=1)
    await asyncio.sleep(20)
    assert link.near.heard == [body, body]
    assert link.far._gossip_ends == link.far._queued_identities == {}


async def test_the_response_to_a_canceled_request_is_cut_short(link):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(link.near.get(10**6), link.near.get(2 * 10**6)), 3)
    await asyncio.sleep(10)
    state = link.near.link()
    assert (state.received_bytes < 100_000, state.is_receiving) == (True, False)
    assert await link.near.get(10) == 10


async def test_a_canceled_request_is_never_served_in_part(link):
    uploads = [link.near.request("put", bytes(size), timeout=TIMEOUT) for size in (100_000, 200_000)]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*uploads), 1)
    await asyncio.sleep(30)
    assert set(link.far.uploads) <= {100_000}
    assert 100_000 < link.far.link().received_bytes < 110_000
    assert not link.far.link().is_receiving


async def test_the_round_trip_follows_a_busy_link_and_grows_while_a_ping_is_unanswered(link):
    link.every(0.5, lambda: link.far.send_gossip(Kind.GOSSIP, b"vote", lane="vote"))
    assert link.near.link().round_trip_ms == pytest.approx(200, abs=20)
    link.up.delay = 1.0
    await asyncio.sleep(7)
    assert link.near.link().round_trip_ms == pytest.approx(1100, abs=20)
    link.up.deliver = lambda _: None
    await asyncio.sleep(9)
    assert link.near.link().round_trip_ms > 5000


async def test_a_long_link_survives_a_silence_that_closes_a_short_one(link):
    link.up.delay = link.down.delay = 1.5
    await asyncio.sleep(10)
    link.down.deliver = lambda _: None
    await asyncio.sleep(25)
    assert not link.near.is_closed
    await asyncio.sleep(15)
    assert link.near.is_closed


@pytest.mark.parametrize(("mbit", "limit"), [(0.1, 1400), (1, 4096), (20, 65_536), (100, 262_144), (10**5, 262_144)])
def test_the_unsent_data_of_a_socket_follows_the_rate(mbit, limit):
    assert unsent_limit(mbit * 125_000) == limit
