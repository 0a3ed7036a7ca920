"""Fuzz targets for the network protocol: handshakes, frames, lookups, and signed gossip."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from google.protobuf.message import DecodeError

from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer
from agentworld_node.network.envelopes import Envelope, EnvelopeCodec, add_length_prefix, find_prefixed_span
from agentworld_node.network.frames import (
    FrameError,
    FrameReader,
    FrameWriter,
    Kind,
    Message,
    encode_request,
    parse_request,
)
from agentworld_node.network.handshake import Handshake, HandshakeError
from agentworld_node.network.libp2p import gossip
from agentworld_node.network.lookup import parse_items, parse_provider
from agentworld_node.network.tls_stream import parse_name_list

# Reuse the import of the adapter, because libp2p cannot be imported as a whole with our dependencies.
rpc_pb2 = gossip.rpc_pb2
Target = tuple[str, tuple[bytes, ...], Callable[[bytes], bytes | None], tuple[type[Exception], ...]]


def frame_decoders(payload: bytes) -> Iterator[Target]:
    """Yield the name, the seeds, the decoding function and the expected exceptions of each target."""
    body = encode_request("/aw/rr/1.0.0/get_blocks", payload)
    yield "frames of a request stream", _frames(body), _take_frames, (FrameError,)
    yield "body of a request", (body, encode_request("/ключ", b"")), _take_request, (FrameError,)
    author, reader = Ed25519Signer(bytes(32)), Ed25519Signer(b"1" * 32)
    message = EnvelopeCodec(author, payload_bytes=10**6).seal("aw.aurora.head", payload)
    original = Envelope(peer_id_of(author.public_key), "aw.aurora.head", payload)

    def take_envelope(data: bytes) -> None:
        """Assert that any envelope that passes verification is the one that was signed."""
        assert EnvelopeCodec(reader, payload_bytes=10**6).open(data) == original

    def take_rpc(data: bytes) -> None:
        """Split a gossipsub stream into RPCs, and verify the envelopes in them."""
        position = 0
        while (frame := find_prefixed_span(data, position, max_length=gossip.MAX_RPC_BYTES)) is not None:
            start, position = frame
            for published in rpc_pb2.RPC.FromString(data[start:position]).publish:
                take_envelope(published.SerializeToString())

    yield "envelope", (message,), take_envelope, (FrameError,)
    subscriptions = [rpc_pb2.RPC.SubOpts(subscribe=True)]
    rpc = gossip._frame_rpc(rpc_pb2.RPC(publish=[rpc_pb2.Message.FromString(message)], subscriptions=subscriptions))
    yield "gossip", (rpc, rpc + rpc), take_rpc, (FrameError, DecodeError)
    yield from _handshakes(author, reader)
    yield "topics of a peer", (b"aw.aurora.head\naw.aurora.action",), _take_lines, (FrameError,)
    providers = add_length_prefix(f"{original.author} 10.0.0.1:4001 [::1]:1".encode()) + add_length_prefix(b"x")
    yield "answer of a lookup", (providers,), _take_providers, ()


def _handshakes(dialer: Ed25519Signer, listener: Ed25519Signer) -> Iterator[Target]:
    """Yield a target for each end of a handshake. It must authenticate the peer only by its unmodified proof."""

    def end(key: Ed25519Signer, expects: str | None) -> Handshake:
        handshake = Handshake(key, certificate=b"certificate", expected_peer_id=expects)
        handshake._nonce = key.public_key
        return handshake

    answer = end(listener, None).feed(dialer.public_key)
    proof = dialer.public_key + end(dialer, "").feed(answer)
    for name, key, expects, heard in (("dials", dialer, "", answer), ("answers", listener, None, proof)):

        def take(data: bytes, key: Ed25519Signer = key, expects: str | None = expects, heard: bytes = heard) -> None:
            fed = end(key, expects)
            fed.feed(data)
            assert bool(fed.peer_id) == data.startswith(heard)

        yield f"handshake of who {name}", (heard,), take, (HandshakeError,)


def _frames(body: bytes) -> tuple[bytes, ...]:
    writer = FrameWriter(queue_bytes=10**6)
    for message in (
        Message(Kind.REQUEST, 1, body),
        Message(Kind.VALUE, 7, bytes(70_000)),
        Message(Kind.ERROR, 2**64 - 1, b"x"),
        Message(Kind.PING, 3),
        Message(Kind.CANCEL, 1),
    ):
        writer.put(message)
    pieces = []
    while data := writer.take():
        pieces.append(data)
    return (b"".join(pieces), b"".join(piece for piece in pieces if len(piece) < 5000) or pieces[0])


def _take_frames(data: bytes) -> None:
    """Assert that the messages, and any error, do not depend on how the bytes are split into reads."""
    outcomes = []
    for cut in (len(data) or 1, max(1, len(data) // 3)):
        reader = FrameReader(message_bytes=80_000, open_messages=4)
        messages: list[Message] = []
        error = None
        try:
            for start in range(0, len(data), cut):
                messages.extend(reader.feed(data[start : start + cut]))
        except FrameError as caught:
            error = caught
        outcomes.append((messages, str(error)))
    assert outcomes[0] == outcomes[1]


def _take_request(body: bytes) -> bytes:
    return encode_request(*parse_request(body))


def _take_lines(body: bytes) -> None:
    assert "" not in parse_name_list(body)


def _take_providers(answer: bytes) -> None:
    for peer in filter(None, map(parse_provider, parse_items(answer))):
        assert peer.peer_id.startswith("12D3Koo")
        assert 1 <= len(peer.addresses) <= 2
