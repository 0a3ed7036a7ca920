"""The self-signed TLS certificates of share links: one for each address at which the world has been shared.

A link ends with the fingerprint of the certificate. Each address therefore keeps its certificate, so that the links for
the home network work again when a laptop returns from the office.
"""

from __future__ import annotations

import datetime
import ipaddress
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from agentworld_core.errors import NotAvailable
from agentworld_util.certificate_issuing import issue_server_certificate
from agentworld_util.files import write_atomically

_VALIDITY_MS = 800 * 86_400_000  # Apple's systems accept at most 825 days.


def server_context(folder: Path, host: str, now: datetime.datetime) -> tuple[ssl.SSLContext, bytes]:
    """Return a TLS server context for the IP address ``host``, and the SHA-256 fingerprint of its certificate.

    The self-signed certificate is stored in the world directory ``folder``. It is created if it is missing, damaged or
    expired.
    """
    file, context = _file_for(folder, host), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate = _read(file)
    if certificate is None or now >= certificate.not_valid_after_utc:
        certificate = _create(file, host, now)
    try:
        context.load_cert_chain(file)
    except ssl.SSLError:  # The private key is damaged.
        certificate = _create(file, host, now)
        context.load_cert_chain(file)
    return context, certificate.fingerprint(hashes.SHA256())


def public_pem(folder: Path, host: str) -> str:
    """Return the certificate for an IP address as PEM, without its private key. Raise NotAvailable if there is none."""
    file = _file_for(folder, host)
    if (certificate := _read(file)) is None:
        remedy = "to recreate it, run `agentworld share --off` and then `agentworld share`"
        raise NotAvailable("is missing or damaged", field=str(file), remedy=remedy)
    return certificate.public_bytes(Encoding.PEM).decode()


def _file_for(folder: Path, host: str) -> Path:
    """Return the path of the TLS certificate with which the world is shared at the IP address ``host``.

    The first address that was ever used has ``share.pem``, and each later one has ``share.HOST.pem``.
    """
    default_file, host_file = folder / "share.pem", folder / f"share.{host}.pem"
    if host_file.exists():
        return host_file
    if (certificate := _read(default_file)) is None:
        return default_file
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return default_file if ipaddress.ip_address(host) in names.get_values_for_type(x509.IPAddress) else host_file


def _read(file: Path) -> x509.Certificate | None:
    try:
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
        certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except FileNotFoundError, ValueError, x509.ExtensionNotFound:
        return None
    return certificate


def _create(file: Path, host: str, now: datetime.datetime) -> x509.Certificate:
    now_ms = int(now.timestamp()) * 1000
    pair = issue_server_certificate([host], None, now_ms=now_ms, not_after_ms=now_ms + _VALIDITY_MS)
    write_atomically(file, pair.pem, mode=0o600)
    return pair.certificate
