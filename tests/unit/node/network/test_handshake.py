"""The handshake authenticates both ends, and its proofs are valid only for one connection."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer
from agentworld_node.network.handshake import Handshake, HandshakeError

pytestmark = pytest.mark.quick


ADA, BOB, EVE = (Ed25519Signer(bytes([number]) * 32) for number in (1, 2, 3))


def name(key):
    return peer_id_of(key.public_key)


def dials(key=ADA, expects=BOB, certificate=b"of bob"):
    return Handshake(key, certificate=certificate, expected_peer_id=name(expects) if expects else "")


def answers(key=BOB, certificate=b"of bob"):
    return Handshake(key, certificate=certificate, expected_peer_id=None)


@given(st.integers(1, 130), st.sampled_from([BOB, None]))
def test_both_ends_authenticate_each_other_with_any_chunk_size(size, expects):
    def feed(end, data):
        return b"".join(end.feed(data[at : at + size]) for at in range(0, len(data), size))

    ada, bob = dials(expects=expects), answers()
    assert bob.begin() == b""
    proof = feed(ada, feed(bob, ada.begin()))
    assert (feed(bob, proof[:-1]), bob.peer_id) == (b"", "")
    assert bob.feed(proof[-1:] + b"frames") == b""
    assert (ada.peer_id, bob.peer_id, bob.unconsumed) == (name(BOB), name(ADA), b"frames")


@given(st.integers(0, 8 * (32 + 128 + 96) - 1))
def test_flipping_any_bit_fails_the_handshake(bit):
    def changed(data, start):
        at = bit - 8 * start
        return (int.from_bytes(data) ^ 1 << at).to_bytes(len(data)) if 0 <= at < 8 * len(data) else data

    ada, bob = dials(expects=None), answers()
    with pytest.raises(HandshakeError):
        bob.feed(changed(ada.feed(changed(bob.feed(changed(ada.begin(), 0)), 32)), 160))
    assert not bob.peer_id


@pytest.mark.parametrize(
    "other",
    [answers(EVE), answers(certificate=b"behind eve")],
    ids=["another identity", "another certificate"],
)
def test_the_dialer_refuses_a_wrong_identity_or_certificate(other, text_snapshot):
    ada = dials()
    with pytest.raises(HandshakeError) as caught:
        ada.feed(other.feed(ada.begin()))
    assert str(caught.value) == text_snapshot
    assert not ada.peer_id


def test_a_proof_cannot_be_relayed_to_another_node_with_the_same_certificate_and_nonce():
    ada, eve, bob = dials(expects=EVE), answers(EVE), answers()
    eve._nonce = bob.feed(ada.begin())[:32]
    with pytest.raises(HandshakeError):
        bob.feed(ada.feed(eve.feed(ada.begin())))


def test_messages_cannot_be_replayed_on_another_connection():
    ada, bob = dials(), answers()
    answer = bob.feed(ada.begin())
    proof = ada.feed(answer)
    with pytest.raises(HandshakeError):
        answers().feed(ada.begin() + proof)
    with pytest.raises(HandshakeError):
        dials().feed(answer)


def test_a_node_refuses_a_reflected_proof_and_a_connection_to_itself(text_snapshot):
    bob, itself = answers(), dials(BOB, expects=None)
    answer = bob.feed(itself.begin())
    with pytest.raises(HandshakeError) as caught:
        bob.feed(answer[32:])
    assert str(caught.value) == text_snapshot
    with pytest.raises(HandshakeError) as caught:
        itself.feed(answer)
    assert str(caught.value) == text_snapshot
