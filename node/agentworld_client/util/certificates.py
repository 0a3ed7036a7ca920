"""Validate, describe and load the TLS certificate of a server. Nodes and control planes use the same checks."""

from __future__ import annotations

import functools
import os
import re
import ssl
import tempfile

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from agentworld_client.util.clock import timestamp
from agentworld_core.access import MAX_PEM_CHARACTERS, ServerCertificate
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text

EXPIRY_WARNING_MS = 14 * 24 * 3_600_000
"""A certificate expires soon if it has less than this time left, and also less than a quarter of its lifetime.

The second limit avoids a permanent warning for short-lived certificates, which issuers renew when a third is left.
"""
EXPIRING_SOON = "ExpiringSoon"

_PEM_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----([A-Za-z0-9+/=\s]*)-----END \1-----")
_CHAIN_REMEDY = "provide the server's certificate in PEM format, followed by its intermediate certificates"
_KEY_REMEDY = "provide the certificate's private key in PEM format, without a passphrase"


@dataclass(frozen=True, kw_only=True)
class CertificateFacts:
    """The validity period, the SHA-256 fingerprint in hexadecimal, and the host names of a server's certificate."""

    not_before_ms: int
    not_after_ms: int
    fingerprint: str
    names: tuple[str, ...]

    @property
    def warn_from_ms(self) -> int:
        """The time from which the certificate counts as expiring soon."""
        return self.not_after_ms - min(EXPIRY_WARNING_MS, (self.not_after_ms - self.not_before_ms) // 4)

    def problem(self, now_ms: int) -> tuple[str, str] | None:
        """Return a reason and a message if the certificate is not valid at ``now_ms`` or expires soon."""
        remedy = "renew it in the Secret that spec.gateway.tls names"
        if now_ms >= self.not_after_ms:
            return "Expired", f"the TLS certificate expired at {timestamp(self.not_after_ms)}; {remedy}"
        if now_ms < self.not_before_ms:
            start = timestamp(self.not_before_ms)
            return "NotYetValid", f"the TLS certificate is not valid before {start}; check the clocks, or replace it"
        if now_ms >= self.warn_from_ms:
            return EXPIRING_SOON, f"the TLS certificate expires at {timestamp(self.not_after_ms)}; {remedy}"
        return None


@functools.lru_cache(maxsize=256)
def parse_certificate(chain: bytes, private_key: bytes) -> ServerCertificate:
    """Return a certificate chain and its private key in normalized PEM, after checking that a server can use them.

    The dates are not checked. Raises InvalidField, whose field is ``tls.crt`` or ``tls.key``.
    """
    certificate = ServerCertificate(
        chain=_extract_pem(chain, "CERTIFICATE", field="tls.crt", remedy=_CHAIN_REMEDY),
        private_key=_extract_pem(private_key, "PRIVATE KEY", field="tls.key", remedy=_KEY_REMEDY),
    )
    describe_certificate(certificate.chain)
    create_server_context(certificate)
    return certificate


def _extract_pem(data: bytes, label: str, *, field: str, remedy: str) -> str:
    """Return the PEM blocks whose label ends with ``label``, without the text and indentation around them."""
    if len(data) > MAX_PEM_CHARACTERS // 2:
        raise InvalidField(f"exceeds {MAX_PEM_CHARACTERS // 2} bytes", field=field, remedy=remedy)
    try:
        text = decode_text(data, field=field)
    except InvalidField:
        raise InvalidField("is not in PEM format", field=field, remedy=remedy) from None
    if label == "PRIVATE KEY" and re.search(r"BEGIN ENCRYPTED|4,ENCRYPTED", text):
        raise InvalidField("is encrypted", field=field, remedy="remove the passphrase with `openssl pkey`")
    blocks = [(name, "".join(body.split())) for name, body in _PEM_BLOCK.findall(text) if name.endswith(label)]
    if not blocks:
        raise InvalidField(f"contains no {label.lower()} in PEM format", field=field, remedy=remedy)
    if len(blocks) != len(re.findall(f"-----BEGIN [A-Z0-9 ]*{label}-----", text)):
        raise InvalidField(f"contains an incomplete {label.lower()}", field=field, remedy=remedy)
    return "".join(
        "\n".join([f"-----BEGIN {name}-----", *re.findall(".{1,64}", body), f"-----END {name}-----\n"])
        for name, body in blocks
    )


@functools.lru_cache(maxsize=256)
def describe_certificate(chain: str) -> CertificateFacts:
    """Describe the first certificate of a PEM chain. Raises InvalidField if the chain is damaged."""
    try:
        leaf = x509.load_pem_x509_certificates(chain.encode())[0]
        alternatives = [item.value for item in leaf.extensions if isinstance(item.value, x509.SubjectAlternativeName)]
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        raise InvalidField("contains a damaged certificate", field="tls.crt", remedy=_CHAIN_REMEDY) from None
    names = (name for item in alternatives for name in item if isinstance(name, x509.DNSName | x509.IPAddress))
    return CertificateFacts(
        not_before_ms=int(leaf.not_valid_before_utc.timestamp()) * 1000,
        not_after_ms=int(leaf.not_valid_after_utc.timestamp()) * 1000,
        fingerprint=leaf.fingerprint(hashes.SHA256()).hex(),
        names=tuple(str(name.value) for name in names),
    )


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
        remedy = "use an intact RSA key of at least 2048 bits, or an ECDSA key"
        raise InvalidField(f"is rejected by OpenSSL ({reason})", field="tls.key", remedy=remedy) from None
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
