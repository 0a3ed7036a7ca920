"""The contract of the network interface, run in memory and on loopback with TLS streams, libp2p, and both.

With both, a request takes the TLS stream, so the tests of requests leave that kind out.
"""

import asyncio

import pytest

from agentworld_core.errors import Busy, InvalidField, NotFound, TimedOut, TooLarge
from agentworld_node.network.handlers import COUNTERS
from agentworld_node.network.interface import Limits, PeerUnavailable, ProtocolUnavailable, RequestFailed
from tests.integration.network.support import (
    ECHO,
    PATIENCE,
    TOPIC,
    AnyNetwork,
    ask_until,
    eventually,
    listen,
    on,
    publish_until,
)

SLOW = "/aw/rr/1.0.0/slow"
FAIL = "/aw/rr/1.0.0/fail"


on_each_transport = on("memory", "tls", "libp2p")
on_every_kind = on("memory", "tls", "libp2p", "both")


async def send_slow_request(client: AnyNetwork, server: AnyNetwork) -> asyncio.Task[bytes]:
    """Send a request that is never answered, and wait until its handler runs."""
    started = asyncio.Event()

    async def slow(_peer_id: str, _payload: bytes) -> bytes:
        started.set()
        await asyncio.Event().wait()
        return b""

    server.serve(SLOW, slow)
    waiting = asyncio.create_task(client.request(server.peer_id, SLOW, b"", timeout=PATIENCE))
    await started.wait()
    return waiting


@on_every_kind
async def test_message_reaches_each_subscriber_of_its_topic_once_but_not_its_author(nets):
    one, two, three = await nets.mesh(3)
    own, second, third, other_topic = listen(one), listen(two), listen(three), listen(two, "aw.w.head")
    await publish_until(one, b"hello", lambda: bool(second) and bool(third))
    assert set(second) == set(third) == {(one.peer_id, b"hello")}
    for number in range(50):
        await one.publish(TOPIC, b"m%d" % number)
    await eventually(lambda: all((one.peer_id, b"m49") in messages for messages in (second, third)))
    await publish_until(two, b"back", lambda: (two.peer_id, b"back") in own)
    for messages in (second, third):
        wanted = [payload for _, payload in messages if payload.startswith(b"m")]
        assert len(wanted) == len(set(wanted))
    assert one.peer_id not in {author for author, _ in own}
    assert other_topic == []


@on_every_kind
async def test_link_reports_the_round_trip_and_the_bytes_of_a_connection(nets):
    one, two = await nets.mesh(2)
    await one.request(two.peer_id, ECHO, bytes(100_000), timeout=PATIENCE)
    await eventually(lambda: one.links()[two.peer_id].round_trip_ms is not None)
    await eventually(lambda: one.links()[two.peer_id].undelivered_bytes == 0)
    link = one.link(two.peer_id)
    assert min(link.sent_bytes, link.received_bytes) >= 100_000
    await two.stop()
    await eventually(lambda: not one.links())
    assert one.link(two.peer_id) is None


@on_every_kind
async def test_message_for_one_peer_reaches_no_other_and_keeps_its_order(nets):
    author, chosen, other = await nets.mesh(3)
    author.admit([chosen.peer_id, other.peer_id], banned=())
    got, others = listen(chosen), listen(other)
    await publish_until(author, b"warm", lambda: bool(got) and bool(others))
    assert not author.send(chosen.peer_id, f"{TOPIC}.unknown", b"nobody listens")
    is_sent = author.send(chosen.peer_id, TOPIC, b"a long private message")
    await publish_until(author, b"end", lambda: (author.peer_id, b"end") in got and (author.peer_id, b"end") in others)
    received = [payload for _, payload in got if payload != b"warm"]
    assert received[0] == (b"a long private message" if is_sent else b"end")
    assert {payload for _, payload in others} == {b"warm", b"end"}
    assert is_sent or len(author.streams) < 2  # libp2p cannot address a single peer


@on_every_kind
async def test_message_that_a_subscriber_refuses_is_not_relayed(nets):
    author, relay, far = (nets.make() for _ in range(3))
    heard: list[bytes] = []

    def refuse_bad(_author: str, payload: bytes) -> bool:
        heard.append(payload)
        return payload != b"bad"

    relay.subscribe(TOPIC, refuse_bad)
    got = listen(far)
    for network in (author, relay, far):
        await network.start()
    for network in (author, far):
        network.set_peers([nets.peer(relay)])
    await publish_until(author, b"good", lambda: (author.peer_id, b"good") in got)
    await publish_until(author, b"bad", lambda: b"bad" in heard)
    await publish_until(author, b"after", lambda: (author.peer_id, b"after") in got)
    assert (author.peer_id, b"bad") not in got


@on_every_kind
async def test_network_without_peers_publishes_and_finds_nothing_and_its_requests_fail(nets):
    alone, stranger = nets.make(), nets.make()
    assert tuple(alone.counters()) == COUNTERS
    await alone.publish(TOPIC, b"nobody runs")
    await alone.discovery.provide("/aw/world/w/blocks/0")
    assert list(await alone.discovery.providers("/aw/world/w/blocks/0")) == []
    assert list(await alone.discovery.get("/aw/world/w/head")) == []
    await alone.start()
    await alone.publish(TOPIC, b"nobody listens")
    assert (alone.counters()["dropped_outbound"], alone.counters()["published"]) == (1, 1)
    with pytest.raises(PeerUnavailable):
        await alone.request(stranger.peer_id, ECHO, b"", timeout=PATIENCE)


@on_each_transport
async def test_largest_message_and_request_arrive_and_larger_ones_are_refused(nets):
    one, two = await nets.mesh(2)
    got = listen(two)
    largest = b"x" * Limits().publish_bytes
    await publish_until(one, b"warm", lambda: bool(got))
    await one.publish(TOPIC, largest)
    await eventually(lambda: (one.peer_id, largest) in got)
    with pytest.raises(TooLarge):
        await one.publish(TOPIC, largest + b"x")
    largest = bytes(range(256)) * (Limits().request_bytes // 256)
    assert await one.request(two.peer_id, ECHO, largest, timeout=PATIENCE) == largest
    with pytest.raises(TooLarge):
        await one.request(two.peer_id, ECHO, largest + b"x", timeout=PATIENCE)


@on_each_transport
async def test_handler_gets_the_senders_id_and_each_concurrent_request_gets_its_own_response(nets):
    one, two = await nets.mesh(2)

    async def who(peer_id: str, payload: bytes) -> bytes:
        return peer_id.encode() + b"/" + payload

    two.serve("/aw/rr/1.0.0/who", who)
    assert await one.request(two.peer_id, "/aw/rr/1.0.0/who", b"x", timeout=PATIENCE) == f"{one.peer_id}/x".encode()
    assert await two.request(one.peer_id, ECHO, b"", timeout=PATIENCE) == b""
    assert one.counters()["requests_sent"] == 1
    assert two.counters()["requests_served"] == 1

    payloads = [b"%d" % number * (number * 37 % 5000) for number in range(200)]
    limits = Limits().serve_per_peer
    for start in range(0, len(payloads), limits):
        batch = payloads[start : start + limits]
        assert await asyncio.gather(*(one.request(two.peer_id, ECHO, p, timeout=PATIENCE) for p in batch)) == batch


@on_each_transport
async def test_errors_of_the_handler_and_its_oversized_response_fail_the_request(nets):
    one, two = await nets.mesh(2, limits=Limits(request_bytes=1000))

    async def fail(_peer_id: str, payload: bytes) -> bytes:
        if payload == b"known":
            raise NotFound("no block 7 here")
        if payload == b"large":
            return bytes(1001)
        raise ZeroDivisionError("private")

    two.serve(FAIL, fail)
    with pytest.raises(RequestFailed, match="no block 7 here") as known:
        await one.request(two.peer_id, FAIL, b"known", timeout=PATIENCE)
    assert known.value.remote_code == "not_found"
    with pytest.raises(RequestFailed) as unknown:
        await one.request(two.peer_id, FAIL, b"", timeout=PATIENCE)
    assert unknown.value.remote_code == "internal"
    assert "private" not in str(unknown.value)
    with pytest.raises(ProtocolUnavailable):
        await one.request(two.peer_id, "/aw/rr/1.0.0/unknown", b"", timeout=PATIENCE)
    with pytest.raises(RequestFailed) as large:
        await one.request(two.peer_id, FAIL, b"large", timeout=PATIENCE)
    assert large.value.remote_code == "too_large"
    assert one.counters()["requests_failed"] == 4
    assert await one.request(two.peer_id, ECHO, b"still here", timeout=PATIENCE) == b"still here"


@on_each_transport
async def test_slow_request_times_out_without_blocking_others(nets):
    one, two = await nets.mesh(2)
    gate = asyncio.Event()

    async def slow(_peer_id: str, _payload: bytes) -> bytes:
        await gate.wait()
        return b"at last"

    two.serve(SLOW, slow)
    waiting = asyncio.create_task(one.request(two.peer_id, SLOW, b"", timeout=PATIENCE))
    with pytest.raises(TimedOut):
        await one.request(two.peer_id, SLOW, b"", timeout=1)
    assert one.counters()["requests_timed_out"] == 1
    assert await one.request(two.peer_id, ECHO, b"quick", timeout=PATIENCE) == b"quick"
    assert not waiting.done()
    gate.set()
    assert await waiting == b"at last"


@on_each_transport
async def test_concurrent_request_limits_apply_at_both_client_and_server(nets):
    one, two = await nets.mesh(2, limits=Limits(requests_per_peer=3, serve_per_peer=2))
    gate = asyncio.Event()
    running = 0

    async def slow(_peer_id: str, _payload: bytes) -> bytes:
        nonlocal running
        running += 1
        await gate.wait()
        return b"done"

    two.serve(SLOW, slow)
    first = [asyncio.create_task(one.request(two.peer_id, SLOW, b"", timeout=PATIENCE)) for _ in range(2)]
    await eventually(lambda: running == 2)
    with pytest.raises(RequestFailed) as caught:
        await one.request(two.peer_id, SLOW, b"", timeout=PATIENCE)
    assert caught.value.remote_code == "busy"
    assert caught.value.retryable
    gate.set()
    assert await asyncio.gather(*first) == [b"done", b"done"]
    gate.clear()
    first += [asyncio.create_task(one.request(two.peer_id, SLOW, b"", timeout=PATIENCE)) for _ in range(2)]
    await eventually(lambda: running == 4)
    third = asyncio.create_task(one.request(two.peer_id, ECHO, b"", timeout=PATIENCE))
    await asyncio.sleep(0)
    with pytest.raises(Busy):
        await one.request(two.peer_id, ECHO, b"", timeout=PATIENCE)
    gate.set()
    await asyncio.gather(*first, third, return_exceptions=True)


@on_each_transport
async def test_canceled_request_frees_its_slot(nets):
    one, two = await nets.mesh(2, limits=Limits(requests_per_peer=1))
    waiting = await send_slow_request(one, two)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert await one.request(two.peer_id, ECHO, b"next", timeout=PATIENCE) == b"next"


@on_every_kind
async def test_gossip_and_requests_resume_after_a_peer_restarts_with_the_same_identity(nets):
    one, two, three = await nets.mesh(3)
    got = listen(one)
    await publish_until(two, b"before", lambda: (two.peer_id, b"before") in got)
    await two.stop()
    await eventually(lambda: two.peer_id not in one.connected() and two.peer_id not in three.connected())
    again = nets.make(like=two)
    heard = listen(again)
    await again.start()
    nets.introduce(one, again, three)
    await eventually(lambda: len(again.connected()) == 2)
    await publish_until(again, b"after", lambda: (two.peer_id, b"after") in got)
    await publish_until(three, b"welcome", lambda: (three.peer_id, b"welcome") in heard)
    assert await ask_until(one, two.peer_id, b"again") == b"again"


@on_every_kind
async def test_offline_peer_is_redialed_until_it_starts(nets):
    one, late = nets.make(), nets.make()
    await late.start()  # to learn its port
    await late.stop()
    await one.start()
    one.set_peers([nets.peer(late)])
    if nets.kind != "memory":
        await eventually(lambda: one.counters()["dial_failures"] >= 2)
    again = nets.make(like=late)
    again.set_peers([nets.peer(one)])
    await again.start()
    await eventually(lambda: one.connected() == (late.peer_id,))


@on_every_kind
async def test_stop_fails_the_requests_of_both_ends_is_idempotent_and_allows_a_new_start(nets):
    one, two = await nets.mesh(2)
    got = listen(one)
    outbound, inbound = await send_slow_request(one, two), await send_slow_request(two, one)
    await one.stop()
    with pytest.raises(PeerUnavailable):
        await outbound
    with pytest.raises((PeerUnavailable, RequestFailed)) as caught:
        await inbound
    assert caught.value.retryable
    await one.stop()
    assert one.connected() == ()
    with pytest.raises(PeerUnavailable):
        await one.request(two.peer_id, ECHO, b"", timeout=PATIENCE)
    await one.publish(TOPIC, b"into the void")
    await eventually(lambda: two.connected() == ())

    await one.start()
    nets.introduce(one, two)
    await eventually(lambda: one.connected() == (two.peer_id,))
    await publish_until(two, b"again", lambda: (two.peer_id, b"again") in got)


@on_every_kind
async def test_providers_are_found_by_all_and_an_unknown_key_has_none(nets):
    one, two, three = await nets.mesh(3)
    assert one.discovery.heard_by is None
    await one.discovery.provide("/aw/world/w/blocks/0")
    assert one.discovery.heard_by == 2
    await two.discovery.provide("/aw/world/w/blocks/0")
    for network, others in ((three, {one.peer_id, two.peer_id}), (one, {two.peer_id})):
        assert {peer.peer_id for peer in await network.discovery.providers("/aw/world/w/blocks/0")} == others
    assert list(await three.discovery.providers("/aw/world/w/blocks/256")) == []


@on_every_kind
async def test_banned_peer_is_disconnected_until_the_ban_ends(nets):
    one, two, three = await nets.mesh(3)
    one.admit((), banned=(two.peer_id,))
    await eventually(lambda: one.connected() == (three.peer_id,) == two.connected())
    with pytest.raises(PeerUnavailable):
        await one.request(two.peer_id, ECHO, b"?", timeout=PATIENCE)
    assert await ask_until(three, one.peer_id, b"still here") == b"still here"
    one.admit((), banned=())
    assert await ask_until(one, two.peer_id, b"forgiven") == b"forgiven"


@on_every_kind
async def test_unlisted_provider_is_found_through_a_common_peer_and_accepts_an_unlisted_seeker(nets):
    provider, common, seeker = await nets.start(3)
    for network in (provider, seeker):
        network.set_peers([nets.peer(common)])
    # Lookups use the connections that each node knows, and the two ends register a connection at different times.
    await eventually(lambda: len(common.connected()) == 2 and bool(provider.connected() and seeker.connected()))
    await provider.discovery.provide("/aw/world/w/blocks/0")
    found = await seeker.discovery.providers("/aw/world/w/blocks/0")
    assert [peer.peer_id for peer in found] == [provider.peer_id]
    seeker.set_peers([nets.peer(common), *found])
    assert await ask_until(seeker, provider.peer_id, b"found") == b"found"


@on_every_kind
async def test_discovery_validates_values_and_keeps_the_highest_version(nets):
    def number_of(value: bytes) -> int:
        if not value.isdigit():
            raise InvalidField("is no number", field="value")
        return int(value)

    one, two, three = await nets.mesh(3)
    key = "/aw/world/w/head"
    assert list(await three.discovery.get(key)) == []
    for network in (one, two):
        network.discovery.register_key(key, number_of)
    for value in (b"7", b"lie", b"5"):
        await three.discovery.put(key, value)
    assert three.discovery.heard_by == 2
    assert b"7" in await one.discovery.get(key)
    assert {*await two.discovery.get(key)} == {b"7"}
    await one.discovery.put(key, b"8")
    assert {*await two.discovery.get(key)} == {b"8"}
