"""Keys of a token issuer, for the tests of player tokens."""

from __future__ import annotations

import secrets
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa


class IssuerKey:
    """A private key with a random key id."""

    def __init__(self, algorithm: str = "ES256", *, bits: int = 2048):
        self.algorithm, self.key_id = algorithm, secrets.token_hex(8)
        if algorithm == "EdDSA":
            self.private_key: Any = ed25519.Ed25519PrivateKey.generate()
        elif algorithm == "ES256":
            self.private_key = ec.generate_private_key(ec.SECP256R1())
        else:
            self.private_key = rsa.generate_private_key(public_exponent=65537, key_size=bits)

    def jwk(self, *, private: bool = False) -> dict[str, Any]:
        key = self.private_key if private else self.private_key.public_key()
        fields = jwt.get_algorithm_by_name(self.algorithm).to_jwk(key, as_dict=True)
        fields.pop("key_ops", None)
        return {**fields, "kid": self.key_id}

    def sign(self, claims: dict[str, Any], **headers: Any) -> str:
        return jwt.encode(
            claims, jwt.Key.load(self.private_key, self.algorithm), headers={"kid": self.key_id, **headers}
        )
