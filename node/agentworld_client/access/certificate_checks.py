"""The checks of a server's certificate that replace the system's CAs. They extend classes of aiohttp."""

from __future__ import annotations

import asyncio

import aiohttp

from agentworld_core.access import InternalKey
from agentworld_core.ids import peer_id_of


class PinnedCertificate(aiohttp.Fingerprint):
    """Accepts only the certificate with a given SHA-256 hash, whichever host names it lists."""

    def check(self, transport: asyncio.Transport) -> None:
        """Raise ServerFingerprintMismatch for any other certificate."""
        try:
            super().check(transport)
        except aiohttp.ServerFingerprintMismatch:
            _abort_soon(transport)
            raise


class NodeIdentityCheck(aiohttp.Fingerprint):
    """Verifies the certificate of an internal port.

    The certificate's key is the node's identity key, and its common name is the ``node_proof`` of that identity. The
    class extends Fingerprint, because aiohttp has no other way to inspect a certificate before it sends a request.
    """

    def __init__(self, key: InternalKey, peer_ids: frozenset[str]):
        super().__init__(bytes(32))
        self._key = key
        self._peer_ids = peer_ids

    def check(self, transport: asyncio.Transport) -> None:
        """Raise NodeIdentityMismatch unless the server is one of the expected nodes."""
        connection = transport.get_extra_info("ssl_object")
        peer_id, proof = _read_identity(connection.getpeercert(binary_form=True) if connection else b"")
        is_expected = not self._peer_ids or peer_id in self._peer_ids
        if not peer_id or not is_expected or not self._key.is_node_proof(proof, peer_id):
            host, port, *_ = transport.get_extra_info("peername") or ("", 0)
            _abort_soon(transport)
            raise NodeIdentityMismatch(",".join(sorted(self._peer_ids)).encode(), peer_id.encode(), host, port)


class NodeIdentityMismatch(aiohttp.ServerFingerprintMismatch):
    """The server on an internal port is not the expected node, or does not hold the world's current internal key."""


def _abort_soon(transport: asyncio.Transport) -> None:
    """Drop the connection to a rejected server, once aiohttp has finished inspecting it.

    aiohttp's own orderly TLS shutdown would keep the socket open until that server responds.
    """
    asyncio.get_running_loop().call_soon(transport.abort)


def _read_identity(certificate_der: bytes) -> tuple[str, str]:
    """Return the peer id and the proof in a certificate, or two empty strings if it is not that of an internal port."""
    # These modules are slow to import, and most clients never connect to an internal port.
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        certificate = x509.load_der_x509_certificate(certificate_der)
        key, names = certificate.public_key(), certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        return "", ""
    if not isinstance(key, Ed25519PublicKey) or not names:
        return "", ""
    return peer_id_of(key.public_bytes_raw()), str(names[0].value)
