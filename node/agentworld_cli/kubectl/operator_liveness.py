"""Detection of a missing operator, based on its Leases.

Without a running operator, the status of a World is stale, so commands that show it must warn the user.
"""

from __future__ import annotations

import dataclasses
import json
import time
from typing import Any

from agentworld_cli.kubectl.runner import Kubectl
from agentworld_control.operator_lease import ELECTION, LEASE, RENEWS_ON_DEMAND
from agentworld_core.errors import Unauthorized
from agentworld_util.clock import parse_time, unix_ms

LIST_OPERATORS_COMMAND = (
    "kubectl get pods -A -l app.kubernetes.io/part-of=agent-world,app.kubernetes.io/component=operator"
)

LEASE_DURATION_MS = 20_000
"""The operator renews its Lease every few seconds, and loses it after this long without a renewal."""
RENEWAL_SECONDS = 10.0
POLL_SECONDS = 1.0


def missing_operator_warning(kubectl: Kubectl) -> str:
    """Return a warning that no operator is running in the namespace, with the time and how to investigate.

    Returns an empty string if an operator is running, or if the user is not allowed to read its Leases.
    """
    try:
        lease_kubectl, name, lease = _find_renewed_lease(kubectl)
        if _is_renewed(lease_kubectl, name, lease):
            return ""
    except Unauthorized:
        return ""
    since = f"since {str(lease['renewTime'])[:19]}Z" if lease.get("renewTime") else "yet"
    context = f" --context {kubectl.context}" if kubectl.context else ""
    return (
        f"no operator has been active in {kubectl.namespace_phrase} {since}. Run `{LIST_OPERATORS_COMMAND}{context}`"
        " to check that the operator is running, and check that the Helm value watchNamespaces covers this namespace"
    )


def _find_renewed_lease(kubectl: Kubectl) -> tuple[Kubectl, str, dict[str, Any]]:
    """Return the namespace, the name and the spec of the Lease that the namespace's operator renews.

    An elected operator names the Lease of its election in the annotations of the namespace's Lease. An operator
    without an election renews the namespace's Lease itself.
    """
    claim = _read_lease(kubectl, LEASE)
    annotations = claim.get("metadata", {}).get("annotations") or {}
    claim_spec = claim.get("spec") or {}
    holder = claim_spec.get("holderIdentity")
    namespace, _, name = annotations.get(ELECTION, "").partition("/")
    if holder and name and annotations.get(RENEWS_ON_DEMAND) == holder:
        operator_kubectl = dataclasses.replace(kubectl, namespace=namespace)
        election_spec = _read_lease(operator_kubectl, name).get("spec") or {}
        # A new leader claims each of its namespaces. If it has not claimed this one, it may not watch it any more.
        if election_spec.get("holderIdentity") in (holder, "", None):
            return operator_kubectl, name, election_spec
    return kubectl, LEASE, claim_spec


def _read_lease(kubectl: Kubectl, name: str) -> dict[str, Any]:
    """Return a Lease, or an empty dict if there is none."""
    output = kubectl.run("get", f"leases.coordination.k8s.io/{name}", "--ignore-not-found", "--output=json")
    return dict(json.loads(output)) if output.strip() else {}


def _is_renewed(kubectl: Kubectl, name: str, lease: dict[str, Any]) -> bool:
    """Return whether an operator holds the Lease and is renewing it.

    This machine's clock may be wrong, so a Lease that looks expired is watched for one renewal period.
    """
    deadline = time.monotonic() + RENEWAL_SECONDS
    while (
        lease.get("holderIdentity")
        and abs(unix_ms() - (parse_time(str(lease.get("renewTime"))) or 0)) > LEASE_DURATION_MS
    ):
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECONDS)
        if _read_lease(kubectl, name).get("spec") != lease:
            return True
    return bool(lease.get("holderIdentity"))
