"""The access file of a node, and the TLS contexts and issuer keys that follow from it."""

from __future__ import annotations

import datetime
import functools
import logging
import ssl
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from agentworld_core.access import AccessPolicy, InternalKey, ServerCertificate
from agentworld_core.errors import InvalidField
from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer
from agentworld_node.config_files import WatchedFile, read_json
from agentworld_node.metrics import Metrics
from agentworld_node.players.issuer_keys import IssuerKeys
from agentworld_node.revoked_tokens import BanWatch
from agentworld_util.certificates import (
    EXPIRING_SOON,
    CertificateFacts,
    create_server_context,
    describe_certificate,
)
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)


def read_access_policy(path: Path) -> AccessPolicy:
    """Read an access file. Raises InvalidField if it is unreadable or malformed."""

    def parse(data: Any) -> AccessPolicy:
        try:
            return AccessPolicy.from_dict(data)
        except InvalidField as error:
            remedy = "let the operator or `agentworld up` write this file"
            raise InvalidField(f"is invalid: {error}", field="--access-file", value=path, remedy=remedy) from None

    return read_json(path, "--access-file", parse)


class AccessFile:
    """The last valid access policy of a node, with the TLS contexts of its two HTTP ports.

    The constructor raises InvalidField if the file is unusable, so that a node never starts without its policy. A node
    that has no control plane is given a fixed policy as ``source``, and None as ``internal_port``.
    """

    def __init__(self, source: Path | AccessPolicy, *, internal_port: int | None, identity: Ed25519Signer):
        self.internal_port = internal_port
        self.client_context: ssl.SSLContext | None = None
        """The context of the client port. It is None without TLS, and while there is no usable certificate."""
        self.certificate: CertificateFacts | None = None
        self._identity = identity
        self._load_problem = ""
        path, policy = (str(source), read_access_policy(source)) if isinstance(source, Path) else ("", source)
        self._file = WatchedFile(path, read_access_policy, initial=policy, on_change=self._apply)
        self._load_certificate(self.policy.tls)
        self.bans = BanWatch(lambda: self.policy)
        self.issuer_keys = IssuerKeys(lambda: self.policy.players)

    @property
    def policy(self) -> AccessPolicy:
        """The policy that is in effect."""
        return self._file.content

    @property
    def internal_context(self) -> ssl.SSLContext:
        """The context of the internal port, whose certificate proves this node's identity."""
        return _create_internal_context(self._identity.seed, self.policy.key)

    def reload(self) -> None:
        """Read the file again if it has changed."""
        self._file.reload()

    def certificate_problem(self, now_ms: int) -> tuple[str, str] | None:
        """Return a reason and a message if the configured certificate is unusable, not valid, or expires soon."""
        if self.policy.tls is None:
            return None
        problem = self.policy.tls.problem or self._load_problem
        if problem or self.certificate is None:
            return "Invalid", f"the TLS certificate is unusable: {problem or 'it is missing'}"
        return self.certificate.problem(now_ms)

    def register_metrics(self, metrics: Metrics) -> None:
        """Register the gauges that describe the certificate of the client port."""

        def has_reason(*reasons: str) -> bool | None:
            reason, _ = self.certificate_problem(unix_ms()) or ("", "")
            return None if self.policy.tls is None else reason in reasons

        metrics.gauge("agentworld_tls_certificate_valid", lambda: has_reason("", EXPIRING_SOON))
        metrics.gauge("agentworld_tls_certificate_expiring", lambda: has_reason(EXPIRING_SOON))
        metrics.gauge(
            "agentworld_tls_certificate_expiry_timestamp_seconds",
            lambda: None if self.certificate is None else self.certificate.not_after_ms / 1000,
        )

    def _apply(self, policy: AccessPolicy) -> None:
        if policy.tls != self.policy.tls:
            self._load_certificate(policy.tls)
        log.info("applied the access policy %s", policy.revision)

    def _load_certificate(self, certificate: ServerCertificate | None) -> None:
        """Use a certificate for new connections, or keep the previous one if it cannot be loaded.

        A failure does not reject the policy, because the same change may revoke a token.
        """
        self._load_problem = ""
        if certificate is None or not certificate.chain:
            self.client_context = self.certificate = None
            return
        try:
            facts, context = describe_certificate(certificate.chain), create_server_context(certificate)
        except InvalidField as error:
            self._load_problem = str(error)
            log.error("failed to load the TLS certificate: %s", error)  # noqa: TRY400 - a traceback would not help
            return
        self.certificate, self.client_context = facts, context


@functools.lru_cache(maxsize=16)
def _create_internal_context(identity_seed: bytes, key: InternalKey) -> ssl.SSLContext:
    """Create a context with the self-signed certificate that ``NodeIdentityCheck`` verifies."""
    private_key = Ed25519PrivateKey.from_private_bytes(identity_seed)
    proof = key.node_proof(peer_id_of(private_key.public_key().public_bytes_raw()))
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, proof)])
    validity = (datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), datetime.datetime(9999, 1, 1, tzinfo=datetime.UTC))
    certificate = x509.CertificateBuilder(name, name, private_key.public_key(), 1, *validity).sign(private_key, None)
    return create_server_context(
        ServerCertificate(
            chain=certificate.public_bytes(Encoding.PEM).decode(),
            private_key=private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
        )
    )
