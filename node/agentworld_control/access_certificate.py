"""Plan the CA and the certificate of a World with ``tls: {}``. The functions here do no I/O.

The keys of the CA are stored apart from everything that nodes and clients get. The server's certificate is stored only
in the access policy, followed by the certificate of its CA. Clients get a bundle of CA certificates.

A CA is replaced in three steps, so that a client that reloads the bundle never fails:

1. The new CA is added to the bundle, while the old one still signs.
2. Once every copy of the bundle has had the new CA for the time of the overlap, it signs the server's certificate.
3. Once every node serves that certificate, the old CA leaves the bundle.

The same steps replace a CA whose key is lost, and the CA of a former ``secretRef``. These cannot sign, so the served
certificate stays as it is, and the overlap is short.

The caller stores the CA first, then the bundles, and then the policy. It may stop between any two writes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Sequence

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from agentworld_control.access_tokens import SecretData
from agentworld_core.access import ServerCertificate
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_util.certificate_issuing import (
    CLOCK_SKEW_MS,
    KeyPair,
    create_authority,
    is_generated_authority,
    is_issued_by,
    issue_server_certificate,
    normalize_host,
    parse_authority,
)
from agentworld_util.certificates import describe_certificate, parse_certificate
from agentworld_util.clock import parse_time, timestamp

DAY_MS = 86_400_000
AUTHORITY_LIFETIME_MS = 3650 * DAY_MS
AUTHORITY_RENEWAL_MS = 730 * DAY_MS
"""The remaining lifetime at which a CA gets a successor."""
OVERLAP_MS = 365 * DAY_MS
KEYLESS_OVERLAP_MS = DAY_MS
"""The overlap if the old CA cannot sign. Deleting its key is also the way to replace a CA that has leaked."""
MIN_OVERLAP_MS = 600_000
"""The overlap if the served certificate lacks a name or expires soon. A kubelet updates a mount within two minutes."""
CERTIFICATE_LIFETIME_MS = 365 * DAY_MS
CERTIFICATE_RENEWAL_MS = 120 * DAY_MS
"""The remaining lifetime at which a certificate is renewed. It is far above ``EXPIRY_WARNING_MS``."""
MAX_NODE_ADDRESSES = 64

LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")

NEWEST_KEY = "newest.pem"
OLD_KEY = "old.pem"
"""The entry with the CA that signs until clients have the newest one."""
KEYLESS_KEY = "keyless.crt"
"""The entry with the CA certificates of the served certificate, if their keys are not stored."""
PUBLISHED_AT_KEY = "publishedAt"
"""The entry with the time since which every copy of the bundle has had the newest CA."""
NODE_ADDRESSES_KEY = "nodeAddresses"


@dataclass(frozen=True, kw_only=True)
class CertificateInputs:
    """The stored CA of a world, and the names at which its control plane makes it reachable."""

    authority: SecretData = dataclasses.field(default_factory=dict, repr=False)
    bundle: bytes = b""
    """The stored copy of the bundle for clients without a generated token."""
    names: tuple[str, ...] = ()
    """The names and addresses in addition to those of the loopback interface and ``spec.gateway.hosts``."""
    node_addresses: tuple[str, ...] | None = None
    """The known addresses of a NodePort, or None without one. Earlier ones stay, because they still lead to it."""
    keeps_names: bool = False
    """Whether the names may be incomplete, so that the certificate must not lose any."""
    is_read_only: bool = False
    """Whether the plan will not be written, and so must describe the stored certificate."""
    authority_problem: str = ""
    """Why the CA cannot be written. The stored one is then used as it is."""
    bundle_problem: str = ""
    """Why ``bundle`` cannot be written."""


@dataclass(frozen=True, kw_only=True)
class GeneratedCertificate:
    """The certificate to serve, the bundle for clients, and the entries of the stored CA."""

    certificate: ServerCertificate
    bundle: bytes
    authority: SecretData = dataclasses.field(repr=False)
    switch_ms: int | None = None
    """The time at which the newest CA takes over, if it has not yet."""


def authority_secret_name(world_name: str) -> str:
    """Return the name of the Secret with the keys of the generated CA."""
    return f"{world_name}-ca-key"


def bundle_config_name(world_name: str) -> str:
    """Return the name of the ConfigMap with the certificates of the generated CA."""
    return f"{world_name}-gateway-ca"


def is_generated(certificate: ServerCertificate | None) -> bool:
    """Return whether a certificate is from a generated CA."""
    return certificate is not None and any(map(is_generated_authority, _parse(certificate.chain.encode())[1:]))


def merge_bundles(bundles: Iterable[bytes]) -> bytes:
    """Return the certificates of several bundles, each once. A damaged bundle counts as empty."""
    return _encode(certificate for bundle in bundles for certificate in _parse(bundle))


def plan_generated_certificate(
    inputs: CertificateInputs,
    served: ServerCertificate | None,
    *,
    world_name: str,
    hosts: Sequence[str],
    token_bundles: Collection[bytes],
    is_served_everywhere: bool,
    now_ms: int,
) -> GeneratedCertificate:
    """Take the next step in the life of the CA and the certificate.

    ``served`` is the certificate of the last policy, and ``token_bundles`` has the bundle in each token's Secret.
    """
    served, copies = _usable(served), [inputs.bundle, *token_bundles]
    chain = _parse(served.chain.encode())
    data = dict(inputs.authority)
    if inputs.is_read_only:
        return GeneratedCertificate(certificate=served, bundle=inputs.bundle, authority=data)
    node_addresses = _update_node_addresses(inputs)
    if not inputs.authority_problem:
        data = _renew_authority(data, world_name, now_ms=now_ms)
        data = _record_publication(data, copies, now_ms=now_ms)
        data[NODE_ADDRESSES_KEY] = " ".join(node_addresses).encode()
    newest, old = (_read_authority(data, key, now_ms=now_ms) for key in (NEWEST_KEY, OLD_KEY))

    keyless = _parse(data.get(KEYLESS_KEY, b""))
    is_switched = newest is not None and bool(chain) and is_issued_by(chain[0], newest.certificate)
    is_valid = bool(chain) and describe_certificate(served.chain).is_valid(now_ms)
    if not is_switched:
        known = [*keyless, *_parse(merge_bundles(copies)), *filter(is_generated_authority, chain)]
        keyless = [ca for ca in known if is_valid and any(is_issued_by(item, ca) for item in chain)]
    elif is_served_everywhere and now_ms >= _issued_at_ms(served) + KEYLESS_OVERLAP_MS:
        old, keyless = None, []
    if not inputs.authority_problem:
        data |= {OLD_KEY: old.pem if old else b"", KEYLESS_KEY: _encode(keyless)}
        data = {key: value for key, value in data.items() if value}
    bundle = _encode([*(ca.certificate for ca in (newest, old) if ca), *keyless])

    served_names = set(describe_certificate(served.chain).names) if chain else set()
    names = {normalize_host(name) for name in (*LOOPBACK_NAMES, *hosts, *inputs.names, *node_addresses)}
    if inputs.keeps_names and is_generated(served):
        names |= served_names
    switch_ms = None
    if old is not None and not is_switched:
        switch_ms = _switch_time_ms(data, overlap_ms=OVERLAP_MS, expiry_ms=old.not_after_ms)
    elif keyless and not is_switched:
        overlap_ms = KEYLESS_OVERLAP_MS if names <= served_names else MIN_OVERLAP_MS
        switch_ms = _switch_time_ms(
            data, overlap_ms=overlap_ms, expiry_ms=describe_certificate(served.chain).not_after_ms
        )
    signer = old
    if newest is not None and (switch_ms is None or now_ms >= switch_ms):
        signer, switch_ms = newest, None
    # A clock that is far behind must neither replace the CA nor get a certificate that has already expired.
    if signer is not None and now_ms >= signer.not_before_ms:
        served = _renew_certificate(served, signer, names, now_ms=now_ms)
    return GeneratedCertificate(certificate=served, bundle=bundle, authority=data, switch_ms=switch_ms)


def _usable(served: ServerCertificate | None) -> ServerCertificate:
    """Return the served certificate without its ``problem``, or an empty one if it is missing or damaged."""
    try:
        return parse_certificate(served.chain.encode(), served.private_key.encode()) if served else ServerCertificate()
    except InvalidField:
        return ServerCertificate()


def _update_node_addresses(inputs: CertificateInputs) -> list[str]:
    stored = inputs.authority.get(NODE_ADDRESSES_KEY, b"").decode("ascii", errors="ignore").split()
    if inputs.node_addresses is None:
        return stored if inputs.keeps_names else []
    current = sorted(set(inputs.node_addresses))[:MAX_NODE_ADDRESSES]
    if set(current) <= set(stored):
        return stored
    return [*current, *(address for address in stored if address not in current)][:MAX_NODE_ADDRESSES]


def _read_authority(data: SecretData, key: str, *, now_ms: int) -> KeyPair | None:
    authority = parse_authority(data.get(key, b""))
    return authority if authority is not None and now_ms < authority.not_after_ms else None


def _renew_authority(data: SecretData, world_name: str, *, now_ms: int) -> dict[str, bytes]:
    """Add a new CA if the newest one is missing, damaged or due."""
    newest = _read_authority(data, NEWEST_KEY, now_ms=now_ms)
    if newest is not None and now_ms < newest.not_after_ms - AUTHORITY_RENEWAL_MS:
        return dict(data)
    end_ms = now_ms + AUTHORITY_LIFETIME_MS
    created = create_authority(world_name, now_ms=now_ms, not_after_ms=end_ms)
    return {**data, **({OLD_KEY: newest.pem} if newest else {}), NEWEST_KEY: created.pem}


def _record_publication(data: SecretData, copies: Iterable[bytes], *, now_ms: int) -> dict[str, bytes]:
    """Start the overlap once all copies of the bundle have the newest CA, and cancel it if one has another bundle."""
    newest, published_ms = _parse(data[NEWEST_KEY])[0], _published_at_ms(data)
    # A client cannot have been using a copy that is empty, so the loss of one does not restart the overlap.
    stored = [certificates for certificates in map(_parse, copies) if certificates]
    if not stored or any(newest not in certificates for certificates in stored):
        return {**data, PUBLISHED_AT_KEY: b""}
    return {**data, PUBLISHED_AT_KEY: timestamp(now_ms if published_ms is None else published_ms).encode()}


def _published_at_ms(data: SecretData) -> int | None:
    return parse_time(data.get(PUBLISHED_AT_KEY, b"").decode(errors="replace"))


def _switch_time_ms(data: SecretData, *, overlap_ms: int, expiry_ms: int) -> int:
    """Return the time at which the newest CA takes over from one whose certificates work until ``expiry_ms``."""
    published_ms = _published_at_ms(data)
    if published_ms is None:
        return expiry_ms
    planned_ms = min(published_ms + overlap_ms, expiry_ms - CERTIFICATE_RENEWAL_MS)
    return min(max(planned_ms, published_ms + MIN_OVERLAP_MS), expiry_ms)


def _issued_at_ms(certificate: ServerCertificate) -> int:
    return describe_certificate(certificate.chain).leaf_validity_ms[0] + CLOCK_SKEW_MS


def _renew_certificate(
    served: ServerCertificate, signer: KeyPair, names: set[str], *, now_ms: int
) -> ServerCertificate:
    """Return the served certificate, or a new one if it has another issuer or other names, or is due."""
    if served.chain and is_issued_by(_parse(served.chain.encode())[0], signer.certificate):
        facts = describe_certificate(served.chain)
        is_due = facts.not_after_ms < min(now_ms + CERTIFICATE_RENEWAL_MS, signer.not_after_ms)
        if set(facts.names) == names and facts.is_valid(now_ms) and not is_due:
            return served
    end_ms = min(now_ms + CERTIFICATE_LIFETIME_MS, signer.not_after_ms)
    pair = issue_server_certificate(sorted(names), signer, now_ms=now_ms, not_after_ms=end_ms)
    chain = pair.certificate_pem + signer.certificate_pem
    return ServerCertificate(chain=chain.decode(), private_key=pair.key_pem.decode())


def _parse(bundle: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(bundle)
    except ValueError, x509.InvalidVersion:
        return []


def _encode(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(dict.fromkeys(certificate.public_bytes(Encoding.PEM) for certificate in certificates))
