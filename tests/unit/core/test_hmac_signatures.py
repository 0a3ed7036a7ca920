"""Tests for documents signed with a shared HMAC key. Their signatures can be reproduced, but are never accepted."""

from __future__ import annotations

import dataclasses
import hmac

import pytest

from agentworld_core.codec import encode_value
from agentworld_core.errors import InvalidSignature, MalformedEncoding
from agentworld_core.membership.checkpoints import RevocationCheckpoint, check_checkpoint
from agentworld_core.membership.directory import DirectoryChanges, check_next_directory, next_directory
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.signing import add_signature, sign, verify
from tests.unit.core.membership.worlds import WORLD, first_directory, signer, statement
from tests.unit.node.material import agent

SELF_DESCRIBED = b"\xd9\xd9\xf7"
"""The CBOR self-described tag, with which the HMAC-signed documents start."""


@dataclasses.dataclass
class HmacSigner:
    """A signer with a shared key. It exists only in tests, because any verifier could also forge its signatures."""

    key: bytes
    key_id: str
    public_key: bytes = b""

    def sign(self, data: bytes) -> bytes:
        return hmac.digest(self.key, data, "sha256")


@pytest.mark.parametrize(
    ("key", "said", "signature"),
    [
        (
            b"membership-secret",
            {"requested_at_ms": 400, "reason": "restart", "signature_key_id": None},
            "5a5ca3e1691a1bfcb9735c69627811ba4e4c147c411a6c84d18028df5f114718",
        ),
        (
            b"membership-secret-v1",
            {"requested_at_ms": 400, "reason": "restart", "signature_key_id": "k1"},
            "36df9889512a4aa032c071a277828cbb8e0d3099541cba463a47c26b4cd9f38d",
        ),
        (
            b"membership-secret-v1",
            {"requested_at_ms": 800, "reason": "rotate", "signature_key_id": "k1", "key_id": "k1"},
            "be94440eeccfb73a031a4a23e568eedf0a6a512ef01941ad123e5e28da9a8418",
        ),
    ],
)
def test_hmac_signatures_of_legacy_documents_are_reproduced(key, said, signature):
    members = {"validators": ["seq-1", "seq-2", "seq-3", "seq-4"], "quorum_threshold": 3}
    document = {"world_id": "w1", "requester_id": "seq-1", **said, **({} if "key_id" in said else members)}
    assert HmacSigner(key, "k1").sign(SELF_DESCRIBED + encode_value(document)).hex() == signature


class FullLengthHmacSigner(HmacSigner):
    """An HMAC signer whose signatures have the 64 bytes of an Ed25519 signature."""

    def sign(self, data: bytes) -> bytes:
        return 2 * super().sign(data)


FIRST = first_directory({"a": 1})
NEXT = next_directory(FIRST, DirectoryChanges(), now_ms=2000)
CHECKPOINT = RevocationCheckpoint(WORLD, "a", 1000, 0, "0" * 64, "", b"")
ACTION = agent("a").act("agent.move", {"to": [0, 0]})


@pytest.mark.parametrize("kind", [HmacSigner, FullLengthHmacSigner])
@pytest.mark.parametrize(
    ("name", "offer"),
    [
        ("gov", lambda shared: check_next_directory(FIRST, add_signature(NEXT, shared))),
        ("gov", lambda shared: check_revocation(add_signature(statement("a" * 32), shared), FIRST, forced=True)),
        ("a", lambda shared: check_checkpoint(sign(CHECKPOINT, shared), FIRST, ())),
        ("a", lambda shared: verify(sign(ACTION, shared), shared.public_key)),
    ],
    ids=["directory", "revocation", "checkpoint", "action"],
)
def test_hmac_signatures_are_rejected_for_every_document_type(kind, name, offer):
    known = signer(name)
    with pytest.raises((InvalidSignature, MalformedEncoding)):
        offer(kind(known.public_key, known.key_id, known.public_key))
