"""Signing and verifying node statuses."""

import pytest

from agentworld_client.nodes.signed_status import open_status, sign_status
from agentworld_core.errors import InvalidSignature
from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer

ME, OTHER = Ed25519Signer(bytes(32)), Ed25519Signer(b"\1" * 32)
STATUS = {"peer_id": peer_id_of(ME.public_key), "node_id": "ünser-1"}


def test_open_status_returns_the_status_and_its_signer():
    assert open_status(sign_status(STATUS, "n1", ME), "n1") == (STATUS, STATUS["peer_id"])


def test_unsigned_status_is_refused():
    with pytest.raises(InvalidSignature, match="unsigned"):
        open_status(STATUS, "n1")


@pytest.mark.parametrize(
    ("change", "nonce"),
    [
        ({}, "n2"),
        ({"signed": sign_status({**STATUS, "node_id": "a"}, "n1", ME)["signed"]}, "n1"),
        ({"signature": "00" * 64}, "n1"),
        ({"signature": None}, "n1"),
        ({"signature": "zz"}, "n1"),
        ({"public_key": OTHER.public_key.hex()}, "n1"),
        ({"public_key": ""}, "n1"),
        (sign_status(STATUS, "n1", OTHER), "n1"),
        ({"signed": "[]"}, "n1"),
        ({"signed": 5}, "n1"),
    ],
)
def test_status_with_a_wrong_signer_signature_or_nonce_is_rejected(change, nonce):
    with pytest.raises(InvalidSignature):
        open_status({**sign_status(STATUS, "n1", ME), **change}, nonce)
