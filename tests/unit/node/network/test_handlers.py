"""Request handlers: one reply per request, bounded concurrency, error codes, cancellation and shutdown."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from agentworld_core.errors import NotFound
from agentworld_node.network.handlers import Counters, Reply, Server
from agentworld_node.network.interface import Limits, ProtocolUnavailable, RequestFailed


class Calls:
    """A server, with methods that dispatch requests to it and return the replies."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.counters = Counters()
        self.server = Server(limits=limits or Limits(), counters=self.counters)

    def start(self, peer_id: str = "p", protocol: str = "/x", payload: bytes = b"") -> asyncio.Future[Reply]:
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self.give_up = self.server.dispatch(peer_id, protocol, payload, reply=future.set_result)
        return future

    async def outcome(self, peer_id: str = "p", protocol: str = "/x", payload: bytes = b"") -> str:
        try:
            return (await self.start(peer_id, protocol, payload)).value().decode()
        except RequestFailed as error:
            return error.remote_code


async def test_an_unknown_protocol_is_distinguished_from_a_handler_error():
    calls = Calls()

    async def handler(peer_id: str, payload: bytes) -> bytes:
        if payload:
            raise NotFound("nothing here")
        return peer_id.encode()

    calls.server.serve("/x", handler)
    assert await calls.outcome(peer_id="q") == "q"
    assert await calls.outcome(payload=b"1") == "not_found"
    with pytest.raises(ProtocolUnavailable) as caught:
        (await calls.start(protocol="/y")).value()
    assert (caught.value.remote_wire, caught.value.retryable) == ("ERR_UNSUPPORTED", False)


async def test_last_registration_of_a_protocol_wins():
    calls = Calls()
    for answer in (b"first", b"last"):
        calls.server.serve("/x", AsyncMock(return_value=answer))
    assert await calls.outcome() == "last"


async def test_an_unexpected_exception_is_counted_and_its_message_is_not_sent():
    calls = Calls()
    calls.server.serve("/x", AsyncMock(side_effect=KeyError("secret")))
    reply = await calls.start()
    assert b"secret" not in reply.body
    assert calls.counters.snapshot()["handler_errors"] == 1


async def test_an_oversized_response_is_refused_by_the_server():
    calls = Calls(Limits(request_bytes=10))
    calls.server.serve("/x", AsyncMock(return_value=bytes(11)))
    assert await calls.outcome() == "too_large"


async def test_a_hanging_handler_times_out():
    calls = Calls(Limits(serve_seconds=0.01))
    calls.server.serve("/x", lambda *_: asyncio.Event().wait())
    assert await calls.outcome() == "timed_out"


async def test_concurrent_requests_are_limited_per_peer_and_in_total():
    calls = Calls(Limits(serve_per_peer=2, serve_total=3))
    gate = asyncio.Event()

    async def handler(_peer_id: str, _payload: bytes) -> bytes:
        await gate.wait()
        return b"done"

    calls.server.serve("/x", handler)
    running = [calls.start("p"), calls.start("p")]
    assert await calls.outcome(peer_id="p") == "busy"
    running.append(calls.start("q"))
    assert await calls.outcome(peer_id="r") == "busy"
    gate.set()
    assert [reply.value() for reply in await asyncio.gather(*running)] == [b"done"] * 3
    assert await calls.outcome(peer_id="p") == "done"
    assert calls.counters.snapshot()["requests_refused"] == 2


async def test_a_request_cancelled_before_it_starts_frees_its_slot():
    calls = Calls(Limits(serve_per_peer=1))
    calls.server.serve("/x", AsyncMock(return_value=b"done"))
    given_up = calls.start()
    calls.give_up()
    assert not (await given_up).ok
    assert await calls.outcome() == "done"


async def test_close_cancels_running_handlers_and_refuses_new_requests():
    calls = Calls()
    cancelled = asyncio.Event()

    async def handler(_peer_id: str, _payload: bytes) -> bytes:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise
        return b""

    calls.server.serve("/x", handler)
    running = calls.start()
    await asyncio.sleep(0)
    await calls.server.close()
    assert cancelled.is_set()
    assert not (await running).ok
    assert await calls.outcome() == "not_available"
    calls.server.open()
    calls.server.serve("/x", lambda _peer_id, payload: asyncio.sleep(0, result=payload))
    assert await calls.outcome() == ""
