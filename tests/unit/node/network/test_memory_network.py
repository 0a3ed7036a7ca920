"""The in-memory network for tests: relaying, partitions, and one running network per identity."""

import asyncio

import pytest

from agentworld_node.network.interface import Peer, PeerUnavailable
from tests.memory_network import MemoryHub, MemoryNetwork
from tests.waiting import eventually


async def mesh(hub: MemoryHub, *names: str) -> list[MemoryNetwork]:
    networks = [hub.network(name) for name in names]
    for network in networks:
        network.set_peers([Peer(name) for name in names])
        await network.start()
    return networks


async def test_partition_cuts_gossip_connections_and_requests_until_it_heals() -> None:
    hub = MemoryHub()
    one, two, three = await mesh(hub, "a", "b", "c")
    got: list[bytes] = []
    asked = asyncio.Event()

    async def never(_peer_id: str, _payload: bytes) -> bytes:
        asked.set()
        await asyncio.Event().wait()
        return b""

    three.subscribe("t", lambda _author, payload: got.append(payload))
    three.serve("/x", never)
    under_way = asyncio.create_task(one.request("c", "/x", b"", timeout=9))
    await asked.wait()
    await one.publish("t", b"also on the way")
    hub.partition({"a", "b"}, {"c"})
    with pytest.raises(PeerUnavailable):
        await under_way
    assert (one.connected(), two.connected(), three.connected()) == (("b",), ("a",), ())
    with pytest.raises(PeerUnavailable):
        await one.request("c", "/x", b"", timeout=9)
    hub.heal()
    await one.publish("t", b"healed")
    await eventually(lambda: got)
    assert got == [b"healed"]
    await three.stop()


async def test_gossip_is_relayed_by_subscribers_only() -> None:
    hub = MemoryHub()
    chain = [hub.network(name) for name in "abc"]
    for network, peer in zip(chain, "bc", strict=False):
        network.set_peers([Peer(peer)])
    got: list[str] = []
    for network in chain:
        await network.start()
    chain[2].subscribe("t", lambda author, _payload: got.append(author))
    await chain[0].publish("t", b"")
    await asyncio.sleep(0)
    assert got == []
    chain[1].subscribe("t", lambda _author, _payload: None)
    await chain[0].publish("t", b"")
    for _ in range(5):
        await asyncio.sleep(0)
    assert got == ["a"]


async def test_two_running_networks_of_one_identity_are_refused() -> None:
    hub = MemoryHub()
    first, second = hub.network("a"), hub.network("a")
    await first.start()
    with pytest.raises(PeerUnavailable):
        await second.start()
    await first.stop()
    await second.start()


async def test_link_counts_bytes_and_gets_a_new_number_after_a_partition() -> None:
    hub = MemoryHub()
    one, two = await mesh(hub, "a", "b")
    two.subscribe("t", lambda _author, _payload: None)
    await one.publish("t", b"12345")
    first = one.links()["b"]
    assert (first.sent_bytes, first.undelivered_bytes) == (5, 5)
    await eventually(lambda: two.links()["a"].received_bytes == 5)
    assert one.links()["b"].undelivered_bytes == 0
    hub.partition({"a"}, {"b"})
    assert one.links() == {}
    hub.heal()
    assert one.links()["b"].connection != first.connection
    assert one.links()["b"].sent_bytes == 0
