"""Plan the access policy of a world from its manifest and its Secrets. The functions here are pure.

The plan fails closed. A token whose Secret is missing or malformed is left out and reported, and the other edits still
apply, so that a mistake in one entry never delays the revocation of another. An unusable certificate is reported, and
the last usable one stays in the policy. ``access_tokens`` and ``access_certificate`` have the life cycles of generated
tokens and certificates, and ``access_status`` turns a plan into conditions and ``status.access``.

The caller writes the generated CA first, then its bundle and the token Secrets, and then the policy. Another order
could publish a token whose value is stored nowhere, or a certificate that no client trusts.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Mapping, Sequence

from agentworld_control import conditions as reasons
from agentworld_control.access_certificate import (
    CertificateInputs,
    is_generated,
    merge_bundles,
    plan_generated_certificate,
)
from agentworld_control.access_tokens import (
    CA_KEY,
    GATEWAY_KEY,
    TOKEN_KEY,
    UNPUBLISHED_KEY,
    SecretData,
    TokenPlan,
    is_revoked,
    plan_generated_token,
    read_generated_token,
    read_referenced_token,
    token_secret_name,
)
from agentworld_control.tickets import ticket_secret_name
from agentworld_core.access import AccessPolicy, ClientRules, PlayerRules, Role, ServerCertificate, TokenGrant
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.access_spec import TokenSpec
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_core.token_revocations import NO_REVOCATIONS, TokenRevocations
from agentworld_util.ca_bundle import parse_ca_bundle
from agentworld_util.certificates import check_chain_is_complete, describe_certificate, parse_certificate
from agentworld_util.clock import timestamp
from agentworld_util.secret_files import parse_token

CERTIFICATE_RECHECK_MS = 3_600_000
"""The longest time between two checks of a certificate's dates, which covers a clock that is set forward."""

Revisions = Mapping[str, str | None]
"""The access revision of each running node, by name. It is empty for a node without a policy, and None if unknown."""


@dataclass(frozen=True, kw_only=True)
class AccessInputs:
    """The manifest, the stored state and the observations from which a world's access policy is planned."""

    world_name: str
    spec: WorldSpec
    internal_key: str = dataclasses.field(repr=False)
    referenced: Mapping[str, SecretData] = dataclasses.field(repr=False)
    """The entries of the Secrets that ``referenced_secrets`` lists, by Secret name. A missing Secret is left out."""
    generated: Mapping[str, SecretData] = dataclasses.field(repr=False)
    """The entries of all generated token Secrets that exist, by token name."""
    previous: AccessPolicy | None
    """The policy that was last written."""
    revisions: Revisions | None
    """None if the nodes have not been polled. A staged token is then not promoted."""
    unwritable: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Why the Secret of a generated token cannot be written, by token name. Such a token keeps its stored values."""
    ticket_key: str = ""
    """The public half of the stored ticket key. It is empty if there is none."""
    key_sets: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The key set of each issuer, by URL. It is empty except for the cluster, whose keys nodes may not read."""
    ca_bundle: str = ""
    revocations: TokenRevocations = NO_REVOCATIONS
    open_requests: tuple[str, ...] = ()
    """The entries of the ticket Secret that request a revocation which is not in ``revocations``."""
    certificate: CertificateInputs = dataclasses.field(default_factory=CertificateInputs)
    gateway_url: str = ""
    """The address for the Secrets of generated tokens. Without it, they get neither an address nor a CA."""

    @property
    def is_loaded_everywhere(self) -> bool:
        """Whether every running node has reported that it enforces the last policy."""
        if self.previous is None or self.revisions is None:
            return False
        return all(revision == self.previous.revision for revision in self.revisions.values())


@dataclass(frozen=True, kw_only=True)
class TlsPlan:
    """The certificate to serve, and the CAs with which clients verify it."""

    certificate: ServerCertificate | None = None
    reason: str = ""
    """The condition reason for the ``problem`` of the certificate, or an empty string."""
    due_ms: int | None = None
    bundle: bytes = b""
    authority: SecretData = dataclasses.field(default_factory=dict, repr=False)
    """The complete entries of the generated CA. If there are none, the stored CA and its bundle are to be deleted."""
    renews_itself: bool = False
    """Whether the certificate is generated, and nothing keeps it from being renewed in time."""


@dataclass(frozen=True, kw_only=True)
class AccessPlan:
    """The policy for the nodes, and the changes to the generated token Secrets."""

    world_name: str
    policy: AccessPolicy
    tokens: tuple[TokenPlan, ...]
    writes: Mapping[str, SecretData] = dataclasses.field(repr=False)
    """The complete new entries of the generated Secrets that change, by token name."""
    deletes: tuple[str, ...]
    """The names of the tokens whose generated Secrets are no longer needed."""
    problems: tuple[str, ...]
    """The problems of tokens, each with its remedy. The problem of the certificate is in ``policy.tls``."""
    tls: TlsPlan
    due_ms: int | None
    """The Unix time in milliseconds at which the plan or its conditions may change without an edit."""
    is_enforced: bool = False
    """Whether every running node has reported that it enforces this policy."""


def referenced_secrets(spec: WorldSpec) -> list[str]:
    """Return the names of the user's Secrets that hold the certificate and tokens."""
    tls, access = spec.gateway.tls, spec.gateway.access
    names = {token.secret_ref.name for token in access.tokens if token.secret_ref}
    return sorted({*names, tls.secret_ref.name} if tls and tls.secret_ref else names)


def plan_access(inputs: AccessInputs, *, now_ms: int, random_bytes: Callable[[int], bytes]) -> AccessPlan:
    """Plan the policy and the token Secrets."""
    spec, access = inputs.spec, inputs.spec.gateway.access
    tls = _plan_tls(inputs, now_ms=now_ms)
    entries = {GATEWAY_KEY: inputs.gateway_url.encode(), CA_KEY: tls.bundle}
    connection = {key: value for key, value in entries.items() if value and inputs.gateway_url}
    tokens = tuple(
        _plan_token(token, inputs, connection=connection, now_ms=now_ms, random_bytes=random_bytes)
        for token in access.tokens
    )
    grants, duplicates = _remove_duplicates([grant for token in tokens for grant in token.grants])
    policy = AccessPolicy(
        internal_key=inputs.internal_key,
        clients=ClientRules(anonymous=access.anonymous, tokens=grants),
        players=_plan_players(inputs),
        revocations=None if inputs.revocations == NO_REVOCATIONS else inputs.revocations,
        tls=tls.certificate,
        peers=spec.network.peers,
        allowed_peers=spec.network.allowed_peers if spec.network.peers == "Members" else (),
    )
    # A user may keep a generated value by referring to its Secret, which must then survive.
    needed = {token.secret_name for token in tokens}
    return AccessPlan(
        world_name=inputs.world_name,
        policy=policy,
        tokens=tokens,
        writes={token.spec.name: token.write for token in tokens if token.write is not None},
        deletes=tuple(
            name for name in sorted(inputs.generated) if token_secret_name(inputs.world_name, name) not in needed
        ),
        problems=(*(problem for token in tokens for problem in token.problems), *duplicates, *_ticket_problems(inputs)),
        tls=tls,
        due_ms=min(filter(None, [tls.due_ms, *(grant.expires_at for grant in grants)]), default=None),
        is_enforced=inputs.revisions is not None and set(inputs.revisions.values()) <= {policy.revision},
    )


def _plan_players(inputs: AccessInputs) -> PlayerRules | None:
    players = inputs.spec.gateway.players
    if players is None:
        return None
    must_fetch = not all(inputs.key_sets.get(url) for url in inputs.spec.gateway.issuer_urls)
    return PlayerRules(
        issuer=players.issuer,
        audience=players.audience,
        claims=players.claims,
        issuers=players.issuers,
        world_name=inputs.world_name,
        ticket_key=inputs.ticket_key,
        issuer_keys=inputs.key_sets.get(players.issuer, ""),
        key_sets={url: keys for url, keys in inputs.key_sets.items() if keys and url != players.issuer},
        ca_bundle=inputs.ca_bundle if must_fetch else "",
    )


def _ticket_problems(inputs: AccessInputs) -> list[str]:
    if inputs.spec.gateway.players is None or inputs.ticket_key:
        return [
            f"the entry {entry} of Secret {ticket_secret_name(inputs.world_name)} has revoked nothing. It must list"
            " agent IDs, as in ada,bob, and the operator must be able to update that Secret"
            for entry in inputs.open_requests
        ]
    problem = (
        f"no ticket is accepted, because Secret {ticket_secret_name(inputs.world_name)} cannot be written. If another"
        " Secret has that name, rename it. Otherwise check the namespace's quota and admission policies"
    )
    return [problem]


def _plan_token(
    token: TokenSpec, inputs: AccessInputs, *, connection: SecretData, now_ms: int, random_bytes: Callable[[int], bytes]
) -> TokenPlan:
    if token.secret_ref is not None:
        return read_referenced_token(token, token.secret_ref, inputs.referenced.get(token.secret_ref.name))
    secret_name, previous = token_secret_name(inputs.world_name, token.name), inputs.previous
    published = [
        grant
        for grant in (previous.clients.tokens if previous and previous.clients else ())
        if grant.name == token.name
    ]
    stored = inputs.generated.get(token.name, {})
    is_unlisted = previous is not None and not published and not _has_duplicate(stored, previous)
    if is_unlisted and UNPUBLISHED_KEY not in stored:
        # The token was removed from the World, and its Secret has outlived that. Its values stay revoked.
        stored = {}
    if token.name in inputs.unwritable:
        if is_revoked(token, stored):
            stored = {}
        plan = read_generated_token(token, secret_name, stored, now_ms=now_ms)
        return dataclasses.replace(plan, problems=(f"token {token.name}: {inputs.unwritable[token.name]}",))
    accepted = {grant.digest for grant in published} if inputs.is_loaded_everywhere else set()
    return plan_generated_token(
        token,
        secret_name,
        stored,
        accepted=accepted,
        is_unlisted=is_unlisted,
        connection=connection,
        now_ms=now_ms,
        random_bytes=random_bytes,
    )


def _has_duplicate(stored: SecretData, previous: AccessPolicy) -> bool:
    """Return whether a policy accepts the stored token under another name, as it does if two tokens share a value."""
    value = parse_token(stored.get(TOKEN_KEY, b""))
    return bool(value and previous.clients and previous.clients.find_grant(value, now_ms=0))


def _remove_duplicates(grants: Sequence[TokenGrant]) -> tuple[tuple[TokenGrant, ...], list[str]]:
    """Keep one grant for each value, and report the values that several tokens share.

    A value gets only the rights that all its roles have in common. The holders of a Read token must never be able to
    submit, and the holders of a Player token must never read the whole world.
    """
    kept: dict[str, TokenGrant] = {}
    duplicates = []
    for grant in sorted(grants, key=lambda grant: ("Read", "Player", "Submit").index(grant.role)):
        first = kept.setdefault(grant.digest, grant)
        if first.name != grant.name:
            duplicates.append(grant)
            kept[grant.digest] = dataclasses.replace(first, role=Role(first.role).common_with(Role(grant.role)).value)
    problems = [_describe_duplicate(kept[grant.digest], grant.name) for grant in duplicates]
    # A policy that is read back from its file has the grants of players last, and must equal the planned one.
    ordered = sorted(kept.values(), key=lambda grant: not Role(grant.role).includes(Role.READ))
    return tuple(ordered), list(dict.fromkeys(problems))


def _describe_duplicate(kept: TokenGrant, other_name: str) -> str:
    rights = "only for the routes below /v1/player/" if kept.role == Role.VIEW.value else f"with the role {kept.role}"
    return (
        f"the tokens {kept.name} and {other_name} have the same value, which is accepted only as {kept.name}, {rights}."
        " Give each token its own value"
    )


def _plan_tls(inputs: AccessInputs, *, now_ms: int) -> TlsPlan:
    tls, served = inputs.spec.gateway.tls, inputs.previous.tls if inputs.previous else None
    if tls is None:
        return TlsPlan()
    if tls.secret_ref is None:
        return _plan_generated_tls(inputs, served, now_ms=now_ms)
    certificate, reason, due_ms = _plan_certificate(tls.secret_ref.name, inputs, now_ms=now_ms)
    bundles = []
    # Most public CAs leave no ca.crt in the Secret. An entry with anything but certificates is never passed on.
    with contextlib.suppress(InvalidField):
        bundles.append(parse_ca_bundle(inputs.referenced.get(tls.secret_ref.name, {}).get(CA_KEY, b"")).encode())
    if reason or certificate != served or not inputs.is_loaded_everywhere:
        bundles += _token_bundles(inputs)  # a node may still serve the former certificate
    # A mistake in a new secretRef leaves the generated certificate in use, and undoing it must find the same CA.
    keeps_authority = bool(reason) and is_generated(certificate)
    return TlsPlan(
        certificate=certificate,
        reason=reason,
        due_ms=due_ms,
        bundle=merge_bundles([*bundles, inputs.certificate.bundle] if keeps_authority else bundles),
        authority=inputs.certificate.authority if keeps_authority else {},
    )


def _token_bundles(inputs: AccessInputs) -> list[bytes]:
    """Return the bundle in the Secret of each generated token that the World lists."""
    tokens = inputs.spec.gateway.access.tokens
    return [inputs.generated.get(token.name, {}).get(CA_KEY, b"") for token in tokens if token.secret_ref is None]


def _plan_generated_tls(inputs: AccessInputs, served: ServerCertificate | None, *, now_ms: int) -> TlsPlan:
    stored = inputs.certificate
    generated = plan_generated_certificate(
        stored,
        served,
        world_name=inputs.world_name,
        hosts=inputs.spec.gateway.hosts,
        token_bundles=_token_bundles(inputs),
        is_served_everywhere=inputs.is_loaded_everywhere,
        now_ms=now_ms,
    )
    facts = describe_certificate(generated.certificate.chain) if generated.certificate.chain else None
    reason, problem = "", stored.authority_problem or stored.bundle_problem
    if problem:
        reason = reasons.CERTIFICATE_UNUSABLE
    elif facts is None and stored.is_read_only:
        reason, problem = reasons.ACCESS_PENDING, "no certificate is generated while the World is paused or blocked"
    elif facts is None or now_ms < facts.not_before_ms:
        reason, problem = reasons.CERTIFICATE_NOT_YET_VALID, "the generated CA is from the future. Check the clocks"
    elif now_ms >= facts.not_after_ms:
        reason = reasons.CERTIFICATE_EXPIRED
        problem = "the generated certificate has expired, and is not renewed while the World is paused or blocked"
    return TlsPlan(
        certificate=dataclasses.replace(generated.certificate, problem=problem and f"spec.gateway.tls: {problem}"),
        reason=reason,
        due_ms=min(filter(None, [generated.switch_ms, now_ms + CERTIFICATE_RECHECK_MS])),
        bundle=generated.bundle,
        authority=generated.authority,
        renews_itself=not (stored.is_read_only or inputs.unwritable),
    )


def _plan_certificate(name: str, inputs: AccessInputs, *, now_ms: int) -> tuple[ServerCertificate, str, int]:
    """Return the certificate to serve, the reason if the configured one is unusable, and the time of the next check."""
    due_ms = now_ms + CERTIFICATE_RECHECK_MS
    last = inputs.previous.tls if inputs.previous and inputs.previous.tls else ServerCertificate()

    def keep_last(reason: str, problem: str, next_check_ms: int = due_ms) -> tuple[ServerCertificate, str, int]:
        return dataclasses.replace(last, problem=f"spec.gateway.tls: Secret {name} {problem}"), reason, next_check_ms

    data = inputs.referenced.get(name)
    if data is None:
        return keep_last(reasons.CERTIFICATE_UNUSABLE, "does not exist. Create it with the entries tls.crt and tls.key")
    if missing := [key for key in ("tls.crt", "tls.key") if not data.get(key)]:
        problem = f"has no {' and no '.join(missing)}. Use a Secret of the type kubernetes.io/tls"
        return keep_last(reasons.CERTIFICATE_UNUSABLE, problem)
    try:
        certificate = parse_certificate(data["tls.crt"], data["tls.key"])
    except InvalidField as error:
        return keep_last(reasons.CERTIFICATE_UNUSABLE, f"is unusable: {error}")
    facts, previous_chain = describe_certificate(certificate.chain), last.chain
    # Clients may have their own copies of the CA certificates, so a doubtful chain is better than no working one.
    if facts.is_leaf_valid(now_ms) and not (last.chain and describe_certificate(last.chain).is_valid(now_ms)):
        last = certificate
    try:
        check_chain_is_complete(certificate.chain, previous_chain)
    except InvalidField as error:
        return keep_last(reasons.CERTIFICATE_UNUSABLE, f"is unusable: {error}")
    if now_ms < facts.not_before_ms:
        problem = (
            f"has {facts.begins_last}, which is not valid before {timestamp(facts.not_before_ms)}. Check the clocks"
        )
        return keep_last(reasons.CERTIFICATE_NOT_YET_VALID, problem, min(facts.not_before_ms, due_ms))
    if now_ms >= facts.not_after_ms:
        problem = f"has {facts.ends_first}, which expired at {timestamp(facts.not_after_ms)}. Renew it"
        return keep_last(reasons.CERTIFICATE_EXPIRED, problem)
    next_change_ms = facts.warn_from_ms if now_ms < facts.warn_from_ms else facts.not_after_ms
    return certificate, "", min(next_change_ms, due_ms)
