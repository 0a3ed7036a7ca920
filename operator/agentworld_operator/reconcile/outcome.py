"""The result of a World's reconcile, which the controller keeps until the next one."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from agentworld_core.dataclass import dataclass
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.reconcile.ledger_access import LedgerAccess
from agentworld_operator.reconcile.poll import Fingerprint
from agentworld_operator.status.facts import WorldFacts


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of a reconcile for the controller: when to run again, what to poll until then, and metrics."""

    exists: bool = True
    """False if the World is deleted or being deleted."""
    requeue_seconds: float | None = None
    """The delay until the next reconcile, or None to wait for an event or a change that polling finds."""
    is_waiting: bool = False
    """Whether the World waits for something that no watch may report, such as room in a quota."""
    pods: tuple[PodState, ...] = ()
    """The pods to poll."""
    fingerprint: Fingerprint = dataclasses.field(default_factory=Fingerprint)
    """The relevant part of the nodes' statuses, to compare with later polls."""
    startups: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The progress of the nodes that were loading their data directories, by pod name."""
    facts: WorldFacts | None = dataclasses.field(default=None, repr=False)
    """The input of the statuses, with which later heights are published. None if a step may wait for a new block."""
    has_throttled: bool = False
    """Whether a status with new heights has yet to be written."""
    issuer_revision: int | None = None
    """The revision of the cluster's token issuer, if the World accepts the tokens of an issuer."""
    degraded_reason: str = ""
    """The reason why the World is Degraded or invalid, or an empty string."""
    unconfirmed: int = 0
    """The number of revoked keys that some node has not confirmed."""
    outdated: int = 0
    """The number of pods and Deployments that a rollout has yet to replace."""
    restarts: int | None = None
    """The number of restarts of the nodes in the current pods, or None if the pods were not examined."""
    terminations: Sequence[Mapping[str, str]] = ()
    """The rows of ``status.terminations``."""
    is_party: bool = False
    """Whether the World is one party of a shared world."""
    has_limits: bool = False
    """Whether the World declares a limit, or has a proposal for one to withdraw."""
    ledger: LedgerAccess | None = None
    """The keys and nodes with which the World's modules are deployed, or None while nothing may be changed."""
