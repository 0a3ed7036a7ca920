"""Issue the TLS certificates of servers and of private CAs, in a form that strict clients and browsers accept."""

from __future__ import annotations

import dataclasses
import datetime
import ipaddress
import secrets
from collections.abc import Iterable

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from agentworld_core.dataclass import dataclass

CLOCK_SKEW_MS = 86_400_000
"""How long before its creation a certificate is valid, for clients whose clock is behind."""

_ORGANIZATION = x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "agent-world")


@dataclass(frozen=True, kw_only=True)
class KeyPair:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey = dataclasses.field(repr=False)

    @property
    def certificate_pem(self) -> bytes:
        """The certificate in PEM format."""
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        """The private key in PEM format."""
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    @property
    def pem(self) -> bytes:
        """The certificate, followed by the private key."""
        return self.certificate_pem + self.key_pem

    @property
    def not_before_ms(self) -> int:
        """The Unix time at which the certificate becomes valid."""
        return int(self.certificate.not_valid_before_utc.timestamp()) * 1000

    @property
    def not_after_ms(self) -> int:
        """The Unix time at which the certificate expires."""
        return int(self.certificate.not_valid_after_utc.timestamp()) * 1000


def parse_authority(pem: bytes) -> KeyPair | None:
    """Return the CA that ``create_authority`` has made from its ``pem``, or None if that is damaged."""
    try:
        certificate, key = x509.load_pem_x509_certificate(pem), load_pem_private_key(pem, password=None)
        is_intact = is_generated_authority(certificate) and certificate.public_key() == key.public_key()
    except ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion:
        return None
    if not is_intact or not isinstance(key, ec.EllipticCurvePrivateKey):
        return None
    return KeyPair(certificate=certificate, key=key)


def is_generated_authority(certificate: x509.Certificate) -> bool:
    """Return whether a certificate is that of a CA from ``create_authority``."""
    return is_issued_by(certificate, certificate) and _ORGANIZATION in list(certificate.subject)


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether a certificate has a valid signature of ``issuer``."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError:
        return False
    return True


def create_authority(title: str, *, now_ms: int, not_after_ms: int) -> KeyPair:
    """Create a CA that can sign the certificates of servers, but no further CA."""
    key = _create_key()
    # Some clients look an issuer up by its name alone, so two CAs in one bundle must not share it.
    common_name = x509.NameAttribute(x509.NameOID.COMMON_NAME, f"{title:.48} CA {secrets.token_hex(4)}")
    name = x509.Name([_ORGANIZATION, common_name])
    certificate = (
        _start_certificate(name, name, key, now_ms=now_ms, not_after_ms=not_after_ms)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(is_authority=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return KeyPair(certificate=certificate, key=key)


def issue_server_certificate(
    hosts: Iterable[str], issuer: KeyPair | None, *, now_ms: int, not_after_ms: int
) -> KeyPair:
    """Issue a certificate for DNS names and IP addresses. Without ``issuer``, it is self-signed."""
    key, name = _create_key(), x509.Name.from_rfc4514_string("CN=agent-world")
    issuer_name, issuer_key = (issuer.certificate.subject, issuer.key) if issuer else (name, key)
    builder = (
        _start_certificate(name, issuer_name, key, now_ms=now_ms, not_after_ms=not_after_ms)
        .add_extension(x509.SubjectAlternativeName([_general_name(host) for host in hosts]), critical=False)
        .add_extension(x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    )
    # Clients trust a self-signed certificate as its own issuer, and some refuse an issuer with these constraints.
    if issuer is not None:
        builder = (
            builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(is_authority=False), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
        )
    return KeyPair(certificate=builder.sign(issuer_key, hashes.SHA256()), key=key)


def normalize_host(host: str) -> str:
    """Return a DNS name or an IP address as it is read back from a certificate."""
    return str(_general_name(host).value)


def _general_name(host: str) -> x509.DNSName | x509.IPAddress:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _create_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())  # Browsers do not accept Ed25519 certificates.


def _start_certificate(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    *,
    now_ms: int,
    not_after_ms: int,
) -> x509.CertificateBuilder:
    start, end = (
        datetime.datetime.fromtimestamp(time_ms // 1000, datetime.UTC)
        for time_ms in (now_ms - CLOCK_SKEW_MS, not_after_ms)
    )
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), start, end)
    return builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        encipher_only=False,
        decipher_only=False,
    )
