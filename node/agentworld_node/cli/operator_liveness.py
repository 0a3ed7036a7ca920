"""Detection of a missing operator, based on the operator's Lease in the namespace.

Without a running operator, the status of a World is stale, so commands that show it must warn the user.
"""

from __future__ import annotations

import time
from typing import Any

from agentworld_client.util.clock import parse_time, unix_ms
from agentworld_core.errors import Unauthorized
from agentworld_node.cli.kubectl import Kubectl

LEASE = "operator.agentworld.dev"
OPERATORS = "kubectl get pods -A -l app.kubernetes.io/part-of=agent-world,app.kubernetes.io/component=operator"

FRESH_MS = 20_000
"""The operator renews its Lease every few seconds, and loses it after this long without a renewal."""
RENEWAL_SECONDS = 10.0
LOOK_SECONDS = 1.0


def why_unattended(kubectl: Kubectl) -> str:
    """Return a warning that no operator is running in the namespace, with the time and how to investigate.

    Returns an empty string if an operator is running, or if the user is not allowed to read its Lease.
    """
    try:
        lease = _lease(kubectl)
        if _is_kept(kubectl, lease):
            return ""
    except Unauthorized:
        return ""
    since = f"since {str(lease['renewTime'])[:19]}Z" if lease.get("renewTime") else "yet"
    context = f" --context {kubectl.context}" if kubectl.context else ""
    return (
        f"no operator has worked in {kubectl.where} {since}; `{OPERATORS}{context}` shows whether one runs, and"
        " watchNamespaces of its chart where it works"
    )


def _lease(kubectl: Kubectl) -> dict[str, Any]:
    """Return the spec of the operator's Lease, or an empty dict if there is none."""
    found = kubectl.read("leases.coordination.k8s.io", f"--field-selector=metadata.name={LEASE}")["items"]
    return dict(found[0].get("spec") or {}) if found else {}


def _is_kept(kubectl: Kubectl, lease: dict[str, Any]) -> bool:
    """Return whether an operator holds the Lease and is renewing it.

    This machine's clock may be wrong, so a Lease that looks expired is watched for one renewal period.
    """
    deadline = time.monotonic() + RENEWAL_SECONDS
    while lease.get("holderIdentity") and abs(unix_ms() - (parse_time(str(lease.get("renewTime"))) or 0)) > FRESH_MS:
        if time.monotonic() >= deadline:
            return False
        time.sleep(LOOK_SECONDS)
        if _lease(kubectl) != lease:
            return True
    return bool(lease.get("holderIdentity"))
