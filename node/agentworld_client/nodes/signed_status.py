"""Sign a node's status document with its network identity, and verify the signature.

Plain HTTP does not authenticate the responder, but the operator and the supervisor act on the status. The signature
also covers a nonce from the request, which prevents replay.
"""

from __future__ import annotations

import json
from typing import Any

from agentworld_core.errors import InvalidSignature
from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Signer, verify_bytes

NONCE_HEADER = "Agentworld-Nonce"
MAX_NONCE_CHARACTERS = 64
_DOMAIN = b"agentworld/v1/status\0"


def sign_status(document: dict[str, Any], nonce: str, identity: Signer) -> dict[str, str]:
    """Return the signed form of a status document: its JSON text, the node's public key and the signature."""
    text = json.dumps(document)
    signature = identity.sign(_signed_bytes(text, nonce))
    return {"signed": text, "public_key": identity.public_key.hex(), "signature": signature.hex()}


def open_status(answer: dict[str, Any], nonce: str) -> tuple[dict[str, Any], str]:
    """Verify a signed status response against the request's nonce, and return the document and the signer's peer id.

    Raises InvalidSignature if the response is unsigned, if the signature is invalid, or if the signer is not the node
    that the document names.
    """
    try:
        key, signature = bytes.fromhex(answer["public_key"]), bytes.fromhex(answer["signature"])
        text = str(answer["signed"])
        document = dict(json.loads(text))
    except (KeyError, TypeError, ValueError) as error:
        raise InvalidSignature(
            "the status is unsigned or has an unknown signature format", field="signature"
        ) from error
    if not verify_bytes(key, signature, _signed_bytes(text, nonce)):
        raise InvalidSignature("the status has an invalid signature", field="signature")
    signer = peer_id_of(key)
    if document.get("peer_id") != signer:
        raise InvalidSignature(
            f"does not match the signer of the status, {signer}", field="peer_id", value=document.get("peer_id")
        )
    return document, signer


def _signed_bytes(text: str, nonce: str) -> bytes:
    return _DOMAIN + nonce.encode() + b"\0" + text.encode()
