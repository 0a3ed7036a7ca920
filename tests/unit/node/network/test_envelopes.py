"""Envelopes authenticate the author of a gossip message, and are wire-compatible with gossipsub."""

import pytest
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.validators import signature_validator

from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer
from agentworld_node.network.envelopes import ENVELOPE_OVERHEAD_BYTES, Envelope, EnvelopeCodec
from agentworld_node.network.frames import FrameError
from agentworld_node.network.interface import Limits
from agentworld_node.network.libp2p.gossip import MAX_RPC_BYTES

pytestmark = pytest.mark.quick


TOPIC = "aw.w.action"
AUTHOR = peer_id_of(Ed25519Signer(bytes(32)).public_key)


def envelopes(seed: int) -> EnvelopeCodec:
    return EnvelopeCodec(Ed25519Signer(bytes([seed] * 32)), payload_bytes=Limits().publish_bytes)


@pytest.mark.parametrize("size", [0, 127, 128, 70_000])
def test_envelopes_are_valid_gossipsub_messages_and_are_deduplicated(size):
    author, reader = envelopes(0), envelopes(1)
    data = author.seal(TOPIC, bytes(size))
    message = rpc_pb2.Message.FromString(data)
    assert (message.data, message.topicIDs, message.SerializeToString()) == (bytes(size), [TOPIC], data)
    assert signature_validator(message)
    assert reader.open(data) == Envelope(AUTHOR, TOPIC, bytes(size))
    assert reader.open(data) is author.open(data) is None


@pytest.mark.parametrize("field", ["from_id", "data", "seqno", "topicIDs", "signature"])
def test_an_envelope_with_a_missing_field_is_refused_and_does_not_block_the_genuine_one(field):
    data, reader = envelopes(0).seal(TOPIC, b"said"), envelopes(1)
    message = rpc_pb2.Message.FromString(data)
    message.ClearField(field)
    with pytest.raises(FrameError):
        reader.open(message.SerializeToString())
    assert reader.open(data) is not None


def test_the_largest_payload_fits_into_an_rpc_and_a_larger_one_is_refused():
    most = Limits().publish_bytes
    assert envelopes(1).open(envelopes(0).seal("t" * 256, bytes(most))) is not None
    assert most + ENVELOPE_OVERHEAD_BYTES + 16 <= MAX_RPC_BYTES
    with pytest.raises(FrameError):
        envelopes(1).open(envelopes(0).seal(TOPIC, bytes(most + ENVELOPE_OVERHEAD_BYTES)), sender=AUTHOR)
