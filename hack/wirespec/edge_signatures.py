"""Test vectors for the edge cases of Ed25519: small-order components and non-canonical point encodings.

An honest signer never produces these signatures. Implementations that agree on all ordinary signatures disagree on
them, and all nodes of a world must reach the same verdict.

The Edwards25519 arithmetic (RFC 8032, section 5.1) exists only to construct them. It is slow and not safe for secret
keys.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Iterator

from agentworld_core.signing import openssl_accepts, signed_bytes
from wirespec.samples import signer, worked_action

P = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
D = -121665 * pow(121666, -1, P) % P
Point = tuple[int, int]
NEUTRAL: Point = (0, 1)


def add(left: Point, right: Point) -> Point:
    """Return the sum of two points on Edwards25519, in affine coordinates."""
    (x1, y1), (x2, y2) = left, right
    product = D * x1 * x2 * y1 * y2 % P
    x = (x1 * y2 + x2 * y1) * pow(1 + product, -1, P) % P
    return x, (y1 * y2 + x1 * x2) * pow(1 - product, -1, P) % P


def multiply(factor: int, point: Point) -> Point:
    """Return the scalar multiple ``factor * point``, computed by double-and-add."""
    result = NEUTRAL
    while factor:
        if factor & 1:
            result = add(result, point)
        point, factor = add(point, point), factor >> 1
    return result


def point_at(y: int) -> Point | None:
    """Return the curve point with this y coordinate and an even x, or None if there is none."""
    square = (y * y - 1) * pow(D * y * y + 1, -1, P) % P
    x = pow(square, (P + 3) // 8, P)
    if x * x % P != square:
        x = x * pow(2, (P - 1) // 4, P) % P
    if x * x % P != square:
        return None
    return (P - x if x & 1 else x, y)


def encode_point(point: Point, *, non_canonical: bool = False) -> bytes:
    """Return the 32-byte encoding of a point.

    With ``non_canonical``, encode y + p instead of y. This fits only if y is less than 19.
    """
    x, y = point
    if non_canonical:
        y += P
    return (y | (x & 1) << 255).to_bytes(32, "little")


BASE = point_at(4 * pow(5, -1, P) % P) or NEUTRAL
# Multiplying a point by the group order leaves its small-order component, which has order 8 unless 4 times it is zero.
OF_ORDER_8 = next(
    torsion
    for y in range(2, 100)
    if (point := point_at(y)) is not None and multiply(4, torsion := multiply(ORDER, point)) != NEUTRAL
)


def edge_signatures() -> Iterator[dict[str, object]]:
    """Yield edge-case signature vectors, each with whether it must verify.

    The reference rule is the cofactorless equation ``S·B = R + h·A``, with R compared as bytes.
    """
    secret = int.from_bytes(hashlib.sha512(signer("ada").seed).digest(), "little") % ORDER
    mixed_order_key = encode_point(add(multiply(secret, BASE), OF_ORDER_8))
    for why, verifies in (
        ("that only the equation with the cofactor takes", False),
        ("of a key with a part of small order", True),
    ):
        # The key's order-8 component is multiplied by h, so it vanishes exactly if h is a multiple of 8.
        for nonce in range(1, 1000):
            encoded_r = encode_point(multiply(nonce, BASE))
            h = _challenge(encoded_r, mixed_order_key)
            if (h % 8 == 0) is verifies:
                yield _signature_vector(
                    why, mixed_order_key, encoded_r, (nonce + h * secret) % ORDER, verifies=verifies
                )
                break
    for why, non_canonical in (("of the neutral element as key", False), ("of a key whose y is not below p", True)):
        yield _signature_vector(
            why, encode_point(NEUTRAL, non_canonical=non_canonical), encode_point(multiply(7, BASE)), 7, verifies=True
        )
    yield _signature_vector(
        "whose R is a point written with a y not below p",
        encode_point(NEUTRAL),
        encode_point(NEUTRAL, non_canonical=True),
        0,
        verifies=False,
    )


def _message_for(key: bytes) -> bytes:
    """Return the signed bytes of the example action, with ``key`` as its public key."""
    return signed_bytes(dataclasses.replace(worked_action(), public_key=key))


def _challenge(encoded_r: bytes, key: bytes) -> int:
    """Return the Ed25519 challenge h = SHA-512(R, A, message) modulo the group order, for the example action."""
    return int.from_bytes(hashlib.sha512(encoded_r + key + _message_for(key)).digest(), "little") % ORDER


def _signature_vector(why: str, key: bytes, encoded_r: bytes, scalar: int, *, verifies: bool) -> dict[str, object]:
    """Return the vector for the signature (R, S). Exit if OpenSSL's verdict differs from ``verifies``."""
    signature, message = encoded_r + scalar.to_bytes(32, "little"), _message_for(key)
    if openssl_accepts(key, signature, message) is not verifies:
        raise SystemExit(f"a signature {why} is judged otherwise")
    return {
        "why": why,
        "verifies": verifies,
        "public_key": key.hex(),
        "signed_bytes": message.hex(),
        "signature": signature.hex(),
    }
