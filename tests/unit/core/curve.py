"""Builders of edge-case Ed25519 signatures, whose key or point R has a small-order component (RFC 8032, 5.1)."""

from __future__ import annotations

import functools
import hashlib
import itertools
import random

from wirespec.edge_signatures import BASE, NEUTRAL, OF_ORDER_8, ORDER, P, add, encode_point, multiply, point_at

OF_SMALL_ORDER = [multiply(factor, OF_ORDER_8) for factor in range(8)]
_DOUBLINGS_OF_BASE = list(itertools.accumulate(range(252), lambda point, _: add(point, point), initial=BASE))


def _multiply_base(factor: int) -> tuple[int, int]:
    """Return ``multiply(factor, BASE)`` for a factor below ORDER, without repeating the doublings."""
    return functools.reduce(add, (point for bit, point in enumerate(_DOUBLINGS_OF_BASE) if factor >> bit & 1), NEUTRAL)


def _sign(data: bytes, *, key: bytes, commitment: bytes, secret: int, nonce: int, extra_orders: int = 0) -> bytes:
    """Return the signature of RFC 8032, for a key and a commitment that may have components of small order."""
    challenge = int.from_bytes(hashlib.sha512(commitment + key + data).digest(), "little")
    scalar = (nonce + challenge * secret) % ORDER + extra_orders * ORDER
    return commitment + scalar.to_bytes(32, "little")


def mixed_signatures(seed: int) -> list[tuple[bytes, bytes, bytes]]:
    """Return a key, signature and data for each pair of small-order components in the key and in the point R.

    All of them pass cofactored verification. Cofactorless verification accepts only those whose components cancel out.
    """
    rng = random.Random(seed)
    secret, nonce = rng.randrange(ORDER), rng.randrange(ORDER)
    own, first = _multiply_base(secret), _multiply_base(nonce)
    found = []
    for in_key in OF_SMALL_ORDER:
        for in_point in OF_SMALL_ORDER:
            data = rng.randbytes(rng.choice((0, 1, 40)))
            key, point = encode_point(add(own, in_key)), encode_point(add(first, in_point))
            found.append((key, _sign(data, key=key, commitment=point, secret=secret, nonce=nonce), data))
    return found


class CraftedSigner:
    """A signer whose key and commitment (the point R) have chosen components of small order."""

    def __init__(self, secret: int, nonce: int, *, in_key: int, in_commitment: int):
        self._secret, self._nonce = secret, nonce
        self.public_key = encode_point(add(_multiply_base(secret), OF_SMALL_ORDER[in_key]))
        self._commitment = encode_point(add(_multiply_base(nonce), OF_SMALL_ORDER[in_commitment]))

    def sign(self, data: bytes, *, extra_orders: int = 0) -> bytes:
        """Return a signature that is valid up to the cofactor. With ``extra_orders``, its scalar is not canonical."""
        return _sign(
            data,
            key=self.public_key,
            commitment=self._commitment,
            secret=self._secret,
            nonce=self._nonce,
            extra_orders=extra_orders,
        )


def odd_encodings() -> list[bytes]:
    """Return edge-case encodings of curve points.

    These are the points of small order, and the points with a small y in both signs, also encoded non-canonically as y
    + p.
    """
    low = [y for y in range(19) if point_at(y) is not None]
    found = [(y + more | sign << 255).to_bytes(32, "little") for y in low for more in (0, P) for sign in (0, 1)]
    return [*found, *map(encode_point, OF_SMALL_ORDER)]
