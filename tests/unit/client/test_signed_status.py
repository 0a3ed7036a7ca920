"""Signing and verifying node statuses."""

from __future__ import annotations

import pytest

from agentworld_client.signed_status import open_status, sign_status
from agentworld_core.errors import InvalidSignature
from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer

ME, OTHER = Ed25519Signer(bytes(32)), Ed25519Signer(b"\1" * 32)
STATUS = {"peer_id": peer_id_of(ME.public_key), "node_id": "ünser-1"}


def test_a_signed_status_names_who_has_signed_it() -> None:
    assert open_status(sign_status(STATUS, "n1", ME), "n1") == (STATUS, STATUS["peer_id"])


def test_a_status_of_an_older_release_is_signed_by_nobody() -> None:
    assert open_status(STATUS, "n1") == (STATUS, "")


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
def test_what_is_signed_by_another_or_for_another_question_is_refused(change: dict[str, str], nonce: str) -> None:
    with pytest.raises(InvalidSignature):
        open_status({**sign_status(STATUS, "n1", ME), **change}, nonce)
