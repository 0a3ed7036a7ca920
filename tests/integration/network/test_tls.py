"""TLS streams on loopback: authentication, limits, and the errors that close a stream."""

import asyncio
import contextlib
import socket
import ssl

import pytest
import uvloop

from agentworld_node.network import handshake, lookup, tls, tls_stream
from agentworld_node.network.envelopes import add_length_prefix
from agentworld_node.network.frames import MAX_FRAGMENT_BYTES, Kind, encode_request
from agentworld_node.network.interface import Limits, Peer, PeerUnavailable, RequestFailed
from tests.integration.network.support import (
    ECHO,
    PATIENCE,
    TOPIC,
    Group,
    ask_until,
    eventually,
    group,
    listen_to_payloads,
)


async def pair(nets: Group):
    """Return two connected networks, and the list of payloads that the first one receives."""
    one, two = await nets.mesh(2)
    got = listen_to_payloads(one)
    await eventually(lambda: one.peer_id in two.streams and TOPIC in two.streams[one.peer_id].topics)
    return one, two, got


def frame(kind: int, body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + bytes([kind]) + bytes(8) + body


@pytest.mark.parametrize(
    "garbage",
    [
        frame(Kind.GOSSIP, bytes(MAX_FRAGMENT_BYTES + 1)),
        frame(0x63, b""),
        frame(Kind.GOSSIP, b"\0"),
        frame(Kind.REQUEST, b"\0\2\xff\xff"),
        frame(Kind.TOPICS, bytes(20_000)),
        frame(Kind.SIGNED | 0x80, bytes(MAX_FRAGMENT_BYTES)) * 200,
    ],
    ids=["a long frame", "an unknown kind", "no topic", "not text", "too many topics", "endless pieces"],
)
async def test_malformed_frame_closes_the_stream_and_the_peer_may_reconnect(nets, garbage):
    one, two, got = await pair(nets)
    before = one.streams[two.peer_id]
    two.streams[one.peer_id]._transport.write(garbage)
    await eventually(lambda: before.is_closed)
    assert (one.counters()["malformed"], got) == (1, [])
    assert await ask_until(two, one.peer_id, b"forgiven") == b"forgiven"


async def test_message_one_byte_over_the_limit_closes_the_stream(nets):
    one, two, got = await pair(nets)
    before = one.streams[two.peer_id]
    two.streams[one.peer_id].send_gossip(
        Kind.GOSSIP, encode_request(TOPIC, bytes(Limits().publish_bytes + 1)), lane=TOPIC
    )
    await eventually(lambda: before.is_closed)
    assert got == []


async def test_gossip_queue_is_bounded_and_a_flood_does_not_block_requests(nets):
    one, two, _ = await pair(nets)
    for number in range(40):
        await two.publish(TOPIC, bytes([number]) * Limits().publish_bytes)
    assert two.counters()["dropped_gossip"] >= 40 - Limits().queue_bytes // Limits().publish_bytes - 1
    assert await two.request(one.peer_id, ECHO, bytes(10**6), timeout=PATIENCE) == bytes(10**6)


async def test_gossip_overtakes_large_responses(nets):
    one, two, got = await pair(nets)
    long, answered = bytes(Limits().request_bytes), asyncio.Event()

    async def history(_peer_id: str, _payload: bytes) -> bytes:
        answered.set()
        return long

    two.serve("history", history)
    done = []
    one.subscribe(TOPIC, lambda *_: done.append(all(task.done() for task in asking)))
    asking = [asyncio.create_task(one.request(two.peer_id, "history", b"", timeout=PATIENCE)) for _ in range(3)]
    await answered.wait()
    await asyncio.sleep(0)
    await two.publish(TOPIC, bytes(500_000))
    assert await asyncio.gather(*asking) == [long] * 3
    assert (len(got), done) == (1, [False])


async def test_vote_overtakes_a_backlog_and_the_link_counts_it_until_it_is_delivered(nets):
    one, two, got = await pair(nets)
    votes = "aw.w.consensus.vote"
    one.subscribe(votes, lambda _author, payload: got.append(payload))
    one.admit([two.peer_id], banned=())
    two.admit([one.peer_id], banned=())
    sender, receiver = two.streams[one.peer_id], one.streams[two.peer_id]
    await eventually(lambda: votes in sender.topics)
    receiver._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    receiver._transport.pause_reading()
    batches = [number.to_bytes(2, "big") * 5000 for number in range(600)]
    for batch in batches:
        await two.publish(TOPIC, batch)
    await eventually(lambda: sender._socket._watched is not None)
    state = two.links()[one.peer_id]
    assert 4_000_000 < state.undelivered_bytes <= state.sent_bytes
    await two.publish(TOPIC, batches[-1])
    await two.publish(votes, bytes(20_000))
    receiver._transport.resume_reading()
    await eventually(lambda: two.links()[one.peer_id].undelivered_bytes == 0 and len(got) > len(batches))
    assert got.index(bytes(20_000)) < 200
    assert [payload for payload in got if len(payload) == 10_000] == batches
    assert two.counters()["dropped_repeats"] == 1
    assert min(one.counters()["received_bytes"], two.counters()["sent_bytes"]) > 6_000_000


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("use", ["write", "set_option"])
def test_stream_can_be_used_until_it_learns_that_its_socket_is_closed(run, use):
    async def scenario() -> int:
        async with group("tls") as nets, asyncio.timeout(PATIENCE):
            one, two, _ = await pair(nets)
            sender = two.streams[one.peer_id]
            tcp_socket = sender._transport.get_extra_info("socket")
            sender._transport.abort()  # like a reset, this closes the socket before the stream is told
            late_uses = 0
            while sender._transport is not None:
                if tcp_socket.fileno() < 0:
                    late_uses += 1
                    if use == "write":
                        sender.send_to_topic(Kind.GOSSIP, TOPIC, bytes(100_000), identity=late_uses)
                        sender.flush()
                    else:
                        sender._socket.set_silence_limit(late_uses)
                    assert sender._socket.unacknowledged_bytes() == 0
                    assert one.peer_id in two.links()
                await asyncio.sleep(0)
            return late_uses

    assert run(scenario()) > 0


async def test_signed_repetition_is_dropped_but_the_same_payload_of_another_author_is_not(nets):
    _, two, got = await pair(nets)
    two.subscribe(TOPIC, lambda *_: None)
    for payload in (b"same", b"same"):
        await two.publish(TOPIC, payload)
    two.receive_signed(nets.make().envelopes.seal(TOPIC, b"same"), sender="another", trust_sender=False)
    await eventually(lambda: got == [b"same", b"same"])
    assert two.counters()["dropped_repeats"] == 1


async def test_idle_handshakes_do_not_lock_out_other_hosts(nets, monkeypatch):
    monkeypatch.setattr(tls, "_MAX_HANDSHAKES", 8)
    monkeypatch.setattr(tls, "_MAX_HANDSHAKES_PER_HOST", 4)
    gate, member = await nets.start(2)
    with contextlib.ExitStack() as silent:
        for host in ("127.0.0.2", "127.0.0.3", "127.0.0.4"):
            address = {"address": ("127.0.0.1", gate.port), "source_address": (host, 0)}
            *_, last = [silent.enter_context(socket.create_connection(**address)) for _ in range(5)]
            last.setblocking(False)
            assert await asyncio.get_running_loop().sock_recv(last, 1) == b""  # over the limit for this host
        await eventually(lambda: sorted(gate._handshakes.values()) == ["127.0.0.3"] * 4 + ["127.0.0.4"] * 4)
        member.set_peers([nets.peer(gate)])
        assert await ask_until(member, gate.peer_id, b"in") == b"in"


async def test_tls_client_without_an_identity_proof_is_not_served(nets, shorten, monkeypatch):
    (one,) = await nets.mesh(1)
    request = frame(Kind.TOPICS, b"") + frame(Kind.REQUEST, encode_request(ECHO, bytes(200)))
    plain, older = (ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
    for context in (plain, older):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    older.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await asyncio.open_connection("127.0.0.1", one.port, ssl=older)
    for context, said in (
        (plain, request),
        (handshake.client_context(), request),
        (handshake.client_context(), b""),
    ):
        if not said:
            monkeypatch.undo()  # of the longer timeouts that the other tests need
            shorten(tls, "_HANDSHAKE_TIMEOUT_SECONDS", 1.0)
        with contextlib.suppress(ConnectionResetError):
            reader, writer = await asyncio.open_connection("127.0.0.1", one.port, ssl=context)
            with contextlib.closing(writer):
                writer.write(said)
                assert len(await reader.read()) <= 128  # only the node's own identity proof
    assert (one.connected(), one.counters()["requests_served"]) == ((), 0)


async def test_man_in_the_middle_with_its_own_certificate_is_rejected(nets):
    one, two = await nets.start(2)
    passed = []

    async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1000):
                passed.append(len(data))
                writer.write(data)
        writer.transport.abort()

    async def between(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far = await asyncio.open_connection("127.0.0.1", two.port, ssl=handshake.client_context())
        await asyncio.gather(pipe(reader, far[1]), pipe(far[0], writer))
        ended.set()

    ended = asyncio.Event()
    async with await asyncio.start_server(between, "127.0.0.1", 0, ssl=handshake.create_server_context()[0]) as server:
        one.set_peers([Peer(two.peer_id, (f"127.0.0.1:{server.sockets[0].getsockname()[1]}",))])
        await eventually(lambda: one.counters()["dial_failures"] > 0)
        one.set_peers([])
        await ended.wait()
    assert passed[:2] == [32, 128]
    assert 96 not in passed  # the dialer has not sent its identity proof
    assert one.connected() == two.connected() == ()


async def test_simultaneous_dials_leave_both_ends_with_the_same_stream(nets):
    for _ in range(10):
        one, two = sorted(await nets.start(2), key=lambda network: network.peer_id)
        dials = one._dial("127.0.0.1", two.port, two.peer_id), two._dial("127.0.0.1", one.port, one.peer_id)
        await asyncio.gather(*dials, return_exceptions=True)
        assert await ask_until(two, one.peer_id, b"here") == b"here"
        assert one.streams[two.peer_id].is_outbound != two.streams[one.peer_id].is_outbound


async def test_node_does_not_connect_to_its_own_address(nets):
    (one,) = await nets.mesh(1)
    one.set_peers([Peer("", (f"127.0.0.1:{one.port}",))])
    await eventually(lambda: one.counters()["dial_failures"] >= 2)
    assert one.counters()["connections_opened"] == 0


async def test_one_peer_cannot_crowd_out_honest_providers_and_invalid_entries_are_skipped(nets):
    seeker, honest, liar, fool = await nets.mesh(4)
    lies = [b"no id 127.0.0.1:1", f"{honest.peer_id} nowhere".encode()]
    lies += [f"{nets.make().peer_id} 127.0.0.1:1".encode() for _ in range(100)]
    liar.serve(lookup.GET_PROVIDERS, lambda *_: asyncio.sleep(0, b"".join(map(add_length_prefix, lies))))
    fool.serve(lookup.GET_PROVIDERS, lambda *_: asyncio.sleep(0, bytes(8_000_000)))
    await honest.discovery.provide("key")
    found = await seeker.discovery.providers("key")
    assert nets.peer(honest) in found[:3]
    assert 32 < len(found) <= lookup.MAX_PROVIDERS
    with pytest.raises(RequestFailed, match="key"):
        await liar.request(honest.peer_id, lookup.PUT_VALUE, b"\xff", timeout=PATIENCE)


async def test_lookups_forwarded_for_an_unknown_peer_are_limited(nets):
    gate, member = await nets.mesh(2)
    stranger, waiting = nets.make(), []

    async def slow(*_: object) -> bytes:
        waiting.append(asyncio.Event())
        await waiting[-1].wait()
        return b""

    member.serve(lookup.GET_PROVIDERS, slow)
    await stranger.start()
    stranger.set_peers([nets.peer(gate)])
    await ask_until(stranger, gate.peer_id, b"")
    asking = [asyncio.create_task(stranger.discovery.providers("key")) for _ in range(50)]
    await eventually(lambda: sum(task.done() for task in asking) + len(waiting) == 50)
    assert len(waiting) == lookup._MAX_FORWARDS_PER_PEER
    for event in waiting:
        event.set()
    assert await asyncio.gather(*asking) == [[]] * 50


async def test_oversized_frames_before_the_topic_list_abort_the_connection(nets, monkeypatch):
    one, two = await nets.start(2)
    pieces = frame(Kind.TOPICS | 0x80, bytes(MAX_FRAGMENT_BYTES))
    monkeypatch.setattr(tls_stream.TlsStream, "send_names", lambda stream, *_: stream._transport.write(pieces))
    with pytest.raises(PeerUnavailable):
        await two._dial("127.0.0.1", one.port, one.peer_id)
    assert one.counters()["connections_aborted"] == 1


async def test_false_neighbor_list_from_an_unknown_peer_does_not_suppress_relaying(nets):
    author, liar, between, far = (nets.make() for _ in range(4))
    got = []
    between.subscribe(TOPIC, lambda *_: None)
    far.subscribe(TOPIC, lambda *message: got.append(message))
    between.admit([author.peer_id, far.peer_id], banned=())
    for network in (between, liar, far):
        await network.start()
        network.set_peers([nets.peer(between)])
    await eventually(lambda: len(between.streams) == 2 and bool(liar.streams))
    liar.streams[between.peer_id].send_names(Kind.NEIGHBORS, [far.peer_id])
    await eventually(lambda: between.streams[liar.peer_id].neighbors == {far.peer_id})
    liar.streams[between.peer_id].send_gossip(Kind.SIGNED, author.envelopes.seal(TOPIC, b"vote"), lane=TOPIC)
    await eventually(lambda: got == [(author.peer_id, b"vote")])


@pytest.mark.parametrize(("host", "sent"), [("localhost", "localhost"), ("127.0.0.1", None)])
async def test_dial_sends_the_host_name_as_sni(nets, host, sent):
    dialling, answering = await nets.start(2)
    server_names = []
    answering._context.sni_callback = lambda _connection, name, _context: server_names.append(name)
    dialling.set_peers([Peer(answering.peer_id, (f"{host}:{answering.port}",))])
    await eventually(lambda: answering.peer_id in dialling.streams)
    assert set(server_names) == {sent}
