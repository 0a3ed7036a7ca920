"""Validate, describe and load the TLS certificate of a server. Nodes and control planes use the same checks."""

from __future__ import annotations

import functools
import os
import re
import ssl
import tempfile
import warnings
from collections.abc import Sequence
from contextlib import suppress

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.utils import CryptographyDeprecationWarning

from agentworld_core.access import MAX_PEM_CHARACTERS, ServerCertificate
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text
from agentworld_util.ca_bundle import apply_trust_policy
from agentworld_util.clock import timestamp

EXPIRY_WARNING_MS = 14 * 24 * 3_600_000
"""A certificate expires soon if it has less than this time left, and also less than a quarter of its lifetime.

The second limit avoids a permanent warning for short-lived certificates, which issuers renew when a third is left.
"""
EXPIRING_SOON = "ExpiringSoon"

_BEGIN_CERTIFICATE = b"-----BEGIN CERTIFICATE-----"
_CHAIN_REMEDY = "provide the server's certificate in PEM format, followed by its intermediate certificates"
_KEY_REMEDY = "provide the certificate's private key in PEM format, without a passphrase"
_KEY_TYPES = "use an intact RSA key of at least 2048 bits, or an ECDSA key on the curve P-256"
_VERIFY_NO_CHECK_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which the ssl module does not name
_HANDSHAKE_ROUND_TRIPS = 3  # enough for TLS 1.2, and for a TLS 1.3 server that asks for another key share


@dataclass(frozen=True, kw_only=True)
class CertificateFacts:
    """The period in which clients accept a server's certificate, and its SHA-256 fingerprint and host names.

    The period also depends on the CA certificates in the chain. ``begins_last`` and ``ends_first`` name the
    certificates that limit it, for messages.
    """

    not_before_ms: int
    not_after_ms: int
    warn_from_ms: int
    """The time from which the certificate counts as expiring soon."""
    begins_last: str
    ends_first: str
    fingerprint: str
    names: tuple[str, ...]
    works_in_browsers: bool
    leaf_validity_ms: tuple[int, int]
    """The period of the server's own certificate."""

    def is_valid(self, now_ms: int) -> bool:
        """Return whether all certificates that a client needs are valid at ``now_ms``."""
        return self.not_before_ms <= now_ms < self.not_after_ms

    def is_leaf_valid(self, now_ms: int) -> bool:
        """Return whether the server's own certificate is valid at ``now_ms``."""
        return self.leaf_validity_ms[0] <= now_ms < self.leaf_validity_ms[1]

    def problem(self, now_ms: int) -> tuple[str, str] | None:
        """Return a reason and a message if the certificate is not valid at ``now_ms`` or expires soon."""
        remedy = "renew it in the Secret that spec.gateway.tls names"
        if now_ms >= self.not_after_ms:
            return "Expired", f"{self.ends_first} expired at {timestamp(self.not_after_ms)}; {remedy}"
        if now_ms < self.not_before_ms:
            start = timestamp(self.not_before_ms)
            return "NotYetValid", f"{self.begins_last} is not valid before {start}; check the clocks, or replace it"
        if now_ms >= self.warn_from_ms:
            return EXPIRING_SOON, f"{self.ends_first} expires at {timestamp(self.not_after_ms)}; {remedy}"
        return None


@functools.lru_cache(maxsize=256)
def parse_certificate(chain: bytes, private_key: bytes) -> ServerCertificate:
    """Return a certificate chain and its private key in normalized PEM, after checking that a client can connect.

    The dates are not checked. Raises InvalidField, whose field is ``tls.crt`` or ``tls.key``.
    """
    certificate = ServerCertificate(chain=_normalize_chain(chain), private_key=_normalize_key(private_key))
    describe_certificate(certificate.chain)
    server_context = create_server_context(certificate)
    _try_handshake(server_context, anchor=_find_path(x509.load_pem_x509_certificates(certificate.chain.encode()))[-1])
    return certificate


def check_chain_is_complete(chain: str, previous_chain: str) -> None:
    """Raise InvalidField if a chain seems to lack an intermediate. Its clients may still trust that issuer directly.

    The signs are a certificate that belongs to no issuer in the chain, and an issuer that only the previous chain had.
    The latter happens if the Secret gets only the server's certificate instead of the full chain.
    """
    certificates = x509.load_pem_x509_certificates(chain.encode())
    path = _find_path(certificates)
    if not _needs_issuer(path[-1]):
        return
    subjects = {certificate.subject for certificate in path}
    # A former CA certificate that has expired is only a leftover.
    strays = [item for item in certificates if item.subject not in subjects and _outlasts_start(item, path[0])]
    previous = x509.load_pem_x509_certificates(previous_chain.encode())[1:] if previous_chain else []
    had_issuer = any(_has_issued(issuer, path[-1]) and issuer.subject != issuer.issuer for issuer in previous)
    if had_issuer or strays:
        raise _missing_issuer_error(path[-1])


def _outlasts_start(certificate: x509.Certificate, leaf: x509.Certificate) -> bool:
    return certificate.not_valid_after_utc > leaf.not_valid_before_utc


def _missing_issuer_error(certificate: x509.Certificate) -> InvalidField:
    message = f"lacks the CA certificate {certificate.issuer.rfc4514_string()}"
    return InvalidField(message, field="tls.crt", remedy=_CHAIN_REMEDY)


def _find_path(certificates: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return the server's certificate and its issuers, in order. Clients ignore the other certificates of a chain.

    The verifier of ``cryptography`` refuses the expired chains that we must describe, and ``ssl`` reports a path only
    for a connection.
    """
    path, unused = [certificates[0]], list(certificates[1:])
    while _needs_issuer(path[-1]) and (issuers := [other for other in unused if _has_issued(other, path[-1])]):
        path.append(max(issuers, key=lambda issuer: issuer.not_valid_after_utc))
        unused.remove(path[-1])
    return path


def _needs_issuer(certificate: x509.Certificate) -> bool:
    """Return whether a client looks for a certificate's issuer in the chain.

    Clients have the public roots. A chain often has another copy of one, which an older root has signed for the sake of
    old devices. The expiry of that copy does not matter.
    """
    return certificate.issuer != certificate.subject and certificate.issuer not in _public_root_names()


@functools.cache
def _public_root_names() -> frozenset[x509.Name]:
    with warnings.catch_warnings(action="ignore", category=CryptographyDeprecationWarning):  # some roots are old
        roots = ssl.create_default_context().get_ca_certs(binary_form=True)
        return frozenset(x509.load_der_x509_certificate(root).subject for root in roots)


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except UnsupportedAlgorithm, TypeError, ValueError:  # the names differ, or only OpenSSL can check the signature
        return issuer.subject == certificate.issuer
    return True


def _try_handshake(server_context: ssl.SSLContext, *, anchor: x509.Certificate) -> None:
    """Connect in memory with a client that trusts ``anchor`` and ignores dates. Raises InvalidField if that fails."""
    client_context = apply_trust_policy(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    client_context.check_hostname = False
    client_context.verify_flags |= _VERIFY_NO_CHECK_TIME
    client_context.load_verify_locations(cadata=anchor.public_bytes(Encoding.DER))
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (client, server) * _HANDSHAKE_ROUND_TRIPS:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLCertVerificationError as error:
        remedy = "have the certificate issued again, for the use by a TLS server"
        raise InvalidField(f"fails a test connection: {error.verify_message}", field="tls.crt", remedy=remedy) from None
    except ssl.SSLError as error:
        raise InvalidField(f"fails a test connection ({error.reason})", field="tls.key", remedy=_KEY_TYPES) from None


def _normalize_chain(data: bytes) -> str:
    pem = _read_pem(data, field="tls.crt", remedy=_CHAIN_REMEDY)
    if _BEGIN_CERTIFICATE not in pem:
        raise InvalidField("contains no certificate in PEM format", field="tls.crt", remedy=_CHAIN_REMEDY)
    try:
        certificates = x509.load_pem_x509_certificates(pem)
    except ValueError, x509.InvalidVersion:
        raise InvalidField("contains a damaged certificate", field="tls.crt", remedy=_CHAIN_REMEDY) from None
    if len(certificates) < pem.count(_BEGIN_CERTIFICATE):  # the library ignores a truncated one at the end
        raise InvalidField("contains an incomplete certificate", field="tls.crt", remedy=_CHAIN_REMEDY)
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates).decode()


def _normalize_key(data: bytes) -> str:
    pem = _read_pem(data, field="tls.key", remedy=_KEY_REMEDY)
    try:
        # The validation takes seconds for a large key. Only OpenSSL uses the key, and the test connection checks it.
        key = load_pem_private_key(pem, password=None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        remedy = "remove the passphrase with `openssl pkey`"
        raise InvalidField("is encrypted", field="tls.key", remedy=remedy) from None
    except UnsupportedAlgorithm:
        raise InvalidField("has an unsupported type", field="tls.key", remedy=_KEY_TYPES) from None
    except ValueError:
        raise InvalidField("contains no intact private key", field="tls.key", remedy=_KEY_REMEDY) from None
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _read_pem(data: bytes, *, field: str, remedy: str) -> bytes:
    """Return a text file as UTF-8, without the blank lines that PEM allows only after a header."""
    if len(data) > MAX_PEM_CHARACTERS // 2:
        raise InvalidField(f"exceeds {MAX_PEM_CHARACTERS // 2} bytes", field=field, remedy=remedy)
    try:
        text = decode_text(data, field=field)
    except InvalidField:
        raise InvalidField("is not in PEM format", field=field, remedy=remedy) from None
    return re.sub(r"(?m)^([^:\n]*\n)\n+", r"\1", text).encode()


@functools.lru_cache(maxsize=256)
def describe_certificate(chain: str) -> CertificateFacts:
    """Describe the certificate of a PEM chain. Raises InvalidField if the chain is damaged."""
    try:
        path = _find_path(x509.load_pem_x509_certificates(chain.encode()))
        leaf, key = path[0], path[0].public_key()
        alternatives = [item.value for item in leaf.extensions if isinstance(item.value, x509.SubjectAlternativeName)]
    except (
        ValueError,
        UnsupportedAlgorithm,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ):
        raise InvalidField("contains a damaged certificate", field="tls.crt", remedy=_CHAIN_REMEDY) from None
    names = (name for item in alternatives for name in item if isinstance(name, x509.DNSName | x509.IPAddress))
    begins_last = max(path, key=lambda certificate: certificate.not_valid_before_utc)
    ends_first = min(path, key=lambda certificate: certificate.not_valid_after_utc)

    def name_of(certificate: x509.Certificate) -> str:
        return (
            "the TLS certificate"
            if certificate is leaf
            else f"the CA certificate {certificate.subject.rfc4514_string()}"
        )

    is_common_curve = isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
    return CertificateFacts(
        not_before_ms=_validity_ms(begins_last)[0],
        not_after_ms=_validity_ms(ends_first)[1],
        warn_from_ms=min(end - min(EXPIRY_WARNING_MS, (end - start) // 4) for start, end in map(_validity_ms, path)),
        leaf_validity_ms=_validity_ms(leaf),
        begins_last=name_of(begins_last),
        ends_first=name_of(ends_first),
        fingerprint=leaf.fingerprint(hashes.SHA256()).hex(),
        names=tuple(str(name.value) for name in names),
        works_in_browsers=is_common_curve or isinstance(key, rsa.RSAPublicKey),
    )


def _validity_ms(certificate: x509.Certificate) -> tuple[int, int]:
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return int(start.timestamp()) * 1000, int(end.timestamp()) * 1000


def create_server_context(certificate: ServerCertificate) -> ssl.SSLContext:
    """Create the context of an HTTPS server, for TLS 1.2 and later. Raises InvalidField if OpenSSL rejects the key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    try:
        load_key_pair(context, f"{certificate.chain}{certificate.private_key}".encode())
    except ssl.SSLError as error:
        reason = error.reason or "DAMAGED_PEM"
        if "MISMATCH" in reason or reason == "NO_CERTIFICATE_ASSIGNED":
            remedy = "provide the matching key, and put the server's own certificate first in tls.crt"
            raise InvalidField("does not belong to the certificate", field="tls.key", remedy=remedy) from None
        if reason.startswith("CA_"):  # a weak signature or key in the chain
            remedy = "have the certificates issued again, with SHA-256 and keys of at least 2048 bits"
            raise InvalidField(f"is rejected by OpenSSL ({reason})", field="tls.crt", remedy=remedy) from None
        raise InvalidField(f"is rejected by OpenSSL ({reason})", field="tls.key", remedy=_KEY_TYPES) from None
    return context


def load_key_pair(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a certificate chain and its private key into a context.

    The ssl module can load a private key only from a file, so we use one in memory if the platform supports that.
    """
    is_in_memory = hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd")
    with os.fdopen(os.memfd_create("tls"), "wb") if is_in_memory else tempfile.NamedTemporaryFile() as file:
        file.write(pem)
        file.flush()
        # Without a password, OpenSSL would prompt on the terminal for that of an encrypted key.
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}" if is_in_memory else str(file.name), password="")
