"""Tests that signature verification always gives OpenSSL's result, even if a faster library is tried first."""

import functools
import itertools

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core import signing
from agentworld_core.hashing import digest
from agentworld_core.signing import COFACTORED, Ed25519Signer, openssl_accepts, verify_bytes
from tests.unit.core.curve import ORDER, CraftedSigner, mixed_signatures, odd_encodings
from tests.unit.node.material import signer

_IDENTITY = (1).to_bytes(32, "little")
_IDENTITY_NOT_CANONICAL = (2**255 - 19 + 1).to_bytes(32, "little")
_OF_ORDER_TWO = (2**255 - 20).to_bytes(32, "little")
_OF_ORDER_FOUR = bytes(32)
KEY = signer("ada").public_key
DATA = b"what is signed"
GOOD = signer("ada").sign(DATA)


def _beyond_the_order() -> bytes:
    return GOOD[:32] + (int.from_bytes(GOOD[32:], "little") + ORDER).to_bytes(32, "little")


SIGNATURES = {
    "right": (KEY, GOOD, DATA, True),
    "of other data": (KEY, GOOD, DATA + b"!", False),
    "of another key": (signer("bob").public_key, GOOD, DATA, False),
    "one bit of the point": (KEY, bytes([GOOD[0] ^ 1]) + GOOD[1:], DATA, False),
    "one bit of the number": (KEY, GOOD[:40] + bytes([GOOD[40] ^ 1]) + GOOD[41:], DATA, False),
    "a number beyond the order": (KEY, _beyond_the_order(), DATA, False),
    "right only with the cofactor": (*COFACTORED, False),
    "under the identity, which signs everything": (_IDENTITY, _IDENTITY + bytes(32), DATA, True),
    "under the identity in another encoding": (_IDENTITY_NOT_CANONICAL, _IDENTITY + bytes(32), DATA, True),
    "with a point that is not canonical": (_IDENTITY, _IDENTITY_NOT_CANONICAL + bytes(32), DATA, False),
    "a key that is no point": ((2).to_bytes(32, "little"), GOOD, DATA, False),
    "empty": (KEY, b"", DATA, False),
    "short": (KEY, GOOD[:63], DATA, False),
    "a short key": (KEY[:31], GOOD, DATA, False),
}


@pytest.mark.parametrize("name", SIGNATURES)
@pytest.mark.parametrize("quick", [True, False], ids=["with a quicker library", "without"])
def test_verification_result_does_not_depend_on_the_library(name, quick, monkeypatch):
    if not quick:
        monkeypatch.setattr(signing, "_is_libsodium_strict", lambda: False)
    *case, expected = SIGNATURES[name]
    assert verify_bytes(*case) is expected
    if len(case[0]) == 32 and len(case[1]) == 64:
        assert openssl_accepts(*case) is expected


@pytest.mark.parametrize("point", [_IDENTITY, _OF_ORDER_TWO, _OF_ORDER_FOUR])
def test_small_order_keys_give_the_same_result_as_openssl(point):
    for number in range(16):
        data = bytes([number])
        for first in (_IDENTITY, _OF_ORDER_TWO, _OF_ORDER_FOUR):
            case = (point, first + bytes(32), data)
            assert verify_bytes(*case) is openssl_accepts(*case)


def test_library_that_accepts_more_than_openssl_is_not_used(monkeypatch):
    monkeypatch.setattr(signing, "crypto_sign_open", lambda *_: b"")
    monkeypatch.setattr(signing, "_is_libsodium_strict", signing._is_libsodium_strict.__wrapped__)
    assert not verify_bytes(*COFACTORED)
    assert verify_bytes(KEY, GOOD, DATA)


def test_fast_library_is_tried_first_and_openssl_only_after_a_rejection(monkeypatch):
    asked: list[bytes] = []

    def refuse(_key: bytes, _signature: bytes, data: bytes) -> bool:
        asked.append(data)
        return False

    monkeypatch.setattr(signing, "openssl_accepts", refuse)
    assert verify_bytes(KEY, GOOD, DATA)
    assert asked == []
    assert not verify_bytes(KEY, GOOD, b"other")
    assert asked == [b"other"]


def check_verdict(key, signature, data):
    expected = signing.openssl_accepts(key, signature, data)
    assert verify_bytes(key, signature, data) is expected
    return expected


@pytest.fixture(scope="module", autouse=True)
def openssl_asked_once():
    """Keep the last verdict of OpenSSL, which ``check_verdict`` and ``verify_bytes`` both ask for."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(signing, "openssl_accepts", functools.lru_cache(maxsize=1)(openssl_accepts))
        yield


def test_known_edge_cases_get_the_verdict_of_openssl():
    cases = [case for seed in range(3) for case in mixed_signatures(seed)]
    cases += [
        (key, point + scalar.to_bytes(32, "little"), digest(key))
        for key, point in itertools.product(dict.fromkeys(odd_encodings()), repeat=2)
        for scalar in (0, 1, ORDER)
    ]
    assert {check_verdict(*case) for case in cases} == {True, False}


SCALARS = st.integers(0, ORDER - 1)
SMALL_COMPONENTS = st.integers(0, 7)


@given(secret=SCALARS, nonce=SCALARS, in_key=SMALL_COMPONENTS, in_commitment=SMALL_COMPONENTS, data=st.binary())
def test_small_order_components_match_openssl_and_non_canonical_scalars_fail(
    secret, nonce, in_key, in_commitment, data
):
    signer = CraftedSigner(secret, nonce, in_key=in_key, in_commitment=in_commitment)
    # The small components cancel out for about one message in eight, so both verdicts occur.
    for suffix in range(16):
        message = data + bytes([suffix])
        check_verdict(signer.public_key, signer.sign(message), message)
        assert not check_verdict(signer.public_key, signer.sign(message, extra_orders=1 + suffix % 8), message)


@given(seed=st.binary(min_size=32, max_size=32), data=st.binary(), bit=st.integers(0, 96 * 8 - 1))
def test_valid_signature_verifies_and_any_flipped_bit_fails(seed, data, bit):
    signer = Ed25519Signer(seed)
    signature = signer.sign(data)
    assert check_verdict(signer.public_key, signature, data)
    changed = (int.from_bytes(signer.public_key + signature, "little") ^ 1 << bit).to_bytes(96, "little")
    assert not check_verdict(changed[:32], changed[32:], data)


@given(st.binary(min_size=32, max_size=32), st.binary(max_size=600))
def test_a_signer_gives_the_key_and_the_signature_that_openssl_gives(seed, data):
    ours, key = Ed25519Signer(seed), Ed25519PrivateKey.from_private_bytes(seed)
    assert (ours.public_key, ours.sign(data)) == (key.public_key().public_bytes_raw(), key.sign(data))
