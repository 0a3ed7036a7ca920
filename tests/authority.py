"""A private certificate authority for tests of TLS servers."""

from __future__ import annotations

import datetime
import ipaddress
import ssl
from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from agentworld_core.access import ServerCertificate


class Authority:
    """A CA with a new key. ``pem`` is its certificate. With a ``parent``, it is an intermediate CA.

    A plain CA uses no key identifiers and no key usage, which Python refuses by default.
    """

    def __init__(
        self, parent: Authority | None = None, *, from_day: float = -400, to_day: float = 400, is_plain: bool = False
    ) -> None:
        self._is_plain = is_plain
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _random_name()
        self.pem = self.certify(parent or self, from_day=from_day, to_day=to_day)

    def certify(self, parent: Authority, *, from_day: float = -400, to_day: float = 400) -> str:
        """Return a certificate for this CA's name and key that ``parent`` has signed."""
        validity = _in_days(from_day), _in_days(to_day)
        builder = x509.CertificateBuilder(parent._name, self._name, self._key.public_key(), 1, *validity)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        if not self._is_plain:
            usage = x509.KeyUsage(*[False] * 5, True, *[False] * 3)  # only keyCertSign
            identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
            builder = builder.add_extension(usage, critical=True).add_extension(identifier, critical=False)
        return parent._sign(builder)

    def _sign(self, builder: x509.CertificateBuilder) -> str:
        if not self._is_plain:
            identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
            builder = builder.add_extension(identifier, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()

    def issue(
        self,
        names: Sequence[str] = ("127.0.0.1", "localhost"),
        *,
        from_day: float = -1,
        to_day: float = 89,
        curve: type[ec.EllipticCurve] = ec.SECP256R1,
        usage: x509.ObjectIdentifier = x509.OID_SERVER_AUTH,
    ) -> ServerCertificate:
        """Issue a certificate for host names and IP addresses. Its validity is given in days from now."""
        key = ec.generate_private_key(curve())
        validity = _in_days(from_day), _in_days(to_day)
        builder = (
            x509.CertificateBuilder(
                self._name, _random_name(), key.public_key(), x509.random_serial_number(), *validity
            )
            .add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
            .add_extension(x509.SubjectAlternativeName(map(_alternative_name, names)), critical=False)
        )
        return ServerCertificate(
            chain=self._sign(builder),
            private_key=key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
        )

    def client_context(self) -> ssl.SSLContext:
        """Return a client context that trusts only this CA."""
        return ssl.create_default_context(cadata=self.pem)


def _random_name() -> x509.Name:
    return x509.Name.from_rfc4514_string(f"CN={x509.random_serial_number()}")


def _in_days(days: float) -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)


def _alternative_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)
