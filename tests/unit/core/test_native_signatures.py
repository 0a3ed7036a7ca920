"""Tests that the Rust extension gives OpenSSL's verdict on every signature, but rejects keys of small order."""

import dataclasses
import random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core import native
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id, digest
from agentworld_core.signing import Ed25519Signer, openssl_accepts, signed_bytes
from tests.prerequisites import needs_native
from tests.unit.core.curve import OF_SMALL_ORDER, ORDER, CraftedSigner, mixed_signatures, odd_encodings
from tests.unit.core.test_ed25519 import SIGNATURES
from tests.unit.core.world.agents import WORLD, register
from wirespec.edge_signatures import P, encode_point

pytestmark = needs_native


def y_coordinate(point):
    return int.from_bytes(point, "little") % 2**255 % P


SMALL_ORDER_Y = {y_coordinate(encode_point(point)) for point in OF_SMALL_ORDER}


def expected_verdict(key, signature, data):
    return openssl_accepts(key, signature, data) and y_coordinate(key) not in SMALL_ORDER_Y


def check_verdict(key, signature, data):
    """Check the verdict for a key that may be new, and again when the key is cached."""
    expected = expected_verdict(key, signature, data)
    assert [native.library.verifies(key, signature, data) for _ in range(2)] == [expected, expected]
    return expected


@pytest.mark.slow
def test_known_edge_cases_get_the_expected_verdict():
    cases = [signature[:3] for signature in SIGNATURES.values()]
    cases += [case for seed in range(3) for case in mixed_signatures(seed)]
    cases += [
        (key, point + scalar.to_bytes(32, "little"), digest(key))
        for key in odd_encodings()
        for point in odd_encodings()
        for scalar in (0, 1, ORDER)
    ]
    verdicts = {(check_verdict(*case), openssl_accepts(*case)) for case in cases}
    assert verdicts == {(True, True), (False, True), (False, False)}


SCALARS = st.integers(0, ORDER - 1)
SMALL_COMPONENTS = st.integers(0, 7)


@pytest.mark.slow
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


def crafted_action(rng):
    """Return an action with a correct id, and a signature that may be valid, invalid or malformed."""
    components = {"in_key": rng.choice((0, rng.randrange(8))), "in_commitment": rng.choice((0, rng.randrange(8)))}
    signer = CraftedSigner(rng.randrange(ORDER), rng.choice((0, rng.randrange(ORDER))), **components)
    key = signer.public_key if rng.random() < 0.8 else rng.choice(odd_encodings())
    draft = dataclasses.replace(register("ada"), public_key=key, action_id="", signature=b"")
    draft = dataclasses.replace(draft, action_id=content_id(encode(draft)))
    signature = signer.sign(signed_bytes(draft), extra_orders=int(rng.random() < 0.1))
    return dataclasses.replace(draft, signature=signature)


@pytest.mark.slow
def test_the_verdict_on_an_action_does_not_depend_on_its_group():
    rng = random.Random(1)
    actions = [crafted_action(rng) for _ in range(100)]
    expected = {
        action: expected_verdict(action.public_key, action.signature, signed_bytes(action)) for action in actions
    }
    assert set(expected.values()) == {True, False}
    for size in (0, 1, 2, 3, 17, 100):
        for _ in range(10):
            group = rng.sample(actions, size)
            verdicts = native.accept_actions([encode(action) for action in group], WORLD, 2**62)
            assert verdicts == [expected[action] for action in group]


@pytest.mark.slow
def test_the_key_cache_is_bounded_and_an_evicted_key_still_verifies():
    signer, rng = Ed25519Signer(bytes(32)), random.Random(1)
    signature = signer.sign(b"data")
    assert check_verdict(signer.public_key, signature, b"data")
    _, limit = native.library.key_cache_usage()
    for _ in range(limit * 5 // 2):  # half of all byte strings are points
        assert not native.library.verifies(rng.randbytes(32), signature, b"data")
    assert native.library.key_cache_usage() == (limit, limit)
    assert check_verdict(signer.public_key, signature, b"data")


@given(st.binary(min_size=32, max_size=32), st.binary(max_size=600))
def test_the_extension_signs_exactly_as_openssl_does(seed, data):
    (public_key, sign), key = native.expand_key(seed), Ed25519PrivateKey.from_private_bytes(seed)
    assert (public_key, sign(data)) == (key.public_key().public_bytes_raw(), key.sign(data))
