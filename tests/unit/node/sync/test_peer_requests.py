"""Hedged requests: the best peer is asked first and the next one if that is slow, and every response is verified."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.errors import AgentWorldError, HashMismatch, NotAvailable, NotFound, TimedOut
from agentworld_core.peer_scores import PeerScore
from agentworld_node.network.interface import Peer, PeerUnavailable, ProtocolUnavailable, RequestFailed
from agentworld_node.sync.peer_requests import PeerRequester
from tests.memory_network import MemoryHub, MemoryNetwork

ASK = "ask"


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
    if answer != b"right":
        raise HashMismatch("is wrong")
    return peer_id


@pytest.fixture
async def it() -> AsyncIterator[Peers]:
    made = Peers()
    await made.network.start()
    yield made
    await made.close()


class TestFailover:
    async def test_no_other_peer_is_asked_after_a_valid_response(self, it: Peers) -> None:
        await it.add("a", b"right")
        await it.add("b", b"right")
        assert (await it.ask())[0] == "a"
        assert it.asked == ["a"]

    @pytest.mark.parametrize("answer", [b"wrong", b"nothing", NotFound("not here"), NotAvailable("broken")])
    async def test_the_next_peer_is_asked_after_a_useless_response(
        self, it: Peers, answer: bytes | AgentWorldError
    ) -> None:
        await it.add("a", answer)
        await it.add("b", b"right")
        giver, seconds = await it.ask()
        assert (giver, it.asked) == ("b", ["a", "b"])
        assert seconds < 0.1
        is_lie = answer == b"wrong"
        assert it.requester.scores.is_banned("a", ASK, monotonic_ms()) == is_lie

    async def test_preferred_peers_are_asked_first_and_failed_peers_last(self, it: Peers) -> None:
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
    async def test_the_error_shows_whether_a_retry_can_help(
        self, it: Peers, answers: list[bytes | AgentWorldError], error: type[AgentWorldError]
    ) -> None:
        for number, answer in enumerate(answers):
            await it.add(f"p{number}", answer)
        with pytest.raises(error) as caught:
            await it.ask()
        assert caught.value.retryable == (error in (PeerUnavailable, RequestFailed))
        assert len(it.asked) == len(answers)

    async def test_a_peer_without_the_protocol_is_not_penalized(self, it: Peers) -> None:
        old = it.hub.network("old")
        old.set_peers([Peer("me")])
        await old.start()
        with pytest.raises(ProtocolUnavailable):
            await it.ask()
        assert it.requester.scores.score("old") == PeerScore()
        await old.stop()


class TestSlowPeers:
    async def test_a_stalled_peer_delays_only_the_first_request(self, it: Peers) -> None:
        await it.add("a", b"right", seconds=1000)
        await it.add("b", b"right")
        giver, first = await it.ask()
        assert giver == "b"
        assert first < 1.1
        seconds = [(await it.ask())[1] for _ in range(50)]
        assert max(seconds) < 0.1
        assert it.asked.count("a") == 1

    async def test_a_peer_that_becomes_slow_is_replaced_by_another(self, it: Peers) -> None:
        await it.add("a", b"right", seconds=0.01)
        assert (await it.ask())[0] == "a"
        await it.add("b", b"right", seconds=0.02)
        await it.add("a2", b"right", seconds=3)
        it.requester.scores.record_response("a2", ASK, took_ms=1)  # makes a2 the fastest peer so far
        giver, seconds = await it.ask()
        assert (giver, it.asked[-2:]) == ("a", ["a2", "a"])
        assert seconds < 0.3
        assert (await it.ask())[1] < 0.1

    async def test_a_slow_response_is_used_if_there_is_no_other(self, it: Peers) -> None:
        await it.add("a", b"right", seconds=5)
        await it.add("b", b"nothing")
        assert (await it.ask())[0] == "a"
        with pytest.raises(TimedOut):
            await it.ask(seconds=3)

    async def test_concurrent_requests_are_spread_over_all_peers(self, it: Peers) -> None:
        for name in "abc":
            await it.add(name, b"right")
        await asyncio.gather(*(it.ask() for _ in range(30)))
        assert {it.asked.count(name) for name in "abc"} == {10}

    async def test_cancellation_leaves_no_request_in_flight(self, it: Peers) -> None:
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
