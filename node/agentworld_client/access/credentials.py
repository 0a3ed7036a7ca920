"""The credentials of a client: the bearer token that it sends, and the way in which it verifies a TLS server."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import ssl
from collections.abc import Callable

import aiohttp

from agentworld_core.access import InternalKey
from agentworld_core.dataclass import dataclass
from agentworld_core.ids import peer_id_of


@dataclass(frozen=True, kw_only=True)
class Credentials:
    """A bearer token and a check of the server's certificate.

    An empty ``token`` is not sent. If ``tls`` is None, the certificate must be signed by one of the system's CAs.
    """

    token: str = dataclasses.field(default="", repr=False)
    tls: ssl.SSLContext | aiohttp.Fingerprint | None = None


_credentials_by_url: dict[str, Credentials] = {}


def register_credentials(url: str, credentials: Credentials) -> None:
    """Use ``credentials`` in this process for every client of ``url`` that is not given any.

    The CLI calls this when it has found a world's address and credentials, because commands get only the address.
    """
    _credentials_by_url[url.rstrip("/")] = credentials


def find_credentials(url: str) -> Credentials:
    """Return the credentials that are registered for ``url``, or empty ones."""
    return _credentials_by_url.get(url, Credentials())


@dataclass(frozen=True)
class Endpoint:
    """The URL of a node, and the credentials to present there."""

    url: str
    credentials: Credentials = dataclasses.field(default_factory=Credentials)


_endpoint_finders: list[Callable[[str], Endpoint | None]] = []


def set_endpoint_finder(finder: Callable[[str], Endpoint | None] | None) -> None:
    """Let ``finder`` replace the URL and credentials of each request of the clients that are given no credentials.

    The CLI uses this to reach a local world at its internal port, while commands keep the client address.
    """
    _endpoint_finders[:] = [] if finder is None else [finder]


def get_endpoint_finder() -> Callable[[str], Endpoint | None] | None:
    """Return the function that ``set_endpoint_finder`` has set, to pass it on to another process."""
    return next(iter(_endpoint_finders), None)


def find_replacement(url: str) -> Endpoint | None:
    """Return the endpoint that takes the place of ``url`` for the next request, or None."""
    return _endpoint_finders[0](url) if _endpoint_finders else None


@functools.lru_cache(maxsize=4096)  # aiohttp reuses a connection only for the same Fingerprint object
def internal_credentials(key: InternalKey, peer_ids: frozenset[str] = frozenset()) -> Credentials:
    """Return the credentials for the internal port of a node.

    The node must prove that it holds the internal key. If ``peer_ids`` is not empty, it must also have one of these
    identities. Both are checked before a request, and with it the token, is sent.
    """
    return Credentials(token=key.token, tls=NodeIdentityCheck(key, peer_ids))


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
