"""Whether an operator works in a namespace: whoever shows what it has written has to say how old that is."""

from __future__ import annotations

import time
from typing import Any

from agentworld_client.util.clock import parse_time, unix_ms
from agentworld_core.errors import Unauthorized
from agentworld_node.cli.kubectl import Kubectl

LEASE = "operator.agentworld.dev"
OPERATORS = "kubectl get pods -A -l app.kubernetes.io/part-of=agent-world,app.kubernetes.io/component=operator"

FRESH_MS = 20_000
"""An operator renews its Lease every few seconds, and has lost it after so long."""
RENEWAL_SECONDS = 10.0
LOOK_SECONDS = 1.0


def why_unattended(kubectl: Kubectl) -> str:
    """Returns since when no operator works in the namespace, and what to check; empty while one does.

    Also empty for who may not read its Lease.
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
    found = kubectl.read("leases.coordination.k8s.io", f"--field-selector=metadata.name={LEASE}")["items"]
    return dict(found[0].get("spec") or {}) if found else {}


def _is_kept(kubectl: Kubectl, lease: dict[str, Any]) -> bool:
    """True when somebody holds the Lease and renews it.

    One that looks old is watched for as long as a renewal takes: the clock of this machine may be wrong.
    """
    deadline = time.monotonic() + RENEWAL_SECONDS
    while lease.get("holderIdentity") and abs(unix_ms() - (parse_time(str(lease.get("renewTime"))) or 0)) > FRESH_MS:
        if time.monotonic() >= deadline:
            return False
        time.sleep(LOOK_SECONDS)
        if _lease(kubectl) != lease:
            return True
    return bool(lease.get("holderIdentity"))
