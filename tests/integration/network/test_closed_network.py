"""A closed peer network on loopback: who is admitted over TLS and libp2p, and what a refused peer gets and learns."""

import asyncio
import dataclasses
import ssl

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_core.peer_admission import PeerAdmission
from agentworld_node.network import dialer, handshake, tls, tls_stream
from agentworld_node.network.frames import FrameWriter, Kind, Message, encode_request
from agentworld_node.network.gate import MAX_PROOFS_BYTES
from agentworld_node.network.interface import Peer, PeerUnavailable
from agentworld_node.network.libp2p import swarm
from agentworld_node.network.tls import TlsNetwork
from tests.integration.network.support import (
    ECHO,
    PATIENCE,
    TOPIC,
    Group,
    ask_until,
    eventually,
    listen_to_payloads,
    publish_until,
)

KEY, OTHER_KEY = "a" * 64, "b" * 64


@pytest.fixture(autouse=True)
def no_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "_HEAD_START_SECONDS", 0.0)
    monkeypatch.setattr(swarm, "_PROOF_WAIT_SECONDS", 0.0)


def closed(*admitted: TlsNetwork, key: str = KEY) -> PeerAdmission:
    peer_ids = frozenset(network.peer_id for network in admitted)
    return PeerAdmission(policy=AccessPolicy(internal_key=key, peers="Members"), peer_ids=peer_ids)


def opened(key: str = KEY) -> PeerAdmission:
    return PeerAdmission(policy=AccessPolicy(internal_key=key))


async def start(nets: Group, admission: PeerAdmission | None = None, *, kind: str = "tls", dials=()) -> TlsNetwork:
    network = nets.make(kind=kind)
    network.restrict(admission or PeerAdmission())
    await network.start()
    network.set_peers([nets.peer(other) for other in dials])
    return network


async def refused(network: TlsNetwork) -> None:
    await eventually(lambda: network.counters()["connections_refused"] > 0)


@pytest.mark.parametrize("kind", ["tls", "libp2p"])
async def test_a_peer_exchanges_data_only_while_it_is_listed(nets, kind):
    node = await start(nets, closed(), kind="both")
    await node.discovery.provide("blocks")
    peer = await start(nets, kind=kind, dials=[node])
    at_node, at_peer = listen_to_payloads(node), listen_to_payloads(peer)
    await refused(node)
    await node.publish(TOPIC, b"secret")
    await peer.publish(TOPIC, b"action")
    assert await peer.discovery.providers("blocks") == []
    assert (node.connected(), peer.connected(), node.counters()["connections_opened"]) == ((), (), 0)

    node.restrict(closed(peer))
    assert await ask_until(peer, node.peer_id, b"hello") == b"hello"
    await publish_until(peer, b"admitted", lambda: bool(at_node))
    await publish_until(node, b"admitted", lambda: bool(at_peer))
    assert {*at_node, *at_peer} == {b"admitted"}
    assert peer.refusals() == ()

    node.restrict(closed())
    assert node.connected() == ()
    await eventually(lambda: not peer.connected())


async def test_a_refused_dialer_learns_which_peer_id_to_list(nets):
    node = await start(nets, closed())
    stranger = await start(nets, opened(OTHER_KEY), dials=[node])
    await eventually(lambda: bool(stranger.refusals()))
    (refusal,) = stranger.refusals()
    assert f"add peer id {stranger.peer_id} to spec.network.allowedPeers" in str(refusal)
    assert (refusal.refusing_id, stranger.counters()["dials_refused"] > 0) == (node.peer_id, True)
    await node.stop()
    await eventually(lambda: not stranger.refusals())


@pytest.mark.parametrize("kind", ["tls", "libp2p"])
async def test_a_stranger_at_a_listed_address_is_refused(nets, kind):
    stranger = await start(nets, kind=kind)
    node = await start(nets, closed(), kind="both" if kind == "libp2p" else "tls")
    node.set_peers([dataclasses.replace(nets.peer(stranger), peer_id="")])
    await refused(node)
    assert (node.connected(), stranger.counters()["connections_opened"]) == ((), 0)
    if kind == "tls":
        await eventually(lambda: bool(node.refusals()))
        assert f"add peer id {stranger.peer_id} to spec.network.allowedPeers of this World" in str(node.refusals()[0])


async def test_only_admitted_peers_are_dialed(nets):
    stranger, member, own = await start(nets), await start(nets), await start(nets, opened())
    node = await start(nets, closed(member))
    node.set_peers([nets.peer(stranger), nets.peer(member), Peer("", nets.peer(own).addresses)])
    await eventually(lambda: set(node.connected()) == {member.peer_id, own.peer_id})
    assert (node.counters()["connections_refused"], stranger.counters()["connections_opened"]) == (0, 0)


async def test_a_gateway_keeps_both_transports_when_the_network_is_closed(nets):
    validator = await start(nets, opened(), kind="both")
    gateway = await start(nets, opened(), kind="both", dials=[validator])
    await eventually(lambda: gateway.peer_id in validator.streams and gateway.peer_id in validator.libp2p.streams)
    validator.restrict(closed())
    assert gateway.peer_id in validator.streams.keys() & validator.libp2p.streams.keys()
    validator.restrict(closed(key=OTHER_KEY))
    assert validator.connected() == ()
    gateway.restrict(closed(validator, key=OTHER_KEY))
    await eventually(lambda: gateway.peer_id in validator.streams and gateway.peer_id in validator.libp2p.streams)


async def test_a_gateway_that_gets_a_new_key_first_stays_connected(nets):
    validator = await start(nets, closed())
    gateway = await start(nets, closed(validator), dials=[validator])
    await ask_until(gateway, validator.peer_id, b"hello")
    original = validator.streams[gateway.peer_id]
    gateway.restrict(closed(validator, key=OTHER_KEY))
    await eventually(lambda: len(original.proofs) == 2)
    validator.restrict(closed(key=OTHER_KEY))
    assert not original.is_closed


async def test_the_proof_of_another_node_admits_no_peer(nets):
    validator, gateway, stranger = await start(nets, closed()), await start(nets, opened()), await start(nets)
    stranger.gate.proofs = gateway.gate.proofs
    stranger.set_peers([nets.peer(validator)])
    await eventually(lambda: bool(stranger.refusals()))
    assert validator.connected() == ()


@pytest.mark.parametrize(
    "messages",
    [
        [(Kind.REQUEST, encode_request(ECHO, b"early"))],
        [(Kind.GOSSIP, encode_request(TOPIC, b"early"))],
        [(Kind.TOPICS, b""), (Kind.REQUEST, encode_request(ECHO, b"after the refusal"))],
        [(Kind.PROOFS, bytes(MAX_PROOFS_BYTES + 1))],
        [(Kind.REFUSED, b"")],
    ],
    ids=["a request", "gossip", "a request after its topics", "too many proofs", "a refusal"],
)
async def test_nothing_is_served_before_admission(nets, monkeypatch, messages):
    def send_messages(dialing: tls_stream.TlsStream) -> None:
        writer = FrameWriter(queue_bytes=1024)
        for kind, body in messages:
            writer.put(Message(kind, 1, body), "in order")
        dialing._transport.write(writer.take())

    monkeypatch.setattr(tls_stream.TlsStream, "_request_setup", send_messages)
    node = await start(nets, closed())
    received = listen_to_payloads(node)
    await start(nets, dials=[node])
    await eventually(lambda: node.counters()["malformed"] > 0)
    assert (received, node.counters()["requests_served"], node.connected()) == ([], 0, ())


async def test_a_dialer_that_ignores_its_refusal_is_closed_by_the_handshake_timeout(nets, monkeypatch):
    monkeypatch.setattr(tls, "_HANDSHAKE_TIMEOUT_SECONDS", 1.0)
    handle_message, dialing = tls_stream.TlsStream.handle_message, []

    def ignore_refusal(self: tls_stream.TlsStream, message: Message) -> None:
        if message.kind is Kind.REFUSED:
            dialing.append(self)
        else:
            handle_message(self, message)

    monkeypatch.setattr(tls_stream.TlsStream, "handle_message", ignore_refusal)
    monkeypatch.setattr(dialer, "_DIAL_TIMEOUT_SECONDS", 2 * PATIENCE)
    await start(nets, dials=[await start(nets, closed())])
    await eventually(lambda: bool(dialing))
    await asyncio.wait_for(dialing[0].setup_done.wait(), PATIENCE)
    assert dialing[0].is_closed


@pytest.mark.parametrize("protocol", ["agentworld/1", "agentworld/2"])
@pytest.mark.parametrize("side", ["dials", "listens"])
async def test_a_member_that_offers_a_protocol_without_proofs_or_claims_is_refused(nets, monkeypatch, side, protocol):
    member, node = await start(nets, opened()), await start(nets)
    node.restrict(closed(member))
    context: ssl.SSLContext = handshake.client_context.__wrapped__() if side == "dials" else member._context
    context.set_alpn_protocols([protocol])
    if side == "dials":
        monkeypatch.setattr(tls, "client_context", lambda: context)
    dialing, listening = (member, node) if side == "dials" else (node, member)
    with pytest.raises(PeerUnavailable):
        await dialing._dial("127.0.0.1", listening.port, listening.peer_id)
    assert node.counters()["connections_opened"] == 0


async def test_a_gateway_exchanges_gossip_with_a_party_that_refuses_it(nets):
    own, other, gateway = nets.make(), nets.make(), nets.make()
    for network, key in ((own, KEY), (other, OTHER_KEY), (gateway, KEY)):
        network.restrict(dataclasses.replace(closed(own, other, key=key), needs_relay=True))
        network.admit([own.peer_id, other.peer_id], banned=())
        await network.start()
        network.set_peers([nets.peer(own), nets.peer(other)])
    listen_to_payloads(own)
    at_other, at_gateway = listen_to_payloads(other), listen_to_payloads(gateway)
    await eventually(lambda: bool(gateway.refusals()) and len(own.connected()) == 2)
    await publish_until(gateway, b"action", lambda: b"action" in at_other)
    await publish_until(other, b"vote", lambda: b"vote" in at_gateway)
    assert gateway.connected() == (own.peer_id,)
