"""Report a plan of the access policy as ``status.access`` and as the conditions AccessApplied and CertificateValid."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_client.nodes.status import ISSUER_PENDING
from agentworld_control import conditions as reasons
from agentworld_control.access import AccessPlan, Revisions, TlsPlan
from agentworld_control.access_certificate import bundle_config_name
from agentworld_control.access_tokens import TOKEN_KEY, TokenPlan
from agentworld_control.conditions import Condition, false, true, unknown
from agentworld_control.tickets import ticket_secret_name
from agentworld_core.access import ServerCertificate
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_util.certificates import describe_certificate
from agentworld_util.clock import timestamp
from agentworld_util.text import listing

FAULT_REASONS = (
    reasons.TOKEN_UNUSABLE,
    reasons.ISSUER_UNAVAILABLE,
    reasons.CERTIFICATE_UNUSABLE,
    reasons.CERTIFICATE_NOT_YET_VALID,
    reasons.CERTIFICATE_EXPIRED,
)
"""The reasons that also make a world Degraded. A certificate that expires soon is only a warning."""


def select_faults(conditions: Iterable[Condition]) -> list[Condition]:
    """Return the results of ``access_conditions`` that also make a world Degraded."""
    return [condition for condition in conditions if condition.reason in FAULT_REASONS]


def access_conditions(
    plan: AccessPlan,
    revisions: Revisions,
    *,
    now_ms: int,
    issuer_problems: Mapping[str, str] | None = None,
) -> list[Condition]:
    """Return AccessApplied, and CertificateValid if the world uses TLS.

    ``issuer_problems`` has the ``issuer_problem`` that each node reports, by name.
    """
    applied = _check_applied(plan, revisions, issuer_problems or {})
    if plan.policy.tls is None:
        return [applied]
    return [applied, _check_certificate(plan.policy.tls, plan.tls, now_ms=now_ms)]


def access_status(spec: WorldSpec, plan: AccessPlan) -> dict[str, Any]:
    """Return ``status.access``, which contains no token and no digest of one."""
    policy = plan.policy
    status: dict[str, Any] = {"peers": policy.peers}
    if policy.clients is not None:
        status["anonymous"] = policy.clients.anonymous
    if policy.players is not None:
        status["players"] = {"ticketSecretName": ticket_secret_name(policy.players.world_name)}
        if policy.players.issuer:
            status["players"]["issuer"] = policy.players.issuer
        if spec.gateway.issuer_urls:
            status["players"]["issuers"] = spec.gateway.issuer_urls
        if policy.revocations is not None and plan.is_enforced:
            status["players"]["revocationSerial"] = policy.revocations.serial
    if plan.tokens:
        status["tokens"] = [_describe_token(token) for token in plan.tokens]
    if spec.gateway.tls is not None and spec.gateway.tls.secret_ref is not None:
        status["certificate"] = {"secretName": spec.gateway.tls.secret_ref.name}
    elif spec.gateway.tls is not None:
        status["certificate"] = {"caConfigMapName": bundle_config_name(plan.world_name)}
    if policy.tls is not None and policy.tls.chain:
        facts = describe_certificate(policy.tls.chain)
        status["certificate"] |= {"notAfter": timestamp(facts.not_after_ms), "fingerprint": facts.fingerprint}
    return status


def _describe_token(token: TokenPlan) -> dict[str, Any]:
    reference = token.spec.secret_ref
    row: dict[str, Any] = {
        "name": token.spec.name,
        "role": token.spec.role,
        "secretName": token.secret_name,
        "secretKey": reference.key if reference else TOKEN_KEY,
        "accepted": bool(token.grants),
    }
    if token.generation is not None:
        row["generation"] = token.generation
    if overlap_end_ms := max((grant.expires_at for grant in token.grants), default=0):
        row["previousExpiryTime"] = timestamp(overlap_end_ms)
    return row


def describe_open_nodes(revisions: Revisions) -> list[str]:
    """Return a message that names the nodes which were started without an access file, if there are any."""
    names = sorted(name for name, revision in revisions.items() if revision == "")
    return [f"{listing(names)} must restart, and until then every client and peer is admitted there"] if names else []


def _check_applied(plan: AccessPlan, revisions: Revisions, issuer_problems: Mapping[str, str]) -> Condition:
    kind = reasons.ACCESS_APPLIED
    behind = sorted(name for name, revision in revisions.items() if revision and revision != plan.policy.revision)
    silent = sorted(name for name, revision in revisions.items() if revision is None)
    waits = describe_open_nodes(revisions)
    if behind:
        waits.append(f"{listing(behind)} must load the latest certificate, tokens and peers")
    if fetching := sorted(name for name, problem in issuer_problems.items() if problem == ISSUER_PENDING):
        waits.append(f"{listing(fetching)} must fetch the signing keys of the players' issuer")
    if plan.problems:
        return false(kind, reasons.TOKEN_UNUSABLE, "; ".join([*plan.problems[:5], *waits]))
    failing = sorted(name for name, problem in issuer_problems.items() if problem and name not in (*fetching, *behind))
    if failing:
        problem = (
            f"{listing(failing)} cannot fetch the signing keys of an issuer in spec.gateway.access.players:"
            f" {issuer_problems[failing[0]]:.2000}. Check that URL, and that the nodes can reach it"
        )
        return false(kind, reasons.ISSUER_UNAVAILABLE, "; ".join([problem, *waits]))
    if waits:
        return false(kind, reasons.ACCESS_PENDING, "; ".join(waits))
    if silent:
        message = f"no response from {listing(silent)}, which may still enforce an earlier policy"
        return unknown(kind, reasons.NODES_UNREACHABLE, message)
    if staged := [token.spec.name for token in plan.tokens if token.is_staged]:
        return false(kind, reasons.ACCESS_PENDING, f"the rotation of the token {listing(staged)} is not finished")
    return true(kind)


def _check_certificate(certificate: ServerCertificate, plan: TlsPlan, *, now_ms: int) -> Condition:
    kind, reason = reasons.CERTIFICATE_VALID, plan.reason
    if not certificate.chain:
        return false(kind, reason, f"{certificate.problem}. Until then, no client can connect with TLS")
    facts = describe_certificate(certificate.chain)
    expiry = timestamp(facts.not_after_ms)
    if certificate.problem:
        return false(kind, reason, f"{certificate.problem}. The last usable certificate is served (valid to {expiry})")
    if facts.problem(now_ms) is not None and not plan.renews_itself:
        remedy = "Renew it in the Secret of spec.gateway.tls"
        if plan.authority:
            remedy = "Its renewal is held up; see the condition AccessApplied"
        message = f"{facts.ends_first} expires at {expiry}. {remedy}"
        return false(kind, reasons.CERTIFICATE_EXPIRING_SOON, message)
    note = "" if facts.works_in_browsers else ", but browsers do not accept its key. For them, use RSA or ECDSA P-256"
    return true(kind, message=f"the certificate is valid until {expiry}{note}")
