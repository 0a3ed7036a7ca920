"""Hedged requests: the best peer is asked first and the next one if that is slow, and every response is verified."""

import asyncio
import logging
from collections.abc import AsyncIterator

import pytest

from agentworld_core.errors import AgentWorldError, HashMismatch, NotAvailable, NotFound, TimedOut
from agentworld_core.peer_scores import PeerScore
from agentworld_core.transfer import MAX_COUNTED_BYTES
from agentworld_node.network.interface import Peer, PeerUnavailable, ProtocolUnavailable, RequestFailed
from agentworld_node.sync.peer_requests import PeerRequester
from agentworld_util.clock import monotonic_ms
from tests.memory_network import MemoryHub, MemoryNetwork
from tests.unit.node.sync.slow_links import SlowDownloads

ASK = "ask"
LARGE = b"right".ljust(1_000_000)


class Peers:
    """Scripted peers in virtual time, and a requester that is connected to them."""

    def __init__(self) -> None:
        self.hub = MemoryHub()
        self.network = self.hub.network("me")
        self.requester = PeerRequester(self.network)
        self.asked: list[str] = []
        self._others: list[MemoryNetwork] = []

    async def add(self, name: str, answer: bytes | AgentWorldError, *, seconds: float = 0.01) -> None:
        """Add a peer that returns or raises ``answer`` after ``seconds``."""
        network = self.hub.network(name)
        network.set_peers([Peer("me")])
        self._others.append(network)

        async def serve(_peer_id: str, _question: bytes) -> bytes:
            self.asked.append(name)
            await asyncio.sleep(seconds)
            if isinstance(answer, AgentWorldError):
                raise answer
            return answer

        network.serve(ASK, serve)
        await network.start()

    async def ask(self, **options: object) -> tuple[str, float]:
        """Send a request, and return the peer that answered correctly and the elapsed seconds."""
        began = asyncio.get_running_loop().time()
        giver = await self.requester.request(ASK, b"?", take, **options)  # type: ignore[arg-type]
        return giver, asyncio.get_running_loop().time() - began

    async def close(self) -> None:
        for network in (*self._others, self.network):
            await network.stop()


async def take(peer_id: str, answer: bytes) -> str:
    if answer == b"nothing":
        raise NotFound("has nothing")
    if answer.rstrip() != b"right":
        raise HashMismatch("is wrong")
    return peer_id


@pytest.fixture
async def it() -> AsyncIterator[Peers]:
    made = Peers()
    await made.network.start()
    yield made
    await made.close()


class TestFailover:
    async def test_no_other_peer_is_asked_after_a_valid_response(self, it):
        await it.add("a", b"right")
        await it.add("b", b"right")
        assert (await it.ask())[0] == "a"
        assert it.asked == ["a"]

    @pytest.mark.parametrize("answer", [b"wrong", b"nothing", NotFound("not here"), NotAvailable("broken")])
    async def test_the_next_peer_is_asked_after_a_useless_response(self, it, answer):
        await it.add("a", answer)
        await it.add("b", b"right")
        giver, seconds = await it.ask()
        assert (giver, it.asked) == ("b", ["a", "b"])
        assert seconds < 0.1
        is_lie = answer == b"wrong"
        assert it.requester.scores.is_banned("a", ASK, monotonic_ms()) == is_lie

    async def test_preferred_peers_are_asked_first_and_failed_peers_last(self, it):
        await it.add("a", b"wrong")
        await it.add("b", NotAvailable("broken"))
        await it.add("c", b"right")
        await it.add("d", b"right")
        assert (await it.ask())[0] == "c"
        it.asked.clear()
        assert (await it.ask(preferred=["d"]))[0] == "d"
        with pytest.raises(RequestFailed, match="broken"):
            await it.ask(peers=["a", "b"])
        assert it.asked == ["d", "b", "a"]

    @pytest.mark.parametrize(
        ("answers", "error"),
        [
            ([], PeerUnavailable),
            ([NotFound("not here"), b"nothing"], NotFound),
            ([NotFound("not here"), b"wrong"], HashMismatch),
            ([b"wrong", NotAvailable("broken"), NotFound("not here")], RequestFailed),
        ],
    )
    async def test_the_error_shows_whether_a_retry_can_help(self, it, answers, error):
        for number, answer in enumerate(answers):
            await it.add(f"p{number}", answer)
        with pytest.raises(error) as caught:
            await it.ask()
        assert caught.value.retryable == (error in (PeerUnavailable, RequestFailed))
        assert len(it.asked) == len(answers)

    async def test_a_peer_without_the_protocol_is_not_penalized(self, it):
        old = it.hub.network("old")
        old.set_peers([Peer("me")])
        await old.start()
        with pytest.raises(ProtocolUnavailable):
            await it.ask()
        assert it.requester.scores.score("old") == PeerScore()
        await old.stop()


class TestSlowPeers:
    async def test_a_stalled_peer_delays_only_the_first_request(self, it):
        await it.add("a", b"right", seconds=1000)
        await it.add("b", b"right")
        giver, first = await it.ask()
        assert giver == "b"
        assert first < 1.1
        seconds = [(await it.ask())[1] for _ in range(50)]
        assert max(seconds) < 0.1
        assert it.asked.count("a") == 1

    async def test_a_peer_that_becomes_slow_is_replaced_by_another(self, it):
        await it.add("a", b"right", seconds=0.01)
        assert (await it.ask())[0] == "a"
        await it.add("b", b"right", seconds=0.02)
        await it.add("a2", b"right", seconds=3)
        it.requester.scores.record_response("a2", ASK, took_ms=1)  # makes a2 the fastest peer so far
        giver, seconds = await it.ask()
        assert (giver, it.asked[-2:]) == ("a", ["a2", "a"])
        assert seconds < 0.3
        assert (await it.ask())[1] < 0.1

    async def test_a_slow_response_is_used_if_there_is_no_other(self, it):
        await it.add("a", b"right", seconds=5)
        await it.add("b", b"nothing")
        assert (await it.ask())[0] == "a"
        with pytest.raises(TimedOut):
            await it.ask(seconds=3)

    async def test_concurrent_requests_are_spread_over_all_peers(self, it):
        for name in "abc":
            await it.add(name, b"right")
        await asyncio.gather(*(it.ask() for _ in range(30)))
        assert {it.asked.count(name) for name in "abc"} == {10}

    async def test_cancellation_leaves_no_request_in_flight(self, it):
        await it.add("a", b"right", seconds=1000)
        await it.add("b", b"right", seconds=1000)
        asking = asyncio.create_task(it.ask())
        await asyncio.sleep(2)
        assert it.asked == ["a", "b"]
        asking.cancel()
        await asyncio.wait([asking])
        await asyncio.sleep(0)
        assert not it.requester._in_flight
        assert not it.network._calls


class TestLargeResponses:
    async def add_peers(self, it: Peers, names: str, **link: float) -> SlowDownloads:
        for name in names:
            await it.add(name, LARGE)
        return SlowDownloads(it.network, **link)

    async def test_a_response_that_fills_the_link_is_requested_once_and_costs_its_peer_nothing(self, it):
        await self.add_peers(it, "abc", link_rate=125_000)
        for _ in range(3):
            await it.ask()
        assert it.asked == ["a"] * 3
        assert it.requester.scores.score("a").backoff is None
        assert it.requester.scores.latency("a", ASK).mean_ms < 200

    async def test_on_a_very_slow_link_the_other_peers_get_one_short_trial(self, it):
        downloads = await self.add_peers(it, "abc", link_rate=15_000)
        assert (await it.ask())[0] == "a"
        assert it.asked == ["a", "b", "c"]
        assert downloads.received.total() < 1.1 * len(LARGE)
        assert all(it.requester.scores.score(name).backoff is None for name in "abc")

    @pytest.mark.parametrize(("rate", "lost_seconds"), [(100, 4), (10_000, 11)])
    async def test_a_trickling_peer_loses_its_place(self, it, rate, lost_seconds):
        downloads = await self.add_peers(it, "ab", link_rate=1_000_000)
        downloads.peer_rates["a"] = rate
        giver, seconds = await it.ask()
        assert giver == "b"
        assert seconds < lost_seconds + 2
        await asyncio.sleep(60)  # its backoff has ended
        await it.ask()
        assert it.asked == ["a", "b", "b"]

    async def test_a_peer_that_begins_to_trickle_is_compared_with_the_known_rate_of_another(self, it):
        downloads = await self.add_peers(it, "ab", link_rate=1_000_000)
        await it.ask(preferred=["b"])
        downloads.peer_rates["a"] = 50_000
        giver, seconds = await it.ask(preferred=["a"])
        assert giver == "b"
        assert seconds < 6

    async def test_other_data_does_not_hide_a_trickle_forever(self, it):
        downloads = await self.add_peers(it, "ab", link_rate=1_000_000)
        await it.ask(preferred=["b"])
        downloads.peer_rates["a"], downloads.padding["a"] = 100, 10_000
        assert (await it.ask(preferred=["a"]))[0] == "b"
        assert downloads.received["a"] < 1.5 * MAX_COUNTED_BYTES

    async def test_a_peer_that_connects_later_replaces_a_trickling_one(self, it):
        downloads = await self.add_peers(it, "a")
        downloads.peer_rates["a"] = 3_000
        asking = asyncio.create_task(it.ask())
        await asyncio.sleep(20)
        await it.add("b", LARGE)
        assert (await asking)[0] == "b"

    async def test_a_peer_whose_trial_was_canceled_is_asked_again_if_the_first_response_is_invalid(self, it):
        await it.add("a", b"wrong".ljust(len(LARGE)))
        await self.add_peers(it, "b", link_rate=50_000)
        assert (await it.ask())[0] == "b"
        assert it.asked == ["a", "b", "b"]


async def test_a_series_of_failures_is_logged_once_with_its_cause(it, caplog):
    caplog.set_level(logging.INFO, "agentworld_node.sync.peer_requests")
    await it.add("a", NotAvailable("broken"))
    for _ in range(10):
        with pytest.raises(RequestFailed):
            await it.ask()
    await it.add("b", b"right")
    await it.ask()
    assert caplog.messages == ["3 requests for ask in a row have failed: broken", "requests for ask succeed again"]
