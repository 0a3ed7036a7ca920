"""Gossip over TLS streams, and bridging between TLS streams and libp2p."""

import itertools
import os
import sys
from functools import partial

import pytest

from agentworld_node.network import stream, tls
from agentworld_node.network.frames import Kind
from agentworld_node.network.interface import Limits
from agentworld_node.network.tls import TlsNetwork
from tests.integration.network.support import (
    TOPIC,
    Group,
    ask_until,
    eventually,
    listen,
    on,
    publish_until,
)


def acquaint(*networks: TlsNetwork, guests: int = 0) -> None:
    """Admit the networks as known peers of each other, except for the first `guests` of them."""
    for network in networks:
        network.admit([one.peer_id for one in networks[guests:]], banned=())


async def members(nets: Group, count: int) -> list[TlsNetwork]:
    """Start `count` networks that know each other, with a stream between each pair."""
    networks = await nets.mesh(count)
    acquaint(*networks)
    return networks


@on("tls", "both")
async def test_direct_messages_between_members_are_unsigned_and_delivered_once(nets, monkeypatch):
    networks = await members(nets, 4)
    got = [listen(network) for network in networks]
    # Subscriptions are announced over the stream, and messages published before that are not delivered.
    await publish_until(networks[0], b"warm", lambda: all(got[1:]))
    monkeypatch.setattr(networks[0].envelopes, "seal", lambda *_: pytest.fail("it was signed"))
    largest = os.urandom(Limits().publish_bytes)
    for payload in (*(b"%d" % number for number in range(50)), largest):
        await networks[0].publish(TOPIC, payload)
    await eventually(lambda: all(len({*heard}) == 52 for heard in got[1:]))
    for heard in got[1:]:
        payloads = [payload for _, payload in heard if payload != b"warm"]
        assert len(payloads) == len({*payloads}) == 51
        assert {author for author, _ in heard} == {networks[0].peer_id}
    assert got[0] == []


def all_have(peers: list[tuple[str, list[tuple[str, bytes]]]], payload: bytes) -> bool:
    return all((author, payload) in heard for author, heard in peers)


@on("tls", "both")
async def test_mixed_tls_and_libp2p_nodes_each_receive_every_message_once(nets, monkeypatch):
    """With the kind "tls", only one node also speaks libp2p. It is the bridge to the libp2p-only node."""
    new = [nets.make(kind="both"), nets.make(), nets.make()]
    networks = [*new, nets.make(kind="libp2p")]
    got = [listen(network) for network in networks]
    for network in networks:
        await network.start()
    nets.introduce(*networks)
    acquaint(*networks)
    await eventually(lambda: all(len(network.streams) == 2 for network in new))
    gossiped: set[frozenset[str]] = set()
    session = new[0].libp2p._session
    send_on = session.forward_message
    monkeypatch.setattr(session, "forward_message", lambda *one: gossiped.add(one[2]) or send_on(*one))
    for network in networks:
        peers = [(network.peer_id, heard) for one, heard in zip(networks, got, strict=True) if one is not network]
        await publish_until(network, b"warm", partial(all_have, peers, b"warm"))
        await network.publish(TOPIC, b"once")
        await eventually(partial(all_have, peers, b"once"))
        # a duplicate would arrive before this message
        await publish_until(network, b"last", partial(all_have, peers, b"last"))
    for heard in got:
        once = [author for author, payload in heard if payload == b"once"]
        assert len(once) == len({*once}) == 3
    assert gossiped == {frozenset(one.peer_id for one in new[1:])}


async def chain_of(nets: Group, count: int, *, guests: int) -> list[TlsNetwork]:
    """Start networks in a line, each connected only to its neighbors. The first `guests` are not known peers."""
    networks = await nets.start(count)
    for before, after in itertools.pairwise(networks):
        after.set_peers([nets.peer(before)])
    acquaint(*networks, guests=guests)
    for before, after in itertools.pairwise(networks):
        await eventually(lambda one=before, two=after: two.peer_id in one.streams)
        await eventually(lambda one=before, two=after: one.peer_id in two.streams)
    return networks


@pytest.mark.parametrize("guests", [0, 1], ids=["a member", "a gateway that nobody lists"])
@on("tls", "both")
async def test_messages_are_relayed_once_along_a_chain_of_members(nets, guests):
    networks = await chain_of(nets, 4, guests=guests)
    got = [listen(network) for network in networks]
    author, far = networks[0], got[-1]
    await publish_until(author, b"warm", lambda: (author.peer_id, b"warm") in far)
    for number in range(50):
        await author.publish(TOPIC, b"%d" % number)
    await eventually(lambda: (author.peer_id, b"49") in far)
    assert [payload for _, payload in far if payload != b"warm"] == [b"%d" % number for number in range(50)]
    assert author.connected() == (networks[1].peer_id,)


@on("tls", "both")
async def test_messages_are_bridged_to_an_unconnected_libp2p_node(nets):
    author, between, far = nets.make(), nets.make(kind="both"), nets.make(kind="libp2p")
    got = listen(far)
    listen(between)
    for network in (author, between, far):
        await network.start()
    for network in (author, far):
        network.set_peers([nets.peer(between)])
    acquaint(author, between, far)
    await eventually(lambda: author.peer_id in between.streams)
    await publish_until(author, b"through", lambda: (author.peer_id, b"through") in got)
    assert author.connected() == (between.peer_id,)


async def test_relayed_message_without_a_valid_author_signature_is_dropped(nets):
    one, two, three = await members(nets, 3)
    got = listen(two)
    forged = one.envelopes.seal(TOPIC, b"forged").replace(b"forged", b"change")
    for message in (forged, b"no message", one.envelopes.seal(TOPIC, b"true")):
        three.streams[two.peer_id].send_gossip(Kind.SIGNED, message, lane=TOPIC)
    await eventually(lambda: bool(got))
    assert got == [(one.peer_id, b"true")]
    assert two.counters()["malformed"] == 2


@pytest.mark.parametrize("guests", [0, 1], ids=["a member", "a gateway that nobody lists"])
@on("tls", "both")
async def test_offline_member_does_not_cause_duplicates_for_the_others(nets, guests):
    networks = await nets.mesh(4)
    got, author = [listen(network) for network in networks], networks[0]
    for network in networks:
        network.admit([nets.make().peer_id, *(one.peer_id for one in networks[guests:])], banned=())
        network.set_peers([nets.peer(one) for one in networks[guests:]])
    await publish_until(author, b"warm", lambda: all(got[1:]))
    await eventually(lambda: all(len(one.neighbors) >= 3 - guests for one in networks[1].streams.values()))
    for number in range(50):
        await author.publish(TOPIC, b"%d" % number)
    for network in networks:  # any relayed duplicates would arrive before this last message
        await eventually(lambda one=network: one is author or (author.peer_id, b"49") in got[networks.index(one)])
        await network.publish(TOPIC, b"last")
    await eventually(lambda: all(sum(payload == b"last" for _, payload in heard) == 3 for heard in got))
    assert sum(network.counters()["duplicates"] for network in networks) < 50


@on("tls", "both")
async def test_toggling_libp2p_keeps_the_tls_streams_open(nets, monkeypatch):
    for module in (stream, tls):  # a network reads its setting at this interval
        monkeypatch.setattr(module, "CHECK_INTERVAL_SECONDS", 0.1)
    one, two, libp2p_only = nets.make(), nets.make(), nets.make(kind="libp2p")
    for network in (one, two, libp2p_only):
        await network.start()
    one._libp2p_enabled = lambda: False
    await eventually(lambda: one.libp2p is None)
    one.set_peers([nets.peer(two), nets.peer(libp2p_only)])
    await eventually(lambda: two.peer_id in one.streams)
    before = one.streams[two.peer_id]
    for is_wanted in (True, False, True):
        one._libp2p_enabled = lambda is_wanted=is_wanted: is_wanted
        await eventually(lambda is_wanted=is_wanted: (libp2p_only.peer_id in one.connected()) == is_wanted)
        await eventually(lambda is_wanted=is_wanted: bool(libp2p_only.connected()) == is_wanted)
    assert await ask_until(libp2p_only, one.peer_id, b"again") == b"again"
    assert one.streams[two.peer_id] is before


async def test_missing_libp2p_package_is_logged_once_and_tls_keeps_working(nets, monkeypatch, caplog):
    monkeypatch.setattr("agentworld_util.extras.find_spec", lambda _name: None)
    monkeypatch.setitem(sys.modules, "agentworld_node.network.libp2p", None)
    one, two = nets.make(kind="both"), nets.make(kind="tls")
    for network in (one, two):
        await network.start()
    await one._sync_libp2p()
    nets.introduce(one, two)
    assert await ask_until(one, two.peer_id, b"all the same") == b"all the same"
    assert caplog.text.count("libp2p is not installed; install it") == 1
