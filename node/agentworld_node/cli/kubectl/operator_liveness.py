"""Detection of a missing operator, based on the operator's Lease in the namespace.

Without a running operator, the status of a World is stale, so commands that show it must warn the user.
"""

from __future__ import annotations

import time
from typing import Any

from agentworld_client.util.clock import parse_time, unix_ms
from agentworld_core.errors import Unauthorized
from agentworld_node.cli.kubectl.runner import Kubectl

LEASE_NAME = "operator.agentworld.dev"
LIST_OPERATORS_COMMAND = (
    "kubectl get pods -A -l app.kubernetes.io/part-of=agent-world,app.kubernetes.io/component=operator"
)

LEASE_DURATION_MS = 20_000
"""The operator renews its Lease every few seconds, and loses it after this long without a renewal."""
RENEWAL_SECONDS = 10.0
POLL_SECONDS = 1.0


def missing_operator_warning(kubectl: Kubectl) -> str:
    """Return a warning that no operator is running in the namespace, with the time and how to investigate.

    Returns an empty string if an operator is running, or if the user is not allowed to read its Lease.
    """
    try:
        lease = _read_lease(kubectl)
        if _is_renewed(kubectl, lease):
            return ""
    except Unauthorized:
        return ""
    since = f"since {str(lease['renewTime'])[:19]}Z" if lease.get("renewTime") else "yet"
    context = f" --context {kubectl.context}" if kubectl.context else ""
    return (
        f"no operator has been active in {kubectl.namespace_phrase} {since}. Run `{LIST_OPERATORS_COMMAND}{context}`"
        " to check that the operator is running, and check that the Helm value watchNamespaces covers this namespace"
    )


def _read_lease(kubectl: Kubectl) -> dict[str, Any]:
    """Return the spec of the operator's Lease, or an empty dict if there is none."""
    leases = kubectl.read("leases.coordination.k8s.io", f"--field-selector=metadata.name={LEASE_NAME}")["items"]
    return dict(leases[0].get("spec") or {}) if leases else {}


def _is_renewed(kubectl: Kubectl, lease: dict[str, Any]) -> bool:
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
        if _read_lease(kubectl) != lease:
            return True
    return bool(lease.get("holderIdentity"))
