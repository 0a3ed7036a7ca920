"""The addresses, peers and errors of the network interface."""

import pytest

from agentworld_core.errors import InvalidField, NotFound
from agentworld_node.network.handlers import Reply, error_reply
from agentworld_node.network.interface import Peer, ProtocolUnavailable, RequestFailed, parse_peer, split_address


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("127.0.0.1:4001", ("127.0.0.1", 4001)),
        ("aurora-0.aurora-peers.worlds.svc:1", ("aurora-0.aurora-peers.worlds.svc", 1)),
        ("[::1]:65535", ("::1", 65535)),
    ],
)
def test_address_is_split(address, parts):
    assert split_address(address) == parts


@pytest.mark.parametrize(
    "address", ["", "host", ":1", "host:", "host:0", "host:65536", "host:-1", "host:+1", "::1:80", "a b:1", "/ip4/x:1"]
)
def test_bad_address_is_refused_with_a_remedy(address):
    with pytest.raises(InvalidField, match="host:port"):
        Peer("peer", (address,))


@pytest.mark.parametrize(
    ("address", "peer"),
    [
        ("node.example:4001", Peer("", ("node.example:4001",))),
        ("/ip4/192.0.2.7/tcp/4001/p2p/12D3KooX", Peer("12D3KooX", ("192.0.2.7:4001",))),
        ("/ip6/::1/tcp/4001", Peer("", ("[::1]:4001",))),
        ("/dns4/node.example/tcp/1", Peer("", ("node.example:1",))),
    ],
)
def test_a_peer_is_parsed_from_an_address_or_a_multiaddress(address, peer):
    assert parse_peer(address) == peer


@pytest.mark.parametrize("address", ["", "/", "/ip4/192.0.2.7/udp/4001/quic-v1", "/ip4/192.0.2.7", "/p2p/12D3KooX"])
def test_an_address_without_a_tcp_port_is_refused(address):
    with pytest.raises(InvalidField, match="host:port"):
        parse_peer(address)


def test_a_handler_error_keeps_its_codes_and_message():
    with pytest.raises(RequestFailed, match="no such block") as caught:
        error_reply(NotFound("no such block")).value()
    assert (caught.value.remote_code, caught.value.remote_wire) == ("not_found", "ERR_NOT_FOUND")
    assert not caught.value.retryable


def test_a_remote_error_is_forwarded_unchanged():
    first = RequestFailed("busy over there", remote_code="busy", remote_wire="ERR_BUSY")
    with pytest.raises(RequestFailed) as caught:
        error_reply(first).value()
    assert (caught.value.remote_code, caught.value.retryable) == ("busy", True)


def test_a_long_error_message_is_truncated_at_a_character_boundary():
    with pytest.raises(RequestFailed) as caught:
        error_reply(NotFound("ü" * 2000)).value()
    assert caught.value.message == "ü" * 512


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\0",
        b"\0\0\0\0\0\0",
        b"\xff\xff",
        error_reply(NotFound("x")).body + b"x",
        error_reply(NotFound("x")).body[:-1],
        b"\0\x02\xff\xff\0\0\0\0",
        error_reply(NotFound("x")).body.replace(b"ERR_NOT_FOUND", b"ERR_NOT_KNOWN"),
    ],
)
def test_a_malformed_error_reply_raises_request_failed(body):
    with pytest.raises(RequestFailed) as caught:
        Reply(ok=False, body=body).value()
    assert caught.value.remote_code == "malformed"
    assert not isinstance(caught.value, ProtocolUnavailable)
