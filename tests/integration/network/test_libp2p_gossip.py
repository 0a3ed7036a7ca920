"""Gossip over libp2p: delivery to all subscribers, relaying, and limits on duplicates and queues."""

import asyncio
import functools
from collections.abc import Sequence

import trio
from libp2p.abc import INetStream
from libp2p.custom_types import TProtocol
from libp2p.peer.id import ID

from agentworld_node.network.interface import Limits
from agentworld_node.network.libp2p.adapter import Session
from tests.integration.network.support import (
    PATIENCE,
    TOPIC,
    AnyNetwork,
    eventually,
    in_network,
    listen,
    listen_to_payloads,
    on,
    publish_until,
)

pytestmark = on("libp2p")


async def test_subscription_made_during_the_pubsub_handshake_reaches_the_peer(nets, monkeypatch):
    one, two = await nets.start(2)
    greeting = asyncio.Event()
    loop = asyncio.get_running_loop()

    async def greet_slowly(session: Session) -> None:
        pubsub, new_stream = session._pubsub, session._host.new_stream

        async def slowly(peer_id: ID, protocols: Sequence[TProtocol]) -> INetStream:
            stream = await new_stream(peer_id, protocols)
            if list(protocols) == list(pubsub.protocols):
                write = stream.write

                async def late(data: bytes) -> None:
                    loop.call_soon_threadsafe(greeting.set)
                    while TOPIC not in pubsub.topic_ids:
                        await trio.lowlevel.checkpoint()
                    await write(data)

                monkeypatch.setattr(stream, "write", late)
            return stream

        monkeypatch.setattr(session._host, "new_stream", slowly)

    await in_network(one, greet_slowly)
    nets.introduce(one, two)
    async with asyncio.timeout(PATIENCE):
        await greeting.wait()
    got = listen_to_payloads(one)
    await publish_until(two, b"heard", lambda: b"heard" in got)


def heard_by_others(author: AnyNetwork, got: list[list[tuple[str, bytes]]]) -> bool:
    return sum(author.peer_id in dict(heard) for heard in got) == len(got) - 1


async def test_messages_are_not_relayed_in_a_full_mesh(nets):
    networks = await nets.mesh(4)
    got = [listen(network) for network in networks]
    for network in networks:
        await publish_until(network, b"warm", functools.partial(heard_by_others, network, got))
    before = sum(network.counters()["duplicates"] for network in networks)
    for number in range(50):
        for network in networks:
            await network.publish(TOPIC, b"m%d" % number)
    await eventually(lambda: all(sum(payload[:1] == b"m" for _, payload in heard) == 150 for heard in got))
    assert sum(network.counters()["duplicates"] for network in networks) - before <= 600  # relaying would cause 1,200


async def test_messages_are_relayed_to_peers_not_connected_to_the_author(nets):
    one, between, three = await nets.start(3)
    one.set_peers([nets.peer(between)])
    between.set_peers([nets.peer(one), nets.peer(three)])
    three.set_peers([nets.peer(between)])
    await eventually(lambda: len(between.connected()) == 2)
    got, _ = listen(three), listen(between)
    await publish_until(one, b"warm", lambda: (one.peer_id, b"warm") in got)
    for number in range(200):
        await one.publish(TOPIC, b"m%d" % number)
    await eventually(lambda: sum(payload[:1] == b"m" for _, payload in got) == 200)
    assert one.peer_id not in three.connected()


async def test_outbound_queue_is_bounded_in_messages_and_bytes(nets):
    one, _ = await nets.mesh(2, limits=Limits(queue_messages=2, queue_bytes=1000))
    dropped = []
    for size in (600, 600, 0, 0):  # within one event loop iteration, so that the queue cannot drain
        await one.publish(TOPIC, bytes(size))
        dropped.append(one.counters()["dropped_outbound"])
    assert dropped == [0, 1, 1, 2]
    await eventually(lambda: one.libp2p.forward(one.envelopes.seal(TOPIC, bytes(800)), sender=one.peer_id))
