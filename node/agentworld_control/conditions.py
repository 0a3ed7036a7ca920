"""Status conditions of World, Validator and MembershipKey resources: types, reasons and constructors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_client.util.clock import timestamp
from agentworld_core.dataclass import dataclass

TRUE, FALSE, UNKNOWN = "True", "False", "Unknown"
MAX_MESSAGE_LENGTH = 2048

StoredConditions = Mapping[str, Mapping[str, Any]]
"""The conditions that were last written to a status, keyed by condition type."""


# The following names are a stable interface. Programs match on them, and docs/operations/monitoring.md has a row for each.

# Condition types of a World.
READY = "Ready"
INITIALIZED = "Initialized"
PROGRESSING = "Progressing"
DEGRADED = "Degraded"
QUORUM_AVAILABLE = "QuorumAvailable"
DIRECTORY_CONVERGED = "DirectoryConverged"
REVOCATIONS_CONVERGED = "RevocationsConverged"
ALERTS_DELIVERED = "AlertsDelivered"
MOVING = "Moving"
PAUSED = "Paused"
FIELDS_EFFECTIVE = "FieldsEffective"
FAULT_TOLERANT = "FaultTolerant"

# Condition types of a Validator and of a MembershipKey.
IN_SYNC = "InSync"
MEMBER = "Member"
KEY_READY = "KeyReady"
ROTATING = "Rotating"

# Reasons of conditions. Some are also reasons of warning events.
AS_EXPECTED = "AsExpected"
INVALID_SPEC = "InvalidSpec"
INVALID_KEY = "InvalidKey"
INVALID_GENESIS = "InvalidGenesis"
WAITING_FOR_GENESIS = "WaitingForGenesis"
FORMER_WORLD = "FormerWorld"
NOT_RESTORED = "NotRestored"
NOT_BACKED_UP = "NotBackedUp"
VOLUME_NEARLY_FULL = "VolumeNearlyFull"
VOLUME_STUCK = "VolumeStuck"
STATE_NEARLY_FULL = "StateNearlyFull"
FOREIGN_OBJECT = "ForeignObject"
WORLD_MISSING = "WorldMissing"
STARTING = "Starting"
SYNCING = "Syncing"
JOINING = "Joining"
LEAVING = "Leaving"
VOTING = "Voting"
SERVING = "Serving"
SUSPENDED = "Suspended"
HIBERNATED = "Hibernated"
NODES_NOT_READY = "NodesNotReady"
NODES_UNREACHABLE = "NodesUnreachable"
QUORUM_LOST = "QuorumLost"
RESTARTING = "Restarting"
BLOCKS_LOST = "BlocksLost"
NO_FAULT_TOLERATED = "NoFaultTolerated"
OTHERS_AWAY = "OthersAway"
NOT_ADMITTED = "NotAdmitted"
IMAGE_PULL_FAILED = "ImagePullFailed"
NODE_CRASHING = "NodeCrashing"
UNSCHEDULABLE = "Unschedulable"
OBJECTS_REFUSED = "ObjectsRefused"
REMOVAL_REFUSED = "RemovalRefused"
CHANGE_REFUSED = "ChangeRefused"
UPGRADE_PENDING = "UpgradePending"
PROPOSAL_OPEN = "ProposalOpen"
PROGRESS_DEADLINE_EXCEEDED = "ProgressDeadlineExceeded"
REVOCATION_PENDING = "RevocationPending"
REVOCATION_REFUSED = "RevocationRefused"
REPLACED_FIRST = "ReplacedFirst"
KEY_REFUSED = "KeyRefused"
UNKNOWN_KEY = "UnknownKey"
SECRET_CHANGED = "SecretChanged"  # noqa: S105 - a reason, not a secret
ROLLOUT_PENDING = "RolloutPending"
ROLLING = "Rolling"
DIRECTORY_PENDING = "DirectoryPending"
DIRECTORY_REFUSED = "DirectoryRefused"
SIGNATURES_MISSING = "SignaturesMissing"
NODES_PENDING = "NodesPending"
NODES_DIVERGED = "NodesDiverged"
ROTATION = "Rotation"
WRITER_TRANSFER = "WriterTransfer"
NOT_IN_USE = "NotInUse"
NOT_YET_EFFECTIVE = "NotYetEffective"
UNKNOWN_WRITER = "UnknownWriter"
NO_WRITER = "NoWriter"
LEASE_EDITED = "LeaseEdited"
SINK_SECRET_MISSING = "SinkSecretMissing"  # noqa: S105 - a reason, not a secret
DEAD_LETTERS_GROWING = "DeadLettersGrowing"
WORLD_COPIED = "WorldCopied"
SUPERVISOR_FAILED = "SupervisorFailed"
RECONCILE_FAILED = "ReconcileFailed"

# Reasons that were introduced for events. A few are also reasons of conditions.
WORLD_INITIALIZED = "WorldInitialized"
FORMER_WORLD_ADOPTED = "FormerWorldAdopted"
WRITER_CHANGED = "WriterChanged"
WRITER_TRANSFERRED = "WriterTransferred"
TRANSFER_REFUSED = "TransferRefused"
LEASE_MADE_AGAIN = "LeaseMadeAgain"
VOLUME_GIVEN_UP = "VolumeGivenUp"
VALIDATOR_JOINED = "ValidatorJoined"
VALIDATOR_LEFT = "ValidatorLeft"
VALIDATOR_REPLACED = "ValidatorReplaced"
KEY_ROTATED = "KeyRotated"
KEY_REVOKED = "KeyRevoked"
REVOCATION_CONVERGED = "RevocationConverged"
REVOCATION_STALLED = "RevocationStalled"
BEAT_POSTPONED = "BeatPostponed"
EQUIVOCATION = "Equivocation"
GENESIS_MISMATCH = "GenesisMismatch"
DEAD_LETTERS_REPLAYED = "DeadLettersReplayed"
OTHER_OPERATOR = "OtherOperator"


@dataclass(frozen=True, kw_only=True)
class Condition:
    """A Kubernetes-style status condition, with a stable reason and a message that tells the user what to do."""

    type: str
    status: str
    reason: str
    message: str = ""


def true(kind: str, reason: str = AS_EXPECTED, message: str = "") -> Condition:
    """Create a condition of type ``kind`` with the status True."""
    return Condition(type=kind, status=TRUE, reason=reason, message=message)


def false(kind: str, reason: str = AS_EXPECTED, message: str = "") -> Condition:
    """Create a condition of type ``kind`` with the status False."""
    return Condition(type=kind, status=FALSE, reason=reason, message=message)


def unknown(kind: str, reason: str, message: str) -> Condition:
    """Create a condition of type ``kind`` with the status Unknown."""
    return Condition(type=kind, status=UNKNOWN, reason=reason, message=message)


def serialize_conditions(found: Iterable[Condition], before: StoredConditions, *, now_ms: int) -> list[dict[str, Any]]:
    """Convert conditions to the dicts that are stored in a status, and truncate long messages.

    A condition keeps its ``lastTransitionTime`` from ``before`` unless its status has changed.
    """
    rows = []
    for condition in found:
        previous = before.get(condition.type, {})
        keeps_time = previous.get("status") == condition.status and previous.get("lastTransitionTime")
        rows.append(
            {
                "type": condition.type,
                "status": condition.status,
                "lastTransitionTime": previous["lastTransitionTime"] if keeps_time else timestamp(now_ms),
                "reason": condition.reason,
                "message": condition.message[:MAX_MESSAGE_LENGTH],
            }
        )
    return rows
