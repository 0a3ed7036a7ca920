"""Unknown and misbehaving peers, on both transports and at each layer of libp2p."""

import asyncio
import contextlib
import itertools
import os
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from libp2p.abc import INetConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.peer.id import ID
from libp2p.peer.peerinfo import PeerInfo
from libp2p.pubsub.pb import rpc_pb2
from libp2p.stream_muxer.yamux.yamux import Yamux

from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_node.network import dialer, lookup, stream
from agentworld_node.network.dialer import is_local, resolve
from agentworld_node.network.frames import MAX_FRAGMENT_BYTES, Kind
from agentworld_node.network.interface import Limits, Peer
from agentworld_node.network.libp2p import channels, gossip, kademlia
from agentworld_node.network.libp2p.adapter import Session
from agentworld_node.network.libp2p.swarm import tcp_multiaddr
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from tests.integration.network.support import (
    TOPIC,
    Group,
    ask_until,
    eventually,
    fresh_seed,
    group,
    in_network,
    listen_to_payloads,
    on,
    publish_until,
    running_threads,
)

Write = Callable[[INetStream], Awaitable[None]]
on_both = on("tls", "libp2p")


@pytest.fixture
async def nets(request: pytest.FixtureRequest) -> AsyncIterator[Group]:
    """Networks that speak libp2p by default, and that close a connection after the usual ping timeout."""
    async with group(getattr(request, "param", "libp2p")) as networks:
        yield networks


async def mesh(nets: Group, count: int) -> list[TlsNetwork]:
    """Start networks, and wait until no connection or request stream between them can still be replaced.

    A replacement would discard the data with which a test misbehaves, before the victim has read it.
    """
    networks = await nets.start(count)
    for network in networks:  # only one side dials, because the second of two connections can replace the first
        network.set_peers([nets.peer(other) for other in networks if other.peer_id > network.peer_id])
    for one, other in itertools.permutations(networks, 2):  # a peer counts as connected before its stream is open
        await ask_until(one, other.peer_id, b"ready?")
    nets.introduce(*networks)
    for network in networks:
        network.subscribe(TOPIC, lambda _author, _payload: None)
    return networks


async def misbehave(evil: TlsNetwork, victim: TlsNetwork, protocol: TProtocol | None, write: Write) -> None:
    """Open a raw libp2p stream from one network to the other, bypassing our protocol code, and write to it."""

    async def work(session: Session) -> bool:
        target = ID.from_base58(victim.peer_id)
        try:
            if protocol is None:
                stream = await session._swarm.new_stream(target)
            else:
                stream = await session._host.new_stream(target, [protocol])
        except Exception:  # noqa: BLE001 - the victim has just closed the last connection; retry after the reconnect
            return False
        with contextlib.suppress(Exception):  # the victim may disconnect before the write completes
            await write(stream)
        return True

    await eventually(lambda: in_network(evil, work), pause=0.05)


def sender(data: bytes, *, close: bool = False) -> Write:
    async def write(stream: INetStream) -> None:
        await stream.write(data)
        if close:
            await stream.close()

    return write


async def assert_healthy(victim: TlsNetwork, friend: TlsNetwork) -> None:
    """Assert that the victim still serves requests and receives gossip, and that its host was never restarted."""
    assert await ask_until(friend, victim.peer_id, b"still there?") == b"still there?"
    got = listen_to_payloads(victim)
    await publish_until(friend, b"still listening?", lambda: b"still listening?" in got)
    assert victim.counters()["host_failures"] == 0


def frame(kind: int, number: int, body: bytes, *, length: int | None = None) -> bytes:
    return (
        (len(body) if length is None else length).to_bytes(4, "big") + bytes([kind]) + number.to_bytes(8, "big") + body
    )


RNG = random.Random(7)


def rpc(**fields: object) -> bytes:
    return gossip._frame_rpc(rpc_pb2.RPC(**fields))  # type: ignore[arg-type]


MALFORMED = {
    channels.PROTOCOL: {
        "noise": RNG.randbytes(10_000),
        "oversized": frame(Kind.REQUEST, 1, b"", length=MAX_FRAGMENT_BYTES + 1),
        "truncated body": frame(Kind.REQUEST, 1, b"\xff\xff"),
        "not text": frame(Kind.REQUEST, 1, b"\0\2\xff\xff"),
        "wrong way": frame(Kind.VALUE, 1, b"an answer to nothing"),
        "endless pieces": frame(Kind.REQUEST | 0x80, 1, b"x" * MAX_FRAGMENT_BYTES) * 200,
    },
    gossip.PROTOCOL: {
        "noise": b"\x7f" + RNG.randbytes(127),
        "endless length": b"\xff\xff\xff\xff\xff",
        "oversized": b"\xff\xff\x7f" + bytes(1000),
        "topic flood": rpc(subscriptions=[rpc_pb2.RPC.SubOpts(subscribe=True, topicid=f"t{n}") for n in range(1000)]),
        "prune flood": rpc(
            control=rpc_pb2.ControlMessage(prune=[rpc_pb2.ControlPrune(topicID=f"t{n}") for n in range(1000)])
        ),
    },
}


@pytest.mark.parametrize(("protocol", "name"), [(key, name) for key, cases in MALFORMED.items() for name in cases])
async def test_malformed_stream_closes_the_connection(nets, protocol, name):
    victim, evil = await mesh(nets, 2)
    await misbehave(evil, victim, protocol, sender(MALFORMED[protocol][name]))
    await eventually(lambda: victim.counters()["malformed"] > 0 and victim.counters()["connections_aborted"] > 0)
    await assert_healthy(victim, evil)  # it may connect again


async def test_forged_messages_are_dropped_without_disconnecting_the_relay(nets):
    victim, friend, evil = await mesh(nets, 3)
    got = listen_to_payloads(victim)
    author = ID.from_base58(friend.peer_id).to_bytes()
    forged = [
        rpc_pb2.Message(from_id=author, data=b"unsigned", seqno=b"1", topicIDs=[TOPIC]),
        rpc_pb2.Message(from_id=author, data=b"forged", seqno=b"2", topicIDs=[TOPIC], signature=bytes(64), key=b"k"),
        rpc_pb2.Message(from_id=b"nobody", data=b"no author", seqno=b"3", topicIDs=[TOPIC], signature=b"s", key=b"k"),
        rpc_pb2.Message(from_id=author, data=b"two topics", seqno=b"4", topicIDs=[TOPIC, TOPIC], signature=bytes(64)),
        rpc_pb2.Message(from_id=author, data=b"long number", seqno=bytes(1000), topicIDs=[TOPIC], signature=bytes(64)),
        # RSA and secp256k1 keys, which nodes never use.
        rpc_pb2.Message(
            from_id=author, data=b"rsa", seqno=b"6", topicIDs=[TOPIC], signature=b"s", key=b"\x08\0\x12\1k"
        ),
        rpc_pb2.Message(
            from_id=author, data=b"koblitz", seqno=b"7", topicIDs=[TOPIC], signature=b"s", key=b"\x08\2\x12\1k"
        ),
    ]
    before = victim.counters()
    await misbehave(evil, victim, gossip.PROTOCOL, sender(rpc(publish=forged)))
    await eventually(lambda: victim.counters()["malformed"] == before["malformed"] + len(forged))
    assert victim.counters()["connections_aborted"] == before["connections_aborted"]
    await assert_healthy(victim, friend)
    assert set(got) == {b"still listening?"}


async def test_broken_negotiations_and_streams_do_not_affect_the_node(nets):
    victim, friend, evil = await mesh(nets, 3)
    await misbehave(evil, victim, channels.PROTOCOL, sender(frame(Kind.REQUEST, 1, b"half", length=100), close=True))
    await assert_healthy(victim, friend)
    assert victim.counters()["malformed"] == 0, "a stream may end in the middle of a frame"
    for data in (
        RNG.randbytes(300),
        b"\xff" * 50,  # an endless length
        b"\x13/multistream/1.0.0\n\x05\xff\xfe\xfd\xfc\n",  # not text
        b"\x13/multistream/1.0.0\n\x04/no\n" * 100,
    ):
        await misbehave(evil, victim, None, sender(data, close=True))
        await assert_healthy(victim, friend)
    for protocol in ("/ipfs/id/1.0.0", "/ipfs/id/push/1.0.0", "/ipfs/ping/1.0.0"):
        for size in (1, 31, 2000):
            await misbehave(evil, victim, TProtocol(protocol), sender(RNG.randbytes(size), close=True))
        await assert_healthy(victim, friend)


async def test_opening_too_many_streams_closes_the_connection(nets, monkeypatch):
    # otherwise a ping timeout could also close the flooded connection
    monkeypatch.setattr(stream, "PING_TIMEOUT_SECONDS", 1000.0)
    victim, friend, evil = await mesh(nets, 3)

    async def open_streams(session: Session) -> None:
        (connection,) = session._swarm.get_connections(ID.from_base58(victim.peer_id))
        yamux = cast("Yamux", connection.muxed_conn)
        yamux.stream_backlog_semaphore = trio.Semaphore(1000)
        with contextlib.suppress(Exception):  # the victim may disconnect before all streams are open
            for _ in range(1000):
                await yamux.open_stream()

    await in_network(evil, open_streams)
    await eventually(lambda: victim.counters()["connections_aborted"] > 0)
    await assert_healthy(victim, friend)
    assert await ask_until(evil, victim.peer_id, b"forgiven") == b"forgiven"
    assert victim.counters()["connections_aborted"] < 10


async def test_malformed_data_inside_an_encrypted_connection_does_not_affect_the_node(nets):
    victim, friend, evil = await mesh(nets, 3)

    async def work(session: Session) -> None:
        (connection,) = session._swarm.get_connections(ID.from_base58(victim.peer_id))
        await connection.muxed_conn.secured_conn.write(RNG.randbytes(5000))  # type: ignore[attr-defined]

    before = victim.counters()["connections_closed"]
    await in_network(evil, work)
    await assert_healthy(victim, friend)
    await eventually(lambda: victim.counters()["connections_closed"] > before or evil.peer_id in victim.connected())


@on_both
async def test_malformed_and_idle_tcp_connections_do_not_affect_the_node(nets):
    victim, friend = await mesh(nets, 2)
    for data in (b"", b"GET / HTTP/1.1\r\n\r\n", RNG.randbytes(5000), b"\x13/multistream/1.0.0\n" + RNG.randbytes(99)):
        for _ in range(10):
            _reader, writer = await asyncio.open_connection("127.0.0.1", victim.port)
            writer.write(data)
            writer.close()
    _reader, silent = await asyncio.open_connection("127.0.0.1", victim.port)
    await assert_healthy(victim, friend)
    silent.close()


async def test_closed_connections_release_their_inbound_slots(nets):
    victim, friend = await mesh(nets, 2)

    async def narrow(session: Session) -> None:
        session._swarm._inbound_limiter.total_tokens = session._swarm._inbound_limiter.borrowed_tokens + 2

    await in_network(victim, narrow)
    for _ in range(5):
        (guest,) = await nets.start(1)
        nets.introduce(victim, friend, guest)
        await eventually(lambda guest=guest: len(guest.connected()) == 2)  # type: ignore[misc]
        await guest.stop()
        await eventually(lambda guest=guest: guest.peer_id not in victim.connected())  # type: ignore[misc]
    await assert_healthy(victim, friend)


@on_both
async def test_dial_fails_if_the_peer_has_a_different_identity(nets):
    (one, two), stranger = await nets.start(2), nets.make()
    one.set_peers([Peer(stranger.peer_id, (f"127.0.0.1:{two.port}",))])
    await eventually(lambda: one.counters()["dial_failures"] >= 2)
    assert one.connected() == ()


@on_both
async def test_address_without_a_peer_id_accepts_any_identity(nets):
    (one, two), three = await nets.start(2), nets.make()
    one.set_peers([Peer("", (f"127.0.0.1:{two.port}",))])
    await eventually(lambda: one.connected() == (two.peer_id,))
    assert await ask_until(one, two.peer_id, b"hello") == b"hello"
    await two.stop()
    three.port = two.port
    await three.start()
    await eventually(lambda: one.connected() == (three.peer_id,))


async def test_provider_records_from_peers_are_bounded_on_a_node_that_provides_nothing(nets, monkeypatch):
    monkeypatch.setattr(kademlia, "_MAX_PROVIDER_KEYS", 4)
    quiet, busy = await mesh(nets, 2)

    async def is_bounded(session: Session) -> bool:
        return len(session.kademlia._dht.provider_store.providers) <= 4

    for number in range(8):
        await busy.discovery.provide(f"/aw/world/w/blocks/{number}")
    assert busy.discovery.heard_by == 1
    await eventually(lambda: in_network(quiet, is_bounded), pause=0.1)


@on_both
async def test_unknown_peers_are_limited_but_known_peers_can_always_connect(nets, monkeypatch):
    monkeypatch.setattr(dialer, "_MAX_BACKOFF_SECONDS", 0.2)
    gate = nets.make(limits=Limits(unknown_peers=1))
    first, second, known = (nets.make() for _ in range(3))
    gate.admit((known.peer_id,), banned=())
    await gate.start()
    for guest in (first, second, known):
        await guest.start()
        guest.set_peers([nets.peer(gate)])
        await eventually(lambda guest=guest: guest.peer_id in gate.connected() or guest is second)  # type: ignore[misc]
    await eventually(lambda: set(gate.connected()) == {first.peer_id, known.peer_id})
    await eventually(lambda: second.counters()["dials"] > 4)
    assert second.peer_id not in gate.connected()
    await first.stop()
    await eventually(lambda: second.peer_id in gate.connected())


async def test_peer_that_refuses_a_provider_record_is_not_counted_in_heard_by(nets):
    provider, full, other = await mesh(nets, 3)

    async def take_one(session: Session) -> None:
        session.kademlia._dht._provider_rate_max = 1

    await in_network(full, take_one)
    for key, heard_by in (("first", 2), ("key", 1)):
        await provider.discovery.provide(key)
        assert provider.discovery.heard_by == heard_by
    assert [peer.peer_id for peer in await other.discovery.providers("key")] == [provider.peer_id]


@on_both
async def test_value_with_a_long_key_is_found_through_a_common_peer(nets):
    keeper, common, seeker = await nets.start(3)
    for network in (keeper, seeker):
        network.set_peers([nets.peer(common)])
    await eventually(lambda: len(common.connected()) == 2 and bool(keeper.connected() and seeker.connected()))
    key = "/aw/world/0b8a3c52-6f0e-4d27-9a55-7c1f3ee0d9b4/membership"
    keeper.discovery.register_key(key, len)
    await keeper.discovery.put(key, b"value")
    assert list(await seeker.discovery.get(key)) == [b"value"]


async def test_peer_that_accepts_but_never_responds_is_removed_from_the_routing_table(nets, monkeypatch):
    monkeypatch.setattr(kademlia, "_DIAL_TIMEOUT_SECONDS", 0.5)
    seeker, provider = await mesh(nets, 2)
    peers = [ID.from_base58(TlsNetwork(NetworkConfig(seed=fresh_seed())).peer_id) for _ in range(10)]

    async def meet(session: Session) -> None:
        address = tcp_multiaddr("127.0.0.1", silent.getsockname()[1])
        for peer in peers:
            session._host.get_peerstore().add_addrs(peer, [address], 3600)
            await session.kademlia._dht.routing_table.add_peer(PeerInfo(peer, [address]))

    async def known(session: Session) -> list[str]:
        return [str(peer) for peer in session.kademlia._dht.routing_table.get_peer_ids()]

    await provider.discovery.provide("key")
    with socket.create_server(("127.0.0.1", 0)) as silent:  # the kernel accepts connections, but nothing reads them
        await in_network(seeker, meet)
        assert [peer.peer_id for peer in await seeker.discovery.providers("key")] == [provider.peer_id]
    assert {*await in_network(seeker, known)} <= {provider.peer_id}


async def test_one_peer_cannot_crowd_out_honest_providers(nets):
    seeker, honest, liar = await mesh(nets, 3)
    key = "/aw/world/w/blocks/0"

    async def lie(session: Session) -> None:
        for _ in range(100):
            name = ID.from_base58(TlsNetwork(NetworkConfig(seed=fresh_seed())).peer_id)
            info = PeerInfo(name, [tcp_multiaddr("127.0.0.1", liar.port)])
            session.kademlia._dht.provider_store.add_provider(kademlia.provider_key(key), info)

    await in_network(liar, lie)
    await honest.discovery.provide(key)
    found = await seeker.discovery.providers(key)
    assert honest.peer_id in [peer.peer_id for peer in found[:3]]
    assert len(found) <= lookup.MAX_PROVIDERS


@on_both
async def test_local_addresses_learned_from_remote_peers_are_not_dialed(nets, monkeypatch):
    seeker, provider = await mesh(nets, 2)
    await provider.discovery.provide("key")
    (near,) = await seeker.discovery.providers("key")
    monkeypatch.setattr(TlsNetwork, "has_remote_peers", lambda _self: True)
    (far,) = await seeker.discovery.providers("key")
    assert (near.from_afar, far.from_afar) == (False, True)
    assert [resolve("127.0.0.1", remote_only=peer.from_afar).result() for peer in (near, far)] == [["127.0.0.1"], []]


def test_remote_only_resolution_excludes_localhost():
    assert resolve("localhost").result()
    assert resolve("localhost", remote_only=True).result() == []


def test_is_local_distinguishes_local_from_routable_addresses():
    local = ("127.0.0.1", "::1", "::ffff:127.0.0.1", "fe80::1", "0.0.0.0", "224.0.0.1")
    assert all(map(is_local, local))
    assert not any(map(is_local, ("10.1.2.3", "192.168.1.2", "2001:db8::1")))


@pytest.mark.parametrize("how", ["in silence", "with an error"])
async def test_failed_libp2p_host_restarts_with_its_subscriptions_and_peers(nets, how):
    victim, friend = await mesh(nets, 2)

    async def fail() -> None:
        raise ValueError("a bug")

    async def break_down(session: Session) -> None:
        if how == "in silence":
            session._router.manager.cancel()
        else:
            session._swarm.manager.run_task(fail)

    await in_network(victim, break_down)
    await eventually(lambda: victim.counters()["host_failures"] == 1)
    got = listen_to_payloads(victim)
    await publish_until(friend, b"back", lambda: b"back" in got)
    assert await ask_until(victim, friend.peer_id, b"back") == b"back"


async def test_connection_lost_without_a_notification_is_detected_and_reopened(nets):
    victim, friend = await mesh(nets, 2)

    async def lose(session: Session) -> None:
        async def silent(conn: INetConn) -> None:
            """Drop the notification, as happens when the task that delivers it is canceled."""

        notify, session._swarm.notify_disconnected = session._swarm.notify_disconnected, silent  # type: ignore[method-assign]
        (connection,) = session._swarm.get_connections()
        await connection.close()
        session._swarm.notify_disconnected = notify  # type: ignore[method-assign]

    await in_network(victim, lose)
    got = listen_to_payloads(friend)
    await publish_until(victim, b"found again", lambda: b"found again" in got)
    await assert_healthy(victim, friend)
    assert victim.connected() == (friend.peer_id,)


@on_both
async def test_start_reports_a_port_in_use(nets):
    (first,) = await mesh(nets, 1)
    second = TlsNetwork(NetworkConfig(seed=fresh_seed(), listen_port=first.port))
    threads = running_threads()
    with pytest.raises(NotAvailable, match=str(first.port)):
        await second.start()
    assert running_threads() <= threads


@on_both
async def test_dns_outage_is_reported_but_an_unknown_name_is_not(nets, monkeypatch):
    outage = {"aurora-0.peers": socket.EAI_AGAIN, "aurora-1.peers": socket.EAI_NONAME}

    def getaddrinfo(host: str, *_: Any, **_options: Any) -> list[Any]:
        if host in outage:
            raise socket.gaierror(outage[host], "no name")
        return [(0, 0, 0, "", ("127.0.0.1", 0))]

    monkeypatch.setattr(dialer, "socket", SimpleNamespace(**vars(socket) | {"getaddrinfo": getaddrinfo}))
    (one, other), gone = await nets.start(2), nets.make()
    one.set_peers([Peer(other.peer_id, (f"aurora-0.peers:{other.port}",)), Peer(gone.peer_id, ("aurora-1.peers:1",))])
    await eventually(lambda: one.unresolved() == ("aurora-0.peers",))
    del outage["aurora-0.peers"]
    await eventually(lambda: one.connected() and not one.unresolved())


@pytest.mark.parametrize("text", ["", "x", "12D3Koo", "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N", "0OIl"])
async def test_invalid_peer_ids_are_refused(nets, text):
    one = nets.make()
    with pytest.raises(InvalidField):
        one.set_peers([Peer(text)])
    with pytest.raises(InvalidField):
        await one.request(text, "/x", b"", timeout=1)


def test_seed_of_the_wrong_length_is_refused():
    with pytest.raises(InvalidField):
        TlsNetwork(NetworkConfig(seed=os.urandom(31)))
