"""The handshake in which both ends of a TLS stream prove their identities. See also docs/develop/peer-protocol.md.

TLS 1.3 provides an encrypted channel to the holder of a self-signed certificate, which each node generates at startup.
The certificate says nothing about identity, so the nodes bind their Ed25519 keys to it inside the channel:

1. The dialer sends a nonce.
2. The listener sends a nonce, its public key, and its signature over the certificate's hash, both nonces and that key.
3. The dialer verifies the signature, then sends its public key and its signature over the same data plus its own key.
"""

from __future__ import annotations

import datetime
import functools
import hashlib
import secrets
import ssl

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer, verify_bytes
from agentworld_util.certificates import load_key_pair

ALPN = "agentworld/3"
TLS_FIRST_BYTE = b"\x16"
"""The first byte of every TLS connection. A libp2p connection starts with a different one."""
_LISTENER_DOMAIN = b"agentworld-tls-answers:"
_DIALER_DOMAIN = b"agentworld-tls-dials:"
_NONCE_BYTES, _KEY_BYTES, _SIGNATURE_BYTES = 32, 32, 64


class HandshakeError(Exception):
    """The peer failed to prove its identity, or is not the expected peer."""


class Handshake:
    """One side of the handshake, as a state machine without I/O: it consumes received bytes and returns bytes to send.

    ``certificate`` is the listener's TLS certificate in DER. The dialer sets ``expected_peer_id`` to the id that it
    dialed, or to an empty string to accept any peer. The listener sets it to None. With ``allows_own_key``, the peer
    may have this node's identity, as its copy does.
    """

    def __init__(
        self, identity: Ed25519Signer, *, certificate: bytes, expected_peer_id: str | None, allows_own_key: bool = False
    ):
        self.peer_id = ""
        """The id of the other side, or empty until it is authenticated."""
        self.unconsumed = b""
        """Received bytes that have not been consumed. After the handshake, these are the start of the first frames."""
        self._identity = identity
        self._allows_own_key = allows_own_key
        self._expected_peer_id = expected_peer_id
        self._nonce = secrets.token_bytes(_NONCE_BYTES)
        self._transcript = hashlib.sha256(certificate).digest()
        self._has_answered = False

    def begin(self) -> bytes:
        """Return the first bytes to send: the nonce for the dialer, and nothing for the listener."""
        return b"" if self._expected_peer_id is None else self._nonce

    def feed(self, data: bytes) -> bytes:
        """Consume received bytes and return the bytes to send in response, which may be empty.

        Call this until ``peer_id`` is set. Raise HandshakeError if authentication fails.
        """
        self.unconsumed += data
        if self._expected_peer_id is not None:
            if not (answer := self._consume(_NONCE_BYTES + _KEY_BYTES + _SIGNATURE_BYTES)):
                return b""
            self._transcript += self._nonce + answer[:_NONCE_BYTES]
            self._verify(_LISTENER_DOMAIN, answer[_NONCE_BYTES:])
            # Reveal our identity only now, so that an impostor at the dialed address does not learn it.
            return self._prove(_DIALER_DOMAIN)
        response = b""
        if not self._has_answered and (nonce := self._consume(_NONCE_BYTES)):
            self._has_answered = True
            self._transcript += nonce + self._nonce
            response = self._nonce + self._prove(_LISTENER_DOMAIN)
        if self._has_answered and (proof := self._consume(_KEY_BYTES + _SIGNATURE_BYTES)):
            self._verify(_DIALER_DOMAIN, proof)
        return response

    def _consume(self, count: int) -> bytes:
        """Consume and return exactly ``count`` buffered bytes, or nothing if fewer have arrived."""
        if len(self.unconsumed) < count:
            return b""
        consumed, self.unconsumed = self.unconsumed[:count], self.unconsumed[count:]
        return consumed

    def _prove(self, domain: bytes) -> bytes:
        """Return this node's proof of identity: its public key, followed by its signature over the handshake so far.

        The signature covers the certificate's hash, both nonces, and the public keys up to and including this one.
        ``domain`` is a prefix that tells the dialer's signature from the listener's.
        """
        self._transcript += self._identity.public_key
        return self._identity.public_key + self._identity.sign(domain + self._transcript)

    def _verify(self, domain: bytes, proof: bytes) -> None:
        """Verify the peer's proof of identity and set ``peer_id``, or raise HandshakeError.

        ``proof`` is the peer's public key, followed by its signature over ``domain`` and the handshake so far. A valid
        proof is still refused if it is from this node itself, or from a peer other than the expected one.
        """
        key, signature = proof[:_KEY_BYTES], proof[_KEY_BYTES:]
        self._transcript += key
        if not verify_bytes(key, signature, domain + self._transcript):
            raise HandshakeError("the peer's signature is not valid for this connection")
        if key == self._identity.public_key and not self._allows_own_key:
            raise HandshakeError("the peer is this node itself")
        if self._expected_peer_id and peer_id_of(key) != self._expected_peer_id:
            raise HandshakeError(f"the peer is {peer_id_of(key)}, but {self._expected_peer_id} was expected")
        self.peer_id = peer_id_of(key)


@functools.cache
def client_context() -> ssl.SSLContext:
    """Return the TLS context for outbound connections.

    It does not verify certificates, because they are self-signed. The Handshake authenticates the peer instead.
    """
    context = _base_context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def create_server_context() -> tuple[ssl.SSLContext, bytes]:
    """Create the TLS context for inbound connections with a new key, and return it with its certificate in DER."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "agentworld")])
    # Certificate dates are always in UTC, so they need no time zone.
    validity = (datetime.datetime(2020, 1, 1), datetime.datetime(9999, 1, 1))  # noqa: DTZ001
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *validity).sign(key, None)
    context = _base_context(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # a resumed session would not present the certificate that the handshake signs
    private_key = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    load_key_pair(context, certificate.public_bytes(Encoding.PEM) + private_key)
    return context, certificate.public_bytes(Encoding.DER)


def _base_context(side: int) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols([ALPN])
    return context
