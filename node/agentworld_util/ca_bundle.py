"""Decide which certificates a TLS client trusts, and load CA bundles, which add to the system's CAs."""

from __future__ import annotations

import functools
import re
import ssl
from pathlib import Path

from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD, CA_BUNDLE_FILE, MAX_CA_BUNDLE_BYTES
from agentworld_core.text_input import decode_text

MAX_BUNDLE_BYTES = MAX_CA_BUNDLE_BYTES
"""The bundle shares a Secret, which holds 1 MiB, with the credentials of the sinks and the bucket."""

_BEGIN, _END = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
_REMEDY = f"provide only CA certificates in PEM format, each starting with {_BEGIN}"


@functools.lru_cache(maxsize=16)
def parse_ca_bundle(data: bytes, field: str = CA_BUNDLE_FIELD) -> str:
    """Return the certificates of a PEM file without comments and indentation, or raise InvalidField for ``field``."""
    if len(data) > MAX_BUNDLE_BYTES:
        raise InvalidField(f"exceeds {MAX_BUNDLE_BYTES} bytes", field=field, remedy="remove the public CAs")
    try:
        text = decode_text(data, field=field)
    except InvalidField:
        raise InvalidField("is not in PEM format", field=field, remedy=_REMEDY) from None
    # `cryptography` objects to the serial numbers of some public roots, and `ssl` does not return a self-signed server
    # certificate that it has loaded. We therefore split the file, and let OpenSSL judge each certificate.
    bodies = re.findall(f"{_BEGIN}([^-]*){_END}", text)
    if not bodies:
        raise InvalidField("contains no certificate", field=field, remedy=_REMEDY)
    if len(bodies) != text.count("-----BEGIN "):
        raise InvalidField("contains a key or an incomplete certificate", field=field, remedy=_REMEDY)
    certificates = ["\n".join([_BEGIN, *body.split(), _END, ""]) for body in bodies]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for number, certificate in enumerate(certificates, 1):
        try:
            context.load_verify_locations(cadata=certificate)
        except ssl.SSLError, TypeError:  # TypeError stands for a character that is not ASCII
            raise InvalidField(f"certificate {number} is damaged", field=field, remedy=_REMEDY) from None
    return "".join(certificates)


def read_ca_bundle(secrets_dir: Path) -> str:
    """Return the bundle in a node's secrets directory, or an empty string. Raise NotAvailable if it is unusable."""
    path = secrets_dir / CA_BUNDLE_FILE
    try:
        return parse_ca_bundle(path.read_bytes(), str(path))
    except FileNotFoundError:
        return ""  # if the World names a bundle, the control plane reports that it is missing
    except (OSError, InvalidField) as error:
        raise NotAvailable(f"cannot be read: {error}", field=CA_BUNDLE_FIELD, remedy="apply it again") from None


@functools.lru_cache(maxsize=4)
def create_tls_context(ca_bundle: str) -> ssl.SSLContext:
    """Create a client context that trusts the system's CAs and the ones in ``ca_bundle``, which may be empty."""
    context = apply_trust_policy(ssl.create_default_context())
    context.set_alpn_protocols(["http/1.1"])
    if ca_bundle:
        context.load_verify_locations(cadata=ca_bundle)
    return context


def apply_trust_policy(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make a client context accept the same certificates as kubectl, and return it.

    A trusted CA may be an intermediate one. Unlike with Python's defaults, it may lack key identifiers or a key usage,
    as on older EKS and MicroK8s clusters. The checks of signatures, dates and host names are not affected.
    """
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
