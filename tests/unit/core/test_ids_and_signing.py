"""Tests for ids, topic and protocol names, hashing, error codes and signing."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core import ids
from agentworld_core import ids as names
from agentworld_core.errors import WIRE_CODES, AgentWorldError, InvalidField, InvalidSignature
from agentworld_core.hashing import content_id
from agentworld_core.messages import KeySignature, Revocation, Vote
from agentworld_core.signing import (
    Ed25519Signer,
    add_signature,
    key_id_of,
    sign,
    signed_bytes,
    unsigned_id,
    valid_signatures,
    verify,
    verify_bytes,
    verify_each,
)

SIGNER = Ed25519Signer(b"\x01" * 32)
OTHER = Ed25519Signer(b"\x02" * 32)
VOTE = Vote("w1", 1, 1, 0, 1, None, 1, "a", "0" * 32, b"")


@pytest.mark.parametrize("good", ["a", "0", "a-b", "a" * 63, "world-1"])
def test_valid_ids_are_accepted(good):
    assert ids.check_id(good, field="x") == good


@pytest.mark.parametrize("bad", ["", "-a", "a-", "A", "a.b", "a/b", "..", "a" * 64, "a_b", "é", "a\n", None, 5, b"a"])
def test_invalid_ids_are_rejected_with_field_and_remedy(bad):
    with pytest.raises(InvalidField) as caught:
        ids.check_id(bad, field="world_id")
    assert caught.value.field == "world_id"
    assert "lower-case" in str(caught.value)


def test_topic_dht_key_and_protocol_names_are_stable():
    suffixes = ["action", "block", "head", "event", "membership", "membership.revoke", "membership.reconcile"]
    assert [names.topic("w1", suffix) for suffix in suffixes] == [f"aw.w1.{suffix}" for suffix in suffixes]
    assert names.head_key("w1") == "/aw/world/w1/head"
    assert names.providers_key("w1", "hash") == "/aw/world/w1/providers/hash"
    assert names.membership_key("w1") == "/aw/world/w1/membership"
    assert names.protocol("fetch_blob") == "/aw/rr/1.0.0/fetch_blob"
    with pytest.raises(InvalidField):
        names.topic("a.b", "head")


def test_peer_id_matches_a_known_value():
    assert names.peer_id_of(SIGNER.public_key) == "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"


def test_content_id_matches_a_known_value():
    assert content_id(b"hello-blob") == "aa5b020496d86b370c0e3da0be6ef9cf1b27c896f97c2ba73981ea9b6c99f417"


def all_errors(cls: type[AgentWorldError]) -> list[type[AgentWorldError]]:
    return [cls, *(sub for child in cls.__subclasses__() for sub in all_errors(child))]


def test_error_codes_are_known_and_retryable_follows_from_the_code():
    for error in all_errors(AgentWorldError):
        assert error.wire in WIRE_CODES, error
    from agentworld_core.errors import Busy, NotFound

    assert Busy("full").retryable
    assert not NotFound("gone").retryable
    assert Busy("full", field="mempool", value=3).as_dict()["code"] == "busy"


def test_a_signature_verifies_and_every_changed_field_breaks_it():
    signed = sign(VOTE, SIGNER)
    verify(signed, SIGNER.public_key)
    assert signed.key_id == SIGNER.key_id == key_id_of(SIGNER.public_key)
    for change in (
        {"world_id": "w2"},
        {"height": 2},
        {"term": 2},
        {"attempt": 1},
        {"phase": 2},
        {"block_hash": "0" * 64},
        {"directory_epoch": 2},
        {"validator_id": "b"},
        {"key_id": OTHER.key_id},
        {"signature": bytes(64)},
        {"signature": b""},
    ):
        with pytest.raises(InvalidSignature):
            verify(dataclasses.replace(signed, **change), SIGNER.public_key)
    with pytest.raises(InvalidSignature):
        verify(signed, OTHER.public_key)


def test_signed_bytes_start_with_the_message_type_and_world():
    assert signed_bytes(VOTE).startswith(b"agentworld/v1/vote/w1\0")


def test_signing_order_changes_neither_the_document_nor_its_id():
    statement = Revocation("w1", "0" * 32, "lost", 5, "ops", ())
    one = add_signature(add_signature(statement, SIGNER), OTHER)
    two = add_signature(add_signature(add_signature(statement, OTHER), SIGNER), SIGNER)
    assert one == two
    assert unsigned_id(one) == unsigned_id(statement)
    for item in one.signatures:
        key = {SIGNER.key_id: SIGNER, OTHER.key_id: OTHER}[item.key_id]
        assert verify_bytes(key.public_key, item.signature, signed_bytes(statement))


def test_invalid_unknown_and_repeated_signatures_are_not_counted():
    valid = KeySignature(SIGNER.key_id, SIGNER.sign(b"data"))
    of_other_data = KeySignature(OTHER.key_id, OTHER.sign(b"other"))
    of_unknown_key = KeySignature("0" * 32, valid.signature)
    signatures = [valid, of_other_data, of_unknown_key, valid]
    public_keys = {signer.key_id: signer.public_key for signer in (SIGNER, OTHER)}
    assert [is_valid for _, is_valid in verify_each(signatures, public_keys, b"data")] == [True, False, False, True]
    assert valid_signatures(signatures, public_keys, b"data") == {SIGNER.key_id: valid}


# An X448 key of the wrong length, which the cryptography library reports as an internal error.
SHORT_X448 = SIGNER.pem().replace(b"K2Vw", b"K2Vv")


def test_pem_round_trips_and_invalid_pem_is_rejected():
    assert Ed25519Signer.from_pem(SIGNER.pem()).key_id == SIGNER.key_id
    for broken in (b"", b"nonsense", SIGNER.pem()[:-40], SIGNER.pem().replace(b"PRIVATE", b"PUBLIC"), SHORT_X448):
        with pytest.raises(InvalidField) as caught:
            Ed25519Signer.from_pem(broken, field="g1.pem")
        assert caught.value.field == "g1.pem"


@given(st.binary(max_size=80), st.binary(max_size=80))
def test_arbitrary_bytes_fail_verification_without_raising(key, signature):
    assert not verify_bytes(key, signature, b"data")


def test_signer_repr_does_not_reveal_the_private_key():
    assert SIGNER.seed.hex() not in repr(SIGNER)
