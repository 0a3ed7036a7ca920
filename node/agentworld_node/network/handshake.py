"""Handshake of a TLS stream, by which both ends prove their identities; docs/protocol/wire.md has the reasons.

TLS 1.3 gives a secret channel with whoever has the key of a certificate, which is made anew at each start. Within it:

1. who has dialled sends a nonce;
2. who answers sends a nonce, its public key, and its signature of the certificate, both nonces and that key;
3. who has dialled checks this, and sends its public key and its signature of all of the above and its own key.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import hashlib
import os
import secrets
import ssl
import tempfile
from collections.abc import Iterator
from typing import IO, cast

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer, verify_bytes

ALPN = "agentworld/1"
FIRST_BYTE = b"\x16"
"""Of every TLS connection; libp2p begins with another."""
_ANSWERS = b"agentworld-tls-answers:"
_DIALS = b"agentworld-tls-dials:"
_NONCE, _KEY, _SIGNATURE = 32, 32, 64


class HandshakeError(Exception):
    """The other end has not proven an identity, or not the one that was dialled."""


class Handshake:
    """One end of a handshake, without any I/O: it is fed what comes, and returns what to send.

    ``certificate`` is that of the connection, in DER. Who has dialled ``expects`` a peer id, or the empty text for
    anybody; for who answers it is None.
    """

    def __init__(self, identity: Ed25519Signer, *, certificate: bytes, expects: str | None):
        self.peer_id = ""
        """Of the other end, once it is proven."""
        self.rest = b""
        """What has come and is not used yet; in the end, the first frames."""
        self._identity = identity
        self._expects = expects
        self._nonce = secrets.token_bytes(_NONCE)
        self._transcript = hashlib.sha256(certificate).digest()
        self._has_answered = False

    def begin(self) -> bytes:
        """Returns what to send first."""
        return b"" if self._expects is None else self._nonce

    def feed(self, data: bytes) -> bytes:
        """Returns what to send after these bytes, until there is a ``peer_id``; raises HandshakeError."""
        self.rest += data
        if self._expects is not None:
            if not (answer := self._take(_NONCE + _KEY + _SIGNATURE)):
                return b""
            self._transcript += self._nonce + answer[:_NONCE]
            self._check(_ANSWERS, answer[_NONCE:])
            return self._prove(_DIALS)  # only now: who is not the one that was dialled does not learn who has
        said = b""
        if not self._has_answered and (nonce := self._take(_NONCE)):
            self._has_answered = True
            self._transcript += nonce + self._nonce
            said = self._nonce + self._prove(_ANSWERS)
        if self._has_answered and (proof := self._take(_KEY + _SIGNATURE)):
            self._check(_DIALS, proof)
        return said

    def _take(self, count: int) -> bytes:
        if len(self.rest) < count:
            return b""
        taken, self.rest = self.rest[:count], self.rest[count:]
        return taken

    def _prove(self, role: bytes) -> bytes:
        self._transcript += self._identity.public_key
        return self._identity.public_key + self._identity.sign(role + self._transcript)

    def _check(self, role: bytes, proof: bytes) -> None:
        key, signature = proof[:_KEY], proof[_KEY:]
        self._transcript += key
        if not verify_bytes(key, signature, role + self._transcript):
            raise HandshakeError("its signature is not of this connection")
        if key == self._identity.public_key:
            raise HandshakeError("it is this node itself")
        if self._expects and peer_id_of(key) != self._expects:
            raise HandshakeError(f"it is {peer_id_of(key)}, not {self._expects}")
        self.peer_id = peer_id_of(key)


@functools.cache
def dialling_context() -> ssl.SSLContext:
    """Returns the TLS of who dials. No authority signs the certificates: the handshake says whose one is."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def answering_context() -> tuple[ssl.SSLContext, bytes]:
    """Returns the TLS of who answers, with a new key, and its certificate in DER."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "agentworld")])
    always = (datetime.datetime(2020, 1, 1), datetime.datetime(9999, 1, 1))  # noqa: DTZ001 - in UTC by definition
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *always).sign(key, None)
    context = _context(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # a session that is resumed shows no certificate
    with _secret_file() as (file, path):
        file.write(certificate.public_bytes(Encoding.PEM))
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        file.flush()
        context.load_cert_chain(path)
    return context, certificate.public_bytes(Encoding.DER)


def _context(side: int) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols([ALPN])
    return context


@contextlib.contextmanager
def _secret_file() -> Iterator[tuple[IO[bytes], str]]:
    """A file and its path, in memory where the system can do that: OpenSSL takes keys from files alone."""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with os.fdopen(os.memfd_create("tls"), "wb") as file:
            yield file, f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile() as named:
            yield cast("IO[bytes]", named), named.name
